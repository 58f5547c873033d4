# SPDX-License-Identifier: GPL-2.0-or-later
"""Record a command that has changed protection, and warn if that fails."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from enforcer.settings import Settings
from enforcer.util.escape import for_terminal


def record_command(settings: Settings, command: str, reason: str, facts: Mapping[str, object] | None = None) -> None:
    from enforcer.frontend import command_log

    if error := command_log.record(settings, "command", reason, {"command": command, **(facts or {})}):
        print(f"enforcer: {for_terminal(error, 1024)}", file=sys.stderr)
