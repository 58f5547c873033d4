# SPDX-License-Identifier: GPL-2.0-or-later
"""Matches the disks of this node with the names in ``[disks]``.

The settings say what is written on the disk, or by which path it is reached. So each disk is read once, when it
appears. udev may know its contents later, or not at all. Reading takes as long as the disk does: ``refresh`` is not for
an event loop, and ``name_of`` only looks up what was learnt. A disk that has not been read yet is refused, because
its name is unknown.

All paths of one LUN have one name, and it is enough if one of them can be read. A name that two disks of this node
could have is given to neither of them: one may be a copy of the other, and nobody can tell which one is meant.

The links below /dev/disk/by-path come from udev, some time after the disk. udev makes them before it writes the disk's
file in /run/udev/data (src/udev/udev-event.c, alike in systemd 252 and 257). Until that file is there, nobody can tell
that a disk has no such link.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable, Hashable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from enforcer.model.disks.resource import Device, DevNum
from enforcer.settings.disks import DiskId, DiskIdKind, GivenName
from enforcer.storage import sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import names
from enforcer.storage.identity.contents import read_content_ids
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.stack import multipath_maps
from enforcer.storage.paths import open_live
from enforcer.storage.sysfs import NoAnswerYet, Unreadable
from enforcer.storage.timed_calls import NOT_YET, TimedCalls

WITHIN_S = 4.0  # for one disk; fewer if others do not answer either. The next scan takes a later answer
MAX_PARALLEL_READS = 16  # disks
MAX_DISKS_SHOWN = 4  # disks in one sentence
# The kernel logs each read that fails, so a broken disk is tried less and less often, but so often.
MAX_RETRY_PAUSE_S = 60.0


@dataclass(frozen=True, slots=True)
class _ScannedDisk:
    """One disk as it was read."""

    dev: DevNum
    name: str
    generation: Hashable
    lun: Hashable  # equal for all paths of one LUN
    below: frozenset[DevNum]
    content_ids: frozenset[DiskId] | None  # None: it could not be read
    error: str = ""  # why
    failed_s: float = 0.0  # when the disk itself first said no, and when it did last
    tried_s: float = 0.0
    late: bool = False  # the read has not ended yet

    @property
    def next_try_s(self) -> float:
        """The time of the next try, by the monotonic clock."""
        return self.tried_s + min(MAX_RETRY_PAUSE_S, self.tried_s - self.failed_s)


NameResult = tuple[str, str] | str | None  # name and place, or why it is unknown, or no name


def make_name_resolver(given: Mapping[str, GivenName], disks: DiskAccess, node: str) -> GivenNameResolver | None:
    """Return a resolver for the disks below ``disks.root``, on the node named ``node``.

    Returns None if no name was given, so that nothing is read.
    """
    return GivenNameResolver(given, disks, Identities.of_hardware(disks.root, node=node).resolve) if given else None


class GivenNameResolver:
    """Provides ``Identities`` with the names that an administrator gave."""

    def __init__(self, given: Mapping[str, GivenName], disks: DiskAccess, hardware: Callable[[DevNum], Device]) -> None:
        """Set up the resolver. ``hardware(dev)`` returns the device as its hardware names it."""
        self._given, self._disks, self._hardware = given, disks, hardware
        kinds = {mark.kind for each in given.values() for mark in each.ids}
        self._needs_contents, self._needs_links = bool(kinds - {DiskIdKind.BY_PATH}), DiskIdKind.BY_PATH in kinds
        self._timed_calls, self._refresh_lock = TimedCalls(WITHIN_S), threading.Lock()
        self._requested: dict[DevNum, Path] = {}  # every disk whose name was asked for -> its directory in sysfs
        self._scanned: dict[DevNum, _ScannedDisk] = {}
        # With the generation, until a scan takes it.
        self._arrived: dict[DevNum, tuple[Hashable, frozenset[DiskId]]] = {}
        self._paths: Mapping[str, list[str]] = {}
        self._answers: Mapping[DevNum, tuple[Hashable, NameResult, bool]] = {}
        self.missing: tuple[GivenName, ...] = ()  # names that no disk of this node has, as far as is known

    def name_of(self, disk: Path, dev: DevNum) -> tuple[str, str] | None:
        """Return the name of a whole disk, and where it was given.

        Raises Unreadable if that is unknown.
        """
        if not self._given:
            return None
        generation, answer, late = self._answers.get(dev, (None, None, False))
        if generation is None or generation != _generation(disk):
            self._requested[dev] = disk
            raise Unreadable(f"{disk.name} has not been read yet, and [disks] may have a name for it")
        if isinstance(answer, str):
            raise NoAnswerYet(answer) if late else Unreadable(answer)
        return answer

    def refresh(self) -> bool:
        """Read the new disks, and those that could not be read. True if any answer has changed."""
        if not self._given:
            return False
        with self._refresh_lock:
            before = self._answers
            now = {dev: _generation(path) for dev, path in list(self._requested.items())}
            present = {dev: generation for dev, generation in now.items() if generation is not None}
            readable = {
                disk.lun for dev, disk in self._scanned.items() if dev in present and disk.content_ids is not None
            }
            new = [dev for dev, generation in present.items() if self._needs_read(dev, generation, readable)]
            with ThreadPoolExecutor(min(MAX_PARALLEL_READS, len(new) or 1), "names") as pool:
                fresh = pool.map(lambda dev: self._read_disk(dev, present[dev]), new)
                self._scanned = {dev: disk for dev, disk in self._scanned.items() if dev in present} | dict(
                    zip(new, fresh, strict=True)
                )
            self._paths = _read_links(self._disks.root / "dev/disk/by-path")
            self._answers = self._assign_names()
            return self._answers != before

    def _needs_read(self, dev: DevNum, generation: Hashable, readable: set[Hashable]) -> bool:
        """Return True if the disk must be read.

        ``readable`` has the LUNs of which one path was read, so their others need not be.
        """
        known = self._scanned.get(dev)
        if known is None or known.generation != generation:
            return True
        return known.content_ids is None and known.lun not in readable and time.monotonic() >= known.next_try_s

    def _read_disk(self, dev: DevNum, generation: Hashable) -> _ScannedDisk:
        device = self._hardware(dev)
        luns = {resource.lun for resource in device.resources}
        known = bool(luns) and not (device.problem or device.unidentified or any(map(names.is_node_only, luns)))
        marks: frozenset[DiskId] | None = frozenset()
        problem, tried_s, failed_s = "", 0.0, 0.0
        late = False
        if self._needs_contents and device.size_bytes:
            try:
                marks = self._read_ids_with_timeout(device, generation)
            except TimeoutError:
                marks, problem = None, f"it {NOT_YET}"
                late = True
            except (OSError, Unreadable) as error:
                marks, problem, tried_s = None, str(error), time.monotonic()
                before = self._scanned.get(dev)
                failed_s = before.failed_s if before and before.generation == generation else 0.0
        lun: Hashable = frozenset(luns) if known else dev
        below = frozenset(device.below)
        name = self._requested[dev].name
        return _ScannedDisk(dev, name, generation, lun, below, marks, problem, failed_s or tried_s, tried_s, late)

    def _read_ids_with_timeout(self, device: Device, generation: Hashable) -> frozenset[DiskId]:
        """Read the disk, unless an earlier read has ended meanwhile.

        Raises TimeoutError, OSError, Unreadable.
        """

        def read() -> None:
            self._arrived[device.dev] = generation, self._read_ids(device)

        if device.dev not in self._arrived or self._arrived[device.dev][0] != generation:
            self._timed_calls.call(device.dev, read)
        return self._arrived.pop(device.dev)[1]

    def _read_ids(self, device: Device) -> frozenset[DiskId]:
        try:
            return self._read_ids_on(device.dev)
        except OSError as error:
            if error.errno != errno.EMEDIUMTYPE or not device.below:
                raise
        # A DRBD volume in the role Secondary (drbd_open in drbd_main.c). The disk below begins with the same data.
        return self._read_ids_on(device.below[0])

    def _read_ids_on(self, dev: DevNum) -> frozenset[DiskId]:
        with open_live(self._disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
            return read_content_ids(disk.read)

    def _waits_for_link(self, dev: DevNum) -> bool:
        """Return True if udev runs here and has not processed the disk yet."""
        database = self._disks.root / "run/udev/data"
        return self._needs_links and database.is_dir() and not (database / f"b{dev}").exists()

    # -- which disk a name means ---------------------------------------------------------------------------------------

    def _assign_names(self) -> dict[DevNum, tuple[Hashable, NameResult, bool]]:
        """Return the answer for every disk read, and whether an unfinished read may change it."""
        luns: dict[Hashable, list[_ScannedDisk]] = {}
        luns_by_id: dict[DiskId, dict[Hashable, None]] = {}
        for disk in self._scanned.values():
            luns.setdefault(disk.lun, []).append(disk)
            links = (DiskId(DiskIdKind.BY_PATH, link) for link in self._paths.get(disk.name, ()))
            for mark in (*(disk.content_ids or ()), *links):
                luns_by_id.setdefault(mark, {})[disk.lun] = None
        named: dict[Hashable, list[GivenName]] = {}
        ambiguous: dict[Hashable, str] = {}
        missing: list[GivenName] = []
        for given in self._given.values():
            meant = dict.fromkeys(lun for mark in given.ids for lun in luns_by_id.get(mark, ()))
            found = _uppermost({lun: luns[lun] for lun in meant}) if len(meant) > 1 else list(meant)
            several = len(found) > 1 and not self._are_paths([disk for lun in found for disk in luns[lun]])
            for lun in found:
                named.setdefault(lun, []).append(given)
                if several:
                    ambiguous[lun] = _describe_ambiguity(given, [luns[each][0].name for each in found])
            if not found:
                missing.append(given)
        answers: dict[DevNum, tuple[Hashable, NameResult, bool]] = {}
        for lun, paths in luns.items():
            answer = ambiguous.get(lun) or _result_for(paths, named.get(lun, []))
            if answer is None and any(self._waits_for_link(disk.dev) for disk in paths):
                answer = f"udev has not processed {paths[0].name} yet, and [disks] may have a name for its path"
                missing = []
            late = lun not in named and paths[0].late and all(disk.content_ids is None for disk in paths)
            answers |= {disk.dev: (disk.generation, answer, late) for disk in paths}
        self.missing = tuple(missing)
        return answers

    def _are_paths(self, disks: list[_ScannedDisk]) -> bool:
        """Return True if one multipath map has all these disks.

        They then lead to a LUN whose hardware does not name it.
        """
        try:
            return bool(set.intersection(*(multipath_maps(self._requested[disk.dev]) for disk in disks)))
        except Unreadable:
            return False


def _uppermost(luns: Mapping[Hashable, list[_ScannedDisk]]) -> list[Hashable]:
    """Leave out each disk that lies below another of them with the same contents (DRBD)."""
    below = {dev for paths in luns.values() for disk in paths for dev in disk.below}
    return [lun for lun, paths in luns.items() if not any(disk.dev in below for disk in paths)]


def _result_for(paths: list[_ScannedDisk], named: list[GivenName]) -> NameResult:
    if len(named) > 1:
        both = " and ".join(f'"{given.name}" ({given.where})' for given in named)
        return f"{paths[0].name} has two names in [disks], {both}: remove one of them, and restart enforcerd"
    if named:
        return named[0].name, named[0].where
    if all(disk.content_ids is None for disk in paths):
        return f"{paths[0].name} cannot be read, so nobody can tell if [disks] has a name for it: {paths[0].error}"
    return None


def _describe_ambiguity(given: GivenName, disks: list[str]) -> str:
    shown = ", ".join(sorted(disks)[:MAX_DISKS_SHOWN]) + (" ..." if len(disks) > MAX_DISKS_SHOWN else "")
    return (
        f'{shown} are all "{given.name}" by [disks] ({given.where}), and a name is for one disk: write there what only '
        "one of them has, or give the copies other UUIDs, and restart enforcerd"
    )


def _generation(disk: Path) -> Hashable:
    """Return a value that changes when another disk gets this directory; None if there is none.

    A network block device keeps its number when it is connected to another server, but not the process that did it.
    """
    try:
        number = sysfs.read_text(disk / "diskseq") or sysfs.read_text(disk / "dev")
        return number and (number, sysfs.read_text(disk / "pid"), sysfs.read_text(disk / "size") == "0")
    except Unreadable:
        return None


def _read_links(directory: Path) -> dict[str, list[str]]:
    """Map the kernel's name of each device to the names of udev's links in the directory."""
    found: dict[str, list[str]] = {}
    try:
        for link in directory.iterdir():
            if link.is_symlink():
                disk = str(link.readlink()).removeprefix("../../").replace("/", "!")
                found.setdefault(disk, []).append(link.name)
    except OSError:
        return found  # no such directory, or a link that has just gone: read again soon
    return found
