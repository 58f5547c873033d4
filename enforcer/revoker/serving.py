# SPDX-License-Identifier: GPL-2.0-or-later
"""One revoker at work: it looks again and again whether something has to be cut, until it is told to end and may."""

from __future__ import annotations

import fcntl
import logging
import os
import signal
import threading
import time
from pathlib import Path

from enforcer.linux.processes import priority
from enforcer.linux.processes.mlock import STACK_BYTES, lock_memory
from enforcer.revoker.cut import Revoker

NAME = "enforcer-revoker"
log = logging.getLogger(NAME)


def serve(run_dir: Path, trigger: int, kernel_log: int) -> None:
    """Until SIGTERM or SIGINT. ``trigger`` and ``kernel_log``: open for writing, for the worst case."""
    threading.stack_size(STACK_BYTES)
    priority.go_first(NAME)

    def say(sentence: str) -> None:
        os.write(kernel_log, f"<2>enforcer-revoker: {sentence}\n".encode(errors="backslashreplace")[:900])
        log.critical("%s", sentence)

    def reset(_why: str) -> None:
        os.write(trigger, b"b")  # Documentation/admin-guide/sysrq.rst: at once, without syncing or unmounting

    def may_end() -> bool:
        if revoker.may_end(keeper_runs=_keeper_runs(run_dir)):
            return True
        if not told.is_set():
            say("asked to stop, but no keeper is running: waiting to make the promised cuts first")
            told.set()
        time.sleep(revoker.pause_s())
        return False

    revoker, told = Revoker(run_dir, reset, say=say), threading.Event()
    lock_memory(log)
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the other daemons reload; here is nothing to read again
    while not stop.wait(revoker.pause_s()) or not may_end():
        try:
            revoker.turn()
        except Exception as error:
            log.exception("a turn failed")
            if revoker.overdue():
                revoker.give_up(str(error))


def _keeper_runs(run_dir: Path) -> bool:
    try:
        with (run_dir / "keeper.lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False
