# SPDX-License-Identifier: GPL-2.0-or-later
"""Holds a use against the disks that other nodes have published as in use, on the store sqlite. No I/O.

Pacemaker believes that a resource has stopped when its agent says so, but a container or ``umount -l`` may keep the
filesystem. A published use only refuses. Its absence permits nothing, because a value can vanish at any time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from enforcer.cluster.pacemaker.node_uses import Uses
from enforcer.cluster.pacemaker.pacemaker_resources import Met, Picture, meeting
from enforcer.cluster.pacemaker.pacemaker_state import BEGINNING
from enforcer.cluster.view import Opinion, Stance, Use
from enforcer.model.disks.resource import Resources

_STARTS = ("start", "promote")  # a guest that migrates has its disks on both nodes
_WAY_BY_HAND = "make the resource unmanaged, and run enforcer off on this node alone (docs/pacemaker.md, Repair)"


def exclusive_start(picture: Picture, use: Use) -> str:
    """Name the resource that starts here by this use, and must have the device alone; "" for every other use."""
    found = [] if use.running else meeting(picture, use)
    shared = {each.id for each in picture.configuration.managed if each.shareable or each.locked}
    return next((name for name in _starting(picture, found) if name not in shared), "")


def _starting(picture: Picture, found: Sequence[Met]) -> list[str]:
    caller, me = picture.caller, picture.me
    if caller.resource or caller.by_hand or me is None:
        return [met.instance.id for met in found if met.instance.id == caller.resource and caller.action in _STARTS]
    return [x.instance.id for x in found if x.exact and x.instance.role in BEGINNING and me.name in x.instance.nodes]


def needs_store(picture: Picture, use: Use, opinion: Opinion) -> bool:
    """Tell whether work by hand is refused, or may be, only because no store would tell the other nodes of it."""
    is_unmanaged = opinion.stance is Stance.NO_OBJECTION and not (opinion.resource or use.leased)
    return not picture.caller.resource and (opinion.needs_store or is_unmanaged)


def with_way_by_hand(picture: Picture, use: Use, opinion: Opinion, uses: Uses) -> Opinion:
    """Advise the work without the gate, but only if each other online node says that it does not use the disk."""
    if found := user(picture, use, uses):
        return replace(opinion, remedy=f"{found[0]} uses {found[1]}; end that use there, which enforcer uses shows")
    if not all(name.lower() in map(str.lower, uses) for name in _others(picture)):
        return opinion
    away = _others(picture, online=False)
    first = f"make sure that {', '.join(away)} is off, " if away else ""
    return replace(opinion, remedy=f"to do it by hand: {first}{_WAY_BY_HAND}")


def _others(picture: Picture, *, online: bool = True) -> list[str]:
    """A container or a virtual machine of the cluster runs no daemon that could publish."""
    return sorted(x.name for x in picture.state.members if x.online is online and x != picture.me and not x.inside)


def user(picture: Picture, use: Use, uses: Uses) -> tuple[str, str] | None:
    """Find another node that is online and has a part of the device, and that part."""
    wanted, by_name = Resources(use.resources), {node.lower(): told for node, told in uses.items()}
    found = ((node, each) for node in _others(picture) for each in sorted(by_name.get(node.lower(), ())))
    return next(((node, str(each)) for node, each in found if wanted.meet(each)), None)
