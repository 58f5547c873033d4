# SPDX-License-Identifier: GPL-2.0-or-later
"""The short self-test before READY: a mount by each API and an open must come back with the verdict that we gave.

Each goes the whole way: the hook, the upcall, the loop, the verdict, the caller's errno. A gate that is attached but
does not reach us would show here and nowhere else until it was too late.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import stat
from collections.abc import Collection
from pathlib import Path

from enforcer.kernel import hooks
from enforcer.kernel.selftest import PHANTOM, PHANTOM_PATH
from enforcer.kernel.selftest.access_methods import ACCESS_METHODS, MethodUnavailable, SelfTestTarget
from enforcer.util.errors import REPORT_IT, EnforcerError, PrerequisiteMissing

TIMEOUT_S = 30
_POLL_S = 0.02
_HINT = f"enforcer doctor; {REPORT_IT}"


def _find_holes() -> list[str]:
    node, found = Path(PHANTOM_PATH), []
    loaded = Path("/proc/filesystems").read_bytes().split()
    fstype = next((name for name in (b"ext4", b"xfs", b"vfat") if name in loaded), b"ext4")
    node.unlink(missing_ok=True)
    os.mknod(node, stat.S_IFBLK | 0o600, os.makedev(*PHANTOM))
    try:
        for method in (method for method in ACCESS_METHODS if method.at_startup):
            with contextlib.suppress(MethodUnavailable):
                if (number := method.attempt(SelfTestTarget(bytes(node), PHANTOM, fstype, b"/"))) != method.errno:
                    found.append(f"{method.name} is not judged ({errno.errorcode.get(number, number)})")
    finally:
        node.unlink()
    return found


async def run_self_test(programs: Collection[str]) -> None:
    """Run the self-test. ``programs`` are those in force.

    Raises EnforcerError for a hole or without an answer, and OSError.
    """
    trying = asyncio.ensure_future(asyncio.to_thread(_find_holes))
    try:
        for _ in range(round(TIMEOUT_S / _POLL_S)):  # not by the clock: a busy node may keep us from running
            if (await asyncio.wait({trying}, timeout=_POLL_S))[0]:
                break
        async with asyncio.timeout(0):
            holes = await trying
    except TimeoutError as late:
        raise EnforcerError(f"the self-test got no answer within {TIMEOUT_S} s", hint=_HINT) from late
    detached = [f"{hook.program} is not attached" for hook in hooks.plan().attach if hook.program not in programs]
    if holes or detached:
        kind = PrerequisiteMissing if detached else EnforcerError  # with all programs, another start may go better
        raise kind(f"the self-test has found a hole: {'; '.join(holes + detached)}", hint=_HINT)
