# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes the kernel replay a journal.

A child makes a read-only superblock, attaches it nowhere, and drops it.

No other process can reach that filesystem, so the replay is over when the child has ended. It is a child because the
gate holds its mount: a killed daemon would wait for its own thread, and that thread for the daemon's answer.
"""

from __future__ import annotations

import errno
import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import TimeoutExpired

from enforcer.linux.processes.run import run
from enforcer.model.disks.resource import DevNum
from enforcer.storage.nodes import devname, number_of
from enforcer.util.errors import EnforcerError

_WITHIN_S = 3600.0  # the kernel finishes a replay anyway

# fsopen is 430 and fsconfig 431 on every architecture; the commands are those of include/uapi/linux/mount.h.
_CHILD = """
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
def call(*arguments):
    result = libc.syscall(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    return result if result >= 0 else sys.exit(os.strerror(ctypes.get_errno()))
libc.prctl(15, b"enforcer-replay")  # PR_SET_NAME, for the audit log
fstype, source, *flags = map(os.fsencode, sys.argv[1:])
context = call(430, fstype, 1)
call(431, context, 1, b"source", source, 0)
for flag in flags:
    call(431, context, 0, flag, None, 0)
call(431, context, 6, None, None, 0)
os.close(context)
"""


def replay_journal(root: Path, dev: DevNum, fstype: str, flags: Sequence[str]) -> None:
    """Replay the journal of a device whose exclusive lease is held, with these mount options.

    Raises OSError.
    """
    try:
        node = devname(root, dev)
        if node is None or number_of(Path(node).stat()) != dev:
            raise FileNotFoundError(errno.ENOENT, "it has no node in /dev")
        done = run([sys.executable, "-I", "-S", "-c", _CHILD, fstype, node, *flags], _WITHIN_S)
    except (EnforcerError, TimeoutExpired) as error:
        raise OSError(str(error)) from error
    if done.returncode:
        raise OSError(done.stderr.decode(errors="replace").strip()[-200:] or f"exit status {done.returncode}")
