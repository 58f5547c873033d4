# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the build id of a calling program, which identifies it whatever its name and path.

The program belongs to the caller, and so do its bytes and the filesystem they lie on. Therefore one worker thread does
the reading: it may hang on a dead NFS server, and then build ids are missing and nothing else. At most 64 KiB are read.
pyelftools parses the headers of what was read; its sections, dynamic tables and note types are not asked for, because a
crafted file can make them cost minutes. Any failure is an empty build id.
"""

from __future__ import annotations

import contextlib
import io
import os
import queue
import struct
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

MAX_BYTES: Final = 64 * 1024
_MAX_SEGMENTS = 64
_MAX_NOTES = 256
_NT_GNU_BUILD_ID = 3
_CACHE_SIZE = 512
_PROC = Path("/proc")


def parse(image: bytes) -> str:
    """Return the GNU build id in the first bytes of an ELF file, in hex, or ``""``. Never raises."""
    try:
        return _parse(image[:MAX_BYTES])
    except Exception:  # whatever pyelftools makes of a hostile file
        return ""


def _parse(image: bytes) -> str:
    if image[:4] != b"\x7fELF" or not {image[4], image[5]} <= {1, 2}:
        return ""
    from elftools.common.utils import struct_parse
    from elftools.elf.structs import ELFStructs  # ELFFile would load the DWARF reader too: 1.3 MB of locked memory

    stream, order = io.BytesIO(image), "<" if image[5] == 1 else ">"
    structs = ELFStructs(little_endian=order == "<", elfclass=32 * image[4])
    structs.create_basic_structs()
    structs.create_advanced_structs()
    header = struct_parse(structs.Elf_Ehdr, stream)
    for index in range(min(int(header["e_phnum"]), _MAX_SEGMENTS)):
        position = int(header["e_phoff"]) + index * int(header["e_phentsize"])
        segment = struct_parse(structs.Elf_Phdr, stream, stream_pos=position)
        if segment["p_type"] == "PT_NOTE":
            start = int(segment["p_offset"])
            found = _build_id_note(image[start : start + int(segment["p_filesz"])], order)
            if found:
                return found
    return ""


def _build_id_note(notes: bytes, order: str) -> str:
    offset = 0
    for _ in range(_MAX_NOTES):
        if offset + 12 > len(notes):
            break
        name_size, size, kind = struct.unpack_from(order + "III", notes, offset)
        name_at = offset + 12
        value_at = name_at + (name_size + 3 & ~3)
        if kind == _NT_GNU_BUILD_ID and notes[name_at : name_at + name_size] == b"GNU\0" and size <= 32:
            value = notes[value_at : value_at + size]
            return value.hex() if len(value) == size else ""
        offset = value_at + (size + 3 & ~3)
    return ""


class PendingBuildId:
    """A build id that is being read. ``value()`` waits until at most ``timeout`` after the request."""

    def __init__(self, timeout: float) -> None:
        self._deadline = time.monotonic() + timeout
        self._done = threading.Event()
        self._value = ""

    def set_result(self, value: str) -> None:
        """Store the worker's result."""
        self._value = value
        self._done.set()

    def value(self) -> str:
        """Return the build id, or ``""`` if it could not be read in time."""
        self._done.wait(max(0.0, self._deadline - time.monotonic()))
        return self._value


class BuildIdReader:
    """Reads build ids of running programs in one worker thread, and remembers them by inode."""

    def __init__(self, *, timeout: float = 0.25, capacity: int = 64, proc: Path = _PROC) -> None:
        self._timeout = timeout
        self._proc = proc
        self._queue: queue.Queue[tuple[Callable[[], str], PendingBuildId] | None] = queue.Queue(capacity)
        self._cache: OrderedDict[tuple[int, ...], str] = OrderedDict()
        self._thread: threading.Thread | None = None

    def request(self, pid: int) -> PendingBuildId:
        """Start reading a process's build id, and return at once.

        Call it while the caller waits: after its verdict it may be gone.
        """
        return self._submit(partial(self._read, self._proc / f"{pid}/exe"))

    def request_file(self, path: bytes, inode: int, size: int) -> PendingBuildId:
        """Start reading the build id by path, for a caller that has not waited.

        In a container, its path may have meant another file.
        """

        def read() -> str:
            here = Path(os.fsdecode(path))
            stat = here.stat()
            return self._read(here) if (stat.st_ino, stat.st_size) == (inode, size) else ""

        return self._submit(read)

    def _submit(self, read: Callable[[], str]) -> PendingBuildId:
        pending = PendingBuildId(self._timeout)
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="build-ids", daemon=True)
            self._thread.start()
        try:
            self._queue.put_nowait((read, pending))
        except queue.Full:
            pending.set_result("")
        return pending

    def close(self) -> None:
        """Stop the worker after its current read, without waiting for it, since it may hang."""
        with contextlib.suppress(queue.Full):
            self._queue.put_nowait(None)

    def _work(self) -> None:
        while (job := self._queue.get()) is not None:
            read, pending = job
            try:
                pending.set_result(read())
            except Exception:  # the caller is gone, or its program cannot be read
                pending.set_result("")

    def _read(self, program: Path) -> str:
        fd = os.open(program, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY)
        try:
            stat = os.fstat(fd)
            key = (stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
            if key not in self._cache:
                self._cache[key] = parse(os.pread(fd, MAX_BYTES, 0))
                if len(self._cache) > _CACHE_SIZE:
                    self._cache.popitem(last=False)
            return self._cache[key]
        finally:
            os.close(fd)
