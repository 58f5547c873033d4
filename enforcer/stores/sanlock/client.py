# SPDX-License-Identifier: GPL-2.0-or-later
"""A client of sanlock's socket: join a lock space, list its hosts, and hold one lease briefly.

The protocol is that of libsanlock (src/sanlock_sock.h, src/client.c and src/sanlock.h of sanlock 3.8, protocol 1): a
header, then the structures of the call; the result comes back in the header's ``data``. It is spoken here, and not by
the library, because the library blocks: a daemon that was stopped would keep a thread of ours for ever. Here a caller
that has waited long enough closes the connection, and sanlock then releases by itself what was acquired through it.

sanlock knows a holder by its connection. It ends the process behind one (SIGTERM, then SIGKILL) that still holds a
lease when its own renewals have failed for 8 io_timeouts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import struct
from collections.abc import AsyncIterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from enforcer.util.errors import StoreUnavailable

SOCKET: Final = "/run/sanlock/sanlock.sock"
WATCHDOG_FIRE_S: Final = 60  # DEFAULT_WATCHDOG_FIRE_TIMEOUT, src/sanlock_internal.h
PATH_BYTES: Final = 1023  # SANLK_PATH_LEN and its terminator
MAX_REPLY: Final = 1 << 20  # MAX_CLIENT_MSG

_HEADER = struct.Struct("<8I")  # struct sm_header
_MAGIC, _PROTOCOL = 0x04282010, 1
_DISK = struct.Struct("<1024sQ8x")  # struct sanlk_disk
_SPACE = struct.Struct("<48sQI4x")  # struct sanlk_lockspace, before its disk
_RESOURCE = struct.Struct("<48s48sQQ4I")  # struct sanlk_resource, before its disks
_OPTIONS = struct.Struct("<48sII")  # struct sanlk_options
_HOST = struct.Struct("<3Q2I")  # struct sanlk_host
_RENEWAL = re.compile(rb"timestamp=(\d+) read_ms=\S+ write_ms=(-?\d+)")  # print_state_renewal in src/cmd.c
_ALIGN_1M, _SECTOR_512, _SECTOR_4K = 0x10, 0x100, 0x200  # SANLK_LSF_*, SANLK_RES_*
_OWNER_NOWAIT = 0x8  # SANLK_ACQUIRE_OWNER_NOWAIT
_ASYNC = 0x1  # SANLK_ADD_ASYNC, SANLK_REM_ASYNC
_NO_CAW = 0x4  # SANLK_WRITE_LS_NO_CAW, SANLK_WRITE_NO_CAW of sanlock 5; older versions ignore it

_MEANINGS = {  # src/sanlock_rv.h
    -202: "a request to the disk took longer than its io_timeout",
    -203: "sanlock gets no watchdog: wdmd does not run, or another program such as SBD or systemd has the device",
    -223: "the disk holds no such lock space",
    -224: "a newer sanlock has formatted the disk, so this one must be upgraded",
    -226: "the disk holds another lock space",
    -227: "the disk holds another lease",
    -229: "a record on the disk is damaged",
    -262: "another node uses this host id",
    -errno.ENODEV: "sanlock cannot open the disk",
}
# SANLK_ACQUIRE_IDLIVE, _OWNED, _OTHER, _OWNED_RETRY: somebody else holds it, or was faster
BUSY: Final = frozenset({-243, -244, -245, -247, -errno.EAGAIN, -errno.EBUSY, -errno.EEXIST})


class _SanlockCommand(IntEnum):
    """The commands of the protocol (SM_CMD_*)."""

    REGISTER = 1
    ADD_LOCKSPACE = 2
    REM_LOCKSPACE = 3
    ACQUIRE = 7
    RELEASE = 8
    INQ_LOCKSPACE = 16
    WRITE_LOCKSPACE = 18
    WRITE_RESOURCE = 19
    GET_LOCKSPACES = 22
    GET_HOSTS = 23
    RENEWAL = 34


class HostState(IntEnum):
    """The state that the daemon derives from a host's renewals (SANLK_HOST_*)."""

    UNKNOWN = 1  # not watched for long enough
    FREE = 2  # it has left
    LIVE = 3
    FAIL = 4  # not renewed for 8 io_timeouts
    DEAD = 5  # nor for the time in which its watchdog must have fired


@dataclass(frozen=True, slots=True)
class LockSpace:
    """A lock space at the start of a device, as one host joins it."""

    name: str
    device: str
    host_id: int
    io_timeout_s: int = 10
    sector_bytes: int = 512

    def packed(self) -> bytes:
        """Pack a struct sanlk_lockspace.

        It has no sizes: except when it formats, the daemon takes them from the disk.
        """
        return _SPACE.pack(self.name.encode(), self.host_id, 0) + _pack_disk(self.device, 0)

    def packed_for_format(self) -> bytes:
        """Pack a struct sanlk_lockspace with the sizes, for a disk that is to be formatted."""
        return _SPACE.pack(self.name.encode(), 1, self.size_flags) + _pack_disk(self.device, 0)

    @property
    def size_flags(self) -> int:
        """The size flags: areas of 1 MiB, and the sector size."""
        return _ALIGN_1M | (_SECTOR_512 if self.sector_bytes == 512 else _SECTOR_4K)

    def resource(self, name: str, sizes: int = 0) -> bytes:
        """Pack a struct sanlk_resource on the same disk, without its disks."""
        return _RESOURCE.pack(self.name.encode(), name.encode(), 0, 0, 0, 0, sizes, 1)

    @property
    def dead_after_s(self) -> int:
        """The time after its last renewal at which a host counts as dead (calc_host_dead_seconds)."""
        return 8 * self.io_timeout_s + WATCHDOG_FIRE_S


def _place(space: LockSpace) -> tuple[int, str]:
    return space.host_id, os.path.realpath(space.device)


def _pack_disk(path: str, offset: int) -> bytes:
    return _DISK.pack(os.fsencode(path), offset)


def _text(field: bytes) -> str:
    return os.fsdecode(field.partition(b"\0")[0])


class SanlockDaemon:
    """The daemon behind one socket. All calls raise StoreUnavailable if it does not answer within their budget."""

    def __init__(self, path: str = SOCKET) -> None:
        self.path = path

    async def join(self, space: LockSpace, *, budget_s: float) -> int:
        """Start to join, unless that has started.

        0: joined, -EINPROGRESS: under way, else sanlock's reason.
        """
        joined = await self.membership(space, budget_s=budget_s)
        if joined != -errno.ENOENT:
            return joined
        begun = await self._call(
            _SanlockCommand.ADD_LOCKSPACE, space.packed(), flags=_ASYNC, data=space.io_timeout_s, budget_s=budget_s
        )
        return -errno.EINPROGRESS if begun == 0 else begun

    async def membership(self, space: LockSpace, *, budget_s: float) -> int:
        """Ask for this host's state. 0: joined, -EINPROGRESS: it joins or leaves, -ENOENT: none of these.

        sanlock compares the names of devices, and the settings may have got another link to the disk since the join.
        """
        result = await self._call(_SanlockCommand.INQ_LOCKSPACE, space.packed(), budget_s=budget_s)
        for joined in await self.spaces(budget_s=budget_s) if result == -errno.ENOENT else ():
            if joined.name == space.name and _place(joined) == _place(space):
                return await self._call(_SanlockCommand.INQ_LOCKSPACE, joined.packed(), budget_s=budget_s)
        return result

    async def join_and_wait(self, space: LockSpace, *, budget_s: float) -> int:
        """Join, and return 0 or sanlock's reason, which only a waiting caller gets.

        The join goes on if the caller ends.
        """
        return await self._call(
            _SanlockCommand.ADD_LOCKSPACE, space.packed(), data=space.io_timeout_s, budget_s=budget_s
        )

    async def pid(self, *, budget_s: float) -> int:
        async with self._connection(budget_s) as (_, writer):
            peer = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            return int(struct.unpack("3i", peer)[0])

    async def is_joined(self, space: LockSpace, *, budget_s: float) -> bool:
        """Return True if this host is in the lock space now."""
        return await self.membership(space, budget_s=budget_s) == 0

    async def leave(self, space: LockSpace, *, budget_s: float, wait: bool = True) -> int:
        """Leave the lock space. Its leases are released, and their holders are killed."""
        flags = 0 if wait else _ASYNC
        return await self._call(_SanlockCommand.REM_LOCKSPACE, space.packed(), flags=flags, budget_s=budget_s)

    async def spaces(self, *, budget_s: float) -> list[LockSpace]:
        """List the lock spaces at the start of a device that this host is in, joins or leaves."""
        entry = struct.Struct(_SPACE.format + _DISK.format.removeprefix("<"))
        async with self._connection(budget_s) as (reader, writer):
            writer.write(_message(_SanlockCommand.GET_LOCKSPACES))
            result, count, length = await _read_reply(reader)
            if result < 0 or count * entry.size != length:
                raise self._error(f"does not report its lock spaces: {describe_result(result)}")
            found = entry.iter_unpack(await reader.readexactly(length))
            return [LockSpace(_text(name), _text(path), host) for name, host, _, path, offset in found if not offset]

    def may_run(self) -> bool:
        """False if nobody listens. A daemon that has ended leaves its socket behind."""
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            return probe.connect_ex(self.path) not in (errno.ENOENT, errno.ECONNREFUSED)

    async def hosts(self, space: LockSpace, *, budget_s: float) -> dict[tuple[int, int], HostState]:
        """Return the state of every host ever seen in the lock space, by (host id, generation).

        It is empty right after joining.
        """
        async with self._connection(budget_s) as (reader, writer):
            writer.write(
                _message(_SanlockCommand.GET_HOSTS, _SPACE.pack(space.name.encode(), 0, 0) + _pack_disk("", 0))
            )
            result, count, length = await _read_reply(reader)
            if result == -errno.EAGAIN:
                return {}
            if result < 0 or count * _HOST.size != length:
                raise self._error(f"does not report the hosts of {space.name}: {describe_result(result)}")
            found = _HOST.iter_unpack(await reader.readexactly(length))
            return {(number, generation): HostState(flags & 0xF) for number, generation, _, _, flags in found}

    async def renewals(self, space: LockSpace, *, budget_s: float) -> tuple[int, list[tuple[int, float]]]:
        """Return the io_timeout, and the monotonic time and write seconds of this host's last renewals.

        sanlock counts time-outs there too, but keeps old counts when its ring wraps (``save_renewal_history``).
        """
        async with self._connection(budget_s) as (reader, writer):
            writer.write(_message(_SanlockCommand.RENEWAL, space.packed()))
            _, io_timeout_s, _ = await _read_reply(reader)
            history = await reader.read() if io_timeout_s else b""  # without one, it resets the connection
            return io_timeout_s, [(int(at), int(ms) / 1000) for at, ms in _RENEWAL.findall(history)]

    async def format(self, space: LockSpace, resource: str, offset: int, *, budget_s: float) -> None:
        """Write an empty lock space at 0 and one free lease at ``offset``. Whatever was there is gone."""
        done = await self._call(
            _SanlockCommand.WRITE_LOCKSPACE,
            space.packed_for_format(),
            flags=_NO_CAW,
            data2=space.io_timeout_s,
            budget_s=budget_s,
        )
        if done == 0:
            body = space.resource(resource, space.size_flags) + _pack_disk(space.device, offset)
            done = await self._call(_SanlockCommand.WRITE_RESOURCE, body, flags=_NO_CAW, budget_s=budget_s)
        if done == -errno.ENODEV:  # its answer for every failed open
            hint = "let the user that sanlock runs as read and write the disk; /var/log/sanlock.log has the reason"
            raise StoreUnavailable(f"sanlock cannot open {space.device}", hint=hint)
        if done:
            raise self._error(f"cannot format {space.device}: {describe_result(done)}")

    async def hold(self, space: LockSpace, resource: str, offset: int, *, budget_s: float) -> SanlockHold | int:
        """Acquire the lease if it is free; otherwise return sanlock's result code."""
        reader, writer = await self._connect(budget_s)
        kept = False
        try:
            async with asyncio.timeout(budget_s):
                writer.write(_message(_SanlockCommand.REGISTER))
                body = space.resource(resource) + _pack_disk(space.device, offset) + _OPTIONS.pack(b"", 0, 0)
                writer.write(_message(_SanlockCommand.ACQUIRE, body, flags=_OWNER_NOWAIT, data=1, data2=0xFFFFFFFF))
                result, _, _ = await _read_reply(reader)
            kept = result == 0
            return SanlockHold(reader, writer, space.resource(resource)) if kept else result
        except (TimeoutError, OSError, EOFError) as error:
            raise self._connection_error(error, budget_s) from None
        finally:
            if not kept:
                writer.close()

    async def _call(
        self,
        call: _SanlockCommand,
        body: bytes = b"",
        *,
        flags: int = 0,
        data: int = 0,
        data2: int = 0,
        budget_s: float,
    ) -> int:
        async with self._connection(budget_s) as (reader, writer):
            writer.write(_message(call, body, flags=flags, data=data, data2=data2))
            return (await _read_reply(reader))[0]

    @contextlib.asynccontextmanager
    async def _connection(self, budget_s: float) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        reader, writer = await self._connect(budget_s)
        try:
            async with asyncio.timeout(budget_s):
                yield reader, writer
        except (TimeoutError, OSError, EOFError) as error:
            raise self._connection_error(error, budget_s) from None
        finally:
            writer.close()

    async def _connect(self, budget_s: float) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        try:
            async with asyncio.timeout(budget_s):
                return await asyncio.open_unix_connection(self.path)
        except (TimeoutError, OSError) as error:
            raise self._connection_error(error, budget_s) from None

    def _connection_error(self, error: Exception, budget_s: float) -> StoreUnavailable:
        if isinstance(error, (FileNotFoundError, ConnectionRefusedError)):
            return self._error("is not running")
        if isinstance(error, TimeoutError):
            return self._error(f"did not answer within {budget_s:.1f} s")
        return self._error(f"broke off: {error}")

    def _error(self, problem: str) -> StoreUnavailable:
        return StoreUnavailable(
            f"sanlock ({self.path}) {problem}", hint="systemctl status sanlock; sanlock client status"
        )


class SanlockHold:
    """A lease of sanlock, held until it is released or the connection ends."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, resource: bytes) -> None:
        self._reader, self._writer, self._resource = reader, writer, resource

    async def release(self, *, budget_s: float) -> None:
        """Release the lease. It never raises, because closing the connection releases it too."""
        with contextlib.suppress(TimeoutError, OSError, EOFError, StoreUnavailable):
            async with asyncio.timeout(budget_s):
                self._writer.write(_message(_SanlockCommand.RELEASE, self._resource, data=1, data2=0xFFFFFFFF))
                await _read_reply(self._reader)
        self.drop()

    def drop(self) -> None:
        """Release the lease without waiting."""
        self._writer.close()


def describe_result(result: int) -> str:
    """Describe a result code of sanlock, for people."""
    if result in _MEANINGS:
        return _MEANINGS[result]
    return os.strerror(-result) if -200 < result < 0 else f"result {result}"


def _message(call: _SanlockCommand, body: bytes = b"", *, flags: int = 0, data: int = 0, data2: int = 0) -> bytes:
    return _HEADER.pack(_MAGIC, _PROTOCOL, call, flags, _HEADER.size + len(body), 0, data, data2) + body


async def _read_reply(reader: asyncio.StreamReader) -> tuple[int, int, int]:
    """Read a reply's header: (result, data2, bytes that follow).

    Raises OSError if it is not a reply of sanlock.
    """
    magic, _, _, _, length, _, data, data2 = _HEADER.unpack(await reader.readexactly(_HEADER.size))
    if magic != _MAGIC or not _HEADER.size <= length <= MAX_REPLY + _HEADER.size:
        raise OSError(errno.EPROTO, "an answer that is none of sanlock's")
    result = data - (1 << 32) if data >= 1 << 31 else data
    return result, data2, length - _HEADER.size
