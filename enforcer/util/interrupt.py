# SPDX-License-Identifier: GPL-2.0-or-later
"""Ctrl-C while a program loads its modules ends it with 130 and without a traceback.

A handler does it, and not ``except KeyboardInterrupt``: Python calls functions of its own during an import whose
exceptions it prints and forgets (weakref callbacks, ``__set_name__``), and the program would go on.
"""

from __future__ import annotations

import os

INTERRUPTED = 128 + 2  # as the shell reports the end by SIGINT

try:
    import signal
except KeyboardInterrupt:
    os._exit(INTERRUPTED)

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from types import FrameType


class quiet_interrupt:
    """Context manager for imports that exits quietly on Ctrl-C.

    A program that ignores SIGINT, or has a handler of its own, keeps that.
    """

    def __enter__(self) -> None:
        self._ours = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if self._ours:
            try:
                signal.signal(signal.SIGINT, _exit_on_interrupt)
            except ValueError:  # only the main thread may, and only it is interrupted
                self._ours = False

    def __exit__(self, *_: object) -> None:
        if self._ours:
            signal.signal(signal.SIGINT, signal.default_int_handler)


def _exit_on_interrupt(_number: int, _frame: FrameType | None) -> None:
    os._exit(INTERRUPTED)
