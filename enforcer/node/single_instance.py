# SPDX-License-Identifier: GPL-2.0-or-later
"""Run keeper or revoker: as root, as a single instance, with each failure as one line on stderr."""

from __future__ import annotations

import fcntl
import os
import sys
import time

from enforcer.util.errors import EnforcerError, Exit, PermissionRefused
from enforcer.util.interrupt import INTERRUPTED, quiet_interrupt

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


def run(program: str, serve: Callable[[], None]) -> int:
    """Set up logging to stderr, call ``serve``, and return the exit code.

    ``program`` is the name of the program and of its unit.
    """
    try:
        if os.geteuid() != 0:
            raise PermissionRefused(f"{program} must be started by root", hint=f"systemctl start {program}")
        with quiet_interrupt():
            import logging

            from enforcer.linux.files import disk_space
        logging.basicConfig(level=logging.INFO, format=f"{program}: %(message)s", stream=sys.stderr)
        disk_space.install_log_filter()
        serve()
    except KeyboardInterrupt:
        return INTERRUPTED
    except EnforcerError as error:
        sys.stderr.write(f"{program}: {error.for_journal()}\n")
        if error.hint:
            sys.stderr.write(f"  hint: {error.hint}\n")
        return int(error.exit_code)
    except OSError as error:
        sys.stderr.write(f"{program}: {error}\n")
        disk_space.wait_for_space_in_unit(error)
        return int(Exit.FAILURE)
    return Exit.OK


def lock(program: str, path: Path) -> None:
    """Hold the lock until this process ends (flock(2)). Raises EnforcerError if another one does; OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)  # also on a read-only filesystem
    for pause_s in (0.0, 0.02, 0.2):  # ``is_locked`` has it for a moment
        time.sleep(pause_s)
        try:
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
    os.close(descriptor)
    raise EnforcerError(f"another {program} is running", hint=f"systemctl status {program}")


def is_locked(path: Path) -> bool:
    """Return True while a process holds that lock."""
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
