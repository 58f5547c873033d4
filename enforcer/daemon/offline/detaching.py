# SPDX-License-Identifier: GPL-2.0-or-later
"""Unloads the gate, for ``enforcerd --detach`` and ``enforcer off``. The caller holds the daemon's lock."""

from __future__ import annotations

import contextlib
import syslog
from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.offline.label import unlabel
from enforcer.daemon.offline.leftovers import StorageLeftovers
from enforcer.frontend import command_log
from enforcer.kernel import program
from enforcer.linux.files import file_lock, reserve
from enforcer.model.default_paths import DETACHED, LEASE_NOTES
from enforcer.node.no_gate import PUBLISH_LOCK, PUBLISH_TIMEOUT_S
from enforcer.settings import Settings


def unload(settings: Settings, command: str) -> bool:
    """Unload the gate, and return True if one was loaded. Raises OSError."""
    with contextlib.suppress(OSError):
        reserve.touch(Path(settings.paths.run_dir, DETACHED))
    if was_loaded := program.remove_pins(Path(settings.paths.bpffs)):
        syslog.syslog(syslog.LOG_DAEMON | syslog.LOG_WARNING, f"{command} has taken the gate out of force")
    with contextlib.suppress(OSError):  # a use that the next daemon finds may never have had these leases
        Path(settings.paths.run_dir, LEASE_NOTES).unlink()
    return was_loaded


def record_detach(settings: Settings, command: str) -> str:
    """Write an audit note that the gate was just unloaded. Returns an error message, or ""."""
    return command_log.record(settings, "detach", f"the gate was detached by {command}", {"command": command})


def clean_up(settings: Settings) -> Iterator[str]:
    """Run the cleanup that needs the network or the storage, and yield messages for the user."""
    yield from filter(None, (step(settings) for step in (unlabel, _notify_peers)))
    leftovers = StorageLeftovers(settings)
    left = leftovers.remove_keys()
    yield from (*map(str, left), *leftovers.restore_devices(left))


def _notify_peers(settings: Settings) -> str:
    """Notify the other nodes, and catch all errors.

    A fault in a store's code must not keep the rest of the detach from running.
    """
    try:
        from enforcer.daemon.offline.detached import notify_peers

        with file_lock.locked(Path(settings.paths.run_dir, PUBLISH_LOCK), PUBLISH_TIMEOUT_S):
            return notify_peers(settings)
    except Exception as error:
        return f"the other nodes were not notified, and may count on this gate: {error}"
