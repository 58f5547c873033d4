# SPDX-License-Identifier: GPL-2.0-or-later
"""Sockets that are bound to a name in a filesystem. Each of them keeps its mount busy.

The kernel reports the filesystem's device and the socket's inode (net/unix/diag.c, include/uapi/linux/unix_diag.h). It
knows only the sockets of the asker's network namespace, so a thread enters each of them.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import threading
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.model.disks.resource import DevNum

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20  # include/uapi/linux/netlink.h, sock_diag.h
_REQUEST_DUMP = 0x1 | 0x300  # NLM_F_REQUEST | NLM_F_DUMP
_ERROR, _DONE = 2, 3
_SHOW_VFS, _ATTRIBUTE_VFS = 0x2, 1
_HEADER = struct.Struct("=IHHII")  # struct nlmsghdr
_ASK = struct.Struct("=BBHIIIII")  # struct unix_diag_req
_ANSWER = struct.Struct("=BBBBIII")  # struct unix_diag_msg
_CLONE_NEWNET = 0x40000000  # include/uapi/linux/sched.h
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(slots=True)
class BoundSockets:
    """The bound sockets that were found.

    ``failed`` is why some of them may be missing, or "".
    """

    inodes: set[bytes] = field(default_factory=set)  # as fdinfo has them
    failed: str = ""


def bound_on(filesystems: Collection[DevNum], proc: Path, pids: Iterable[int]) -> BoundSockets:
    """Find the sockets on these filesystems, in every network namespace that we may enter."""
    found = BoundSockets()
    seen: set[str] = set()
    for process in ("self", *map(str, pids)):
        place = proc / process / "ns/net"
        try:
            name = str(place.readlink())
        except OSError:
            continue
        if name not in seen:
            seen.add(name)
            thread = threading.Thread(
                target=_query_namespace, args=(None if process == "self" else place, filesystems, found)
            )
            thread.start()
            thread.join()
    return found


def _query_namespace(namespace: Path | None, filesystems: Collection[DevNum], found: BoundSockets) -> None:
    """Query one network namespace.

    It runs in a thread of its own, which ends in the namespace that it enters.
    """
    try:
        if namespace is not None:
            with namespace.open("rb") as file:
                if _libc.setns(file.fileno(), _CLONE_NEWNET):
                    return
        found.inodes.update(str(inode).encode() for inode, dev in _list_bound() if dev in filesystems)
    except FileNotFoundError as error:
        if namespace is None:  # another one has just ended
            found.failed = error.strerror or str(error)
    except OSError as error:
        found.failed = error.strerror or str(error)


def _list_bound() -> Iterator[tuple[int, DevNum]]:
    """Inode of each bound socket of this network namespace, and the filesystem that has its name. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        ask = _ASK.pack(socket.AF_UNIX, 0, 0, 0xFFFFFFFF, 0, _SHOW_VFS, 0, 0)
        kernel.send(_HEADER.pack(_HEADER.size + len(ask), _SOCK_DIAG_BY_FAMILY, _REQUEST_DUMP, 1, 0) + ask)
        while True:
            data = kernel.recv(1 << 16)
            while len(data) >= _HEADER.size:
                length, kind, *_ = _HEADER.unpack_from(data)
                if kind == _ERROR:  # ENOENT: the kernel has no unix_diag, and may not load it
                    number = -struct.unpack_from("=i", data, _HEADER.size)[0]
                    raise OSError(number, os.strerror(number))
                if kind == _DONE or length < _HEADER.size:
                    return
                yield from _parse_message(data[_HEADER.size : length])
                data = data[(length + 3) & ~3 :]


def _parse_message(message: bytes) -> Iterator[tuple[int, DevNum]]:
    inode = _ANSWER.unpack_from(message)[4]
    at = _ANSWER.size
    while at + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, at)
        if kind == _ATTRIBUTE_VFS and length >= 12:
            yield inode, DevNum.from_kernel(struct.unpack_from("=II", message, at + 4)[1])
        at += max((length + 3) & ~3, 4)
