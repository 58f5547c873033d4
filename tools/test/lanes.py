# SPDX-License-Identifier: GPL-2.0-or-later
"""The number of suites that this machine runs side by side."""

from __future__ import annotations

import math
import os
from pathlib import Path

_CGROUP = Path("/sys/fs/cgroup")
_LEAST = 2  # on one core too, a suite that waits for servers runs beside a pair
_MOST = 8  # labs start one after the other, so more would only wait
_PAIR_BYTES = 4 << 30  # two nodes, the SAN's array and their servers; whole Debian systems take as much
_PAIR_CORES = 0.7  # quick ones; with less, pairs starve each other and do not reach etcd in time


def _cores() -> int:
    """The cores that this may use, or the quota of its container."""
    cores = len(os.sched_getaffinity(0))
    try:
        quota, period = map(int, (_CGROUP / "cpu.max").read_text().split())
    except (OSError, ValueError):  # no cgroup, or "max"
        return cores
    return min(cores, math.ceil(quota / period))


def _memory_bytes() -> int:
    """The machine's memory, or the limit of the container that this runs in."""
    whole = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    try:
        return min(whole, int((_CGROUP / "memory.max").read_text()))
    except (OSError, ValueError):  # no cgroup, or "max"
        return whole


def suites() -> int:
    """Count the suites that run at a time."""
    return max(_LEAST, pairs())


def pairs(slower: float = 1.0) -> int:
    """Count the pairs of nodes that run at a time, on cores that take ``slower`` times as long as quick ones."""
    cores = _cores()
    return max(1, min(_MOST, cores, int(cores / slower / _PAIR_CORES), _memory_bytes() // _PAIR_BYTES))
