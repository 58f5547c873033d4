# SPDX-License-Identifier: GPL-2.0-or-later
"""Plans the stop of the layers that would keep a filesystem's leases after its umount. No I/O.

A layer stops together with all that lies on it, or not at all. A plain volume with a lease of its own stays active, as
on every other node.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol
from urllib.parse import unquote

from enforcer.model.disks.resource import Device, DevNum, ResourceId, ResourceSet
from enforcer.model.disks.volumes import is_volume, map_name, volume_name
from enforcer.storage import stack_commands
from enforcer.storage.lvm.tables import is_internal
from enforcer.storage.stack_commands import DEACTIVATE, CommandWords, lvchange_name
from enforcer.storage.usage.running_stacks import device_path
from enforcer.umount.plan import ReleasePlan, UmountStep


class ZfsPool(NamedTuple):
    """The pool of a dataset that is unmounted. ``needs``: a sentence for each reason to keep it imported."""

    name: str
    members: frozenset[DevNum]
    needs: tuple[str, ...]


class NodeView(Protocol):
    """This node as it is now. The mounts that the plan ends count as gone. All sentences are escaped."""

    @property
    def devices(self) -> Mapping[DevNum, Device]:
        """The devices of the LUNs in question, with the resources that the daemon gives them."""

    @property
    def leased(self) -> ResourceSet:
        """The resources whose leases this node holds."""

    def is_disk(self, device: Device) -> bool:
        """Return True for a disk, a multipath map or a partition, which keep no lease by themselves."""

    def noun(self, device: Device) -> str:
        """Name an array, or a map with metadata of its own, as in "the thin pool vg/pool"; "" for others."""

    def users(self, device: Device) -> Sequence[str]:
        """Name the uses of a device, besides the devices that lie on it."""

    def claims(self, device: Device) -> Sequence[str]:
        """List the reasons why an unused device must keep running, as one of Pacemaker's."""

    def after_stop(self, device: Device) -> Sequence[CommandWords]:
        """List the commands that end what a stopped device leaves behind."""

    def export(self, pool: ZfsPool) -> Sequence[CommandWords]:
        """List the commands that export a pool."""


@dataclass(frozen=True, slots=True)
class _StackLayer:
    """One array, map, pool or group.

    ``own`` has its devices, and ``all`` those above them too.
    """

    name: str
    own: frozenset[DevNum]
    all: frozenset[DevNum]


def plan(tops: Collection[DevNum], pools: Collection[ZfsPool], node: NodeView, within_s: float) -> ReleasePlan:
    """Plan the release.

    ``tops`` are the devices of the filesystems that end, and ``pools`` those of the datasets that end.
    """
    return _ReleasePlanner(tops, node).plan(pools, within_s)


def name_of(device: Device) -> str:
    """Return GROUP/VOLUME, or the file of another device."""
    return volume_name(device) or device_path(device)


def _group(device: Device) -> str:
    return volume_name(device).partition("/")[0]


class _ReleasePlanner:
    def __init__(self, tops: Collection[DevNum], node: NodeView) -> None:
        self._node, self._devices = node, node.devices
        self._tops = [node.devices[dev] for dev in sorted(tops) if dev in node.devices and self._is_leased(dev)]
        below = {dev for top in self._tops for dev in (top.dev, *top.below)}
        self._chain = self._from_the_top(below & self._devices.keys())

    def plan(self, pools: Collection[ZfsPool], within_s: float) -> ReleasePlan:
        stopping, names, keeps = set[DevNum](), list[str](), dict[str, str]()
        for layer in self._layers():
            if needs := [need for device in self._from_the_top(layer.all) for need in self._needs(device)]:
                keeps |= {need: f"{layer.name} is not stopped: {need}" for need in needs if need not in keeps}
            else:
                stopping |= layer.all
                names.append(layer.name)
        keeps |= {use: use for top in self._tops for use in self._node.users(top) if use not in keeps}
        if not keeps:  # the target may be a disk, below a stack that nobody has named
            above = self._layer("", [top.dev for top in self._tops]).all - stopping - {x.dev for x in self._chain}
            others = (f"{name_of(x)} lies on it" for x in self._from_the_top(above) if not self._node.is_disk(x))
            keeps = {each: each for each in others}
        steps, leased = [*self._steps(stopping, within_s)], {*stopping, *(top.dev for top in self._tops)}
        for pool in (pool for pool in pools if any(map(self._is_leased, pool.members))):
            name = f"the ZFS pool {pool.name}"
            leased |= pool.members & self._devices.keys()
            keeps |= {need: f"{name} is not exported: {need}" for need in pool.needs}
            if not pool.needs:
                steps += (UmountStep(command, within_s) for command in self._node.export(pool))
                names.append(name)
        resources = frozenset[ResourceId]().union(*(self._devices[dev].resources for dev in leased))
        stopped = frozenset(name_of(self._devices[dev]) for dev in stopping).union(names)
        return ReleasePlan(tuple(steps), tuple(dict.fromkeys(names)), tuple(keeps.values()), stopped, resources)

    def _is_leased(self, dev: DevNum) -> bool:
        return dev in self._devices and any(map(self._node.leased.overlaps, self._devices[dev].resources))

    def _from_the_top(self, numbers: Iterable[DevNum]) -> list[Device]:
        return sorted((self._devices[dev] for dev in numbers), key=lambda each: (-len(each.below), name_of(each)))

    def _layer(self, name: str, own: Collection[DevNum]) -> _StackLayer:
        numbers = frozenset(own)
        above = (dev for dev, each in self._devices.items() if not numbers.isdisjoint(each.below))
        return _StackLayer(name, numbers, numbers.union(above))

    def _layers(self) -> list[_StackLayer]:
        """List the layers that keep a lease, the highest first."""
        found = list[_StackLayer]()
        for device in (each for each in self._chain if self._is_leased(each.dev) and not self._node.is_disk(each)):
            if not volume_name(device):
                found.append(self._layer(self._node.noun(device) or f"the device {name_of(device)}", [device.dev]))
            elif is_internal(device):
                self._add_part(device, found)
        for group in dict.fromkeys(filter(None, map(_group, self._chain))):
            if whole := self._leased_whole(group):
                found.append(self._layer(f"the volume group {group}", whole))
        return sorted(found, key=lambda layer: (len(layer.all), not volume_name(self._devices[min(layer.own)])))

    def _add_part(self, part: Device, found: list[_StackLayer]) -> None:
        """Add a hidden part of a volume to the layers.

        Such parts stop with their volumes, so those with a volume in common make one layer.
        """
        new, group = self._layer("", [part.dev]), _group(part)
        joined = [x for x in found if x.all & new.all and _group(self._devices[min(x.own)]) == group]
        new = self._layer("", new.own.union(*(each.own for each in joined)))
        volumes = [each for each in self._chain if each.dev in new.all and _group(each) == group]
        name = next(filter(None, map(self._node.noun, volumes)), f"the volume {name_of(volumes[0])}")
        found[:] = [*(each for each in found if each not in joined), _StackLayer(name, new.own, new.all)]

    def _leased_whole(self, group: str) -> list[DevNum]:
        """List the volumes that keep the lease of a whole disk below the filesystem."""
        disks = (x for each in self._chain if _group(each) == group for x in each.resources if not is_volume(x))
        whole = ResourceSet(filter(self._node.leased.overlaps, disks))
        return [dev for dev, x in self._devices.items() if _group(x) == group and any(map(whole.overlaps, x.resources))]

    def _needs(self, device: Device) -> Iterator[str]:
        """Yield the reasons for which a device must stay."""
        if device.system:
            yield f"the system needs {name_of(device)}, which {device.system}"
        elif volume_name(device).partition("/")[2].startswith("pvmove"):
            yield f"pvmove is at work in the group {_group(device)}"
        elif not (volume_name(device) or self._node.is_disk(device)):
            if device not in self._chain:  # nothing here could start it again
                yield f"{name_of(device)} lies on it"
            elif not stack_commands.stop_command(device):
                yield f"only its own service can stop {name_of(device)}"
        yield from self._node.claims(device)
        yield from self._node.users(device)

    def _steps(self, stopping: Collection[DevNum], within_s: float) -> Iterator[UmountStep]:
        """Yield the steps that stop these devices.

        One run of LVM takes all volumes of the same height, because a pool may have hundreds.
        """
        ordered = self._from_the_top(stopping)
        last = {lvchange_name(each): each for each in ordered}  # a pool has two maps
        wanted = (x for x in ordered if not volume_name(x) or (lvchange_name(x) and last[lvchange_name(x)] is x))
        for (is_volumes, _), same in itertools.groupby(wanted, lambda x: (bool(volume_name(x)), len(x.below))):
            if is_volumes:
                yield UmountStep((*DEACTIVATE, *map(lvchange_name, same)), within_s)
                continue
            for device in same:
                command = stack_commands.stop_command(device)
                if map_name(device):
                    command = (*command[:-1], unquote(command[-1], errors="surrogateescape"))
                yield from (UmountStep(each, within_s) for each in (command, *self._node.after_stop(device)) if each)
