# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks if Yama keeps even root from the memory of other processes.

See security/yama/yama_lsm.c.

That closes ``mem`` and ``syscall`` in /proc/PID. The other files there need only the right to read, which Yama leaves.
"""

from __future__ import annotations

from pathlib import Path

SETTING = "kernel.yama.ptrace_scope=3"
REMEDY = "set kernel.yama.ptrace_scope to 2 in /etc/sysctl.d and reboot, because 3 cannot be lowered"


def hides_memory(root: Path = Path("/")) -> bool:
    """Return True at the scope 3. At 1 and 2, CAP_SYS_PTRACE is enough."""
    try:
        return (root / "proc/sys/kernel/yama/ptrace_scope").read_bytes().strip() == b"3"
    except OSError:
        return False
