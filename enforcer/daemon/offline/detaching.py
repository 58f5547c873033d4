# SPDX-License-Identifier: GPL-2.0-or-later
"""Unloads the gate, for ``enforcerd --detach`` and ``enforcer off``. The caller holds the daemon's lock."""

from __future__ import annotations

import contextlib
import syslog
from collections.abc import Iterator
from pathlib import Path

from enforcer.daemon.offline.label import unlabel
from enforcer.daemon.offline.leftovers import Leftovers
from enforcer.frontend import command_log
from enforcer.kernel import program
from enforcer.linux.files import file_lock, reserve
from enforcer.model.places import DETACHED, LEASE_NOTES
from enforcer.node.no_gate import TELLING, TELLING_S
from enforcer.settings import Settings


def unload(chosen: Settings, command: str) -> bool:
    """Return whether a gate was loaded. Raises OSError."""
    with contextlib.suppress(OSError):
        reserve.touch(Path(chosen.paths.run_dir, DETACHED))
    if was_loaded := program.remove_pins(Path(chosen.paths.bpffs)):
        syslog.syslog(syslog.LOG_DAEMON | syslog.LOG_WARNING, f"{command} has taken the gate out of force")
    with contextlib.suppress(OSError):  # a use that the next daemon finds may never have had these leases
        Path(chosen.paths.run_dir, LEASE_NOTES).unlink()
    return was_loaded


def record(chosen: Settings, command: str) -> str:
    """Write the note of a gate that has just been unloaded. Returns why that has failed, or ""."""
    return command_log.record(chosen, "detach", f"the gate was detached by {command}", {"command": command})


def clean_up(chosen: Settings) -> Iterator[str]:
    """Do what needs the network or the storage, and yield sentences for the administrator."""
    yield from filter(None, (step(chosen) for step in (unlabel, _tell_peers)))
    leftovers = Leftovers(chosen)
    left = leftovers.give_up_keys()
    yield from (*map(str, left), *leftovers.give_back_devices(left))


def _tell_peers(chosen: Settings) -> str:
    """No fault in the stores' code may keep the rest of this way out from running."""
    try:
        from enforcer.daemon.offline.detached import tell_peers

        with file_lock.held(Path(chosen.paths.run_dir, TELLING), TELLING_S):
            return tell_peers(chosen)
    except Exception as error:
        return f"the other nodes were not notified, and may count on this gate: {error}"
