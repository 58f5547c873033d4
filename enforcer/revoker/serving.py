# SPDX-License-Identifier: GPL-2.0-or-later
"""The revoker's main loop. It checks for due cuts until it is asked to stop, and may."""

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
    """Run until SIGTERM or SIGINT.

    ``trigger`` and ``kernel_log`` are descriptors that are open for writing, for the worst case.
    """
    threading.stack_size(STACK_BYTES)
    priority.raise_priority(NAME)

    def report(message: str) -> None:
        os.write(kernel_log, f"<2>enforcer-revoker: {message}\n".encode(errors="backslashreplace")[:900])
        log.critical("%s", message)

    def reset(_why: str) -> None:
        os.write(trigger, b"b")  # Documentation/admin-guide/sysrq.rst: at once, without syncing or unmounting

    def may_exit() -> bool:
        if revoker.may_exit(keeper_runs=_keeper_runs(run_dir)):
            return True
        if not warned.is_set():
            report("asked to stop, but no keeper is running: waiting to make the promised cuts first")
            warned.set()
        time.sleep(revoker.pause_s())
        return False

    revoker, warned = Revoker(run_dir, reset, report=report), threading.Event()
    lock_memory(log)
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the other daemons reload; here is nothing to read again
    while not stop.wait(revoker.pause_s()) or not may_exit():
        try:
            revoker.tick()
        except Exception as error:
            log.exception("a turn failed")
            if revoker.is_overdue():
                revoker.reset_machine(str(error))


def _keeper_runs(run_dir: Path) -> bool:
    try:
        with (run_dir / "keeper.lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False
