# SPDX-License-Identifier: GPL-2.0-or-later
"""The answer to an ioctl whose argument the daemon may not read from the caller's memory.

A refusal would also hit local disks. So the kernel gets no verdict, and decides as it does without a daemon: the guard
lets no guarded disk be opened without its lease. ``daemon/judging/kernel_events.py`` gives its refusals the reason.
"""

from __future__ import annotations

from pathlib import Path

from enforcer.linux.processes import yama
from enforcer.model.intent import Effect, Source, Verdict

_OTHER_REMEDY = "let enforcerd read it: it needs CAP_SYS_PTRACE, and the consent of SELinux or AppArmor"


def left_to_kernel(subject: str, root: Path) -> Verdict:
    """Return the verdict that leaves a request to the kernel, because ``subject`` cannot be read.

    It names what forbids the read. An example of ``subject`` is "the device-mapper table".
    """
    blocker, remedy = (yama.SETTING, yama.REMEDY) if yama.hides_memory(root) else ("the kernel", _OTHER_REMEDY)
    reason = f"{blocker} does not let enforcerd read {subject} in the caller's memory"
    return Verdict(Effect.PERMIT, 0, Source.GUARD, reason, remedy=remedy, final=False, left_to_kernel=True)
