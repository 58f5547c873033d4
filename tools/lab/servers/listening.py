# SPDX-License-Identifier: GPL-2.0-or-later
"""Servers that a test has started, and how long it waits for them."""

from __future__ import annotations

import socket
import subprocess
import time

START_S = 60.0  # a server starts in well under a second, on a machine that has nothing else to do


def listens(path: str, process: subprocess.Popen[bytes]) -> bool:
    """Whether the server comes to listen on its unix socket; back as soon as that is known."""
    end = time.monotonic() + START_S
    while process.poll() is None and time.monotonic() < end:
        with socket.socket(socket.AF_UNIX) as probe:
            try:
                probe.connect(path)
                return True
            except (FileNotFoundError, ConnectionRefusedError):
                time.sleep(0.005)
    return False
