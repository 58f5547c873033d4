# SPDX-License-Identifier: GPL-2.0-or-later
"""Records a command that has changed protection, and warns if that fails."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from enforcer.model.escape import for_terminal
from enforcer.settings import Settings


def note(settings: Settings, command: str, reason: str, facts: Mapping[str, object] | None = None) -> None:
    from enforcer import _command_log

    if trouble := _command_log.record(settings, "command", reason, {"command": command, **(facts or {})}):
        print(f"enforcer: {for_terminal(trouble, 1024)}", file=sys.stderr)
