# SPDX-License-Identifier: GPL-2.0-or-later
"""Queries the current identity of a disk, by one path.

It sends INQUIRY for SCSI (SPC-4 6.6), and Identify for NVMe (NVMe 2.0, 5.17).

The kernel asks once, when it finds the disk. Later the array may put another LUN behind the same number, and sysfs goes
on to show the old identity. A disk is asked only what it has answered the kernel, because some hang at other questions.
"""

from __future__ import annotations

import ctypes
import errno
import struct
import uuid
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage import paths, sysfs
from enforcer.storage.commands import sending
from enforcer.storage.commands.transient_errors import StorageNotReady
from enforcer.storage.commands.two_commands import run_both
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.identity import candidates, hardware, names

_SHORT_PAGE = 252  # devices before SPC-3 read only the low byte of the length
_NO_UNIT = 0x1F  # peripheral device type
_NO_PASSTHROUGH_ERRNOS = frozenset({errno.ENOTTY, errno.EOPNOTSUPP})

_NVME_IOCTL_ADMIN_CMD = 0xC0484E41  # include/uapi/linux/nvme_ioctl.h
_ADMIN_COMMAND = struct.Struct("=B3xI16xQ4xII28x")  # opcode, nsid, addr, data_len, cdw10 of struct nvme_passthru_cmd
_IDENTIFY, _NAMESPACE, _DESCRIPTORS, _IDENTIFY_BYTES = 0x06, 0x00, 0x03, 4096
_EUI64, _NGUID, _UUID = 1, 2, 3  # types of descriptors


@dataclass(frozen=True, slots=True)
class DiskPath:
    """One path to a LUN: a SCSI disk, or an NVMe namespace by one of its controllers."""

    dev: DevNum
    disk: Path  # in sysfs
    sequence: str  # diskseq: a later disk may get the same number and directory
    controller: Path | None = None

    @property
    def name(self) -> str:
        return f"{self.disk.name} by {self.controller.name}" if self.controller else self.disk.name

    def exists(self) -> bool:
        """Return True if the kernel still has this very path."""
        try:
            same = (sysfs.read_text(f"{self.disk}/diskseq") or "") == self.sequence
        except sysfs.Unreadable:
            return True
        return same and (self.controller or self.disk).exists()

    def is_running(self) -> bool:
        """Return True if the path takes commands now."""
        try:
            return paths.is_running(self.controller or f"{self.disk}/device")
        except sysfs.Unreadable:
            return False


def paths_of(root: Path, dev: DevNum) -> list[DiskPath]:
    """List the paths by which a disk can be queried.

    There are none if it knows no such command, or has just gone.
    """
    try:
        disk = sysfs.device_dir(root, dev)
        if disk is None:
            return []
        controllers: list[Path | None] = []
        if not disk.name.startswith("nvme"):
            controllers += [None] if any(sysfs.exists(f"{disk}/device/vpd_pg{page}") for page in (83, 80)) else []
        elif any((disk / attribute).exists() for attribute in ("uuid", "eui", "nguid")):
            controllers += [path.parent for path in paths.nvme_paths(disk)] or [(disk / "device").resolve()]
        return [DiskPath(dev, disk, sysfs.read_text(f"{disk}/diskseq") or "", each) for each in controllers]
    except sysfs.Unreadable:
        return []


def query_names(disks: DiskAccess, path: DiskPath) -> tuple[str, ...] | None:
    """Query the names of the LUN behind the path, best first.

    Returns None if the driver passes no command on.

    It takes as long as the disk does. Raises OSError if no LUN answers there, Unreadable and VpdError.
    """
    if not path.is_running():
        raise (StorageNotReady if paths.find_no_path(disks, path.dev) else OSError)(errno.ENOLINK, "it is down")
    try:
        found = _query_scsi(disks, path) if path.controller is None else _query_nvme(disks, path.disk, path.controller)
    except OSError as error:
        if error.errno in _NO_PASSTHROUGH_ERRNOS and path.disk.exists():
            return None
        raise
    return tuple(each.name for each in sorted(found, key=lambda each: bool(each.shipped_with)))


def is_unnamed(path: DiskPath) -> bool:
    """Return True if the disk has given the kernel no usable name. Raises Unreadable and VpdError."""
    return not candidates.read(path.disk, hardware.transport(path.disk)).candidates


def rescan_command(wrong: list[DiskPath]) -> str:
    """Return the command that makes the kernel find the LUNs that are behind these paths now."""
    if controllers := [path.controller.name for path in wrong if path.controller]:
        return "; ".join(f"nvme ns-rescan /dev/{name}" for name in controllers)
    disks = " ".join(path.name for path in wrong)
    return f"for d in {disks}; do echo 1 >/sys/block/$d/device/delete; done; rescan-scsi-bus.sh"


def _query_scsi(disks: DiskAccess, path: DiskPath) -> tuple[candidates.NameCandidate, ...]:
    known = [code for code in (0x80, 0x83) if sysfs.exists(f"{path.disk}/device/vpd_pg{code:x}")]
    with disks.opened(path.dev) as disk:
        reads = [partial(_read_page, disk, code, _SHORT_PAGE) for code in known]
        pages = dict(zip(known, run_both(*reads) if len(reads) == 2 else [read() for read in reads], strict=True))
    # Without its page 83h, ``from_vpd_pages`` would go by the kernel's old ``wwid``.
    if known and pages[known[-1]] is None:
        raise OSError(errno.ENXIO, "no LUN is behind it")
    return candidates.from_vpd_pages(
        path.disk, hardware.transport(path.disk), pages.get(0x80), pages.get(0x83)
    ).candidates


def _read_page(disk: OpenDisk, code: int, length: int) -> bytes | None:
    """Read a page of vital product data. None if no logical unit has it."""
    try:
        page = sending.scsi_in(disk, struct.pack(">3BHx", 0x12, 1, code, length), length)
    except sending.Unsupported:
        return None
    if page is None or len(page) < 4 or page[0] & _NO_UNIT == _NO_UNIT:
        return None
    whole = min(4 + int.from_bytes(page[2:4], "big"), 0xFFFF)
    return page if whole <= length or length != _SHORT_PAGE else _read_page(disk, code, whole)


def _query_nvme(disks: DiskAccess, disk: Path, controller: Path) -> tuple[candidates.NameCandidate, ...]:
    number, nsid = sysfs.read_dev(controller), sysfs.read_int(f"{disk}/nsid")
    if number is None or nsid is None:
        raise OSError(errno.ENXIO, "it has gone")
    with disks.control_node(controller.name, number) as node:
        namespace = _identify(node, nsid, _NAMESPACE)
        if not any(namespace[:16]):  # its size and its capacity
            raise OSError(errno.ENXIO, "no namespace is behind it")
        ids = {_NGUID: namespace[104:120], _EUI64: namespace[120:128]}
        if not any(namespace[104:128]):  # controllers before NVMe 1.3 have no descriptors
            ids = parse_descriptors(_identify(node, nsid, _DESCRIPTORS))
    values = [ids[kind].hex() for kind in (_NGUID, _EUI64) if any(ids.get(kind, b""))]
    found = [candidates.NameCandidate(f"eui-{value}", "Identify", value) for value in values]
    if any(ids.get(_UUID, b"")):
        value = str(uuid.UUID(bytes=ids[_UUID]))
        found.append(candidates.NameCandidate(names.lun_name("nvme", f"uuid.{value}"), "Identify", value))
    return tuple(found)


def parse_descriptors(data: bytes) -> dict[int, bytes]:
    """Parse a Namespace Identification Descriptor list into identifiers by type.

    One of a wrong length is left out.
    """
    found, at = dict[int, bytes](), 0
    while at + 4 <= len(data) and (length := data[at + 1]):
        value = data[at + 4 : at + 4 + length]
        if len(value) == {_EUI64: 8, _NGUID: 16, _UUID: 16}.get(data[at]):
            found[data[at]] = value
        at += 4 + length
    return found


def _identify(controller: OpenDisk, nsid: int, structure: int) -> bytes:
    answer = ctypes.create_string_buffer(_IDENTIFY_BYTES)
    command = bytearray(_ADMIN_COMMAND.pack(_IDENTIFY, nsid, ctypes.addressof(answer), _IDENTIFY_BYTES, structure))
    try:
        return sending.nvme(controller, _NVME_IOCTL_ADMIN_CMD, command, answer, repeatable=True) or bytes(len(answer))
    except sending.Unsupported as error:  # its errno would pass for a driver without commands
        raise OSError(errno.EIO, f"Identify has failed: {error.strerror}") from None
