# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the daemon's socket and the audit log from [paths] of the settings."""

from __future__ import annotations

import os
import sys

from enforcer.model.default_paths import AUDIT_LOG, CONTROL_SOCKET, SETTINGS_FILE

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from pathlib import Path
    from typing import TypeGuard


def control_socket(config: str | Path | None = None) -> str:
    """Find the daemon's socket, preferring one in the default place.

    A new run_dir waits for a reboot, and settings load slowly.
    """
    if os.access(CONTROL_SOCKET, os.F_OK):
        return CONTROL_SOCKET
    return _relocated(CONTROL_SOCKET, (directories(config) or {}).get("run_dir"))


def audit_log() -> str:
    """Find this node's audit log.

    It warns if the settings cannot be read, because an old log may lie in the default place.
    """
    if (found := directories()) is None:
        print("enforcer: the settings cannot be read, so log_dir is ignored: enforcer config check", file=sys.stderr)
    return _relocated(AUDIT_LOG, (found or {}).get("log_dir"))


def directories(config: str | Path | None = None) -> dict[str, str] | None:
    """Return the single directories of [paths], or None if the file cannot be read."""
    if (table := _paths_table(config)) is None:
        return None
    return {key: path for key, path in table.items() if _is_path(path)}


def policy_dirs() -> list[str]:
    """Return the directories of the policy, or none if the settings name none or cannot be read."""
    stated = (_paths_table(None) or {}).get("policy_dirs")
    return [path for path in stated if _is_path(path)] if isinstance(stated, list) else []


def _paths_table(config: str | Path | None) -> dict[str, object] | None:
    """Read only [paths], so that an error elsewhere hides no running daemon."""
    from enforcer.policy.document import parse_bytes, read_bytes

    file = str(config or SETTINGS_FILE)
    content = read_bytes(file, []) if os.path.lexists(file) else b""
    if content is None or (document := parse_bytes(content, file)).problems:
        return None
    table = document.data.get("paths")
    return table if isinstance(table, dict) else {}


def _is_path(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and value.startswith("/") and value.isprintable()


def _relocated(default_path: str, directory: str | None) -> str:
    return f"{directory}/{default_path.rpartition('/')[2]}" if directory else default_path
