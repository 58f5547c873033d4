# SPDX-License-Identifier: GPL-2.0-or-later
"""Scans this node for uses that exist already, before or beside enforcement.

The kernel's ledger starts when the programs are attached; a mount from the initramfs is older. So at start, and
whenever tables disagree, the same facts are gathered from /proc, sysfs and configfs. Each list is blind somewhere: a
lazily unmounted filesystem is in no mountinfo, a mount namespace kept alive by a bind mount alone belongs to no
process, and ZFS is in no list at all. So the kernel programs are asked for the exclusive claim of each device too. They
see all claims but not who has them, and no plain writers such as nvmet. Together: in use if any of them says so; free
only if an exclusive open (``exclusive_open.py``) says so as well.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from enforcer.linux.files.file_stat import UNCACHED_FSTYPES, cached_stat
from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts, nodes
from enforcer.storage.gate_questions import ExclusiveOwner
from enforcer.storage.mounts import Mount
from enforcer.storage.sysfs import Unreadable, all_devices, children, device_dir, linked_devices, read_dev
from enforcer.storage.usage.exports import ExportedDevices
from enforcer.util.escape import from_bytes

MOUNTED_AT = "mounted at "
READ_ONLY = " (read-only)"
_HUNG_S = 10.0  # a filesystem that has not described a file within this time has a dead server
_FDINFO = re.compile(rb"flags:\s*([0-7]+)(?:\nmnt_id:\s*(\d+))?")
_NODE_FSTYPES = ("devtmpfs", "tmpfs")  # these have no server, so they are never passed over
_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_SHORTAGE_PAUSE_S = 0.1
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class WritingProcess:
    """A process that has the device's node open for writing."""

    pid: int
    comm: str  # escaped


@dataclass(slots=True)
class Usage:
    """Uses of one device found on this node."""

    mounted_at: list[str] = field(default_factory=list)  # escaped, each place once
    fstypes: set[str] = field(default_factory=set)
    swap: bool = False
    holders: tuple[str, ...] = ()  # kernel names of devices stacked on it
    writers: list[WritingProcess] = field(default_factory=list)
    read_only: bool = False  # the filesystem that is mounted from it
    export: str = ""  # "LIO as iblock_0/lun"
    claimed: bool = False  # exclusively, and by none of the above
    written: bool = False  # the kernel has counted writes of none of the above, and the device is open ever since
    # See read_again(). None of them waits for a disk.
    _sources: list[Callable[[], Usage]] = field(default_factory=list, init=False, compare=False, repr=False)

    def describe(self) -> str:
        """Describe the plainest use in one clause, for ``Device.in_use``; "" if there is none."""
        if self.mounted_at:
            return f"{MOUNTED_AT}{self.mounted_at[0]}{READ_ONLY if self.read_only else ''}"
        if self.swap:
            return "active swap"
        if self.holders:
            return f"held by {self.holders[0]}"
        if self.export:
            return f"exported by {self.export}"
        if self.writers:
            return f"open for writing by {self.writers[0].comm} (pid {self.writers[0].pid})"
        if self.written:
            return "written to by an unknown user"
        return "claimed by an unknown holder" if self.claimed else ""


class _Descriptor(NamedTuple):
    process: Path
    number: str
    mount_id: int


class FileStatter:
    """Calls stat on open files, and tracks the mounts on which a thread waits for that.

    A mount that is in no table any more does not show its type, and may ask a dead server.
    """

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[int, float]] = {}  # by thread: the mount, and since when

    def stat(self, file: str, mount_id: int) -> os.stat_result:
        """Call stat on a file of this mount. Raises OSError."""
        self._waiting[threading.get_ident()] = mount_id, time.monotonic()
        try:
            return cached_stat(file)
        finally:
            del self._waiting[threading.get_ident()]

    def hung_mounts(self) -> set[tuple[int, float]]:
        """List the mounts that have kept a thread waiting for long, each with the beginning of that wait."""
        return {each for each in self._waiting.copy().values() if time.monotonic() - each[1] >= _HUNG_S}


def scan(
    root: Path = Path("/"),
    claimant: Callable[[DevNum], ExclusiveOwner] = lambda _: ExclusiveOwner.NOBODY,
    exported: ExportedDevices | None = None,
    stats: FileStatter | None = None,
) -> dict[DevNum, Usage]:
    """Find all uses on this node, by device. Devices without a use are left out.

    It finds the mounts of every mount namespace that has a process, swap, holders, writers, and what ``claimant`` and
    ``exported`` report. It needs root to be complete. What a caller may not see is skipped silently, so an unprivileged
    scan proves nothing. Scans that share ``stats`` skip a mount on which one of them is stuck. Never raises.
    """
    found: dict[DevNum, Usage] = {}

    def usage(dev: DevNum, source: Callable[[], Usage]) -> Usage:
        entry = found.setdefault(dev, Usage())
        entry._sources.append(source)
        return entry

    claimed = _claimed(root, claimant)
    processes = _processes(root)
    tables = _mount_tables(processes)
    for mount, file in {each: file for file, table in tables.items() for each in table}.items():
        try:
            devices = mounts.block_devices(root, mount)
        except Unreadable:
            devices = (mount.dev,) if mount.dev.major else ()
        for dev in devices:
            entry = usage(dev, partial(_recheck_mount, file, mount))
            entry.fstypes.add(mount.fstype)
            entry.read_only = mount.options.split(b",")[0] == b"ro"
            if mount.shown_target not in entry.mounted_at:
                entry.mounted_at.append(mount.shown_target)
    try:
        for dev in _swaps(root):
            usage(dev, partial(_recheck_swap, root, dev)).swap = True
        for dev in all_devices(root):
            holders = _holders(root, dev)
            if holders:
                usage(dev, partial(_recheck_holders, root, dev)).holders = holders
    except Unreadable:
        pass
    if exported is not None:
        for dev, export in exported.find().items():
            usage(dev, partial(_recheck_export, exported, dev)).export = export
    for dev, writer, descriptor in _writers(processes, tables, stats or FileStatter()):
        usage(dev, partial(_recheck_writer, descriptor, dev, writer)).writers.append(writer)
    for dev in claimed - found.keys():
        if _stays_claimed(root, dev, claimant):
            usage(dev, partial(_recheck_claim, root, dev, claimant)).claimed = True
    return found


def recheck(used: Usage) -> Iterator[Usage]:
    """Yield what is left of a result of :func:`scan`, one descriptor, mount or list at a time.

    Never raises.
    """
    return (read() for read in used._sources)


def _recheck_mount(file: Path, mount: Mount) -> Usage:
    """Parse only the line of one mount, because a node may have thousands."""
    try:
        line = re.search(rb"^%d .*" % mount.id, file.read_bytes(), re.MULTILINE)
    except OSError:
        return Usage()
    same = (
        each for each in mounts.parse(line[0] if line else b"") if (each.dev, each.source) == (mount.dev, mount.source)
    )
    return Usage([each.shown_target for each in same])


def _swaps(root: Path) -> list[DevNum]:
    return [dev for path in mounts.swaps(root) for dev in mounts.device_at(root, path)]


def _recheck_swap(root: Path, dev: DevNum) -> Usage:
    try:
        return Usage(swap=dev in _swaps(root))
    except Unreadable:
        return Usage()


def _recheck_holders(root: Path, dev: DevNum) -> Usage:
    return Usage(holders=_holders(root, dev))


def _recheck_export(exported: ExportedDevices, dev: DevNum) -> Usage:
    return Usage(export=exported.find_one(dev))


def _recheck_claim(root: Path, dev: DevNum, claimant: Callable[[DevNum], ExclusiveOwner]) -> Usage:
    return Usage(claimed=_stays_claimed(root, dev, claimant))


def _recheck_writer(file: _Descriptor, dev: DevNum, writer: WritingProcess) -> Usage:
    """Check that a descriptor still writes to the device.

    A file of another mount is not touched, because its server may be dead.
    """
    with contextlib.suppress(OSError):
        same_mount = _mount_if_writable(None, f"{file.process}/fdinfo/{file.number}") == file.mount_id
        if same_mount and nodes.number_of(cached_stat(f"{file.process}/fd/{file.number}")) == dev:
            return Usage(writers=[writer])
    return Usage()


def _claimed(root: Path, claimant: Callable[[DevNum], ExclusiveOwner]) -> set[DevNum]:
    """Find the claimed devices. A map is left to the list of holders, because it may only carry the device."""
    try:
        return {dev for dev in all_devices(root) if claimant(dev) is ExclusiveOwner.OTHER}
    except Unreadable:
        return set()


def _stays_claimed(root: Path, dev: DevNum, claimant: Callable[[DevNum], ExclusiveOwner]) -> bool:
    """Return True if a device is still claimed at a second check, and not just for a partition.

    The kernel lets nobody claim a disk while a partition of it is claimed. So the partitions are asked before and after
    the disk: one of them may be mounted or unmounted just now.
    """
    try:
        directory = device_dir(root, dev)
        names = [name for name in children(directory) if name.startswith(directory.name)] if directory else []
        partitions = [part for name in names if (part := read_dev(f"{directory}/{name}")) is not None]
    except Unreadable:
        return False

    def for_partition() -> bool:
        return any(claimant(part) is not ExclusiveOwner.NOBODY for part in partitions)

    return not for_partition() and claimant(dev) is ExclusiveOwner.OTHER and not for_partition()


def _retry_on_shortage(read: Callable[..., _T], *arguments: object) -> _T:
    """Repeat a read of /proc while descriptors or memory are short. Giving up would hide a writer."""
    while True:
        try:
            return read(*arguments)
        except OSError as error:
            if error.errno not in _SHORTAGES:
                raise
        time.sleep(_SHORTAGE_PAUSE_S)


def _processes(root: Path) -> list[Path]:
    try:
        names = _retry_on_shortage(os.listdir, root / "proc")
    except OSError:
        return []
    found = [root / "proc" / name for name in names if name.isascii() and name.isdigit()]
    return sorted(found, key=lambda entry: int(entry.name))


def _namespace(process: Path) -> str:
    """Return a name like ``mnt:[4026531841]``; "" if the process is gone or not readable."""
    try:
        return str((process / "ns/mnt").readlink())
    except OSError:
        return ""


def _mount_tables(processes: list[Path]) -> dict[Path, tuple[Mount, ...]]:
    """Read one ``mountinfo`` of each mount namespace."""
    found: dict[Path, tuple[Mount, ...]] = {}
    known = {""}
    for process in processes:
        namespace, file = _namespace(process), process / "mountinfo"
        # A process that is just ending has an empty table; another one of the same namespace will have it all.
        if namespace not in known and (table := mounts.read(file)):
            found[file] = table
            known.add(namespace)
    return found


def _holders(root: Path, dev: DevNum) -> tuple[str, ...]:
    try:
        directory = device_dir(root, dev)
        return tuple(name for name, _ in linked_devices(directory / "holders")) if directory is not None else ()
    except Unreadable:
        return ()


def _comm(process: Path) -> str:
    try:
        return from_bytes((process / "comm").read_bytes().removesuffix(b"\n"))
    except OSError:
        return "?"


def _writers(
    processes: list[Path], tables: Mapping[Path, tuple[Mount, ...]], stats: FileStatter
) -> list[tuple[DevNum, WritingProcess, _Descriptor]]:
    """Find the processes that have a block device open for writing."""
    types = {mount.id: mount.fstype for table in tables.values() for mount in table}
    remote = {mount_id for mount_id, fstype in types.items() if fstype.startswith(UNCACHED_FSTYPES)}
    while True:
        hung = {each for each in stats.hung_mounts() if types.get(each[0]) not in _NODE_FSTYPES}
        skipped = remote | {mount_id for mount_id, _ in hung}
        found = [
            (dev, WritingProcess(int(process.name), _comm(process)), file)
            for process in processes
            for dev, file in _written_by(process, skipped, stats).items()
        ]
        if hung <= stats.hung_mounts():  # otherwise a mount was only slow, and its files count
            return found


def _written_by(process: Path, skipped: Collection[int], stats: FileStatter) -> dict[DevNum, _Descriptor]:
    """Find the block devices that a process has open for writing, and a descriptor of each.

    ``fdinfo`` (flags in octal, mnt_id: fs/proc/fd.c) is read first, which touches no filesystem. Only then is stat
    called on the file itself, and never on the mounts that are ``skipped``.
    """
    found: dict[DevNum, _Descriptor] = {}
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        # A node may have a million open files, so this loop does without pathlib and buffered files.
        infos = _retry_on_shortage(os.open, process / "fdinfo", os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, infos)
        links = f"{process}/fd/"
        for name in _retry_on_shortage(os.listdir, infos):
            try:
                mount_id = _retry_on_shortage(_mount_if_writable, infos, name)
                if mount_id is None or mount_id in skipped:
                    continue
                if not os.readlink(links + name).startswith("/"):  # noqa: PTH115 - a Path costs more than the call
                    continue
                dev = nodes.number_of(stats.stat(links + name, mount_id))
            except OSError:
                continue
            if dev is not None:
                found.setdefault(dev, _Descriptor(process, name, mount_id))
    return found


def _mount_if_writable(infos: int | None, name: str) -> int | None:
    """Read the mount's id from an entry of ``fdinfo``. None if the file is only read. Raises OSError."""
    info = os.open(name, os.O_RDONLY, dir_fd=infos)
    try:
        fields = _FDINFO.search(os.read(info, 256))
    finally:
        os.close(info)
    if fields is None or int(fields[1], 8) & os.O_ACCMODE == os.O_RDONLY:
        return None
    return int(fields[2] or -1)
