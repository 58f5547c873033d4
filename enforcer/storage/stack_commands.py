# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands by which an administrator stops and starts one layer of a stack. No I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import map_name, volume_name
from enforcer.storage.identity import names
from enforcer.storage.lvm.tables import is_internal

CommandWords = tuple[str, ...]
DEACTIVATE = ("lvchange", "-y", "-an")
_POOL_LAYERS = ("tpool", "vpool")
_SHELL = ("sh", "-c")


def format_command(command: Sequence[str]) -> str:
    """Format a command as one types it into a shell."""
    return command[2] if tuple(command[:2]) == _SHELL else shlex.join(command)


def is_array(device: Device) -> bool:
    """Return True for an md array, and False for its partitions and other devices."""
    return device.name.startswith("md") and "p" not in device.name[2:].lstrip("0123456789")[:1]


def is_bcache(device: Device) -> bool:
    return re.fullmatch(r"bcache[0-9]+", device.name) is not None


def lvchange_name(device: Device) -> str:
    """Return GROUP/VOLUME as lvchange takes it.

    Returns "" for a hidden part, and for a device that is no volume.
    """
    is_pool = (names.lvm_names(map_name(device)) or ("",))[-1] in _POOL_LAYERS
    return volume_name(device) if is_pool or not is_internal(device) else ""


def stop_command(device: Device) -> CommandWords:
    """Return the command that stops a device.

    It is empty for a device that goes with another: a partition, or a hidden part of a volume.
    """
    if volume_name(device):
        return (*DEACTIVATE, volume) if (volume := lvchange_name(device)) else ()
    if name := map_name(device):
        return "dmsetup", "remove", name
    if is_array(device):
        return "mdadm", "--stop", device.path
    if is_bcache(device):
        return *_SHELL, f"echo 1 > /sys/block/{device.name}/bcache/stop"
    return ("losetup", "-d", device.path) if device.name.removeprefix("loop").isdecimal() else ()


def stop_cache_command(dev: DevNum) -> CommandWords:
    """Return the command that stops a cache of bcache, with all devices that it caches."""
    return *_SHELL, f"echo 1 > /sys/dev/block/{dev}/bcache/set/stop"
