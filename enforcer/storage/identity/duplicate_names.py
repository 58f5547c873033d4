# SPDX-License-Identifier: GPL-2.0-or-later
"""Detects disks of this node that report the same name without being one LUN.

Two paths to a LUN carry one name, and that is right. But some makers burn one WWN into a whole batch, and some
enclosures answer for all of their disks. A name that two different disks carry says nothing of either. Nor does the
next best one then: another node may see only one of the two, and would go by the first. So both are unidentified.

Disks that sit in this machine have no name then that others know. But a fabric or a hypervisor can give one disk to
several machines, and such disks keep the name: they share one lease. Not all of them are shared: a server may have a
batch of SATA disks with one WWN behind its SAS adapter. So they are refused only if a rule names them, or if another
node has a disk of that name.

All disks are scanned once. After that, each one is noted again whenever somebody asks for it, and that happens at
each of its uevents. So the others of its name are found without another scan of all disks.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from enforcer.storage import sysfs
from enforcer.storage.identity import hardware
from enforcer.storage.identity.factory_ids import shipped_with
from enforcer.storage.identity.hardware import DiskIdentity
from enforcer.storage.identity.stack import multipath_maps

#: Directories of buses on which a disk has one wire only, so two devices there are two disks.
_SINGLE_PATH_BUS = re.compile(r"(ata|usb|mmc)\d+")
_NO_DISKS = re.compile(r"(dm-|loop|ram|zram|md|nbd|sr|fd|drbd|zd|ublkb|zloop)\d+")


@dataclass(frozen=True, slots=True)
class _IndexedDisk:
    """A disk as it was last read."""

    directory: Path
    diskseq: str  # diskseq
    size: int
    identity: DiskIdentity
    serial: str  # "" if it has none of its own

    @property
    def name(self) -> str:
        return self.directory.name


class DuplicateNames:
    """Index of the names that the disks of this node report."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._lock = threading.Lock()
        self._disks: dict[str, _IndexedDisk] = {}  # by kernel name
        self._by_lun: defaultdict[str, set[str]] = defaultdict(set)  # LUN name -> kernel names
        self._complete = False
        self._prune_threshold = 0  # with more disks than that, some may have gone

    def request_rescan(self) -> None:
        """Make the next call search for unknown disks, after lost events or for a full scan."""
        self._complete = False

    def describe_conflict(self, directory: Path, identity: DiskIdentity) -> str:
        """Explain why a disk's reported name is not its alone, or return "". Raises Unreadable."""
        if identity.problem or identity.unidentified:
            return ""
        with self._lock:
            if not self._complete:
                self._find_all()
            elif len(self._disks) > self._prune_threshold:
                with contextlib.suppress(sysfs.Unreadable):  # that is not this disk's problem
                    self._forget_gone()
            own = self._record(directory, identity)
            for name in sorted(self._by_lun[identity.lun] - {own.name}):
                other = self._reread(name, identity.lun) if _difference(own, self._disks[name]) else None
                if other is not None and (why := _difference(own, other)):
                    first, second = sorted((own.name, name))
                    return f'{first} and {second} both call themselves "{identity.lun}", but {why}'
        return ""

    def _find_all(self) -> None:
        for name in self._forget_gone() - self._disks.keys():
            self._read_disk(name)
        self._complete = True

    def _forget_gone(self) -> set[str]:
        """Forget the disks that have gone, and return the names of those that are present."""
        present = {name for name in sysfs.children(f"{self._root}/sys/block") if not _NO_DISKS.fullmatch(name)}
        for name in self._disks.keys() - present:
            self._forget(name)
        self._prune_threshold = 2 * len(present)
        return present

    def _read_disk(self, name: str) -> None:
        directory = Path(os.path.realpath(self._root / "sys/block" / name))
        try:
            identity = hardware.identify(directory, "")
            if identity.lun and not identity.unidentified:
                self._record(directory, identity)
        except sysfs.Unreadable:
            return  # it has a problem of its own

    def _reread(self, name: str, lun: str) -> _IndexedDisk | None:
        """Read a disk again, and return it if it still has this name.

        The recorded entry may be of a disk that is gone.
        """
        self._forget(name)
        self._read_disk(name)
        found = self._disks.get(name)
        return found if found is not None and found.identity.lun == lun else None

    def _record(self, directory: Path, identity: DiskIdentity) -> _IndexedDisk:
        size = sysfs.read_int(f"{directory}/size") or 0
        serial = "" if shipped_with(identity.serial) else identity.serial
        disk = _IndexedDisk(directory, sysfs.read_text(f"{directory}/diskseq") or "", size, identity, serial)
        if self._disks.get(disk.name) != disk:
            self._forget(disk.name)
            self._disks[disk.name] = disk
            self._by_lun[identity.lun].add(disk.name)
        return disk

    def _forget(self, name: str) -> None:
        if (old := self._disks.pop(name, None)) is not None:
            self._by_lun[old.identity.lun].discard(name)
            if not self._by_lun[old.identity.lun]:
                del self._by_lun[old.identity.lun]


def is_machine_local(directory: Path, identity: DiskIdentity) -> bool:
    """Return True if no other machine can have this disk.

    It then has a single path, and does not come from a hypervisor.
    """
    physical = directory.name.startswith("nvme") or any(map(_SINGLE_PATH_BUS.fullmatch, directory.parts))
    return physical and identity.attached_by == hardware.LOCAL and not identity.lun.startswith("virtio-")


def _difference(one: _IndexedDisk, other: _IndexedDisk) -> str:
    """Explain why two disks of one name are not two paths to one LUN, or return "".

    Raises Unreadable.
    """
    serials = [each.serial for each in (one, other) if each.serial]
    why = ""
    if len(set(serials)) == 2:
        why = "their serial numbers differ"
    elif _is_single_path(one) or _is_single_path(other):
        why = "they are not paths to one disk"
    elif len(serials) < 2 and one.size != other.size:  # with one real serial, a path has not seen the new size yet
        why = "their sizes differ"
    elif len(serials) < 2 and {one.identity.lun, *one.identity.also} != {other.identity.lun, *other.identity.also}:
        why = "their other identities differ"
    return why if why and not multipath_maps(one.directory) & multipath_maps(other.directory) else ""


def _is_single_path(disk: _IndexedDisk) -> bool:
    return disk.name.startswith("vd") or any(map(_SINGLE_PATH_BUS.fullmatch, disk.directory.parts))
