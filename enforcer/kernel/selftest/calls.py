# SPDX-License-Identifier: GPL-2.0-or-later
"""System calls that Python has no function for. All raise OSError.

Numbers from 403 on are the same on every architecture (include/uapi/asm-generic/unistd.h).
"""

from __future__ import annotations

import ctypes as C
import errno
import mmap
import os
import resource
import struct
from collections.abc import Iterator
from contextlib import contextmanager

AT_FDCWD = -100
IO_URING_SETUP, IO_URING_ENTER = 425, 426
OPEN_TREE, MOVE_MOUNT, FSOPEN, FSCONFIG, FSMOUNT, FSPICK = range(428, 434)
_MAP_32BIT = 0x40
_libc = C.CDLL(None, use_errno=True)


def libc(name: str, *arguments: int | bytes | C.Array[C.c_char] | None) -> int:
    """Call a function of the C library that returns -1 on failure."""
    result = int(getattr(_libc, name)(*(C.c_long(each) if isinstance(each, int) else each for each in arguments)))
    if result < 0:
        raise _os_error(C.get_errno())
    return result


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


@contextmanager
def closing_fd(descriptor: int) -> Iterator[int]:
    """Close the descriptor at the end."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def call_32(number: int, *arguments: int | bytes) -> None:
    """Make an i386 system call with up to five arguments, in a child.

    It raises ENOSYS if the kernel has no such calls.
    """
    if os.uname().machine != "x86_64":
        raise _os_error(errno.ENOSYS)
    child = os.fork()
    if not child:
        code = errno.ENOSYS
        try:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # without 32-bit calls, the kernel sends SIGSEGV
            code = max(0, -_interrupt_0x80(number, arguments))
        finally:
            os._exit(code)
    if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise _os_error(code if code > 0 else errno.ENOSYS)


def _interrupt_0x80(number: int, arguments: tuple[int | bytes, ...]) -> int:
    """Run ``int 0x80``, with code and strings below 4 GiB, where 32-bit registers reach them."""
    page = mmap.mmap(-1, 8192, mmap.MAP_PRIVATE | _MAP_32BIT, mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
    base = C.addressof(C.c_char.from_buffer(page))
    page.seek(64)
    code = b"\x53"  # push rbx
    for move, value in zip(b"\xb8\xbb\xb9\xba\xbe\xbf", (number, *arguments), strict=False):  # eax ebx ecx edx esi edi
        code += struct.pack("<BI", move, base + page.tell() if isinstance(value, bytes) else value)
        if isinstance(value, bytes):
            page.write(value + b"\0")
    code += b"\xcd\x80\x5b\xc3"  # int 0x80; pop rbx; ret
    page[: len(code)] = code
    return int(C.CFUNCTYPE(C.c_int)(base)())


@contextmanager
def ring() -> Iterator[tuple[int, bytes]]:
    """Yield an io_uring with one entry, and its struct io_uring_params."""
    params = C.create_string_buffer(120)
    with closing_fd(libc("syscall", IO_URING_SETUP, 1, params)) as descriptor:
        yield descriptor, params.raw


def open_by_ring(path: bytes, flags: int) -> int:
    """Open a path by IORING_OP_OPENAT in a worker of the kernel.

    Layouts and numbers are from include/uapi/linux/io_uring.h.
    """
    op_openat, in_worker, entries_at, wait = 18, 0x10, 0x10000000, 1
    name = C.create_string_buffer(path)
    with ring() as (descriptor, params):
        (tail,), (results,) = struct.unpack_from("I", params, 44), struct.unpack_from("I", params, 100)
        with mmap.mmap(descriptor, mmap.PAGESIZE) as rings, mmap.mmap(descriptor, 64, offset=entries_at) as entry:
            struct.pack_into("BBHiQQII", entry, 0, op_openat, in_worker, 0, AT_FDCWD, 0, C.addressof(name), 0, flags)
            struct.pack_into("I", rings, tail, 1)
            libc("syscall", IO_URING_ENTER, descriptor, 1, 1, wait, None, 0)
            result: int = struct.unpack_from("i", rings, results + 8)[0]
    if result < 0:
        raise _os_error(-result)
    return result
