# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads from /proc the facts about a task that waits in the kernel.

They are read before its verdict, while it is certain to be the same task. Every string is untrusted, and is escaped
here, once.
"""

from __future__ import annotations

import os
import re
from functools import lru_cache
from pathlib import Path

from enforcer.kernel import abi
from enforcer.kernel.tables import start_ticks
from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.processes import process
from enforcer.linux.processes.trusted_programs import PREPARING, SCOPE
from enforcer.model.disks.resource import UseKind
from enforcer.model.intent import Caller
from enforcer.util.escape import for_terminal, from_bytes

_PROC = Path("/proc")
_CAP_SYS_ADMIN = 21  # include/uapi/linux/capability.h
IOCTL_32 = 54  # of a 32-bit program: arch/x86/entry/syscalls/syscall_32.tbl
# arch/x86/entry/syscalls/syscall_64.tbl
SYSCALLS = {
    IOCTL_32: "ioctl",  # this number means nothing else at a gate
    165: "mount",
    166: "umount2",
    167: "swapon",
    168: "swapoff",
    431: "fsconfig",
    2: "open",
    257: "openat",
    437: "openat2",
    16: "ioctl",
    1: "write",
    425: "io_uring_setup",
    426: "io_uring_enter",
    427: "io_uring_register",
    85: "creat",
    304: "open_by_handle_at",
}
_UNIT = re.compile(r"([^/]+\.(?:service|scope|socket|mount|slice))(?:/|$)")


def syscall_name(number: int) -> str:
    """Return the name of an x86-64 system call that can lead to a gate, or else its number.

    It is empty if the task is in no system call.
    """
    return SYSCALLS.get(number, f"syscall {number}" if number >= 0 else "")


def use_kind(op: int, syscall_nr: int) -> UseKind:
    """Return the kind of use, from the gate that asked and the caller's system call."""
    return _use_kind(op, syscall_nr)


@lru_cache(maxsize=64)  # most stages of a request ask
def _use_kind(op: int, syscall_nr: int) -> UseKind:
    if op in (abi.Op.SB_MOUNT, abi.Op.SB_ALLOC):
        return UseKind.MOUNT
    if op == abi.Op.UMOUNT:
        return UseKind.UMOUNT
    if op == abi.Op.FILE_IOCTL:
        return UseKind.DM_LOAD
    if op == abi.Op.LOOP:
        return UseKind.LOOP
    return UseKind.SWAP if SYSCALLS.get(syscall_nr) == "swapon" else UseKind.WRITE_OPEN


def _cgroup(pid: int) -> str:
    try:
        return from_bytes(process.cgroup(pid))
    except OSError:
        return ""


def unit_of(cgroup: str) -> str:
    """Return the innermost systemd unit in a cgroup path."""
    found = _UNIT.findall(cgroup)
    units = [unit for unit in found if not unit.endswith(".slice")]
    return units[-1] if units else (found[-1] if found else "")


def read_caller(tid: int, tgid: int, uid: int, comm: bytes, *, mount_ns: int, syscall_nr: int) -> Caller:
    """Read the facts about a caller that still exists. What cannot be read stays empty.

    The caller waits meanwhile, so nothing here makes a Path: that takes longer than what is read.
    """
    try:
        exe = for_terminal(os.readlink(f"/proc/{tid}/exe"), 4096)  # noqa: PTH115, see above
    except OSError:
        exe = ""
    cgroup = _cgroup(tid)
    return Caller(
        pid=tgid,
        tid=tid,
        uid=uid,
        comm=from_bytes(comm),
        exe=exe,
        cgroup=cgroup,
        unit=unit_of(cgroup),
        mount_ns=mount_ns,
        syscall=syscall_name(syscall_nr),
    )


def runs_program(tid: int, program: str, *, proc: Path = _PROC, host: Path = Path("/")) -> bool:
    """Return True if a task runs this program of the host, with the host's libraries.

    ``exe`` in /proc names a path in the caller's own mount namespace, where a container can put any file. So device and
    inode are compared, and those of the root directory too: below another one the libraries are a container's.
    """
    try:
        same_program = os.path.samestat(cached_stat(f"{host}/{program}"), cached_stat(f"{proc}/{tid}/exe"))
        return same_program and os.path.samestat(cached_stat(f"{proc}/{tid}/root"), cached_stat(host))
    except OSError:
        return False


def may_mount(tid: int, proc: Path = _PROC) -> bool:
    """Return True if a task may mount a disk.

    That takes CAP_SYS_ADMIN in the initial user namespace (mount_capable, fs/super.c).
    """
    try:
        status = (proc / str(tid) / "status").read_bytes()
        same_users = os.path.samestat((proc / str(tid) / "ns/user").stat(), Path("/proc/self/ns/user").stat())
    except OSError:
        return False
    return same_users and bool(int(process.status_field(status, b"CapEff") or b"0", 16) & 1 << _CAP_SYS_ADMIN)


def read_env(tid: int, name: str, proc: Path = _PROC) -> str:
    """Return the value of ``name`` in the environment with which a task's program began, or ""."""
    try:
        environment = (proc / str(tid) / "environ").read_bytes()
    except OSError:
        return ""
    prefix = os.fsencode(name) + b"="
    return next(
        (from_bytes(entry[len(prefix) :]) for entry in environment.split(b"\0") if entry.startswith(prefix)), ""
    )


def is_preparation_process(unit: str, tid: int) -> bool:
    """Return True for a program that the daemon has started for a rule, or a child of it.

    Such a program must not wait for itself.
    """
    return unit.startswith(SCOPE) or bool(read_env(tid, PREPARING))


def is_alive(tid: int, started: int | None) -> bool:
    """Return True if the task is still the one that began ``started`` ticks after boot."""
    try:
        return start_ticks(tid) == started
    except (OSError, ValueError):
        return False
