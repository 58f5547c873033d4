# SPDX-License-Identifier: GPL-2.0-or-later
"""Real processes that give no answer, each for another reason."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator

_BEGIN = """
import ctypes, os, re, signal, threading, time
def beside(work): threading.Thread(target=work, daemon=True).start()
def compute():
    while True: pass
def tick():
    while True: time.sleep(0.001); open("/proc/self/stat").close()
def loop():
    while True: time.sleep(0.001)
print(flush=True)
"""
COMPUTES = "compute()"
DEADLOCKED = "threading.Event().wait()"
SLOW = {
    "computes": COMPUTES,
    "waits for the GIL of a thread that computes": "beside(lambda: re.match('(a*)*b', 'a' * 99)); loop()",
}
STUCK = {
    "stopped": "beside(compute); os.kill(os.getpid(), signal.SIGSTOP); compute()",
    "deadlocked": DEADLOCKED,
    "deadlocked beside a thread that ticks": f"beside(tick); {DEADLOCKED}",
    "deadlocked beside a thread that computes": f"beside(compute); {DEADLOCKED}",
    "waits for the GIL of a thread that sleeps": "beside(ctypes.PyDLL(None).pause); loop()",
}


@contextlib.contextmanager
def subject(code: str, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that has come to this code. ``words`` are in its command line."""
    with subprocess.Popen([sys.executable, "-IS", "-c", _BEGIN + code, *words], stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout is not None and child.stdout.readline()
            yield child
        finally:
            child.kill()
