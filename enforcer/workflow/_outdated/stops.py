# SPDX-License-Identifier: GPL-2.0-or-later
"""Describes each outdated stack for ``status``, with the commands that stop it. No I/O.

An ordinary stop writes what the stack has in memory over the other node's work. Logical volumes can be led away from
their disks before that. Nothing takes a disk from any other stack, so only a reset of the node keeps it from writing.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator

from enforcer.model.resource import Device, DevNum
from enforcer.model.volumes import volume_name
from enforcer.storage import names
from enforcer.storage._running_stacks import Kind, map_name
from enforcer.storage.lvm.tables import is_internal
from enforcer.workflow.disks._outdated_stacks import Outdated
from enforcer.workflow.disks.catalogue import Catalogue

_RESET = "echo b > /proc/sysrq-trigger"
_POOL_LAYERS = ("tpool", "vpool")


def describe(layers: Iterable[Outdated], catalogue: Catalogue) -> list[dict[str, object]]:
    """Make one entry for all layers that are stopped together."""
    stacks: list[tuple[set[DevNum], list[Outdated]]] = []
    for layer in layers:
        own = _own(layer, catalogue)
        if not any(catalogue.known[device.dev].guarding.guarded for device in own):
            continue
        reach = {each.dev for each in (*_with_above(own, catalogue), *_lowest_volumes(own, catalogue))}
        joined = [stack for stack in stacks if stack[0] & reach]
        stacks = [stack for stack in stacks if stack not in joined]
        stacks.append((reach.union(*(x[0] for x in joined)), [*(each for x in joined for each in x[1]), layer]))
    return [_entry(together, catalogue) for _, together in stacks]


def _entry(layers: list[Outdated], catalogue: Catalogue) -> dict[str, object]:
    """The highest layer below the filesystems names the stack, because lower ones may be hidden parts of it."""
    own = [device for layer in layers for device in _own(layer, catalogue)]
    main = max(layers, key=lambda x: (x.running.kind is not Kind.MOUNT, len(_own(x, catalogue)[0].below)))
    stop = " && ".join(dict.fromkeys(_stops(layers, _with_above(own, catalogue))))
    lowest = _lowest_volumes(own, catalogue)
    behind = {dev for volume in lowest for dev in (volume.dev, *volume.below)}
    maps = {dev for layer in layers if layer.running.kind is Kind.MAP for dev in layer.running.devices}
    on_disks = (device for device in own if device.dev in behind and (device.dev in maps or device not in lowest))
    disks = {dev for device in own for dev in (device.dev, *device.below) if _is_disk(dev, catalogue)}
    resets = not lowest or any(on_disks) or not disks <= behind
    wipe = shlex.join(["dmsetup", "wipe_table", "--noflush", "--nolockfs", *map(map_name, lowest)])
    return {
        "stack": main.running.name,
        "kind": str(main.running.kind),
        "leased_to": main.holder,
        "message": str(main),
        "stop": stop,
        "discard": _RESET if resets else f"{wipe} && {stop}",
        "discard_resets": resets,
    }


def _stops(layers: Collection[Outdated], devices: Iterable[Device]) -> Iterator[str]:
    """Yield the commands from the top down."""
    for device in sorted(devices, key=lambda each: (-len(each.below), each.dev)):
        here = {x.running.kind: x.running for x in layers if device.dev in x.running.devices}
        if Kind.MOUNT in here:
            yield shlex.join(["umount", "-A", here[Kind.MOUNT].name])
        if Kind.ZFS in here:
            yield shlex.join(["zpool", "export", here[Kind.ZFS].name])
        if Kind.BCACHE_SET in here:
            yield f"echo 1 > /sys/dev/block/{device.dev}/bcache/set/stop"
        is_outdated = here.keys() - {Kind.MOUNT, Kind.ZFS, Kind.BCACHE_SET}
        is_above = any(dev in x.running.devices for x in layers for dev in device.below)
        if (is_outdated or is_above) and (command := _stop_of(device)):
            yield command


def _stop_of(device: Device) -> str:
    """Return "" for a device that goes with another: a partition, or a hidden part of a volume."""
    if volume := volume_name(device):
        is_pool = (names.lvm_names(map_name(device)) or ("",))[-1] in _POOL_LAYERS
        return shlex.join(["lvchange", "-y", "-an", volume]) if is_pool or not is_internal(device) else ""
    if name := map_name(device):
        return shlex.join(["dmsetup", "remove", name])
    if device.name.startswith("md") and "p" not in device.name[2:].lstrip("0123456789")[:1]:
        return shlex.join(["mdadm", "--stop", device.path])
    if device.name.removeprefix("bcache").isdecimal():
        return f"echo 1 > /sys/block/{device.name}/bcache/stop"
    return f"losetup -d {device.path}" if device.name.removeprefix("loop").isdecimal() else ""


def _own(layer: Outdated, catalogue: Catalogue) -> list[Device]:
    return [catalogue.known[dev].device for dev in layer.running.devices if dev in catalogue.known]


def _with_above(own: Collection[Device], catalogue: Catalogue) -> list[Device]:
    return list({x.dev: x for device in own for x in (device, *catalogue.above(device.dev))}.values())


def _lowest_volumes(own: Iterable[Device], catalogue: Catalogue) -> list[Device]:
    """List the logical volumes among and below these devices that lie on no other."""
    stack = filter(None, (catalogue.known.get(dev) for device in own for dev in (device.dev, *device.below)))
    volumes = {known.device.dev: known.device for known in stack if volume_name(known.device)}
    return [volumes[dev] for dev in sorted(volumes) if volumes.keys().isdisjoint(volumes[dev].below)]


def _is_disk(dev: DevNum, catalogue: Catalogue) -> bool:
    return dev in catalogue.known and not catalogue.known[dev].device.below
