# SPDX-License-Identifier: GPL-2.0-or-later
"""The file ``keeper.json`` in the run directory: the keeper's settings, times and last reload.

Only root can read it, because the settings may be private.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.linux.files.small_file import content
from enforcer.model.deadlines import SECOND_NS
from enforcer.node.identity import read_session
from enforcer.node.run_files import read_deadline
from enforcer.util.clock import boot_ns

FILE = "keeper.json"


@dataclass(frozen=True, slots=True)
class KeeperState:
    """The state that the keeper publishes. A number is 0 if it is not known."""

    pid: int = 0
    settings: Mapping[str, object] = field(default_factory=dict)  # see settings/changes.py
    reloaded_ns: int = 0  # boot clock before the last reload read the file
    reload_error: str = ""  # fit for the journal
    ttl_s: int = 0  # as granted to the last session
    least_ttl_s: int = 0  # etcd grants this much to a node that asks for less
    io_timeout_s: int = 0  # with which sanlock has joined the lock space


def write_state(run_dir: Path, state: KeeperState) -> None:
    """Write the keeper's state.

    Raises OSError. The file is deleted then, because an outdated one would mislead.
    """
    try:
        atomic_file.write(run_dir / FILE, json.dumps(asdict(state)) + "\n", mode=0o600)
    except OSError:
        with contextlib.suppress(OSError):
            (run_dir / FILE).unlink()
        raise


def read_state(run_dir: Path) -> KeeperState:
    """Read the state of the last keeper; an empty one if none can be read."""
    try:
        body = json.loads(content(f"{run_dir}/{FILE}"))
        return KeeperState(**{key: type(empty)(body[key]) for key, empty in asdict(KeeperState()).items()})
    except (OSError, ValueError, KeyError, TypeError):
        return KeeperState()


def running_ttl_s(run_dir: Path) -> int:
    """Return the granted ttl of a session under which this node may still write; else 0.

    It makes no difference whether a keeper runs.
    """
    try:
        deadline = read_deadline(run_dir)
    except (OSError, ValueError):
        return 0
    if deadline is None or boot_ns() >= deadline.stop_ns + int((deadline.cut_s + deadline.watchdog_s) * SECOND_NS):
        return 0
    return last_ttl_s(run_dir)


def last_ttl_s(run_dir: Path) -> int:
    """Return the granted ttl of the last session, or 0.

    After an outage etcd revives a session, however old its deadline.
    """
    facts, _ = read_session(run_dir)
    return facts.ttl_s if facts is not None else read_state(run_dir).ttl_s
