# SPDX-License-Identifier: GPL-2.0-or-later
"""Detects from sysfs if a SCSI disk is served by LIO, or passed through by a hypervisor.

It sends no command, so it works while the storage hangs. Nothing here raises.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs
from enforcer.storage.identity import stack

# An appliance can set LIO's vendor, model and company id, but not the layout that spc_emulate_evpd_83() writes: a WWN,
# "model:serial" with a NUL, a target port, perhaps its group, and a group of logical units.
_PAGE_OF_LIO = re.compile(
    rb".\x83..\x01\x03\0\x10.{16}\x02\x01\0..{8}[^\0:]*:[^\0]+\0.\x94\0\x04.{4}(.\x95\0\x04.{4})?\x01\x06\0\x04",
    re.DOTALL,
)
_OWN_LOGIN = re.compile(r"/(session\d+|rport-[^/]+)/")  # iSCSI, Fibre Channel
_OWN_DRIVERS = ("ib_srp", "tcm_loopback")
_HYPERVISOR_BUS = re.compile(r"/(virtio\d+|vscsi-\d+|vio|VMBUS:\w+|MSFT1000:\w+)/")


def lio_evidence(root: Path, name: str) -> str:
    """Describe the evidence that a disk is served by LIO, the target of Linux, or return ""."""
    device = root / "sys/block" / name / "device"
    with suppress(sysfs.Unreadable):
        if sysfs.read_text(device / "vendor") == "LIO-ORG":
            return "its vendor"
    with suppress(sysfs.Unreadable):
        if _PAGE_OF_LIO.match(sysfs.read_bytes(device / "vpd_pg83") or b""):
            return "its identification page"
    return ""


def is_passed_through(root: Path, name: str) -> bool:
    """Return True if a hypervisor, and not this kernel, is the initiator of a disk.

    It is False for a disk that has gone.
    """
    with suppress(sysfs.Unreadable):
        place = sysfs.real_path(root / "sys/block" / name / "device")
        host = re.search(r"/(host\d+)/", place)
        if host is None or _OWN_LOGIN.search(place):
            return False
        if _HYPERVISOR_BUS.search(place):
            return True
        if sysfs.read_text(root / "sys/class/scsi_host" / host[1] / "proc_name") in _OWN_DRIVERS:
            return False
    return _is_virtual(root)  # a hypervisor can imitate a real adapter


def has_passed_through_disk(root: Path, dev: DevNum) -> bool:
    """Return True if a hypervisor passes through any disk below a device."""
    with suppress(sysfs.Unreadable):
        layer = stack.read_layer(root, dev)
        if layer.below:
            return any(has_passed_through_disk(root, lower) for lower in layer.below)
        return is_passed_through(root, layer.name)
    return False


def has_pending_commands(root: Path, name: str) -> bool:
    """Return True if this kernel waits for the answer to a command sent by this disk."""
    with suppress(sysfs.Unreadable):
        return bool(sysfs.read_int(root / "sys/block" / name / "device/device_busy"))
    return False


def _is_virtual(root: Path) -> bool:
    """Check the CPU's hypervisor flag, which only x86 has."""
    with suppress(OSError), (root / "proc/cpuinfo").open(errors="replace") as lines:
        return "hypervisor" in next((line for line in lines if line.startswith("flags")), "").split()
    return False
