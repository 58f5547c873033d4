# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the daemon's socket and the audit log by [paths] of the settings."""

from __future__ import annotations

import os
import sys

from enforcer.model.places import AUDIT_LOG, CONTROL_SOCKET, SETTINGS_FILE

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from pathlib import Path


def control_socket(config: str | Path | None = None) -> str:
    """Find the socket. One in the usual place counts: a new run_dir waits for a reboot, and settings load slowly."""
    if os.access(CONTROL_SOCKET, os.F_OK):
        return CONTROL_SOCKET
    return _moved(CONTROL_SOCKET, (directories(config) or {}).get("run_dir"))


def audit_log() -> str:
    """Find this node's log. Warn if the settings cannot tell, because an old log may lie in the usual place."""
    if (found := directories()) is None:
        print("enforcer: the settings cannot be read, so log_dir is ignored: enforcer config check", file=sys.stderr)
    return _moved(AUDIT_LOG, (found or {}).get("log_dir"))


def directories(config: str | Path | None = None) -> dict[str, str] | None:
    """Read [paths] alone, so that a mistake elsewhere hides no running daemon. None if the file cannot be read."""
    from enforcer.policy.document import parse_bytes, read_bytes

    file = str(config or SETTINGS_FILE)
    content = read_bytes(file, []) if os.path.lexists(file) else b""
    if content is None or (document := parse_bytes(content, file)).problems:
        return None
    table = document.data.get("paths")
    stated = table.items() if isinstance(table, dict) else ()
    return {key: path for key, path in stated if isinstance(path, str) and path.startswith("/") and path.isprintable()}


def _moved(usual: str, directory: str | None) -> str:
    return f"{directory}/{usual.rpartition('/')[2]}" if directory else usual
