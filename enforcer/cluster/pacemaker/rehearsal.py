# SPDX-License-Identifier: GPL-2.0-or-later
"""Simulates the start of a resource on this node with the real rules, after a failover and a move.

No I/O. The scenarios begin with the real state. Whatever is wrong with a node at this moment is left out, because it
passes. The constraints of the CIB are not read: all that runs on one node, and is no clone, is taken to move together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.named_devices import NamedDevices, volume_at
from enforcer.cluster.pacemaker.pacemaker_caller import PacemakerCaller
from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_rules import decide
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, ResourceInstance, ignores_quorum
from enforcer.cluster.view import Opinion, OpinionKind, ResolvedDevice, StorageTool, UseQuery
from enforcer.model.disks.resource import Device, DevNum, UseKind


@dataclass(frozen=True, slots=True)
class UnvouchedRequest:
    """A request of a start for which the view would not vouch, with its devices on this node."""

    when: str  # "after node-1 is fenced"; empty if that makes no difference
    opinion: Opinion
    devices: tuple[Device, ...]


class StartRehearsal:
    """A dry run of resource starts on this node.

    ``votes``, ``state`` and ``configuration`` are as Pacemaker reports them now.
    """

    def __init__(
        self,
        votes: Votes,
        state: ClusterState,
        configuration: CibConfiguration,
        named: NamedDevices,
        *,
        lease_store: bool,
    ) -> None:
        self._named = named
        paths = sorted({path for each in configuration.managed for path in each.devices if named.at_path(path)})
        self._sites = {path: self._site(path, number) for number, path in enumerate(paths)}
        self._resting = {each.name for each in state.members if each.standby or not each.online}
        members = (replace(x, online=True, pending=False, unclean=False, leaving=False) for x in state.members)
        state = replace(state, with_quorum=True, members=tuple(members), fencings=(), leaving=False)
        votes = replace(votes, quorate=True, total=max(votes.total, votes.expected))
        self._healthy = ClusterContext(votes, state, configuration, self._sites.get, lease_store)

    def unvouched_requests(self, resource: ManagedResource) -> Iterator[UnvouchedRequest]:
        """Yield the requests of a start that the view would refuse, or leave to the store."""
        for when, context in self._scenarios(resource):
            for use, devices in self._requests(resource):
                if (opinion := decide(context, use)).kind is not OpinionKind.VOUCHES:
                    yield UnvouchedRequest(when, opinion, tuple(devices))

    def _site(self, path: str, number: int) -> ResolvedDevice:
        """Resolve a path, with a made-up number for a device that a start has yet to create.

        No real device has the major number 0.
        """
        device = self._named.found.get(path)
        return ResolvedDevice(device.dev, device.resources) if device else ResolvedDevice(DevNum(0, number), ())

    def _requests(self, resource: ManagedResource) -> Iterator[tuple[UseQuery, list[Device]]]:
        if resource.is_pool and not self._named.of_resource(resource):
            yield UseQuery(None, ()), []  # a standby does not know its members
        for group in resource.volume_groups:
            devices = self._named.of_group(group)
            for volume in resource.volumes or (f"{group}/",):
                yield UseQuery(None, (), (f"lv:{volume}", f"vg:{group}"), UseKind.DM_LOAD), devices
            if not resource.locked and not resource.volumes:  # it may change the group's system ID or tag
                for disk in (each for each in devices if not any(x.startswith("lv:") for x in each.aliases)):
                    use = UseQuery(
                        disk.dev, disk.resources, disk.aliases, UseKind.WRITE_OPEN, tool=StorageTool.LVM, is_disk=True
                    )
                    yield use, [disk]
        for path in filter(self._sites.__contains__, resource.consumed or resource.devices):
            device, site = self._named.found.get(path), self._sites[path]
            group, volume = volume_at(path)
            aliases = device.aliases if device else (f"lv:{group}/{volume}", f"vg:{group}")
            kind = UseKind.MOUNT if resource.agent == "Filesystem" else UseKind.WRITE_OPEN
            yield UseQuery(site.dev, site.resources, aliases, kind), self._named.at_path(path)

    def _scenarios(self, resource: ManagedResource) -> Iterator[tuple[str, ClusterContext]]:
        context = replace(self._healthy, caller=PacemakerCaller(resource.id, "start"))
        me, running = context.me, context.state.running
        if me is None:
            yield "", context
            return
        others = [each.name for each in context.state.members if each != me]
        counts = Counter(each.id for each in running)  # a clone with one instance moves like any resource
        homes = [node for each in running if each.id == resource.id for node in each.nodes]
        left = {*homes} if homes and counts[resource.id] == 1 else {*others}
        active = next((node for node in (*homes, *others) if node != me.name), "")
        moved = [_stopped(x) if counts[x.id] == 1 and left.intersection(x.nodes) else x for x in running]
        if active in self._resting:
            moved = _with_clones(moved, active)
        moved = _with_start(moved, resource.id, me.name)
        context = replace(context, state=replace(context.state, running=tuple(moved)))
        yield "", context
        if active:
            yield (
                f"after {active} is {'fenced' if context.state.stonith else 'switched off'}",
                _without_node(context, active),
            )


def _stopped(instance: ResourceInstance) -> ResourceInstance:
    return replace(instance, role="Stopped", nodes=())


def _with_clones(running: list[ResourceInstance], node: str) -> list[ResourceInstance]:
    """Give a node that rests now the clones that it will run when it is back."""
    stopped = {each.id for each in running if not each.nodes}
    clones = {each.id: each for each in running if each.cloned and each.nodes and each.id in stopped}
    return [*running, *(replace(each, nodes=(node,)) for each in clones.values())]


def _with_start(running: list[ResourceInstance], name: str, node: str) -> list[ResourceInstance]:
    cloned = any(each.cloned for each in running if each.id == name)
    starting = ResourceInstance(
        name, "Starting", managed=True, failed=False, blocked=False, nodes=(node,), cloned=cloned
    )
    return [starting, *(each for each in running if each.id != name or set(each.nodes) - {node})]


def _without_node(context: ClusterContext, node: str) -> ClusterContext:
    """Take a node away. Pacemaker starts nothing without a quorum, unless it is configured to ignore that."""
    state, votes = context.state, context.votes
    total = votes.total - any(each.name == node and each.id.isdigit() for each in state.members)  # not a remote node
    quorate = votes.two_node or 2 * total > votes.expected or not ignores_quorum(state)
    members = (replace(each, online=False, expected_up=False) if each.name == node else each for each in state.members)
    running = (_stopped(each) if node in each.nodes else each for each in state.running)
    state = replace(state, with_quorum=quorate, members=tuple(members), running=tuple(running))
    return replace(context, votes=replace(votes, quorate=quorate, total=total), state=state)
