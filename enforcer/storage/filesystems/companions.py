# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the other block devices that one mount opens.

The mount names one device. The kernel opens more of them by itself, and replays a log onto them before anybody can
check: all must be leased as one set, or none. What it opens is read where the kernel reads it:

=================  ==========================================================================================
ext2, ext3, ext4   external journal: ext4_open_journal, ext4_get_journal_blkdev in fs/ext4/super.c
xfs                ``logdev=``, ``rtdev=``: xfs_open_devices in fs/xfs/xfs_super.c
btrfs              every device with the fsid that was scanned, ``device=``: device_list_add, fs/btrfs/volumes.c
f2fs               device table in the superblock: f2fs_scan_devices in fs/f2fs/super.c
jfs                external log: lmLogOpen in fs/jfs/jfs_logmgr.c
reiserfs           ``jdev=`` or the number in the superblock: journal_init_dev in fs/reiserfs/journal.c
=================  ==========================================================================================

A device that holds no such superblock has no companions and no problem: the kernel refuses that mount by itself, and
explains better why. What is found can be one device too many; if it is one too few, the guard in the kernel refuses the
exact device number that nobody leased.

Not resolved, so such a mount is denied or fails: seeds of a btrfs (their fsid stands in its chunk tree; the number of
devices then does not come out), and btrfs on a zoned disk, whose superblock moves. The tables of bcachefs and erofs are
not read.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from uuid import UUID
from weakref import WeakKeyDictionary

from enforcer.model.disks.resource import DevNum
from enforcer.storage import sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.filesystems import superblocks
from enforcer.storage.filesystems.mountdata import Options, last_option, parse_number, parse_options
from enforcer.storage.identity import stack
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.paths import NoPath
from enforcer.util.errors import EnforcerError

#: How much of a path from an option or a disk goes into a sentence.
_MAX_PATH_SHOWN = 200

#: A search among all devices waits this long for those that are slow, and then leaves them out.
SEARCH_TIMEOUT_S = 4.0
_NEXT_DEVICE_S = 0.02  # then the next device is asked, although this one has not answered
# Devices in which a thread of an earlier search still waits.
_HUNG_DEVICES = WeakKeyDictionary[DiskAccess, set[DevNum]]()


@dataclass(frozen=True, slots=True)
class Companions:
    """The devices that a mount opens beside the one that it names."""

    devices: tuple[DevNum, ...]  # sorted, without that device
    problem: str = ""  # one sentence: what could not be resolved; such a mount is denied, by name
    #: Those that have left the btrfs. The kernel opens them, and writes nothing there.
    retired: frozenset[DevNum] = field(default=frozenset(), compare=False)


def find_companions(
    dev: DevNum,
    fstype: str,
    options: bytes,
    *,
    resolve: Callable[[bytes], DevNum | None],
    all_devices: Callable[[], Sequence[DevNum]],
    disks: DiskAccess,
    parsed: bool = False,
) -> Companions:
    """Find the other devices of the filesystem on ``dev``.

    It never raises for what is on a disk or in the options.

    ``options`` is the data of mount(2), or the same made of fsconfig(2) calls. ``resolve`` returns what a path means to
    the caller. For the types above it reads ``dev``, and for btrfs every device there is, which takes as long as
    ``dev`` does: call it in a thread, with a limit. For any other type nothing is read.

    ``parsed`` means that the kernel has parsed the options already, and so has scanned each ``device=``.
    """
    find = _FINDERS.get(fstype)
    if find is None:
        return Companions(())
    search = _CompanionSearch(dev, parse_options(options), resolve, all_devices, disks, parsed)
    try:
        find(search)
    except _Unresolved as error:
        search.problem = search.problem or str(error)
    except (OSError, EnforcerError) as error:
        search.problem = (
            search.problem or f"cannot determine the companions of {search.describe(dev)}: {_describe_error(error)}"
        )
    return Companions(tuple(sorted(search.devices - {dev})), search.problem, search.retired)


class _Unresolved(Exception):
    """A companion cannot be resolved. The message becomes ``problem``."""


def _describe_error(error: Exception) -> str:
    if isinstance(error, NoPath):
        return str(error)
    return os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error) or repr(error)


@dataclass(slots=True)
class _CompanionSearch:
    """The state of the search for one mount's companions."""

    dev: DevNum
    options: Options
    resolve: Callable[[bytes], DevNum | None]
    list_all: Callable[[], Sequence[DevNum]]
    disks: DiskAccess
    parsed: bool
    devices: set[DevNum] = field(default_factory=set)
    problem: str = ""
    retired: frozenset[DevNum] = frozenset()
    _present: frozenset[DevNum] | None = None

    def describe(self, dev: DevNum) -> str:
        """Describe a device as ``sdb (8:16)``, or by its number if the kernel has no name."""
        with suppress(sysfs.Unreadable):
            if directory := sysfs.device_dir(self.disks.root, dev):
                return f"{sysfs.escape(os.fsencode(directory.name))} ({dev})"
        return str(dev)

    def present(self) -> frozenset[DevNum]:
        if self._present is None:
            self._present = frozenset(self.list_all())
        return self._present

    def read_main(self, offset: int, length: int) -> bytes:
        """Read bytes of the device that the mount names."""
        return self.read_required(self.dev, offset, length)

    def read(self, dev: DevNum, offset: int, length: int) -> bytes:
        return superblocks.read_device(self.disks, dev, offset, length)

    def read_required(self, dev: DevNum, offset: int, length: int) -> bytes:
        try:
            return self.read(dev, offset, length)
        except OSError as error:
            raise _Unresolved(f"{self.describe(dev)} cannot be read: {_describe_error(error)}") from error

    def resolve_path(self, role: str, path: bytes) -> DevNum:
        """Return the device that a path means to the caller."""
        dev = self.resolve(path)
        if dev is None:
            shown = sysfs.escape(path[:_MAX_PATH_SHOWN])
            raise _Unresolved(f"{role} of {self.describe(self.dev)} is not a visible block device: {shown}")
        return dev

    def other_devices(self) -> Iterator[DevNum]:
        """Yield every other device that may have to be read.

        Not the single paths of a multipath map: the map shows the same blocks, and a passive path of an array answers
        with errors, late, or by moving the LUN to its other controller. Nor their partitions.
        """
        for dev in sorted(self.present() - {self.dev}):
            with suppress(sysfs.Unreadable):
                layer = stack.read_layer(self.disks.root, dev)
                if layer.kind is stack.LayerKind.PARTITION:
                    layer = stack.read_layer(self.disks.root, layer.below[0])
                if stack.is_multipath_path(layer):
                    continue
            yield dev

    def read_each(self, devices: Sequence[DevNum], offset: int, length: int) -> dict[DevNum, bytes | None]:
        """Read from each device; None for one that fails or is late. One that hangs delays no other."""
        answers: dict[DevNum, Future[bytes]] = {}

        def read(dev: DevNum, answer: Future[bytes]) -> None:
            try:
                answer.set_result(self.read(dev, offset, length))
            except Exception as error:
                answer.set_exception(error)

        late = _HUNG_DEVICES.setdefault(self.disks, set())
        for dev in (each for each in devices if each not in late):
            answers[dev] = Future()
            thread = threading.Thread(target=read, args=(dev, answers[dev]), name="companion", daemon=True)
            thread.start()
            thread.join(_NEXT_DEVICE_S)
        end_s, found = time.monotonic() + SEARCH_TIMEOUT_S, dict[DevNum, bytes | None].fromkeys(devices)
        for dev, answer in answers.items():
            with suppress(OSError):  # TimeoutError too
                found[dev] = answer.result(max(0.0, end_s - time.monotonic()))
            if not answer.done():
                late.add(dev)
                answer.add_done_callback(partial(_on_read_done, late, dev))
        return found

    def add_log_device(self, role: str, number: DevNum, uuid: bytes, uuid_on: Callable[[DevNum], bytes | None]) -> None:
        """Add a log device that the kernel opens by number, and check that it has this uuid.

        Numbers change at every boot. A log that has moved is looked for, to be named; it is never taken instead,
        because the kernel would still open the other device.
        """
        self.devices.add(number)
        if number not in self.present():
            problem = f"{role} of {self.describe(self.dev)} should be on {number}, and there is no such device"
        elif number == self.dev or uuid_on(number) != uuid:
            problem = f"{self.describe(number)} does not carry {role} of {self.describe(self.dev)}"
        else:
            return
        for other in self.other_devices() if any(uuid) else ():
            with suppress(_Unresolved):
                if uuid_on(other) == uuid:
                    problem += f"; it is on {self.describe(other)}, in numbers 0x{superblocks.encode_dev(other):x}"
                    break
        raise _Unresolved(problem)


def _on_read_done(late: set[DevNum], dev: DevNum, _answer: Future[bytes]) -> None:
    late.discard(dev)


def _find_ext4(search: _CompanionSearch) -> None:
    place = 1
    if (given := last_option(search.options, b"sb")) is not None:
        number = parse_number(given[1])
        if number is None:
            raise _Unresolved(
                f"sb= of {search.describe(search.dev)} is not a number: {sysfs.escape(given[1][:_MAX_PATH_SHOWN])}"
            )
        place = number
    own = superblocks.parse_ext4(search.read_main(place * superblocks.EXT4_UNIT, superblocks.EXT4_SIZE))
    if own is None or not own.has_journal or own.journal_inode:
        return  # with both an inode and a device the kernel refuses before it opens anything
    stored = parse_options(own.options)
    if last_option(search.options + stored, b"noload", b"norecovery"):
        return
    device = superblocks.decode_dev(own.journal_number)
    # parse_apply_sb_mount_options: what is stored on the disk replaces what the caller passed.
    override = last_option(stored, b"journal_dev", b"journal_path") or last_option(
        search.options, b"journal_dev", b"journal_path"
    )
    if override is not None:
        device = _journal_option(search, *override) or device
    if device == (0, 0):
        if any(own.journal_uuid):
            raise _Unresolved(f"{search.describe(search.dev)} has an external journal and does not say where")
        return

    def uuid_on(other: DevNum) -> bytes | None:
        journal = superblocks.parse_ext4(search.read_required(other, superblocks.EXT4_UNIT, superblocks.EXT4_SIZE))
        return journal.uuid if journal is not None and journal.is_journal else None

    search.add_log_device("the external journal", device, own.journal_uuid, uuid_on)


def _journal_option(search: _CompanionSearch, name: bytes, value: bytes) -> DevNum | None:
    if name == b"journal_path":
        return search.resolve_path("journal_path=", value)
    number = parse_number(value)
    if number is None:
        raise _Unresolved(
            f"journal_dev= of {search.describe(search.dev)} is not a number: {sysfs.escape(value[:_MAX_PATH_SHOWN])}"
        )
    return superblocks.decode_dev(number) if number else None


def _find_xfs(search: _CompanionSearch) -> None:
    """Add ``logdev=`` and ``rtdev=``.

    Both paths are opened before the superblock is read, so they count whatever is on the disk.
    """
    for name in (b"logdev", b"rtdev"):
        if (given := last_option(search.options, name)) is not None:
            search.devices.add(search.resolve_path(f"{name.decode()}=", given[1]))
    external = superblocks.has_external_xfs_log(search.read_main(superblocks.XFS_AT, superblocks.XFS_SIZE))
    if external and last_option(search.options, b"logdev") is None:
        raise _Unresolved(f"{search.describe(search.dev)} has an external log and needs logdev=")


def _find_btrfs(search: _CompanionSearch) -> None:
    """Add every device that shows the fsid, because the kernel opens all that it knows of.

    Except another image of the very device that is mounted (a path of it, a copy made by the array): there is one entry
    for each devid and uuid, and the mount has just filled it with the device that it names. Nor an older image of
    another device, as ``btrfs replace`` leaves of a missing one: that entry keeps the newer (device_list_add).
    """
    for name, value in search.options:
        if name == b"device":
            search.devices.add(search.resolve_path("device=", value))
    named = frozenset(search.devices)
    own = superblocks.parse_btrfs(search.read_main(superblocks.BTRFS_AT, superblocks.BTRFS_SIZE))
    if own is None:
        return
    others, scanned = list(search.other_devices()), named - {search.dev} if search.parsed else frozenset[DevNum]()
    blocks = search.read_each(sorted({*others, *scanned}), superblocks.BTRFS_AT, superblocks.BTRFS_SIZE)
    search.devices -= {dev for dev in scanned if _is_of_another_btrfs(blocks[dev], own)}
    found, unread = {search.dev: own}, 0
    for other in others:
        unread += blocks[other] is None
        theirs = superblocks.parse_btrfs(blocks[other] or b"")
        if theirs is None:
            continue
        if theirs.fsid == own.fsid or (theirs.metadata_uuid == own.metadata_uuid and theirs.changing):
            found[other] = theirs
    search.devices |= _uppermost(
        search, {dev: each for dev, each in found.items() if (each.devid, each.uuid) != (own.devid, own.uuid)}
    )
    if half := next((dev for dev, each in found.items() if each.changing), None):
        raise _Unresolved(f"the change of the fsid of {search.describe(half)} was never finished (btrfstune)")
    same = [each for each in found.values() if each.metadata_uuid == own.metadata_uuid]
    # The kernel believes the newest superblock, too. The target of a replacement (devid 0) is not counted there.
    newest = max(same, key=lambda each: each.generation)
    wanted = newest.num_devices
    current = {each.uuid for each in same if each.devid and each.generation == newest.generation}
    if len(current) >= wanted:  # it is whole without the older ones: btrfs_free_extra_devids
        older = {dev for dev, each in found.items() if each.generation < newest.generation}
        search.retired = frozenset(dev for dev in older if found[dev].uuid not in current)
        search.devices -= older - search.retired - named  # without a lease, the guard refuses it to the kernel
    visible = len({each.devid for each in same if each.devid})
    if visible < wanted and last_option(search.options, b"degraded") is None:
        problem = f"{visible} of {wanted} devices of the btrfs {UUID(bytes=own.fsid)} are visible"
        raise _Unresolved(problem + (f", and {unread} more cannot be read" if unread else ""))


def _is_of_another_btrfs(block: bytes | None, own: superblocks.BtrfsSuperblock) -> bool:
    """Return True if a named disk belongs to another btrfs, so the mount leaves it alone.

    A name such as /dev/sdc may mean another disk after a boot.
    """
    theirs = superblocks.parse_btrfs(block or b"")
    return theirs is not None and theirs.fsid != own.fsid and not theirs.seeding


def _uppermost(search: _CompanionSearch, members: dict[DevNum, superblocks.BtrfsSuperblock]) -> set[DevNum]:
    """Return the members without those whose superblock shows through a device above them.

    A member of an md array with its metadata at the end, a leg of a mirror, a partition below a loop: the upper one is
    what the filesystem was made on, and whoever leases it takes all that is below. The lower one alone would be half of
    a mirror.
    """
    if len(members) < 2:
        return set(members)
    identities = Identities.of_hardware(search.disks.root)
    covered: set[DevNum] = set()
    for dev, each in members.items():
        for lower in identities.below(dev):
            image = members.get(lower)
            if image is not None and (image.devid, image.uuid) == (each.devid, each.uuid):
                covered.add(lower)
    return set(members) - covered


def _find_f2fs(search: _CompanionSearch) -> None:
    """Add the devices from both copies of the superblock.

    The kernel's rules for which copy is valid are complex.

    The first path is the main device itself. Before Linux 6.6 it was opened by that path once more, whatever it means
    today; if it means nothing, that is the kernel's business.
    """
    for at in superblocks.F2FS_AT:
        for number, path in enumerate(superblocks.f2fs_paths(search.read_main(at, superblocks.F2FS_SIZE)) or ()):
            if len(path) >= superblocks.F2FS_PATH:
                raise _Unresolved(f"path {number} in the device table of {search.describe(search.dev)} has no end")
            if number:
                search.devices.add(search.resolve_path(f"device {number}", path))
            elif (dev := search.resolve(path)) is not None:
                search.devices.add(dev)


def _find_jfs(search: _CompanionSearch) -> None:
    """Add the external log.

    A read-only mount does not open it, but a later remount does, and mount flags are not seen here.
    """
    own = superblocks.parse_jfs(search.read_main(superblocks.JFS_AT, superblocks.JFS_SIZE))
    if own is None or own.inline_log:
        return
    if (given := last_option(search.options, b"integrity", b"nointegrity")) and given[0] == b"nointegrity":
        return  # open_dummy_log

    def uuid_on(other: DevNum) -> bytes | None:
        return superblocks.jfs_log_uuid(search.read_required(other, superblocks.JFS_LOG_AT, superblocks.JFS_LOG_SIZE))

    search.add_log_device("the external log", superblocks.decode_dev(own.log_number), own.log_uuid, uuid_on)


def _find_reiserfs(search: _CompanionSearch) -> None:
    """Add the journal device. It has only a number, and no uuid to compare."""
    if (given := last_option(search.options, b"jdev")) is not None and given[1]:
        search.devices.add(search.resolve_path("jdev=", given[1]))
        return
    for at in superblocks.REISERFS_AT:
        number = superblocks.reiserfs_journal(search.read_main(at, superblocks.REISERFS_SIZE))
        if number:
            device = superblocks.decode_dev(number)
            search.devices.add(device)
            if device not in search.present():
                raise _Unresolved(
                    f"the journal of {search.describe(search.dev)} should be on {device}, which is not there"
                )


_FINDERS: dict[str, Callable[[_CompanionSearch], None]] = {
    "ext2": _find_ext4,
    "ext3": _find_ext4,
    "ext4": _find_ext4,
    "xfs": _find_xfs,
    "btrfs": _find_btrfs,
    "f2fs": _find_f2fs,
    "jfs": _find_jfs,
    "reiserfs": _find_reiserfs,
}
