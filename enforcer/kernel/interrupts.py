# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides which callers keep waiting for their verdict after FUSE reports an interrupt.

The kernel restarts an interrupted open(2), but not an open of io_uring. And the ring's own task work counts as a signal
there, so an open that is linked behind another request would always fail. Such a wait ends early only for a task that
has been killed.
"""

from __future__ import annotations

import signal

from enforcer.kernel import abi
from enforcer.kernel.libbpf import KernelError
from enforcer.kernel.tables import BpfTable
from enforcer.linux.files.small_file import content
from enforcer.linux.processes import process

_NOT_RESTARTED = (-1, 425, 426, 427)  # no system call; io_uring_setup, io_uring_enter, io_uring_register
_IGNORED = (signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH)  # by default: signal(7)
_STOPS = (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
_NOT_FATAL = sum(1 << (number - 1) for number in (*_IGNORED, *_STOPS))


def must_wait(asks: BpfTable[abi.Ask], tid: int) -> bool:
    """Return True if the thread is alive and waits in an open that the kernel would not restart."""
    try:
        ask = asks.get(tid)
        return (
            ask is not None
            and ask.op == abi.Op.FILE_OPEN
            and ask.syscall_nr in _NOT_RESTARTED
            and not _has_fatal_signal(tid)
        )
    except (KernelError, OSError, ValueError):
        return False


def _has_fatal_signal(tid: int) -> bool:
    """Return True if a pending signal will end the task.

    Not every such signal becomes SIGKILL (complete_signal(), signal.c).
    """
    status = content(f"{process.PROC}/{tid}/status")
    own, shared, blocked, ignored, caught = (
        int(process.status_field(status, name), 16) for name in (b"SigPnd", b"ShdPnd", b"SigBlk", b"SigIgn", b"SigCgt")
    )
    return bool((own | shared) & ~(blocked | ignored | caught | _NOT_FATAL))
