# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks a use against the disks that other nodes have published as in use, on sqlite. No I/O.

Pacemaker believes that a resource has stopped when its agent says so, but a container or ``umount -l`` may keep the
filesystem. A published use only refuses. Its absence permits nothing, because a value can vanish at any time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from enforcer.cluster.pacemaker.node_uses import UsesByNode
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext, ResourceMatch, matching_resources
from enforcer.cluster.pacemaker.pacemaker_state import STARTING_ROLES
from enforcer.cluster.view import Opinion, OpinionKind, UseQuery
from enforcer.model.disks.resource import ResourceSet
from enforcer.util.manual import manual_page

_STARTS = ("start", "promote")  # a guest that migrates has its disks on both nodes
_MANUAL_STEPS = (
    "make the resource unmanaged, and run enforcer off on this node alone "
    f"({manual_page('pacemaker', 'Repair and other work by hand')})"
)


def exclusive_start(context: ClusterContext, use: UseQuery) -> str:
    """Name the resource that starts here by this use, and must have the device alone; else ""."""
    found = [] if use.running else matching_resources(context, use)
    shared = {each.id for each in context.configuration.managed if each.shareable or each.locked}
    return next((name for name in _starting(context, found) if name not in shared), "")


def _starting(context: ClusterContext, found: Sequence[ResourceMatch]) -> list[str]:
    caller, me = context.caller, context.me
    if caller.resource or caller.by_hand or me is None:
        return [
            match.instance.id for match in found if match.instance.id == caller.resource and caller.action in _STARTS
        ]
    return [
        x.instance.id for x in found if x.exact and x.instance.role in STARTING_ROLES and me.name in x.instance.nodes
    ]


def needs_store(context: ClusterContext, use: UseQuery, opinion: Opinion) -> bool:
    """Return True if manual work is refused, or may be, only for lack of a shared lease store."""
    is_unmanaged = opinion.kind is OpinionKind.NO_OBJECTION and not (opinion.resource or use.leased)
    return not context.caller.resource and (opinion.needs_store or is_unmanaged)


def with_manual_advice(context: ClusterContext, use: UseQuery, opinion: Opinion, uses: UsesByNode) -> Opinion:
    """Advise working without the gate, if every other online node publishes that it does not use the disk."""
    if found := find_other_user(context, use, uses):
        return replace(opinion, remedy=f"{found[0]} uses {found[1]}; end that use there, which enforcer uses shows")
    if not all(name.lower() in map(str.lower, uses) for name in _others(context)):
        return opinion
    away = _others(context, online=False)
    first = f"make sure that {', '.join(away)} is off, " if away else ""
    return replace(opinion, remedy=f"to do it by hand: {first}{_MANUAL_STEPS}")


def _others(context: ClusterContext, *, online: bool = True) -> list[str]:
    """List the other nodes that are online, or offline.

    Containers and virtual machines of the cluster are left out: they run no daemon that could publish.
    """
    return sorted(x.name for x in context.state.members if x.online is online and x != context.me and not x.inside)


def find_other_user(context: ClusterContext, use: UseQuery, uses: UsesByNode) -> tuple[str, str] | None:
    """Find another node that is online and has a part of the device, and that part."""
    wanted, by_name = ResourceSet(use.resources), {node.lower(): node_uses for node, node_uses in uses.items()}
    found = ((node, each) for node in _others(context) for each in sorted(by_name.get(node.lower(), ())))
    return next(((node, str(each)) for node, each in found if wanted.overlaps(each)), None)
