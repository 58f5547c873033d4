# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides what programs other than the agents may do to a resource on its active node. No I/O.

The test is whether the use could outlive a move. Work on the volumes of a group cannot: the agent's stop removes them,
or fails while one is open, and then the node is fenced. A raw open of the disk below them can. So can a volume beside
the resource's ``lvname``: that is permitted only with a shared store, whose lease then holds the move up.
"""

from __future__ import annotations

from collections.abc import Sequence

from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource
from enforcer.cluster.pacemaker.pacemaker_resources import NEEDS_STORE, ClusterContext, ResourceMatch, is_volume, judge
from enforcer.cluster.pacemaker.pacemaker_state import PacemakerNode
from enforcer.cluster.view import Opinion, OpinionKind, StorageTool, UseQuery
from enforcer.model.disks.resource import UseKind


def vouch_for_local_work(
    context: ClusterContext, me: PacemakerNode, use: UseQuery, found: Sequence[ResourceMatch]
) -> Opinion | None:
    """Vouch for work that ends with the stop of a resource here. None for every other use."""
    if use.kind not in (UseKind.WRITE_OPEN, UseKind.DM_LOAD):
        return None
    configured = _configured(context, found)
    alone = all(set(match.instance.nodes) <= {me.name} for match in found)
    for match in found:
        running, managed = match.instance, configured[match.instance.id]
        if running.role != "Started" or running.nodes != (me.name,):
            continue
        if _is_upkeep(context, use, managed, alone=alone):
            return Opinion(
                OpinionKind.VOUCHES, f"{running.id} is active here, and {use.tool} works on it", "", "", running.id
            )
        if alone and _is_guest_disk(context, use, managed) and not _consumer(context, use, found):
            kind = OpinionKind.NO_OBJECTION if managed.shareable else OpinionKind.VOUCHES
            return Opinion(kind, f"{running.id} has activated the volume here", resource=running.id)
    return None


def judge_under_lease(context: ClusterContext, use: UseQuery, found: Sequence[ResourceMatch]) -> Opinion:
    """Judge an open for writing of what this node has leased.

    It needs no quorum, because the node writes anyway.
    """
    configured, me = _configured(context, found), context.me
    if not found or context.caller.resource in configured:
        return Opinion(OpinionKind.NO_OBJECTION, "")
    if me:  # a clone below gives the standby a lease, and a daemon such as tgtd opens for an agent that starts
        opinion = judge(context, me, use, found)
        if opinion.holder or opinion.kind is OpinionKind.VOUCHES:
            return opinion
    shared = any(match.instance.cloned and configured[match.instance.id].shareable for match in found)
    name = _consumer(context, use, found) or (found[0].instance.id if context.caller.by_hand else "")
    if not name or (use.tool is not None and not (use.tool is StorageTool.CRYPTSETUP and shared)):
        return Opinion(OpinionKind.NO_OBJECTION, "")
    message = f"{name} is managed by the cluster: only the cluster's own agent may use it, also in maintenance"
    return Opinion(OpinionKind.OBJECTS, message, NEEDS_STORE, resource=name, needs_store=True)


def moves_by_volume(context: ClusterContext, found: Sequence[ResourceMatch]) -> bool:
    """Return True if the volumes that these resources use need a lease each."""
    return any(each.moves_by_volume for each in _configured(context, found).values())


def _configured(context: ClusterContext, found: Sequence[ResourceMatch]) -> dict[str, ManagedResource]:
    names = {match.instance.id for match in found}
    return {each.id: each for each in context.configuration.managed if each.id in names}


def _is_upkeep(context: ClusterContext, use: UseQuery, managed: ManagedResource, *, alone: bool) -> bool:
    if use.tool is StorageTool.CRYPTSETUP:  # it resizes the resource's own map
        sites = filter(None, map(context.locate, managed.devices))
        return alone and any(site.dev == use.reloads for site in sites)
    if use.tool is not StorageTool.LVM or not _has_active_group(context, use, managed):
        return False
    is_safe = context.lease_store or use.kind is UseKind.WRITE_OPEN or _is_stopped_with(use, managed)
    return managed.locked or (alone and is_safe)


def _is_guest_disk(context: ClusterContext, use: UseQuery, managed: ManagedResource) -> bool:
    """Return True if a service, such as QEMU or a database, opens one of the resource's volumes."""
    opens = use.kind is UseKind.WRITE_OPEN and not use.is_disk and not context.caller.by_hand
    volume = any(alias.startswith(f"lv:{group}/") for alias in use.aliases for group in managed.volume_groups)
    return opens and volume and _has_active_group(context, use, managed) and _is_stopped_with(use, managed)


def _has_active_group(context: ClusterContext, use: UseQuery, managed: ManagedResource) -> bool:
    """Return True if the use is of a group of the resource that has a volume in the kernel.

    The state may lag. While the kernel has a volume, the last check of the agent's stop is still to come.
    """
    return any(f"vg:{name}" in use.aliases and name in context.active_groups for name in managed.volume_groups)


def _is_stopped_with(use: UseQuery, managed: ManagedResource) -> bool:
    return not managed.volumes or any(is_volume(use, name) for name in managed.volumes)


def _consumer(context: ClusterContext, use: UseQuery, found: Sequence[ResourceMatch]) -> str:
    """Name the resource that has the device for a filesystem, LUKS, an export or a group; else ""."""
    for managed in _configured(context, found).values():
        sites = filter(None, map(context.locate, managed.consumed))
        if any(use.is_disk or site.dev == use.dev for site in sites) or (use.is_disk and managed.volume_groups):
            return managed.id
    return ""
