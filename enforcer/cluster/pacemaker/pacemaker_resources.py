# SPDX-License-Identifier: GPL-2.0-or-later
"""What the resources of the cluster mean for one use of a device that they use too: pure functions.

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
from enforcer.cluster.pacemaker.pacemaker_caller import NOBODY, STARTS, STOPS, Caller
from enforcer.cluster.pacemaker.pacemaker_configuration import Configuration, Managed
from enforcer.cluster.pacemaker.pacemaker_state import BEGINNING, ENDING, ClusterState, Member, Running
from enforcer.cluster.view import Opinion, Site, Stance, Use
from enforcer.model.disks.resource import UseKind

NEEDS_STORE = "work by hand needs etcd or sanlock as the store"
#: What LVM makes for a volume beside it: data_rimage_0 for data (lib/misc/lvm-string.c of LVM2).
_PARTS = re.compile(
    "_(?:cdata|cmeta|corig|cvol|imeta|iorig|mimage|mlog|rimage|rmeta|tdata|tmeta|vdata|vorigin|wcorig)(?:_[0-9]+)?"
)


@dataclass(frozen=True, slots=True)
class Picture:
    """All that is known at one moment. ``locate``: what a device path means on this node now, None for nothing."""

    votes: Votes
    state: ClusterState
    configuration: Configuration
    locate: Callable[[str], Site | None]
    lease_store: bool  # a store for several nodes decides beside us
    caller: Caller = NOBODY
    active_groups: frozenset[str] = frozenset()  # the kernel has a volume of each

    @property
    def me(self) -> Member | None:
        """This node. Corosync and Pacemaker agree on the number of a node, whatever its name."""
        return self.state.member(self.votes.node_id)


@dataclass(frozen=True, slots=True)
class Met:
    """An instance of a resource whose devices a use meets."""

    instance: Running
    exact: bool  # it is a use *of* this resource: no other names the device more closely
    whole: bool  # all of the use lies within what the resource uses


def judge(picture: Picture, me: Member, use: Use, found: Sequence[Met]) -> Opinion:
    """The opinion about a use that meets resources, on a node that may act."""
    mine, exact = [met.instance for met in found], [met.instance for met in found if met.exact]
    elsewhere = _elsewhere(mine, me)
    if elsewhere is not None:
        node = next(n for n in elsewhere.nodes if n != me.name)
        doing = f" ({elsewhere.role.lower()})" if elsewhere.role in BEGINNING | ENDING else ""
        remedy = f"crm_resource --resource {elsewhere.id} --move --node {me.name}"
        said = f"{elsewhere.id} is active on {node}{doing}"
        return Opinion(Stance.OBJECTS, said, remedy, node, elsewhere.id)
    at_work = _at_work(picture, me, found)
    if at_work is not None:
        return at_work
    first = exact[0] if exact else mine[0]
    here = next((r for r in mine if me.name in r.nodes), None)
    if use.running and here is not None:
        return _vouches(here, "is active here")
    if picture.caller.action in STARTS | STOPS and here is None:  # of what lies below: a RAID, a replicated disk
        said = f"the cluster's agent for {picture.caller.resource} is at work"
        return Opinion(Stance.NO_OBJECTION, said, resource=picture.caller.resource)
    broken = next((r for r in mine if r.blocked or r.failed), None)
    if broken is not None:
        said, remedy = f"{broken.id} has failed", f"crm_resource --resource {broken.id} --cleanup"
        return Opinion(Stance.OBJECTS, said, remedy, resource=broken.id)
    if picture.state.maintenance or me.maintenance or not all(r.managed for r in mine):
        if picture.lease_store:
            return Opinion(Stance.NO_OBJECTION, f"{first.id} is in maintenance", resource=first.id)
        said = f"{first.id} is in maintenance, and there is no lease store to tell others of its use"
        return Opinion(Stance.OBJECTS, said, NEEDS_STORE, resource=first.id, needs_store=True)
    if me.standby:
        return Opinion(Stance.OBJECTS, f"this node is in standby, and {first.id} is managed by the cluster")
    where = "is active here, and" if here is not None else "is managed by the cluster:"
    said = f"{first.id} {where} only the cluster's own agent may use it"
    if not picture.lease_store:
        return Opinion(Stance.OBJECTS, said, NEEDS_STORE, needs_store=True)
    by_hand = f"to do it by hand: crm_resource -r {first.id} --meta -p is-managed -v false"
    return Opinion(Stance.OBJECTS, said, by_hand)


def stopping(picture: Picture, me: Member, use: Use, found: Sequence[Met]) -> Opinion | None:
    """The opinion about what the cluster writes while it stops a resource here, None for every other use."""
    if use.kind not in (UseKind.WRITE_OPEN, UseKind.DM_LOAD) or _elsewhere([met.instance for met in found], me):
        return None
    own = _callers(picture, found)
    if own is not None and picture.caller.action in STOPS:
        return _vouches(own, "is being stopped here by the cluster")
    ending = next((m.instance for m in found if m.exact and m.instance.role in ENDING), None)
    if ending is None or ending.nodes != (me.name,) or picture.caller.by_hand:
        return None
    return Opinion(Stance.NO_OBJECTION, f"{ending.id} is being stopped here by the cluster", resource=ending.id)


def _at_work(picture: Picture, me: Member, found: Sequence[Met]) -> Opinion | None:
    """The opinion about the cluster's own agent; None if it is not the one who asks."""
    caller, own = picture.caller, _callers(picture, found)
    if own is not None and caller.action in STARTS:
        return _vouches(own, "is starting here by the cluster")
    if own is not None and caller.action not in STOPS and me.name in own.nodes:
        return _vouches(own, "is active here, and its own agent asks")
    if caller.by_hand or caller.resource:  # known, and not the agent that the role tells of
        return None
    beginning = (met.instance for met in found if met.exact and met.instance.role in BEGINNING)
    at_work = next((instance for instance in beginning if me.name in instance.nodes), None)
    if at_work is not None:
        return _vouches(at_work, f"is {at_work.role.lower()} here by the cluster")
    return None


def _callers(picture: Picture, found: Sequence[Met]) -> Running | None:
    """The resource whose agent asks, if all of the use is its own."""
    return next((met.instance for met in found if met.whole and met.instance.id == picture.caller.resource), None)


def _elsewhere(mine: Sequence[Running], me: Member) -> Running | None:
    """What is active on another node and must not be here too."""
    return next((r for r in mine if any(node != me.name for node in r.nodes)), None)


def meeting(picture: Picture, use: Use) -> list[Met]:
    """Instances of resources whose devices this use meets.

    Exact are those that name this very device, or else whatever is as wide as the use or wider: a use of the whole disk
    is not what the start of a filesystem on its partition is about. Instances that may be active together are left out
    where they run elsewhere.
    """
    found: list[tuple[Running, bool, bool]] = []
    named = any(is_volume(use, name) for managed in picture.configuration.managed for name in managed.volumes)
    for managed in picture.configuration.managed:
        sites = [site for path in managed.devices if (site := picture.locate(path)) is not None]
        group = any(f"vg:{name}" in use.aliases for name in managed.volume_groups)
        if group and named and managed.volumes:  # each of these resources has volumes of its own
            group = any(is_volume(use, name) for name in managed.volumes)
        same = any(site.dev == use.dev for site in sites)
        meets = any(a.meets(b) for site in sites for a in site.resources for b in use.resources)
        wide = group or any(_all_of(use, site) for site in sites)
        if same or group or meets:
            found += [(instance, same, wide) for instance in _instances(picture, managed)]
    very = any(same for _, same, _ in found)
    return [Met(instance, same if very else wide, same or wide) for instance, same, wide in found]


def is_volume(use: Use, name: str) -> bool:
    """True if the use is one of this logical volume, or of a part that LVM has made for it."""
    volume = f"lv:{name}"
    return any(a == volume or (a.startswith(volume) and _PARTS.fullmatch(a[len(volume) :])) for a in use.aliases)


def _instances(picture: Picture, managed: Managed) -> list[Running]:
    known = [r for r in picture.state.running if r.id == managed.id]
    if not known:  # configured, and not yet in the state: nothing is known of it
        return [Running(managed.id, "Stopped", managed=True, failed=False, blocked=False, nodes=())]
    me = picture.me
    if managed.shareable and me is not None and all(r.cloned for r in known):
        here = [r for r in known if set(r.nodes) <= {me.name}]
        return here or [Running(managed.id, "Stopped", managed=True, failed=False, blocked=False, nodes=())]
    return known


def _all_of(use: Use, site: Site) -> bool:
    """True if all of the use lies within the site."""
    within = (any(a.lun == b.lun and b.path[: len(a.path)] == a.path for a in site.resources) for b in use.resources)
    return bool(use.resources) and all(within)


def _vouches(resource: Running, doing: str) -> Opinion:
    return Opinion(Stance.VOUCHES, f"{resource.id} {doing}", resource=resource.id)
