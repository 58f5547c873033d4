# SPDX-License-Identifier: GPL-2.0-or-later
"""Locked memory costs little, and never makes an allocation fail."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

ROOT = Path(__file__).resolve().parents[4]
BEGIN = """
import logging, mmap, threading
from enforcer.linux.processes.mlock import lock_memory
def kib(name): return int(open("/proc/self/status").read().split(name + ":")[1].split()[0])
"""


def program(code: str, *before: str) -> subprocess.CompletedProcess[str]:
    command = [*before, sys.executable, "-c", BEGIN + code]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)


def test_all_is_locked_but_neither_garbage_nor_the_unused_part_of_a_stack() -> None:
    done = program("""
kept = [bytes([1]) * 50_000 for _ in range(400)][::50]
before = kib("RssAnon")
lock_memory(logging.getLogger(), as_used=True)
for _ in range(20):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
rollup = open("/proc/self/smaps_rollup").read().split()
print(kib("RssAnon") - before, int(rollup[rollup.index("Locked:") + 1]) - kib("RssAnon"))
""")
    grown_kib, locked_beyond_the_heap_kib = map(int, done.stdout.split())
    assert grown_kib < -10_000 and locked_beyond_the_heap_kib > 0 and not done.stderr


def test_the_locked_heap_gets_no_huge_pages() -> None:
    done = program("lock_memory(logging.getLogger(), as_used=True); print(open('/proc/self/smaps').read())")
    flags = done.stdout.partition("[heap]")[2].partition("VmFlags:")[2].splitlines()[0].split()
    assert ("nh" in flags) is Path("/sys/kernel/mm/transparent_hugepage").exists()


@pytest.mark.parametrize("as_used", [True, False])
def test_under_a_limit_nothing_is_locked_and_the_log_says_why(as_used: bool) -> None:
    code = f"lock_memory(logging.getLogger(), as_used={as_used}); mmap.mmap(-1, 1 << 28); print(kib('VmLck'))"
    done = program(code, "prlimit", "--memlock=1000000", "setpriv", "--bounding-set=-ipc_lock")
    assert done.stdout == "0\n" and "LimitMEMLOCK=infinity" in done.stderr
