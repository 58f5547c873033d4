# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides what others than the agents may do to a resource on its active node. No I/O.

The test is whether the use could outlive a move. Work on the volumes of a group cannot: the agent's stop removes them,
or fails while one is open, and then the node is fenced. A raw open of the disk below them can. So can a volume
beside the resource's ``lvname``: that is permitted only with a shared store, whose lease then holds the move up.
"""

from __future__ import annotations

from collections.abc import Sequence

from enforcer.cluster.pacemaker.pacemaker_configuration import Managed
from enforcer.cluster.pacemaker.pacemaker_resources import NEEDS_STORE, Met, Picture, is_volume, judge
from enforcer.cluster.pacemaker.pacemaker_state import Member
from enforcer.cluster.view import Opinion, Stance, Tool, Use
from enforcer.model.disks.resource import UseKind


def permit(picture: Picture, me: Member, use: Use, found: Sequence[Met]) -> Opinion | None:
    """Vouch for work that ends with the stop of a resource here. None for every other use."""
    if use.kind not in (UseKind.WRITE_OPEN, UseKind.DM_LOAD):
        return None
    configured = _configured(picture, found)
    alone = all(set(met.instance.nodes) <= {me.name} for met in found)
    for met in found:
        running, managed = met.instance, configured[met.instance.id]
        if running.role != "Started" or running.nodes != (me.name,):
            continue
        if _is_upkeep(picture, use, managed, alone=alone):
            return Opinion(
                Stance.VOUCHES, f"{running.id} is active here, and {use.tool} works on it", "", "", running.id
            )
        if alone and _is_guest_disk(picture, use, managed) and not _consumer(picture, use, found):
            stance = Stance.NO_OBJECTION if managed.shareable else Stance.VOUCHES
            return Opinion(stance, f"{running.id} has activated the volume here", resource=running.id)
    return None


def under_lease(picture: Picture, use: Use, found: Sequence[Met]) -> Opinion:
    """Judge an open for writing of what this node has leased. It needs no quorum, because the node writes anyway."""
    configured, me = _configured(picture, found), picture.me
    if not found or picture.caller.resource in configured:
        return Opinion(Stance.NO_OBJECTION, "")
    if me:  # a clone below gives the standby a lease, and a daemon such as tgtd opens for an agent that starts
        opinion = judge(picture, me, use, found)
        if opinion.holder or opinion.stance is Stance.VOUCHES:
            return opinion
    shared = any(met.instance.cloned and configured[met.instance.id].shareable for met in found)
    name = _consumer(picture, use, found) or (found[0].instance.id if picture.caller.by_hand else "")
    if not name or (use.tool is not None and not (use.tool is Tool.CRYPTSETUP and shared)):
        return Opinion(Stance.NO_OBJECTION, "")
    said = f"{name} is managed by the cluster: only the cluster's own agent may use it, also in maintenance"
    return Opinion(Stance.OBJECTS, said, NEEDS_STORE, resource=name, needs_store=True)


def moves_by_volume(picture: Picture, found: Sequence[Met]) -> bool:
    """Tell whether the volumes that these resources use need a lease each."""
    return any(each.moves_by_volume for each in _configured(picture, found).values())


def _configured(picture: Picture, found: Sequence[Met]) -> dict[str, Managed]:
    names = {met.instance.id for met in found}
    return {each.id: each for each in picture.configuration.managed if each.id in names}


def _is_upkeep(picture: Picture, use: Use, managed: Managed, *, alone: bool) -> bool:
    if use.tool is Tool.CRYPTSETUP:  # it resizes the resource's own map
        sites = filter(None, map(picture.locate, managed.devices))
        return alone and any(site.dev == use.reloads for site in sites)
    if use.tool is not Tool.LVM or not _has_active_group(picture, use, managed):
        return False
    is_safe = picture.lease_store or use.kind is UseKind.WRITE_OPEN or _is_stopped_with(use, managed)
    return managed.locked or (alone and is_safe)


def _is_guest_disk(picture: Picture, use: Use, managed: Managed) -> bool:
    """Tell whether a service, such as QEMU or a database, opens one of the resource's volumes."""
    opens = use.kind is UseKind.WRITE_OPEN and not use.is_disk and not picture.caller.by_hand
    volume = any(alias.startswith(f"lv:{group}/") for alias in use.aliases for group in managed.volume_groups)
    return opens and volume and _has_active_group(picture, use, managed) and _is_stopped_with(use, managed)


def _has_active_group(picture: Picture, use: Use, managed: Managed) -> bool:
    """The state may lag. While the kernel has a volume, the last check of the agent's stop is still to come."""
    return any(f"vg:{name}" in use.aliases and name in picture.active_groups for name in managed.volume_groups)


def _is_stopped_with(use: Use, managed: Managed) -> bool:
    return not managed.volumes or any(is_volume(use, name) for name in managed.volumes)


def _consumer(picture: Picture, use: Use, found: Sequence[Met]) -> str:
    """Name the resource that has the device for a filesystem, LUKS, an export or a group; "" if there is none."""
    for managed in _configured(picture, found).values():
        sites = filter(None, map(picture.locate, managed.consumed))
        if any(use.is_disk or site.dev == use.dev for site in sites) or (use.is_disk and managed.volume_groups):
            return managed.id
    return ""
