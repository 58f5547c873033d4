# SPDX-License-Identifier: GPL-2.0-or-later
"""Describe each outdated stack for ``status``, with the commands to stop and restart it. No I/O.

An ordinary stop writes what the stack has in memory over the other node's work. Logical volumes can be led away from
their disks before that. Nothing takes a disk from any other stack, so only a reset of the node keeps it from writing.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.outdated_stacks import OutdatedLayer
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import map_name, volume_name
from enforcer.storage.stack_commands import format_command, is_array, lvchange_name, stop_cache_command, stop_command
from enforcer.storage.usage.running_stacks import RunningStack, RunningStackKind

_RESET_COMMAND = "echo b > /proc/sysrq-trigger"


def describe(layers: Iterable[OutdatedLayer], catalogue: Catalogue) -> list[dict[str, object]]:
    """Make one entry for all layers that are stopped together."""
    stacks: list[tuple[set[DevNum], list[OutdatedLayer]]] = []
    for layer in layers:
        own = _devices_of(layer, catalogue)
        if not any(catalogue.known[device.dev].guarding.guarded for device in own):
            continue
        reach = {each.dev for each in (*_with_above(own, catalogue), *_lowest_volumes(own, catalogue))}
        joined = [stack for stack in stacks if stack[0] & reach]
        stacks = [stack for stack in stacks if stack not in joined]
        stacks.append((reach.union(*(x[0] for x in joined)), [*(each for x in joined for each in x[1]), layer]))
    return [_status_entry(together, catalogue) for _, together in stacks]


def _status_entry(layers: list[OutdatedLayer], catalogue: Catalogue) -> dict[str, object]:
    """Build the status entry of one stack.

    The highest layer below the filesystems names the stack, because lower ones may be hidden parts of it.
    """
    own = [device for layer in layers for device in _devices_of(layer, catalogue)]
    main = max(
        layers, key=lambda x: (x.running.kind is not RunningStackKind.MOUNT, len(_devices_of(x, catalogue)[0].below))
    )
    stop = " && ".join(dict.fromkeys(_stop_commands(layers, _with_above(own, catalogue))))
    lowest = _lowest_volumes(own, catalogue)
    behind = {dev for volume in lowest for dev in (volume.dev, *volume.below)}
    maps = {dev for layer in layers if layer.running.kind is RunningStackKind.MAP for dev in layer.running.devices}
    on_disks = (device for device in own if device.dev in behind and (device.dev in maps or device not in lowest))
    disks = {dev for device in own for dev in (device.dev, *device.below) if _is_disk(dev, catalogue)}
    resets = not lowest or any(on_disks) or not disks <= behind
    wipe = shlex.join(["dmsetup", "wipe_table", "--noflush", "--nolockfs", *map(map_name, lowest)])
    return {
        "stack": main.running.name,
        "kind": str(main.running.kind),
        "layers": sorted({layer.running.name for layer in layers}),
        "leased_to": main.holder,
        "message": str(main),
        "stop": stop,
        "discard": _RESET_COMMAND if resets else f"{wipe} && {stop}",
        "discard_resets": resets,
        "start": " && ".join(dict.fromkeys(_start_commands(layers, _with_above(own, catalogue)))),
    }


def _walk_top_down(
    layers: Collection[OutdatedLayer], devices: Iterable[Device]
) -> Iterator[tuple[Device, dict[RunningStackKind, RunningStack], bool]]:
    """Yield each device from the top down, what is outdated on it, and whether the device itself must stop."""
    for device in sorted(devices, key=lambda each: (-len(each.below), each.dev)):
        here = {x.running.kind: x.running for x in layers if device.dev in x.running.devices}
        is_outdated = bool(here.keys() - {RunningStackKind.MOUNT, RunningStackKind.ZFS, RunningStackKind.BCACHE_SET})
        yield device, here, is_outdated or any(dev in x.running.devices for x in layers for dev in device.below)


def _stop_commands(layers: Collection[OutdatedLayer], devices: Iterable[Device]) -> Iterator[str]:
    """Yield the commands from the top down."""
    for device, here, is_stopped in _walk_top_down(layers, devices):
        if RunningStackKind.MOUNT in here:
            yield shlex.join(["umount", "-A", here[RunningStackKind.MOUNT].name])
        if RunningStackKind.ZFS in here:
            yield shlex.join(["zpool", "export", here[RunningStackKind.ZFS].name])
        if RunningStackKind.BCACHE_SET in here:
            yield format_command(stop_cache_command(device.dev))
        if is_stopped and (command := stop_command(device)):
            yield format_command(command)


def _start_commands(layers: Collection[OutdatedLayer], devices: Iterable[Device]) -> list[str]:
    """List the commands that undo the stop from the bottom up, except the mounts. Empty if a layer has none."""
    found = []
    for device, here, is_stopped in reversed([*_walk_top_down(layers, devices)]):
        if RunningStackKind.BCACHE_SET in here:
            return []
        if is_stopped and stop_command(device):
            if volume := lvchange_name(device):
                found.append(shlex.join(["lvchange", "-ay", "-K", volume]))
            elif is_array(device) and RunningStackKind.MD in here and here[RunningStackKind.MD].pool:
                uuid = here[RunningStackKind.MD].pool.rpartition("-")[2]
                found.append(shlex.join(["mdadm", "--assemble", device.path, f"--uuid={uuid}"]))
            else:
                return []  # its key or its table is not known here
        if RunningStackKind.ZFS in here:
            found.append(shlex.join(["zpool", "import", "-o", "cachefile=none", here[RunningStackKind.ZFS].name]))
    return found


def _devices_of(layer: OutdatedLayer, catalogue: Catalogue) -> list[Device]:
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
