# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs in the guest: the pressure, and the work that is done under it.

The work calls the kernel directly, because the start of a program would take longer than what is measured.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

_Outcome = tuple[str, str, float]  # what was tried, its error or "", and its seconds
_libc = ctypes.CDLL(None, use_errno=True)
_SERVICES = Path("/sys/fs/cgroup/system.slice")
_CLONE_VM_AND_FILES = 0x100 | 0x400
_STACK_BYTES = 1024

# -- work


def _checked(status: int) -> None:
    if status < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _place(device: str) -> bytes:
    place = Path("/run/m", Path(device).name)
    place.mkdir(exist_ok=True)
    return bytes(place)


def _mount(device: str) -> None:
    _checked(_libc.mount(device.encode(), _place(device), b"ext4", 0, None))


def _umount(device: str) -> None:
    _checked(_libc.umount2(_place(device), 0))


def _open(device: str) -> None:
    """Open it for writing, and read a block."""
    descriptor = os.open(device, os.O_RDWR | os.O_DIRECT)
    os.preadv(descriptor, [mmap.mmap(-1, 4096)], 0)
    os.close(descriptor)


def _try(verb: str, device: str) -> _Outcome:
    """Do one thing. ``visit`` is a mount, whose umount follows and is not timed."""
    began, failure = time.monotonic(), ""
    try:
        {"mount": _mount, "visit": _mount, "umount": _umount, "open": _open}[verb](device)
    except OSError as error:
        failure = str(error)
    took_s = time.monotonic() - began
    if verb == "visit" and not failure:
        _umount(device)
    return f"{verb} {device}", failure, took_s


def work(rows: list[list[tuple[str, str]]]) -> list[list[_Outcome]]:
    """Do the rows side by side, and the verbs of each row one after the other."""
    _join(_SERVICES / "work")
    found: list[list[_Outcome]] = [[] for _ in rows]
    tries = [(_try(verb, device) for verb, device in row) for row in rows]
    threads = [threading.Thread(target=into.extend, args=(row,)) for into, row in zip(found, tries, strict=True)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found


# -- pressure: each function returns the process groups that ``end`` takes


def _join(group: Path) -> None:
    group.mkdir(exist_ok=True)
    (group / "cgroup.procs").write_text("0")


def _service(group: Path, prepare: Callable[[], object], go_on: Callable[[], object] = signal.pause) -> int:
    """Start a process in a session and a control group of its own, and return when it has prepared itself."""
    heard, told = os.pipe()
    if pid := os.fork():
        os.close(told)
        if not os.read(heard, 1):
            raise ChildProcessError(f"the process for {group} has ended")
        os.close(heard)
        return pid
    try:
        os.setsid()
        _join(group)
        _kept = prepare()
        os.write(told, b".")
        go_on()
    finally:
        os._exit(1)


def compute(count: int) -> list[int]:
    """Start busy processes. They begin together, or the first ones would delay the start of the others."""
    wait, go = os.pipe()

    def spin() -> None:
        os.read(wait, 1)
        while True:
            pass

    pids = [_service(_SERVICES / f"busy{number}", lambda: None, spin) for number in range(count)]
    os.write(go, b"." * count)
    return pids


def read_on(device: str, count: int) -> list[int]:
    """Start processes that read a disk without a pause, as a backup does."""

    def read() -> None:
        descriptor, block = os.open(device, os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
        while True:
            os.preadv(descriptor, [block], os.getpid() % 1024 << 16)

    return [_service(_SERVICES / "backup", lambda: None, read) for _ in range(count)]


def page_out(groups: list[str], witness_bytes: int) -> list[int]:
    """Have the kernel reclaim all that it can of the groups. An ordinary process in the first one is the witness."""
    witness = _service(Path(groups[0]), lambda: b"x" * witness_bytes)
    for group in groups * 3:
        with contextlib.suppress(BlockingIOError):  # it found less than that
            Path(group, "memory.reclaim").write_text("200M")
    return [witness]


def hold_files(processes: int, files: int) -> list[int]:
    """Start processes with files that are open for writing. They share their memory, for the node has little."""

    def multiply() -> mmap.mmap:
        for _ in range(files):
            os.open(os.devnull, os.O_RDWR)
        stacks = mmap.mmap(-1, processes * _STACK_BYTES)
        bottom = ctypes.addressof(ctypes.c_char.from_buffer(stacks))
        for number in range(1, processes):
            top = ctypes.c_void_p(bottom + number * _STACK_BYTES)
            _checked(_libc.clone(_libc.pause, top, _CLONE_VM_AND_FILES | signal.SIGCHLD, None))
        return stacks

    return [_service(_SERVICES / "files", multiply)]


def files_held() -> int:
    """Count the files of those processes, as /proc lists them."""
    pids = (_SERVICES / "files/cgroup.procs").read_text().split()
    return sum(Path(f"/proc/{pid}/fd").stat().st_size for pid in pids)


def end(groups: list[int]) -> None:
    for group in groups:
        os.killpg(group, signal.SIGKILL)
