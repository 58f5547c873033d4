# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts the start of a resource on this node before the real rules, as after a failover and after a move. No I/O.

The pictures begin with the real one. Whatever is wrong with a node at this moment is left out, because it passes.
The constraints of the CIB are not read: all that runs on one node, and is no clone, is taken to move together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.named_devices import NamedDevices, volume_at
from enforcer.cluster.pacemaker.pacemaker_caller import Caller
from enforcer.cluster.pacemaker.pacemaker_configuration import Configuration, Managed
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.pacemaker_rules import decide
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, Running, ignores_quorum
from enforcer.cluster.view import Opinion, Site, Stance, Tool, Use
from enforcer.model.disks.resource import Device, DevNum, UseKind


@dataclass(frozen=True, slots=True)
class Doubted:
    """One request of a start for which the view would not vouch, and the devices of this node that it is about."""

    when: str  # "after node-1 is fenced"; empty if that makes no difference
    opinion: Opinion
    devices: tuple[Device, ...]


class Rehearsal:
    """``votes``, ``state`` and ``configuration`` are as Pacemaker tells them now."""

    def __init__(
        self, votes: Votes, state: ClusterState, configuration: Configuration, named: NamedDevices, *, lease_store: bool
    ) -> None:
        self._named = named
        paths = sorted({path for each in configuration.managed for path in each.devices if named.at(path)})
        self._sites = {path: self._site(path, number) for number, path in enumerate(paths)}
        self._resting = {each.name for each in state.members if each.standby or not each.online}
        members = (replace(x, online=True, pending=False, unclean=False, leaving=False) for x in state.members)
        state = replace(state, with_quorum=True, members=tuple(members), fencings=(), leaving=False)
        votes = replace(votes, quorate=True, total=max(votes.total, votes.expected))
        self._whole = Picture(votes, state, configuration, self._sites.get, lease_store)

    def doubted(self, resource: Managed) -> Iterator[Doubted]:
        """Yield the requests of a start that the view would refuse, or leave to the store."""
        for when, picture in self._pictures(resource):
            for use, devices in self._requests(resource):
                if (opinion := decide(picture, use)).stance is not Stance.VOUCHES:
                    yield Doubted(when, opinion, tuple(devices))

    def _site(self, path: str, number: int) -> Site:
        """No device has the major number 0, so such a number can stand for one that a start has yet to create."""
        device = self._named.found.get(path)
        return Site(device.dev, device.resources) if device else Site(DevNum(0, number), ())

    def _requests(self, resource: Managed) -> Iterator[tuple[Use, list[Device]]]:
        if resource.is_pool and not self._named.of(resource):
            yield Use(None, ()), []  # a standby does not know its members
        for group in resource.volume_groups:
            devices = self._named.of_group(group)
            for volume in resource.volumes or (f"{group}/",):
                yield Use(None, (), (f"lv:{volume}", f"vg:{group}"), UseKind.DM_LOAD), devices
            if not resource.locked and not resource.volumes:  # it may change the group's system ID or tag
                for disk in (each for each in devices if not any(x.startswith("lv:") for x in each.aliases)):
                    use = Use(disk.dev, disk.resources, disk.aliases, UseKind.WRITE_OPEN, tool=Tool.LVM, is_disk=True)
                    yield use, [disk]
        for path in filter(self._sites.__contains__, resource.consumed or resource.devices):
            device, site = self._named.found.get(path), self._sites[path]
            group, volume = volume_at(path)
            aliases = device.aliases if device else (f"lv:{group}/{volume}", f"vg:{group}")
            kind = UseKind.MOUNT if resource.agent == "Filesystem" else UseKind.WRITE_OPEN
            yield Use(site.dev, site.resources, aliases, kind), self._named.at(path)

    def _pictures(self, resource: Managed) -> Iterator[tuple[str, Picture]]:
        picture = replace(self._whole, caller=Caller(resource.id, "start"))
        me, running = picture.me, picture.state.running
        if me is None:
            yield "", picture
            return
        others = [each.name for each in picture.state.members if each != me]
        counts = Counter(each.id for each in running)  # a clone with one instance moves like any resource
        homes = [node for each in running if each.id == resource.id for node in each.nodes]
        left = {*homes} if homes and counts[resource.id] == 1 else {*others}
        active = next((node for node in (*homes, *others) if node != me.name), "")
        moved = [_stopped(x) if counts[x.id] == 1 and left.intersection(x.nodes) else x for x in running]
        if active in self._resting:
            moved = _with_clones(moved, active)
        moved = _with_start(moved, resource.id, me.name)
        picture = replace(picture, state=replace(picture.state, running=tuple(moved)))
        yield "", picture
        if active:
            yield (
                f"after {active} is {'fenced' if picture.state.stonith else 'switched off'}",
                _without(picture, active),
            )


def _stopped(instance: Running) -> Running:
    return replace(instance, role="Stopped", nodes=())


def _with_clones(running: list[Running], node: str) -> list[Running]:
    """Give a node that rests now the clones that it will run when it is back."""
    stopped = {each.id for each in running if not each.nodes}
    clones = {each.id: each for each in running if each.cloned and each.nodes and each.id in stopped}
    return [*running, *(replace(each, nodes=(node,)) for each in clones.values())]


def _with_start(running: list[Running], name: str, node: str) -> list[Running]:
    cloned = any(each.cloned for each in running if each.id == name)
    starting = Running(name, "Starting", managed=True, failed=False, blocked=False, nodes=(node,), cloned=cloned)
    return [starting, *(each for each in running if each.id != name or set(each.nodes) - {node})]


def _without(picture: Picture, node: str) -> Picture:
    """Take a node away. Pacemaker starts nothing without a quorum, unless it is told to ignore that."""
    state, votes = picture.state, picture.votes
    total = votes.total - any(each.name == node and each.id.isdigit() for each in state.members)  # not a remote node
    quorate = votes.two_node or 2 * total > votes.expected or not ignores_quorum(state)
    members = (replace(each, online=False, expected_up=False) if each.name == node else each for each in state.members)
    running = (_stopped(each) if node in each.nodes else each for each in state.running)
    state = replace(state, with_quorum=quorate, members=tuple(members), running=tuple(running))
    return replace(picture, votes=replace(votes, quorate=quorate, total=total), state=state)
