# SPDX-License-Identifier: GPL-2.0-or-later
"""The process with whose end a lease ends, and never a later one that got its number."""

from __future__ import annotations

import os
import select
import socket
import struct
from dataclasses import dataclass

from enforcer.linux.descriptors import pidfd_open
from enforcer.linux.processes import process
from enforcer.util.escape import from_bytes

SO_PEERPIDFD = 77  # include/uapi/asm-generic/socket.h, since Linux 6.5; Python has no name for it


@dataclass(frozen=True, slots=True)
class OwnerProcess:
    """``began``: in clock ticks after the boot. ``descriptor``: a pidfd, readable once the process has ended."""

    pid: int
    began: int
    descriptor: int
    comm: str = ""

    def ended(self) -> bool:
        """True for a zombie, too."""
        look = select.poll()  # select(2) knows no descriptor above 1023
        look.register(self.descriptor, select.POLLIN)
        return bool(look.poll(0))

    def close(self) -> None:
        """Let go of it."""
        os.close(self.descriptor)


def peer(connection: socket.socket) -> OwnerProcess:
    """Whoever has connected this unix socket. Raises OSError if it has ended."""
    pid, _uid, _gid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return _known(pid, connection.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD))


def same(pid: int, began: int) -> OwnerProcess | None:
    """The process that an earlier daemon knew, if it still runs."""
    try:
        found = _known(pid, pidfd_open(pid))
    except OSError:
        return None
    if found.began == began:
        return found
    found.close()
    return None


def _known(pid: int, descriptor: int) -> OwnerProcess:
    try:
        stat = process.stat(pid)
        found = OwnerProcess(pid, stat.start_ticks, descriptor, from_bytes(stat.comm))
        if found.ended():  # so /proc may have told of another one
            raise ProcessLookupError(f"process {pid} has ended")
    except (OSError, ValueError) as error:
        os.close(descriptor)
        raise ProcessLookupError(f"process {pid} has ended") from error
    return found
