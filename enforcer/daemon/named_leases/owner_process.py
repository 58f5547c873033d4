# SPDX-License-Identifier: GPL-2.0-or-later
"""The process with whose end a lease ends, identified safely against the reuse of its pid."""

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
    """The process that owns a lease.

    ``start_ticks``: in clock ticks after the boot. ``descriptor``: a pidfd, readable once the process has ended.
    """

    pid: int
    start_ticks: int
    descriptor: int
    comm: str = ""

    def has_ended(self) -> bool:
        """Return True if the process has ended, or is a zombie."""
        poller = select.poll()  # select(2) knows no descriptor above 1023
        poller.register(self.descriptor, select.POLLIN)
        return bool(poller.poll(0))

    def close(self) -> None:
        """Close the pidfd."""
        os.close(self.descriptor)


def socket_peer(connection: socket.socket) -> OwnerProcess:
    """Return the process that has connected this unix socket. Raises OSError if it has ended."""
    pid, _uid, _gid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return _from_pidfd(pid, connection.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD))


def reopen_owner(pid: int, start_ticks: int) -> OwnerProcess | None:
    """Return the process that an earlier daemon knew, or None if it no longer runs."""
    try:
        found = _from_pidfd(pid, pidfd_open(pid))
    except OSError:
        return None
    if found.start_ticks == start_ticks:
        return found
    found.close()
    return None


def _from_pidfd(pid: int, descriptor: int) -> OwnerProcess:
    try:
        stat = process.stat(pid)
        found = OwnerProcess(pid, stat.start_ticks, descriptor, from_bytes(stat.comm))
        if found.has_ended():  # so /proc may have described another one
            raise ProcessLookupError(f"process {pid} has ended")
    except (OSError, ValueError) as error:
        os.close(descriptor)
        raise ProcessLookupError(f"process {pid} has ended") from error
    return found
