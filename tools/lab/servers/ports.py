# SPDX-License-Identifier: GPL-2.0-or-later
"""Loopback ports for servers that tests start, when many tests run at once.

A server is told its port before it listens there. Somebody else could take the port in between, and the test would
then talk to that server. So ports are taken from below those that the kernel gives to connections. Each is locked
against other tests for as long as this process runs.
"""

from __future__ import annotations

import fcntl
import os
import random
import socket
import tempfile
from pathlib import Path

LOWEST = 20000
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_locks = list[int]()  # open for as long as this process runs


def free_ports(count: int) -> list[int]:
    """Ports that nobody listens on, and that no other test gets. Raises OSError if there are none left."""
    above = int(_RANGE.read_text().split()[0])
    candidates = list(range(LOWEST, above)) if above > LOWEST + 1000 else list(range(1024, 32768))
    random.shuffle(candidates)
    found = list[int]()
    for port in candidates:
        if len(found) == count:
            return found
        if _lock(port) and _is_free(port):
            found.append(port)
    raise OSError(f"there are no {count} free ports")


def _lock(port: int) -> bool:
    path = Path(tempfile.gettempdir()) / f"mount-enforcer-port-{port}"
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except PermissionError:
        return False  # tests of another user have it, or had it
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        return False
    _locks.append(fd)
    return True


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
