# SPDX-License-Identifier: GPL-2.0-or-later
"""A file with a stated latency: memory behind nbdkit's delay filter, mounted by nbdfuse. It needs root."""

from __future__ import annotations

import contextlib
import mmap
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from tools.lab import pace, process

_PAGE = 4096
_SIZE = "16G"  # only what is written takes memory


class SlowDisk:
    """``path`` takes direct I/O, and serves several requests at a time."""

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self._fd = fd

    def read(self, size: int) -> None:
        """Wait for one request of this size."""
        with mmap.mmap(-1, -(-size // _PAGE) * _PAGE, mmap.MAP_PRIVATE) as aligned:
            os.preadv(self._fd, [aligned], 0)

    def read_ms(self, size: int) -> float:
        """Measure the median time of a read."""
        took = []
        for _ in range(21):
            began = time.perf_counter()
            self.read(size)
            took.append(time.perf_counter() - began)
        return median(took) * 1e3


@contextlib.contextmanager
def slow_disk(place: Path, latency_ms: int) -> Iterator[SlowDisk]:
    """Serve an empty disk in the new directory ``place``. Raises OSError, TooLate."""
    socket, log, path = place / "socket", place / "log", place / "mount/disk"
    path.parent.mkdir(parents=True)
    serve = ["nbdkit", "--foreground", "--threads=32", f"--unix={socket}", f"--pidfile={place / 'pid'}"]
    serve += ["--filter=delay", "memory", _SIZE, f"rdelay={latency_ms}ms", f"wdelay={latency_ms}ms"]
    with contextlib.ExitStack() as stack:
        stack.callback(process.stop, process.start(serve, log))
        pace.until(20, (place / "pid").exists, "nbdkit does not start")
        stack.callback(process.stop, process.start(["nbdfuse", "-C", "4", str(path), "--unix", str(socket)], log))
        pace.until(20, path.exists, "nbdfuse does not mount the disk: it needs root and /dev/fuse")
        stack.callback(lambda: subprocess.run(["umount", "--lazy", path.parent], check=False))
        fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
        stack.callback(os.close, fd)
        yield SlowDisk(path, fd)
