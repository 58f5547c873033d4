# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the remains of a process that was killed while one of its threads waited for a disk.

Such a thread ends only when the disk answers. Until then it keeps all files of the process open, and its command may
still reach the disk.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import stat
from pathlib import Path

from enforcer.model.disks.resource import DevNum

_PENDING = re.compile(rb"^SigPnd:\s*([0-9a-f]+)$", re.MULTILINE)  # proc_pid_status(5)


def killed_threads(pid: int, proc: Path = Path("/proc")) -> list[Path]:
    """List the threads of a process that have SIGKILL pending, and have not ended."""
    found = []
    with contextlib.suppress(OSError):
        for task in (proc / str(pid) / "task").iterdir():
            with contextlib.suppress(OSError):
                status = (task / "status").read_bytes()
                pending = _PENDING.search(status)
                if pending and int(pending[1], 16) >> signal.SIGKILL - 1 & 1 and b"\nState:\tZ" not in status:
                    found.append(task)
    return found


def busy_disks(pid: int, proc: Path = Path("/proc")) -> set[DevNum]:
    """Find the block devices on which the killed threads are in a system call.

    If that is uncertain, all that they have open count.
    """
    found = set[DevNum]()
    for task in killed_threads(pid, proc):
        try:
            files = [task / "fd" / str(int((task / "syscall").read_text().split()[1], 16) & 0xFFFFFFFF)]
        except (OSError, ValueError, IndexError):
            files = list(task.glob("fd/*"))
        for file in files:
            with contextlib.suppress(OSError):
                # The upcall mount is among the files, and nobody serves it.
                if file.readlink().is_relative_to("/dev") and stat.S_ISBLK((info := file.stat()).st_mode):
                    found.add(DevNum(os.major(info.st_rdev), os.minor(info.st_rdev)))
    return found
