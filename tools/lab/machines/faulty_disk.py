# SPDX-License-Identifier: GPL-2.0-or-later
"""A shared disk in memory whose single requests can hang, fail or tear. It needs root, for FUSE, and no guest.

Each host opens the file with its number. Requests overtake each other, as those on the paths of a multipath map do.
"""

from __future__ import annotations

import contextlib
import errno
import os
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.kernel import fuse
from enforcer.kernel.fuse import Opcode

_WRITE = 16  # the numbers are those of include/uapi/linux/fuse.h
_WRITE_IN_BYTES = 40
_FEATURES = 1 << 0 | 1 << 5 | 1 << 15 | 1 << 22  # ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES
_OPEN_FLAGS = 1 << 0 | 1 << 6  # DIRECT_IO, PARALLEL_DIRECT_WRITES
_MOST_BYTES = 1 << 20  # of one request


@dataclass(frozen=True, slots=True)
class Access:
    host: int
    at: int
    data: bytes  # empty for a read


class FaultyDisk:
    """``before`` hears of each request, in that request's own thread. It may wait, or raise OSError."""

    def __init__(self, place: Path, size_bytes: int) -> None:
        self.content = bytearray(size_bytes)
        self.before: Callable[[Access], object] = lambda _: None
        self._place = place

    def device(self, host: int) -> str:
        return str(self._place / str(host))

    @contextlib.contextmanager
    def mounted(self) -> Iterator[None]:
        self._place.mkdir()
        with open("/dev/fuse", "r+b", buffering=0) as kernel:
            fd = kernel.fileno()
            options = f"fd={fd},rootmode=40000,user_id=0,group_id=0"
            subprocess.run(["mount", "-ci", "-tfuse", "-o", options, "disk", self._place], pass_fds=[fd], check=True)
            server = threading.Thread(target=self._serve, args=(kernel.read, kernel.write), daemon=True)
            server.start()
            try:
                yield
            finally:
                subprocess.run(["umount", "-cifl", self._place], check=True)
                server.join()

    def _serve(self, receive: Callable[[int], bytes], send: Callable[[bytes], object]) -> None:
        def answer(request: fuse.FuseRequest) -> None:
            try:
                reply = fuse.encode_reply(request.unique, self._carry_out(request))
            except OSError as error:
                reply = fuse.encode_reply(request.unique, error=error.errno or errno.EIO)
            with contextlib.suppress(OSError, ValueError):  # it was unmounted meanwhile
                send(reply)

        with contextlib.suppress(OSError):
            while True:
                request = fuse.parse(receive(2 * _MOST_BYTES))
                if request.opcode not in fuse.NO_REPLY:
                    threading.Thread(target=answer, args=(request,), daemon=True).start()

    def _carry_out(self, request: fuse.FuseRequest) -> bytes:
        if request.opcode in (Opcode.READ, _WRITE):
            at, size = fuse.parse_read(request)
            data = request.body[_WRITE_IN_BYTES:] if request.opcode == _WRITE else b""
            self.before(Access(request.node - fuse.ROOT_NODE, at, data))
            self.content[at : at + len(data)] = data
            return struct.pack("<II", size, 0) if data else bytes(self.content[at : at + size])
        match request.opcode:
            case Opcode.INIT:
                pages = _MOST_BYTES // os.sysconf("SC_PAGE_SIZE")
                return struct.pack("<IIIIHHIIH", 7, 38, 0, _FEATURES, 256, 256, _MOST_BYTES, 1, pages) + bytes(34)
            case Opcode.LOOKUP if fuse.parse_lookup(request).isdigit():
                return fuse.entry_reply(fuse.ROOT_NODE + int(fuse.parse_lookup(request)), len(self.content))
            case Opcode.GETATTR:
                return fuse.attr_reply(request.node, len(self.content))
            case Opcode.OPEN:
                return struct.pack("<QII", 0, _OPEN_FLAGS, 0)
        raise OSError(errno.ENOSYS, "a disk needs no more")
