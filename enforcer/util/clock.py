# SPDX-License-Identifier: GPL-2.0-or-later
"""The clock of all deadlines. It counts suspend, like bpf_ktime_get_boot_ns(), and cannot be set."""

from __future__ import annotations

import time


def boot_ns() -> int:
    """Return CLOCK_BOOTTIME in nanoseconds (clock_gettime(2))."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)
