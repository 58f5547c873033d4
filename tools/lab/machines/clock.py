# SPDX-License-Identifier: GPL-2.0-or-later
"""The rate of the guests' time stamp counter.

A guest reads the host's counter. Left alone, its kernel measures the rate against an emulated timer while it boots. On
a busy host that measurement can be wrong by a multiple, and so is the guest's clock from then on.
"""

from __future__ import annotations

import functools
import subprocess
import tempfile
from pathlib import Path

COUNTED_KHZ = 1_000_000  # with -icount, the counter runs on the guest's own nanoseconds


@functools.cache
def tsc_khz() -> int:
    """Measure the host's rate. Raises CalledProcessError."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:  # /tmp may be mounted noexec
        program, source = Path(place, "tsc"), Path(__file__).with_name("tsc.c")
        subprocess.run(["gcc", "-Wall", "-Werror", "-O1", "-o", program, source], check=True)
        return int(subprocess.check_output([program]))
