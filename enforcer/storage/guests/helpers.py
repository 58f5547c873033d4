# SPDX-License-Identifier: GPL-2.0-or-later
"""Ties a helper, such as swtpm, to the guest for which it writes a volume. Not for an event loop.

A process is the helper of a QEMU if that QEMU's ``-chardev`` options name every Unix socket on which it has a client.
Each of these sockets must have only one client, and no other QEMU may name it.

Proxmox VE starts qemu-storage-daemon before the QEMU, so only the name of its pid file identifies the guest.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from enforcer.linux.files.file_stat import cached_stat
from enforcer.linux.processes import process
from enforcer.model.disks.resource import DevNum
from enforcer.storage.disk_access import WaitPolicy
from enforcer.storage.guests import qemu as guests
from enforcer.storage.guests.incoming import IncomingChannel
from enforcer.storage.nodes import number_of
from enforcer.util.escape import from_bytes

HELPER_SCAN_WAIT = WaitPolicy(10.0, max_threads=4, step="the helpers of its guest")
_SWTPM = "swtpm"
_STORAGE_DAEMON = "qemu-storage-da"  # the kernel cuts the name
_PID_FILE = re.compile(r"(?:/var)?/run/qemu-server/qsd-([0-9]+)\.pid")  # qsd_pidfile_name in qemu-server
_PATH = re.compile(r'(?:^|[=:"])/*(/[^,"]+)')
_CONNECTED = b"03"  # SS_CONNECTED in linux/net.h


@dataclass(frozen=True, slots=True)
class ServedGuest:
    """The guest of a helper."""

    pid: int  # of its QEMU, or of a storage daemon that runs before there is one
    qemu: guests.GuestProcess


@dataclass(frozen=True, slots=True)
class GuestHelper:
    """A process that may write for a guest."""

    pid: int
    process: guests.GuestProcess
    unopened_devices: frozenset[DevNum]  # the devices that its command line names, and that it has not opened yet
    tied: bool = True  # False for a swtpm that is only suspected


def guest_of(pid: int) -> ServedGuest | None:
    """Find the guest that a process serves. None if it is no helper, or if that is uncertain."""
    comm = guests.read_process(pid).comm
    if comm == _STORAGE_DAEMON and (number := _guest_id_in_pid_file(guests.command_line(pid))):
        return ServedGuest(pid, guests.GuestProcess(comm, guests.QEMU + number, other_channel=IncomingChannel.DEFERRED))
    served = set() if guests.is_qemu(comm) else _served_sockets(pid)
    if not served:
        return None
    qemus = (ServedGuest(other, guests.read_process(other)) for other, name in _processes() if guests.is_qemu(name))
    clients = [each for each in qemus if not served.isdisjoint(each.qemu.sockets)]
    return clients[0] if len(clients) == 1 and served <= clients[0].qemu.sockets else None


def helpers_of(pid: int) -> list[GuestHelper]:
    """List the helpers of a QEMU.

    If it has a TPM but no swtpm is tied to it, each swtpm without a guest is listed. A scan of the files of all
    processes can take minutes, so any other helper is found only in the QEMU's cgroup.
    """
    qemu = guests.read_process(pid)
    names = dict(_processes())
    cgroup = _cgroup(pid)
    near = (other for other, name in names.items() if name == _SWTPM or _cgroup(other) == cgroup)
    servers = (other for other in near if not _served_sockets(other).isdisjoint(qemu.sockets))
    tied = [other for other in servers if (served := guest_of(other)) and served.pid == pid]
    found = [_read_helper(other, tied=True) for other in tied]
    if qemu.has_tpm and all(names[other] != _SWTPM for other in tied):
        found += [
            _read_helper(other, tied=False) for other, name in names.items() if name == _SWTPM and not guest_of(other)
        ]
    return found


def paths_in(line: Sequence[str]) -> set[str]:
    """Pick the absolute paths from a program's arguments.

    That includes those in ``KEY=VALUE,...``, in URIs and in JSON.
    """
    return {path for word in line[1:] for path in _PATH.findall(word)}


def _read_helper(pid: int, *, tied: bool) -> GuestHelper:
    named = set[DevNum | None]()
    for path in paths_in(guests.command_line(pid)):
        with contextlib.suppress(OSError):
            named.add(number_of(cached_stat(f"/proc/{pid}/root{path}")))
    later = frozenset(dev for dev in named if dev is not None and not guests.has_open(pid, dev))
    return GuestHelper(pid, guests.read_process(pid), later, tied)


def _guest_id_in_pid_file(line: Sequence[str]) -> str:
    named = (_PID_FILE.fullmatch(value) for option, value in pairwise(line) if option == "--pidfile")
    return next((found[1] for found in named if found), "")


def _served_sockets(pid: int) -> set[str]:
    """List the paths on which a process has a client; none if one of them has several (proc_net(5))."""
    own = set[bytes]()
    try:
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                own.update(re.findall(rb"^socket:\[([0-9]+)]$", os.fsencode(link.readlink())))
        lines = Path(f"/proc/{pid}/net/unix").read_bytes().split(b"\n") if own else []
    except OSError:
        return set()
    rows = (line.split(None, 7)[5:] for line in lines)
    paths = {row[1]: guests.socket_path(os.fsdecode(row[2])) for row in rows if row[2:] and row[0] == _CONNECTED}
    served = {paths[inode] for inode in own & paths.keys()}
    clients = Counter(paths.values())
    return served if all(clients[path] == 1 for path in served) else set()


def _processes() -> Iterator[tuple[int, str]]:
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            name = from_bytes((folder / "comm").read_bytes().rstrip(b"\n"))
        except OSError:  # it has ended
            continue
        yield int(folder.name), name


def _cgroup(pid: int) -> bytes | None:
    try:
        return process.cgroup(pid)
    except OSError:
        return None
