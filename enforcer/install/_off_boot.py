# SPDX-License-Identifier: GPL-2.0-or-later
"""The command of ``enforcer-off-boot.service``. Without its note, the log would only show a node that was down."""

from __future__ import annotations

import sys

from enforcer import settings
from enforcer.frontend import command_log

if __name__ == "__main__":
    facts = {"command": "a boot with enforcer=off"}
    sys.exit(
        command_log.record(settings.load_for_repair(), "off", "this boot has enforcer=off, and no gate", facts) or 0
    )
