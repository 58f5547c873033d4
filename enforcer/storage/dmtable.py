# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the device-mapper table that a caller is about to load, and queries existing maps.

DM_TABLE_LOAD is the one moment at which a dm device takes its lower devices; nobody opens them in user space before
that. The table is a ``struct dm_ioctl`` and a chain of ``struct dm_target_spec`` (include/uapi/linux/dm-ioctl.h),
walked here as populate_table() in drivers/md/dm-ioctl.c walks it. The caller can change its memory after we have read
it: what is found here says which leases to take, and the guard judges each device number that the kernel then opens.
"""

from __future__ import annotations

import os
import re
import struct
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from urllib.parse import unquote_to_bytes

from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import DiskAccess, OpenDisk
from enforcer.storage.sysfs import escape
from enforcer.util.errors import EnforcerError

#: The ioctl: _IOWR(0xfd, 9, struct dm_ioctl). The kernel compares only the low 16 bits.
DM_TABLE_LOAD = 0xC138FD09

#: _IOWR(0xfd, 7, struct dm_ioctl): name and uuid of a device, nothing is changed.
DM_DEV_STATUS = 0xC138FD07
#: _IOWR(0xfd, 12, struct dm_ioctl): the live table, with DM_STATUS_TABLE_FLAG as text of its parameters.
DM_TABLE_STATUS, _STATUS_TABLE = 0xC138FD0C, 1 << 4
#: _IOWR(0xfd, 6, struct dm_ioctl): without the flag to suspend, it makes the loaded table live.
DM_DEV_SUSPEND = 0xC138FD06
_READ_ONLY, _SUSPENDED, _BUFFER_FULL, _SKIP_LOCKFS, _QUERY_INACTIVE = 1 << 0, 1 << 1, 1 << 8, 1 << 10, 1 << 12

#: Longest table and most targets that are parsed. A longer table is an error, so it is refused, not passed
#: over.
MAX_BYTES = 16 << 20
MAX_TARGETS = 4096

_HEADER = struct.Struct("=3I3Ii3IQ128s129s")  # 305 bytes, up to ``data``: minimum_data_size in dm-ioctl.c
_DM_IOCTL_BYTES = 312  # sizeof(struct dm_ioctl)
_SPEC = struct.Struct("=QQiI16s")  # 40 bytes, then the parameter string

_NUMBER = re.compile(rb"([0-9]{1,10}):([0-9]{1,10})")


class DmTableError(EnforcerError):
    """The memory does not hold a table that the kernel would take, or cannot be read."""


class HiddenTable(DmTableError):
    """The kernel does not let this process read the memory that holds the table."""


@dataclass(frozen=True, slots=True)
class DmTarget:
    """One range of the mapped device. ``start`` and ``length`` are 512-byte sectors."""

    start: int
    length: int
    type: str
    params: bytes


@dataclass(frozen=True, slots=True)
class DmTable:
    """A table and its device, which the kernel finds by name, uuid or number, whichever is given."""

    name: str  # escaped
    uuid: str  # escaped
    dev: DevNum | None
    targets: tuple[DmTarget, ...]


@dataclass(frozen=True, slots=True)
class DmState:
    """The state of a map, from DM_DEV_STATUS."""

    opens: int  # by whomever
    suspended: bool
    read_only: bool


@dataclass(frozen=True, slots=True)
class LowerDevice:
    """A device that a target would open, by number or by a path in the caller's namespace."""

    dev: DevNum | None
    path: bytes
    carrier: bool  # opened by a multipath target: not a use


def read_table(pid: int, address: int, *, proc: Path = Path("/proc")) -> DmTable:
    """Read the table at ``address`` in the memory of a task. Raises DmTableError.

    Needs PTRACE_MODE_ATTACH on the task (CAP_SYS_PTRACE). Without that, the error is a HiddenTable.
    """
    try:
        fd = os.open(f"{proc}/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
        try:
            header = _read(fd, _HEADER.size, address)
            size = struct.unpack_from("=I", header, 12)[0]
            if not _HEADER.size <= size <= MAX_BYTES:
                raise DmTableError(f"the table says that it is {size} bytes long")
            return parse(_read(fd, size, address))
        finally:
            os.close(fd)
    except (OSError, OverflowError) as error:
        kind = HiddenTable if isinstance(error, PermissionError) else DmTableError
        raise kind(f"the memory of task {pid} cannot be read: {error}") from error


class TableLoader:
    """A thread that has asked to load the table at an address."""

    def __init__(self, tid: int, address: int, *, proc: Path = Path("/proc")) -> None:
        self._file = proc / f"{tid}/syscall"
        self._address = address
        self._done = False

    def is_loading(self) -> bool:
        """Return True until the thread is seen to have left that call (proc_pid_syscall(5)).

        A running thread does not show its call.
        """
        if not self._done:
            try:
                words = self._file.read_text().split()
            except (FileNotFoundError, ProcessLookupError):
                words = []
            except OSError:
                return True
            call = (int(words[2], 16) & 0xFFFF, int(words[3], 16)) if len(words) > 3 else None
            self._done = words != ["running"] and call != (DM_TABLE_LOAD & 0xFFFF, self._address)
        return not self._done


def _read(fd: int, size: int, address: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = os.pread(fd, size - len(data), address + len(data))
        if not chunk:
            raise DmTableError("the table ends in memory that is not there")
        data += chunk
    return data


def parse(data: bytes) -> DmTable:
    """Read the bytes of one DM_TABLE_LOAD request. Whatever they are, raises nothing but DmTableError."""
    if len(data) < _HEADER.size:
        raise DmTableError("the table is shorter than its header")
    fields = _HEADER.unpack_from(data)
    size, data_start, count, dev, name, uuid = fields[3], fields[4], fields[5], *fields[10:]
    if not _HEADER.size <= size <= len(data):
        raise DmTableError(f"the table says that it is {size} bytes long")
    if not 0 < count <= MAX_TARGETS:
        raise DmTableError(f"the table has {count} targets")
    targets: list[DmTarget] = []
    at, step = 0, data_start
    for _ in range(count):
        at += step
        # The first step is ``data_start``, each later one ``next`` of the spec before it.
        if step < _SPEC.size or at + _SPEC.size > size:
            raise DmTableError(f"target {len(targets)} lies outside of the table")
        start, length, _status, step, type_ = _SPEC.unpack_from(data, at)
        end = data.find(b"\0", at + _SPEC.size, size)
        if end < 0:
            raise DmTableError(f"the parameters of target {len(targets)} do not end")
        params = data[at + _SPEC.size : end]
        targets.append(DmTarget(start, length, escape(type_.partition(b"\0")[0]), params))
    return _make_table(name, uuid, dev, tuple(targets))


def _make_table(name: bytes, uuid: bytes, dev: int, targets: tuple[DmTarget, ...]) -> DmTable:
    return DmTable(
        escape(name.partition(b"\0")[0]),
        escape(uuid.partition(b"\0")[0]),
        # new_encode_dev, include/linux/kdev_t.h
        DevNum(dev >> 8 & 0xFFF, dev & 0xFF | dev >> 12 & 0xFFF00) if dev else None,
        targets,
    )


def uuid_of(disks: DiskAccess, table: DmTable) -> str:
    """Return the escaped uuid of the map that a table is for; "" if it has none.

    The ioctl is asked and not sysfs: a map is not there before its first table (dm_setup_md_queue in drivers/md/dm.c),
    and a load names it by number or by name as often as by uuid. Raises OSError if there is no such map.
    """
    return table.uuid or with_map_identity(disks, table).uuid


def with_map_identity(disks: DiskAccess, table: DmTable) -> DmTable:
    """Return the table with the name, uuid and number of its map.

    Raises OSError if there is no such map.
    """
    number = 0 if table.dev is None else _encode_dev(table.dev)
    name, uuid = (b"", b"") if number else (unquote_to_bytes(table.name), unquote_to_bytes(table.uuid))
    request = bytearray(_HEADER.pack(4, 0, 0, _DM_IOCTL_BYTES, _DM_IOCTL_BYTES, 0, 0, 0, 0, 0, number, name, uuid))
    request += bytes(_DM_IOCTL_BYTES - len(request))
    with disks.device_mapper() as mapper:
        mapper.ioctl(DM_DEV_STATUS, request)
    number, name, uuid = _HEADER.unpack_from(request)[10:]
    return _make_table(name, uuid, number, table.targets)


def _encode_dev(dev: DevNum) -> int:
    return dev.minor & 0xFF | dev.major << 8 | (dev.minor & ~0xFF) << 12


def linear_range_of(disks: DiskAccess, dev: DevNum) -> tuple[int, int] | None:
    """Return the offset on the lower device and the length of a map with one linear target.

    Both are in sectors of 512 bytes. Returns None for any other map.

    Raises OSError if there is no such map.
    """
    return linear_range(targets_of(disks, dev))


def targets_of(disks: DiskAccess, dev: DevNum, *, loaded: bool = False) -> tuple[DmTarget, ...]:
    """Return the live table of a map, or the ``loaded`` one that is not live yet.

    Raises OSError without such a map.
    """
    with disks.device_mapper() as mapper:
        return _read_targets(mapper, dev, _STATUS_TABLE | (_QUERY_INACTIVE if loaded else 0))


def all_targets(disks: DiskAccess, dev: DevNum) -> tuple[DmTarget, ...]:
    """Return the loaded table of a map, and then its live one. Raises OSError without such a map."""
    with disks.device_mapper() as mapper:
        return _read_targets(mapper, dev, _STATUS_TABLE | _QUERY_INACTIVE) + _read_targets(mapper, dev, _STATUS_TABLE)


def status_of(disks: DiskAccess, dev: DevNum) -> tuple[DmTarget, ...]:
    """Return the live targets of a map, each with its status as parameters.

    Raises OSError without such a map.
    """
    with disks.device_mapper() as mapper:
        return _read_targets(mapper, dev, 0)


def _read_targets(mapper: OpenDisk, dev: DevNum, flags: int) -> tuple[DmTarget, ...]:
    number, size = _encode_dev(dev), 4096
    while True:
        header = _HEADER.pack(4, 0, 0, size, _DM_IOCTL_BYTES, 0, 0, flags, 0, 0, number, b"", b"")
        answer = bytearray(header.ljust(size, b"\0"))
        mapper.ioctl(DM_TABLE_STATUS, answer)
        fields = _HEADER.unpack_from(answer)
        if not fields[7] & _BUFFER_FULL:
            break
        size *= 8
    targets, at = list[DmTarget](), _DM_IOCTL_BYTES
    for _ in range(fields[5]):
        start, length, _status, following, kind = _SPEC.unpack_from(answer, at)
        params = bytes(answer[at + _SPEC.size : answer.index(0, at + _SPEC.size)])
        targets.append(DmTarget(start, length, escape(kind.partition(b"\0")[0]), params))
        at = _DM_IOCTL_BYTES + following  # in an answer it counts from the first: retrieve_status, dm-ioctl.c
    return tuple(targets)


def open_count(disks: DiskAccess, dev: DevNum) -> int:
    """Return how often a map is open, by anybody. Raises OSError if there is no such map."""
    return state_of(disks, dev).opens


def state_of(disks: DiskAccess, dev: DevNum) -> DmState:
    """Ask for the state of a map. Raises OSError if there is no such map."""
    number = _encode_dev(dev)
    request = bytearray(_HEADER.pack(4, 0, 0, _DM_IOCTL_BYTES, _DM_IOCTL_BYTES, 0, 0, 0, 0, 0, number, b"", b""))
    request += bytes(_DM_IOCTL_BYTES - len(request))
    with disks.device_mapper() as mapper:
        mapper.ioctl(DM_DEV_STATUS, request)
    opens, flags = _HEADER.unpack_from(request)[6:8]
    return DmState(opens, bool(flags & _SUSPENDED), bool(flags & _READ_ONLY))


def replace_table(disks: DiskAccess, table: DmTable, *, read_only: bool) -> None:
    """Load a table and make it live. Raises OSError.

    The map is named by its uuid, because another map may get its number. One call suspends it, swaps the tables and
    resumes it (do_resume in drivers/md/dm-ioctl.c), so a caller that dies leaves no suspended map.
    """
    specs = b""
    for target in table.targets:
        params = target.params + bytes(8 - len(target.params) % 8)
        specs += _SPEC.pack(target.start, target.length, 0, _SPEC.size + len(params), target.type.encode()) + params
    with disks.device_mapper() as mapper:
        mapper.ioctl(DM_TABLE_LOAD, _build_request(table.uuid, _READ_ONLY * read_only, len(table.targets), specs))
        mapper.ioctl(DM_DEV_SUSPEND, _build_request(table.uuid, _SKIP_LOCKFS, 0, b""))


def _build_request(uuid: str, flags: int, count: int, data: bytes) -> bytearray:
    size = _DM_IOCTL_BYTES + len(data)
    header = _HEADER.pack(4, 0, 0, size, _DM_IOCTL_BYTES, count, 0, flags, 0, 0, 0, b"", unquote_to_bytes(uuid))
    return bytearray(header.ljust(_DM_IOCTL_BYTES, b"\0") + data)


def linear_range(targets: tuple[DmTarget, ...]) -> tuple[int, int] | None:
    """Return what :func:`linear_range_of` would return for a map with these targets."""
    if len(targets) != 1 or targets[0].type != "linear":
        return None
    words = split_args(targets[0].params)
    if len(words) != 2 or not words[1].isdigit():
        return None
    return int(words[1]), targets[0].length


def split_args(params: bytes) -> list[bytes]:
    """Split a parameter string as dm_split_args() in drivers/md/dm-table.c does.

    A backslash quotes.
    """
    if b"\\" not in params and params.isascii():
        return params.split()
    words: list[bytes] = []
    word: bytearray | None = None
    quoted = False
    for byte in params:
        if not quoted and byte in b" \t\n\v\f\r\xa0":  # isspace() of the kernel knows Latin-1
            if word is not None:
                words.append(bytes(word))
                word = None
            continue
        if word is None:
            word = bytearray()
        if byte == 0x5C and not quoted:
            quoted = True
            continue
        quoted = False
        word.append(byte)
    if word is not None and quoted:
        word.append(0x5C)  # a backslash at the very end quotes nothing
    if word is not None:
        words.append(bytes(word))
    return words


#: Places of devices among the words, Documentation/admin-guide/device-mapper/. A step means "and every nth
#: after".
_DEVICE_ARGUMENTS: dict[str, slice] = {
    "linear": slice(0, 1),
    "striped": slice(2, None, 2),
    "crypt": slice(3, 4),
    "snapshot": slice(0, 2),
    "snapshot-merge": slice(0, 2),
    "snapshot-origin": slice(0, 1),
    "thin-pool": slice(0, 2),
    "thin": slice(0, 1),
    "cache": slice(0, 3),
    "writecache": slice(1, 3),
    "clone": slice(0, 3),
    "era": slice(0, 2),
    "verity": slice(1, 3),
    "integrity": slice(0, 1),
    "log-writes": slice(0, 2),
    "delay": slice(0, None, 3),
    "flakey": slice(0, 1),
    "dust": slice(0, 1),
    "unstriped": slice(4, 5),
    "ebs": slice(0, 1),
    "zoned": slice(0, None),
}

_NO_DEVICES = frozenset({"error", "zero"})


def lower_devices(table: DmTable) -> tuple[LowerDevice, ...]:
    """Return every device that the targets would open, each once.

    Of each known target the words at its device places count, whatever they look like; of every target, known or not,
    each word that looks like ``8:16`` or a path counts as well (mirror logs, raid members, multipath paths, metadata
    devices). Too many is the safe side: the kernel opens what it opens, and an unforeseen open is refused.
    """
    found: dict[LowerDevice, None] = {}
    for target in table.targets:
        if target.type in _NO_DEVICES:
            continue
        words = split_args(target.params)
        places = words[_DEVICE_ARGUMENTS[target.type]] if target.type in _DEVICE_ARGUMENTS else []
        candidates = [word.removeprefix(b"meta_device:") for word in words]
        for word in [
            *places,
            *(word for word in candidates if _NUMBER.fullmatch(word) or word.startswith(b"/")),
        ]:
            if word not in (b"", b"-"):
                found[_parse_device(word, target.type == "multipath")] = None
    return tuple(found)


@lru_cache(maxsize=64)
def _parse_device(word: bytes, carrier: bool) -> LowerDevice:
    """Parse ``major:minor`` or a path, as dm_get_device() does (drivers/md/dm-table.c)."""
    match = _NUMBER.fullmatch(word)
    if match and int(match[1]) < 1 << 12 and int(match[2]) < 1 << 20:
        return LowerDevice(DevNum(int(match[1]), int(match[2])), b"", carrier)
    return LowerDevice(None, word, carrier)
