# SPDX-License-Identifier: GPL-2.0-or-later
"""The record area that the nodes of a sanlock cluster share: one device, with a place for each host.

=================  ==================================================================================================
at                 holds
=================  ==================================================================================================
0                  sanlock's lock space: a delta lease for each host id (src/leader.h of sanlock 3.8)
1 MiB              sanlock's lease that whoever writes holds meanwhile; each acquisition makes its ``lver`` grow by one
2 MiB              our own head, then two headers of 4 KiB for each host id
3 MiB              two bodies for each host id
=================  ==================================================================================================

**A write that comes too late** harms nobody. A process may stop for an hour between taking the lease and writing, and
sanlock gives its lease to others when the host counts as dead. So each host writes into its own places only, a body
bears the ``lver`` under which it was written as its sequence, and the highest one on the disk counts. The late writer
overwrites nothing of others, its sequence is lower than theirs, and it learns of it: a write counts only if the lease
on the disk is still its own *after* it. Until then nobody else can have read anything that lacked it.

**The leader can go back.** Every host that finishes a ballot writes its winner into the leader record, without reading
it (``paxos_lease_acquire`` in src/paxos_lease.c). So a slow loser can overwrite the leader of a later ballot, and
sanlock then gives that ``lver`` again. A step that notices this before its write begins again. After the write it
fails, because the old leader may hide that the lease was given away. A write that hangs on a dead path can set the
leader further back, and ``repaired_leader`` then moves it forward. To a step, that is one more late write.

**A damaged copy** never brings back what was before. Both copies are written, one after the other, before a write
counts. So one of them may be torn or rot; if no good copy bears the highest sequence that any header shows, or if both
headers of a host are gone (blank ones are not: all were written at the beginning), the answer is UNKNOWN.

Everything goes past the page cache (O_DIRECT), which would hide other hosts' writes.
"""

from __future__ import annotations

import fcntl
import hashlib
import mmap
import os
import stat
import struct
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Final

from enforcer.stores.sanlock import sectors
from enforcer.util.errors import BadConfiguration, StoreUnavailable
from enforcer.util.manual import manual_page

MIB: Final = 1 << 20
LOCK_AT, HEAD_AT, BODIES_AT = MIB, 2 * MIB, 3 * MIB
BLOCK: Final = 4096
LOCK: Final = "enforcer-records"  # sanlock's name of the lease
HOSTS: Final = 32
BODY_BYTES: Final = MIB
COPIES: Final = (0, 1)

_DELTA, _PAXOS = 0x12212010, 0x06152010  # DELTA_DISK_MAGIC, PAXOS_DISK_MAGIC
_RECORD = struct.Struct("<4I5Q48s48sQ")  # struct leader_record up to its timestamp
_IO_TIMEOUT, _IO_TIMEOUT_AT = struct.Struct("<H"), 174  # its io_timeout
_HEAD = struct.Struct("<16sIIQQ48s")  # magic, version, hosts, bytes of a body, first token, lock space
_SLOT = struct.Struct("<8sIIQQQ32s")  # magic, host id, copy, first token, sequence, length, SHA-256 of the body
_HEAD_MAGIC, _SLOT_MAGIC, VERSION = b"enforcer leases\0", b"enfslot\0", 1
_DIGEST: Final = 32
_BLKSSZGET, _BLKGETSIZE64 = 0x1268, 0x80081272  # include/uapi/linux/fs.h


class NotWritten(StoreUnavailable):
    """A step has failed before it wrote anything."""


class WrongLeader(NotWritten):
    """The lease on the disk does not allow a step, which has written nothing."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader record: the current or last holder of the writers' lease."""

    lver: int
    host_id: int
    generation: int
    held: bool


@dataclass(frozen=True, slots=True)
class DeltaLease:
    """A host's delta lease: its last write into the lock space."""

    generation: int
    timestamp: int  # its monotonic clock in seconds; 0: it has left
    io_timeout_s: int = 0  # by which others judge its renewals; 0: it does not say


@dataclass(frozen=True, slots=True)
class AreaGeometry:
    """The layout of the area, as its head states it."""

    hosts: int
    body_bytes: int
    first_token: int
    space: str

    @property
    def end(self) -> int:
        """Bytes of the whole area."""
        return BODIES_AT + self.hosts * len(COPIES) * self.body_bytes

    def header_at(self, host_id: int, copy: int) -> int:
        return HEAD_AT + BLOCK * (1 + len(COPIES) * (host_id - 1) + copy)

    def body_at(self, host_id: int, copy: int) -> int:
        return BODIES_AT + self.body_bytes * (len(COPIES) * (host_id - 1) + copy)


@dataclass(frozen=True, slots=True)
class AreaImage:
    """One read of the area.

    The leader records before and after it show whether it is of one moment.
    """

    geometry: AreaGeometry
    sequence: int
    body: bytes
    is_intact: bool  # both copies of it are good
    deltas: Mapping[int, DeltaLease]


class RecordArea:
    """The record area on ``device``.

    Every call blocks for as long as the disk does, and raises StoreUnavailable.
    """

    def __init__(self, device: str, space: str, timed_access: Callable[[], AbstractContextManager[None]]) -> None:
        """Name the area. ``timed_access`` surrounds each single request to the disk."""
        self._timed_access = timed_access
        self.device, self.space = device, space
        self._damaged_copies: set[tuple[int, int]] = set()  # of the newest records at the last read: host id, copy

    def leader(self) -> Leader:
        """Read the leader record of the writers' lease."""
        with self._opened(os.O_RDONLY) as fd:
            return self._leader(fd)

    def repaired_leader(self) -> Leader:
        """Read the leader record, and repair it if a late write has set it too far back.

        sanlock 3.8 would then give the lease to nobody.
        """
        sector = self.sector_bytes()
        with self._opened(os.O_RDONLY) as fd:
            lease = self._get(fd, LOCK_AT, -(-(sectors.FIRST_BALLOT + HOSTS) * sector // BLOCK) * BLOCK)
            found = self._parse_leader(lease)
            repaired = sectors.caught_up_leader(lease, sector)
            if repaired is None or self._leader(fd) != found:  # the sectors of one read are not of one moment
                return found
        with self._opened(os.O_RDWR | os.O_DSYNC) as fd, self._timed_access():
            _write_exactly(fd, LOCK_AT, repaired)  # the next sectors are other hosts'
        return self._parse_leader(repaired)

    def read(self) -> AreaImage:
        """Read the whole area. Raises BadConfiguration for a device that was not made for this."""
        with self._opened(os.O_RDONLY) as fd:
            geometry, found = self._headers(fd)
            body, whole = self._newest_body(fd, geometry, found)
            return AreaImage(geometry, max(found.values()), body, whole, self._deltas(fd, geometry.hosts))

    def deltas(self) -> Mapping[int, DeltaLease]:
        """Read only the lock space."""
        with self._opened(os.O_RDONLY) as fd:
            return self._deltas(fd, HOSTS)

    def write(self, lease: Leader, sequence: int, body: bytes, *, end_s: float) -> None:
        """Write both copies of the host that ``lease`` names.

        Nothing is begun after ``end_s`` (monotonic clock).

        Raises StoreUnavailable if the lease is not ours any more: what was written does not count then.
        """
        with self._opened(os.O_RDWR | os.O_DSYNC) as fd:
            geometry, found = self._headers(fd)
            if len(body) > geometry.body_bytes:
                problem = f"the records do not fit into the {geometry.body_bytes} bytes of a body"
                raise self._error(problem, "enforcer who shows leases that nobody needs", NotWritten)
            if not 0 < lease.host_id <= geometry.hosts:
                raise BadConfiguration(f"{self.device} is made for host ids 1 to {geometry.hosts}")
            try:
                self._require_lease(fd, lease)
            except StoreUnavailable as error:
                raise WrongLeader(str(error), hint=error.hint) from None
            if time.monotonic() >= end_s:
                raise self._error("took too long", "look for disk errors in the kernel log", NotWritten)
            good = {place: number for place, number in found.items() if place not in self._damaged_copies}
            worse_first = sorted(COPIES, key=lambda copy: good.get((lease.host_id, copy), -1))
            for copy in worse_first:
                slot = (_SLOT_MAGIC, lease.host_id, copy, geometry.first_token, sequence, len(body))
                self._put(fd, geometry.body_at(lease.host_id, copy), body)
                self._put(fd, geometry.header_at(lease.host_id, copy), _with_digest(_SLOT.pack(*slot, _digest(body))))
            self._require_lease(fd, lease)
            if max(self._headers(fd)[1].values()) != sequence:
                raise self._error("was written by another node at the same time", "restart sanlock on every node")

    def format(self, body: bytes, first_token: int, hosts: int = HOSTS, body_bytes: int = BODY_BYTES) -> None:
        """Write the head and an empty slot for every host id.

        The head comes last, so that half an area does not count as one.
        """
        geometry = AreaGeometry(hosts, body_bytes, first_token, self.space)
        with self._opened(os.O_RDWR | os.O_DSYNC) as fd:
            self._put(fd, HEAD_AT, b"")
            leases = self._get(fd, 0, HEAD_AT)
            if (for_all := sectors.in_old_version(leases, self.sector_bytes())) != leases:
                self._put(fd, 0, for_all)
            for host_id in range(1, hosts + 1):
                for copy in COPIES:
                    slot = (_SLOT_MAGIC, host_id, copy, first_token, first_token, len(body))
                    self._put(fd, geometry.body_at(host_id, copy), body)
                    self._put(fd, geometry.header_at(host_id, copy), _with_digest(_SLOT.pack(*slot, _digest(body))))
            head = (_HEAD_MAGIC, VERSION, hosts, body_bytes, first_token, self.space.encode())
            self._put(fd, HEAD_AT, _with_digest(_HEAD.pack(*head)))

    def sector_bytes(self) -> int:
        """Return the sector size: 512 or 4096. A file has 512."""
        with self._opened(os.O_RDONLY) as fd:
            if not stat.S_ISBLK(os.fstat(fd).st_mode):
                return 512
            return int(struct.unpack("i", fcntl.ioctl(fd, _BLKSSZGET, b"\0" * 4))[0])

    def format_blocker(self) -> tuple[str, bool]:
        """Return what blocks formatting ("" for nothing), and whether the disk has an area of ours."""
        with self._opened(os.O_RDONLY) as fd:
            size = _size(fd)
            end = AreaGeometry(HOSTS, BODY_BYTES, 0, "").end
            if size < end:
                return f"is too short: {size} bytes, and {end} are needed", False
            if _has_valid_digest(self._get(fd, HEAD_AT, BLOCK), _HEAD.size):
                geometry = self._geometry(fd)
                here = [str(number) for number, delta in self._deltas(fd, geometry.hosts).items() if delta.timestamp]
                return f"is in use by host {', '.join(here)}" if here else "", True
            for at in (*range(0, end, MIB), (size - MIB) // BLOCK * BLOCK):
                if self._get(fd, at, MIB).strip(b"\0"):
                    return f"is not blank: there is something in the MiB at byte {at}", False
        return "", False

    # -- pieces ----------------------------------------------------------------------------------------------------

    def _get(self, fd: int, at: int, size: int) -> bytes:
        with self._timed_access():
            return _pread(fd, at, size)

    def _put(self, fd: int, at: int, data: bytes) -> None:
        with self._timed_access():
            _pwrite(fd, at, data)

    def _require_lease(self, fd: int, lease: Leader) -> None:
        if self._leader(fd) != lease:
            raise self._error("was written too late: sanlock has given the lease away", "systemctl status sanlock")

    def _leader(self, fd: int) -> Leader:
        return self._parse_leader(self._get(fd, LOCK_AT, BLOCK))

    def _parse_leader(self, data: bytes) -> Leader:
        record = _RECORD.unpack_from(data)
        magic, _, _, _, _, _, owner, generation, lver, space, name, stamp = record
        if (magic, _text(space), _text(name)) != (_PAXOS, self.space, LOCK):
            raise self._error(
                f"holds no lease {self.space}/{LOCK} of sanlock", f"enforcer sanlock init {quote(self.device)}"
            )
        return Leader(lver, owner, generation, stamp != 0)

    def _deltas(self, fd: int, hosts: int) -> Mapping[int, DeltaLease]:
        (sector,) = struct.unpack_from("<I", self._get(fd, 0, BLOCK), 12)
        if sector not in (512, BLOCK):
            raise self._error("holds no lock space of sanlock", f"enforcer sanlock init {quote(self.device)}")
        data = self._get(fd, 0, -(-hosts * sector // BLOCK) * BLOCK)
        found = {}
        for number in range(1, hosts + 1):
            at = (number - 1) * sector
            magic, *_, generation, _lver, space, _name, stamp = _RECORD.unpack_from(data, at)
            if magic != _DELTA or _text(space) != self.space:
                dump = "sanlock direct dump " + quote(self.device.replace(":", r"\:"))  # a colon would end the path
                raise self._error(f"has no delta lease of {self.space} for host id {number}", dump)
            found[number] = DeltaLease(generation, stamp, *_IO_TIMEOUT.unpack_from(data, at + _IO_TIMEOUT_AT))
        return found

    def _geometry(self, fd: int) -> AreaGeometry:
        data = self._get(fd, HEAD_AT, BLOCK)
        magic, version, hosts, body_bytes, first_token, space = _HEAD.unpack_from(data)
        if not _has_valid_digest(data, _HEAD.size) or magic != _HEAD_MAGIC or version != VERSION:
            hint = f"enforcer sanlock init {quote(self.device)}, once, on one node"
            raise BadConfiguration(f"{self.device} is not a record area of enforcer, or is damaged", hint=hint)
        if _text(space) != self.space:
            hint = "set [store] cluster, or another device"
            raise BadConfiguration(f"{self.device} is of the cluster {_text(space)!r}, not {self.space!r}", hint=hint)
        return AreaGeometry(hosts, body_bytes, first_token, self.space)

    def _headers(self, fd: int) -> tuple[AreaGeometry, dict[tuple[int, int], int]]:
        """Return the geometry, and the sequence of every good header by (host id, copy).

        Each host has at least one.
        """
        geometry = self._geometry(fd)
        data = self._get(fd, HEAD_AT, BLOCK * (1 + len(COPIES) * geometry.hosts))
        found: dict[tuple[int, int], int] = {}
        for host_id in range(1, geometry.hosts + 1):
            for copy in COPIES:
                at = geometry.header_at(host_id, copy) - HEAD_AT
                slot = _SLOT.unpack_from(data, at)
                expected = (_SLOT_MAGIC, host_id, copy, geometry.first_token)
                if slot[:4] == expected and _has_valid_digest(data[at : at + BLOCK], _SLOT.size):
                    found[host_id, copy] = slot[4]
            if not any((host_id, copy) in found for copy in COPIES):
                raise self._damage_error(f"neither header of host id {host_id}")
        return geometry, found

    def _newest_body(self, fd: int, geometry: AreaGeometry, found: Mapping[tuple[int, int], int]) -> tuple[bytes, bool]:
        highest = max(found.values())
        good: dict[tuple[int, int], bytes] = {}
        places = [place for place, sequence in found.items() if sequence == highest]
        places = places if highest > geometry.first_token else places[: len(COPIES)]
        for host_id, copy in places:
            *_, length, digest = _SLOT.unpack_from(self._get(fd, geometry.header_at(host_id, copy), BLOCK))
            if length <= geometry.body_bytes:
                body = self._get(fd, geometry.body_at(host_id, copy), -(-length // BLOCK) * BLOCK)[:length]
                if _digest(body) == digest:
                    good[host_id, copy] = body
        self._damaged_copies = set(places) - good.keys()
        if not good:
            raise self._damage_error(f"no copy of the records with sequence {highest}")
        return next(iter(good.values())), len(good) >= len(COPIES)

    def _damage_error(self, problem: str) -> StoreUnavailable:
        hint = f"see {manual_page('sanlock', 'Damaged records')}, about {self.device}"
        return self._error(f"is damaged: {problem} can be read", hint)

    def _error(self, problem: str, hint: str, kind: type[StoreUnavailable] = StoreUnavailable) -> StoreUnavailable:
        return kind(f"the record area {self.device} {problem}", hint=hint)

    @contextmanager
    def _opened(self, flags: int) -> Iterator[int]:
        try:
            with self._timed_access():
                fd = os.open(self.device, flags | os.O_DIRECT | os.O_CLOEXEC)
            try:
                yield fd
            finally:
                os.close(fd)
        except (OSError, struct.error, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            hint = _HINTS.get(type(error), "look for disk errors in the kernel log")
            if Path(self.device).is_dir() or Path(self.device).is_char_device():
                reason, hint = "it is not a disk", _HINTS[FileNotFoundError]
            raise self._error(f"cannot be used: {reason}", hint) from None


_HINTS: dict[type, str] = {
    **dict.fromkeys((FileNotFoundError, NotADirectoryError), "check the name; ls /dev/disk/by-id lists the disks"),
    PermissionError: "run it as root",
}


def _pread(fd: int, at: int, size: int) -> bytes:
    if not size:
        return b""
    with mmap.mmap(-1, size) as buffer:
        got = os.preadv(fd, [buffer], at)
        if got != size:
            raise ValueError(f"{got} of {size} bytes at {at} were read")
        return buffer[:]


def _pwrite(fd: int, at: int, data: bytes) -> None:
    """Write the data, padded to whole blocks and to at least one."""
    _write_exactly(fd, at, data.ljust(max(1, -(-len(data) // BLOCK)) * BLOCK, b"\0"))


def _write_exactly(fd: int, at: int, data: bytes) -> None:
    with mmap.mmap(-1, len(data)) as buffer:
        buffer[:] = data
        put = os.pwritev(fd, [buffer], at)
        if put != len(data):
            raise ValueError(f"{put} of {len(data)} bytes at {at} were written")


def _size(fd: int) -> int:
    found = os.fstat(fd)
    if not stat.S_ISBLK(found.st_mode):
        return found.st_size
    return int(struct.unpack("Q", fcntl.ioctl(fd, _BLKGETSIZE64, b"\0" * 8))[0])


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _with_digest(data: bytes) -> bytes:
    return data + _digest(data)


def _has_valid_digest(data: bytes, size: int) -> bool:
    return data[size : size + _DIGEST] == _digest(data[:size])


def _text(field: bytes) -> str:
    return field.split(b"\0")[0].decode("utf-8", "replace")
