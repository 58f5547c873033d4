# SPDX-License-Identifier: GPL-2.0-or-later
"""Pure rules for the use of a device that resources of the cluster use too.

Only the cluster's own agent may use such a device, while it starts, runs or stops its resource. Who asks is known by
the tree of processes. Where that shows nothing, the role shows that some agent is at work; somebody who has logged in
is none. ``local_work.py`` has the exceptions.

In maintenance, of the cluster, of this node or of the one resource, Pacemaker keeps its hands off and has no agent to
insist on. Then its administrator is who acts: the view objects to what it still knows (quorum, fencing, active
elsewhere), and a lease store decides. Without one nobody would know of the use, so it is refused. In standby a node
gets no resources, so there a managed one stays refused; other devices are no business of standby.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.pacemaker_caller import STARTS, STOPS, UNKNOWN_CALLER, PacemakerCaller
from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_state import (
    STARTING_ROLES,
    STOPPING_ROLES,
    ClusterState,
    PacemakerNode,
    ResourceInstance,
)
from enforcer.cluster.view import Opinion, OpinionKind, ResolvedDevice, UseQuery
from enforcer.model.disks.resource import UseKind

NEEDS_STORE = "work by hand needs etcd or sanlock as the store"
#: What LVM makes for a volume beside it: data_rimage_0 for data (lib/misc/lvm-string.c of LVM2).
_PARTS = re.compile(
    "_(?:cdata|cmeta|corig|cvol|imeta|iorig|mimage|mlog|rimage|rmeta|tdata|tmeta|vdata|vorigin|wcorig)(?:_[0-9]+)?"
)


@dataclass(frozen=True, slots=True)
class ClusterContext:
    """All that is known of the cluster and the caller at one moment.

    ``locate`` resolves a device path on this node, or returns None.
    """

    votes: Votes
    state: ClusterState
    configuration: CibConfiguration
    locate: Callable[[str], ResolvedDevice | None]
    lease_store: bool  # a store for several nodes decides beside us
    caller: PacemakerCaller = UNKNOWN_CALLER
    active_groups: frozenset[str] = frozenset()  # the kernel has a volume of each

    @property
    def me(self) -> PacemakerNode | None:
        """This node. Corosync and Pacemaker agree on the number of a node, whatever its name."""
        return self.state.member(self.votes.node_id)


@dataclass(frozen=True, slots=True)
class ResourceMatch:
    """An instance of a resource whose devices a use overlaps."""

    instance: ResourceInstance
    exact: bool  # it is a use *of* this resource: no other names the device more closely
    whole: bool  # all of the use lies within what the resource uses


def judge(context: ClusterContext, me: PacemakerNode, use: UseQuery, found: Sequence[ResourceMatch]) -> Opinion:
    """Return the opinion on a use that overlaps resources, on a node that may act."""
    mine, exact = [match.instance for match in found], [match.instance for match in found if match.exact]
    elsewhere = _active_elsewhere(mine, me)
    if elsewhere is not None:
        node = next(n for n in elsewhere.nodes if n != me.name)
        doing = f" ({elsewhere.role.lower()})" if elsewhere.role in STARTING_ROLES | STOPPING_ROLES else ""
        remedy = f"crm_resource --resource {elsewhere.id} --move --node {me.name}"
        message = f"{elsewhere.id} is active on {node}{doing}"
        return Opinion(OpinionKind.OBJECTS, message, remedy, node, elsewhere.id)
    at_work = _judge_agent(context, me, found)
    if at_work is not None:
        return at_work
    first = exact[0] if exact else mine[0]
    here = next((r for r in mine if me.name in r.nodes), None)
    if use.running and here is not None:
        return _vouches(here, "is active here")
    if context.caller.action in STARTS | STOPS and here is None:  # of what lies below: a RAID, a replicated disk
        message = f"the cluster's agent for {context.caller.resource} is at work"
        return Opinion(OpinionKind.NO_OBJECTION, message, resource=context.caller.resource)
    broken = next((r for r in mine if r.blocked or r.failed), None)
    if broken is not None:
        message, remedy = f"{broken.id} has failed", f"crm_resource --resource {broken.id} --cleanup"
        return Opinion(OpinionKind.OBJECTS, message, remedy, resource=broken.id)
    if context.state.maintenance or me.maintenance or not all(r.managed for r in mine):
        if context.lease_store:
            return Opinion(OpinionKind.NO_OBJECTION, f"{first.id} is in maintenance", resource=first.id)
        message = f"{first.id} is in maintenance, and there is no lease store to tell others of its use"
        return Opinion(OpinionKind.OBJECTS, message, NEEDS_STORE, resource=first.id, needs_store=True)
    if me.standby:
        return Opinion(OpinionKind.OBJECTS, f"this node is in standby, and {first.id} is managed by the cluster")
    where = "is active here, and" if here is not None else "is managed by the cluster:"
    message = f"{first.id} {where} only the cluster's own agent may use it"
    if not context.lease_store:
        return Opinion(OpinionKind.OBJECTS, message, NEEDS_STORE, needs_store=True)
    by_hand = f"to do it by hand: crm_resource -r {first.id} --meta -p is-managed -v false"
    return Opinion(OpinionKind.OBJECTS, message, by_hand)


def judge_stop(
    context: ClusterContext, me: PacemakerNode, use: UseQuery, found: Sequence[ResourceMatch]
) -> Opinion | None:
    """Return the opinion on what the cluster writes while it stops a resource here; else None."""
    if use.kind not in (UseKind.WRITE_OPEN, UseKind.DM_LOAD) or _active_elsewhere(
        [match.instance for match in found], me
    ):
        return None
    own = _callers_resource(context, found)
    if own is not None and context.caller.action in STOPS:
        return _vouches(own, "is being stopped here by the cluster")
    ending = next((m.instance for m in found if m.exact and m.instance.role in STOPPING_ROLES), None)
    if ending is None or ending.nodes != (me.name,) or context.caller.by_hand:
        return None
    return Opinion(OpinionKind.NO_OBJECTION, f"{ending.id} is being stopped here by the cluster", resource=ending.id)


def _judge_agent(context: ClusterContext, me: PacemakerNode, found: Sequence[ResourceMatch]) -> Opinion | None:
    """Return the opinion on the cluster's own agent; None if that is not the caller."""
    caller, own = context.caller, _callers_resource(context, found)
    if own is not None and caller.action in STARTS:
        return _vouches(own, "is starting here by the cluster")
    if own is not None and caller.action not in STOPS and me.name in own.nodes:
        return _vouches(own, "is active here, and its own agent asks")
    if caller.by_hand or caller.resource:  # known, and not the agent that the role refers to
        return None
    beginning = (match.instance for match in found if match.exact and match.instance.role in STARTING_ROLES)
    at_work = next((instance for instance in beginning if me.name in instance.nodes), None)
    if at_work is not None:
        return _vouches(at_work, f"is {at_work.role.lower()} here by the cluster")
    return None


def _callers_resource(context: ClusterContext, found: Sequence[ResourceMatch]) -> ResourceInstance | None:
    """Return the resource whose agent is the caller, if all of the use is its own."""
    return next(
        (match.instance for match in found if match.whole and match.instance.id == context.caller.resource), None
    )


def _active_elsewhere(mine: Sequence[ResourceInstance], me: PacemakerNode) -> ResourceInstance | None:
    """Return an instance that is active on another node and must not be here too."""
    return next((r for r in mine if any(node != me.name for node in r.nodes)), None)


def matching_resources(context: ClusterContext, use: UseQuery) -> list[ResourceMatch]:
    """List the instances of resources whose devices this use overlaps.

    Exact are those that name this very device, or else whatever is as wide as the use or wider: a use of the whole disk
    is not what the start of a filesystem on its partition is about. Instances that may be active together are left out
    where they run elsewhere.
    """
    found: list[tuple[ResourceInstance, bool, bool]] = []
    named = any(is_volume(use, name) for managed in context.configuration.managed for name in managed.volumes)
    for managed in context.configuration.managed:
        sites = [site for path in managed.devices if (site := context.locate(path)) is not None]
        group = any(f"vg:{name}" in use.aliases for name in managed.volume_groups)
        if group and named and managed.volumes:  # each of these resources has volumes of its own
            group = any(is_volume(use, name) for name in managed.volumes)
        same = any(site.dev == use.dev for site in sites)
        meets = any(a.overlaps(b) for site in sites for a in site.resources for b in use.resources)
        wide = group or any(_lies_within(use, site) for site in sites)
        if same or group or meets:
            found += [(instance, same, wide) for instance in _instances(context, managed)]
    has_exact = any(same for _, same, _ in found)
    return [ResourceMatch(instance, same if has_exact else wide, same or wide) for instance, same, wide in found]


def is_volume(use: UseQuery, name: str) -> bool:
    """True if the use is one of this logical volume, or of a part that LVM has made for it."""
    volume = f"lv:{name}"
    return any(a == volume or (a.startswith(volume) and _PARTS.fullmatch(a[len(volume) :])) for a in use.aliases)


def _instances(context: ClusterContext, managed: ManagedResource) -> list[ResourceInstance]:
    known = [r for r in context.state.running if r.id == managed.id]
    if not known:  # configured, and not yet in the state: nothing is known of it
        return [ResourceInstance(managed.id, "Stopped", managed=True, failed=False, blocked=False, nodes=())]
    me = context.me
    if managed.shareable and me is not None and all(r.cloned for r in known):
        here = [r for r in known if set(r.nodes) <= {me.name}]
        return here or [ResourceInstance(managed.id, "Stopped", managed=True, failed=False, blocked=False, nodes=())]
    return known


def _lies_within(use: UseQuery, site: ResolvedDevice) -> bool:
    """True if all of the use lies within the site."""
    within = (any(a.lun == b.lun and b.path[: len(a.path)] == a.path for a in site.resources) for b in use.resources)
    return bool(use.resources) and all(within)


def _vouches(resource: ResourceInstance, doing: str) -> Opinion:
    return Opinion(OpinionKind.VOUCHES, f"{resource.id} {doing}", resource=resource.id)
