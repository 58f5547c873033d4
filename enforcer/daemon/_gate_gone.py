# SPDX-License-Identifier: GPL-2.0-or-later
"""The keeper's helper, which publishes that no gate is loaded. Its argument is the file of the settings."""

from __future__ import annotations

import sys
from pathlib import Path

from enforcer import settings
from enforcer.daemon.base import lock
from enforcer.daemon.offline.detached import _publish
from enforcer.linux.files import file_lock
from enforcer.node.no_gate import PUBLISH_LOCK, PUBLISH_TIMEOUT_S
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings
from enforcer.util.errors import EnforcerError


def publish(chosen: Settings) -> str:
    """Publish that no gate is loaded, and return an error message, or "".

    A daemon that starts in the meantime waits for the lock, and so publishes last.
    """
    run_dir = Path(chosen.paths.run_dir)
    try:
        with file_lock.locked(run_dir / PUBLISH_LOCK, PUBLISH_TIMEOUT_S):
            if is_locked(run_dir / lock.LOCK) or Path(chosen.paths.bpffs).exists():
                return "enforcerd has started meanwhile"
            _publish(chosen)
    except (EnforcerError, OSError) as error:
        return str(error) or "the store did not answer"
    return ""


if __name__ == "__main__":
    try:
        found = settings.load_for_repair(sys.argv[1] or None)
    except EnforcerError:  # the remembered cluster stands in for a file with a mistake
        found = settings.load_for_repair()
    sys.exit(publish(found) or 0)
