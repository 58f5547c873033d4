# SPDX-License-Identifier: GPL-2.0-or-later
"""Disks of this node that give themselves the same name without being one LUN.

Two paths to a LUN carry one name, and that is right. But some makers burn one WWN into a whole batch, and some
enclosures answer for all of their disks. A name that two different disks carry says nothing of either. Nor does the
next best one then: another node may see only one of the two, and would go by the first. So both are unidentified.

Disks that sit in this machine have no name then that others know. But a fabric or a hypervisor can give one disk to
several machines, and such disks keep the name: they share one lease. Not all of them are shared: a server may have a
batch of SATA disks with one WWN behind its SAS adapter. So they are refused only if a rule names them, or if another
node has a disk of that name.

All disks are looked at once. After that, each one is noted again whenever somebody asks for it, and that happens at
each of its uevents. So the others of its name are found without another look at all disks.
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
from enforcer.storage.identity.hardware import Hardware
from enforcer.storage.identity.stack import multipath_maps

#: Directories of buses on which a disk has one wire only, so two devices there are two disks.
_ONE_WIRE = re.compile(r"(ata|usb|mmc)\d+")
_NO_DISKS = re.compile(r"(dm-|loop|ram|zram|md|nbd|sr|fd|drbd|zd|ublkb|zloop)\d+")


@dataclass(frozen=True, slots=True)
class _Disk:
    """A disk as it was looked at."""

    directory: Path
    number: str  # diskseq
    size: int
    said: Hardware
    serial: str  # "" if it has none of its own

    @property
    def name(self) -> str:
        return self.directory.name


class SameNames:
    """What the disks of this node call themselves."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._lock = threading.Lock()
        self._disks: dict[str, _Disk] = {}  # by kernel name
        self._called: defaultdict[str, set[str]] = defaultdict(set)  # LUN name -> kernel names
        self._complete = False
        self._most = 0  # with more disks than that, some may have gone

    def look_again(self) -> None:
        """Events were lost, or everything is to be looked at: disks that are not known yet are sought."""
        self._complete = False

    def trouble(self, directory: Path, said: Hardware) -> str:
        """Why what a disk says is not its name alone, or "". Raises Unreadable."""
        if said.problem or said.unidentified:
            return ""
        with self._lock:
            if not self._complete:
                self._find_all()
            elif len(self._disks) > self._most:
                with contextlib.suppress(sysfs.Unreadable):  # that is not this disk's trouble
                    self._forget_gone()
            own = self._note(directory, said)
            for name in sorted(self._called[said.lun] - {own.name}):
                other = self._anew(name, said.lun) if _difference(own, self._disks[name]) else None
                if other is not None and (why := _difference(own, other)):
                    first, second = sorted((own.name, name))
                    return f'{first} and {second} both call themselves "{said.lun}", but {why}'
        return ""

    def _find_all(self) -> None:
        for name in self._forget_gone() - self._disks.keys():
            self._look(name)
        self._complete = True

    def _forget_gone(self) -> set[str]:
        """Return the disks that are there."""
        there = {name for name in sysfs.children(f"{self._root}/sys/block") if not _NO_DISKS.fullmatch(name)}
        for name in self._disks.keys() - there:
            self._forget(name)
        self._most = 2 * len(there)
        return there

    def _look(self, name: str) -> None:
        directory = Path(os.path.realpath(self._root / "sys/block" / name))
        try:
            said = hardware.identify(directory, "")
            if said.lun and not said.unidentified:
                self._note(directory, said)
        except sysfs.Unreadable:
            return  # it has a problem of its own

    def _anew(self, name: str, lun: str) -> _Disk | None:
        """A disk as it is now, if it still has this name. What was noted may be of a disk that is gone."""
        self._forget(name)
        self._look(name)
        found = self._disks.get(name)
        return found if found is not None and found.said.lun == lun else None

    def _note(self, directory: Path, said: Hardware) -> _Disk:
        size = sysfs.read_int(f"{directory}/size") or 0
        serial = "" if shipped_with(said.serial) else said.serial
        disk = _Disk(directory, sysfs.read_text(f"{directory}/diskseq") or "", size, said, serial)
        if self._disks.get(disk.name) != disk:
            self._forget(disk.name)
            self._disks[disk.name] = disk
            self._called[said.lun].add(disk.name)
        return disk

    def _forget(self, name: str) -> None:
        if (old := self._disks.pop(name, None)) is not None:
            self._called[old.said.lun].discard(name)
            if not self._called[old.said.lun]:
                del self._called[old.said.lun]


def in_this_machine(directory: Path, said: Hardware) -> bool:
    """True if no other machine can have this disk: it has one wire, and does not come from a hypervisor."""
    physical = directory.name.startswith("nvme") or any(map(_ONE_WIRE.fullmatch, directory.parts))
    return physical and said.attached_by == hardware.LOCAL and not said.lun.startswith("virtio-")


def _difference(one: _Disk, other: _Disk) -> str:
    """Why two disks of one name are not two paths to one LUN, or "". Raises Unreadable."""
    serials = [each.serial for each in (one, other) if each.serial]
    why = ""
    if len(set(serials)) == 2:
        why = "their serial numbers differ"
    elif _has_one_wire(one) or _has_one_wire(other):
        why = "they are not paths to one disk"
    elif len(serials) < 2 and one.size != other.size:  # with one real serial, a path has not seen the new size yet
        why = "their sizes differ"
    elif len(serials) < 2 and {one.said.lun, *one.said.also} != {other.said.lun, *other.said.also}:
        why = "their other identities differ"
    return why if why and not multipath_maps(one.directory) & multipath_maps(other.directory) else ""


def _has_one_wire(disk: _Disk) -> bool:
    return disk.name.startswith("vd") or any(map(_ONE_WIRE.fullmatch, disk.directory.parts))
