# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``unlock``: briefly switch off the gate's protection from root. It needs no daemon."""

from __future__ import annotations

import math
import os
import syslog
from argparse import Namespace
from pathlib import Path

from enforcer import settings
from enforcer.cli import command_audit
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit, PermissionRefused, UsageError


def run(options: Namespace, output: Output) -> int:
    from enforcer.kernel import abi, protection

    if not 0 <= options.minutes * 60 <= abi.UNLOCK_S:
        raise UsageError(f"--minutes takes 0 to {abi.UNLOCK_S // 60}", hint="enforcer unlock --minutes 30")
    if os.geteuid():
        raise PermissionRefused("only root may switch the protection off", hint="sudo enforcer unlock")
    seconds = math.ceil(options.minutes * 60)
    config = settings.load_for_repair(options.config, only_if_pinned=True)
    protection.unlock(Path(config.paths.bpffs), seconds)
    message = (
        f"the protection is off for {options.minutes:g} min; the policy still holds"
        if seconds
        else "the unlock is over"
    )
    syslog.syslog(syslog.LOG_AUTHPRIV | syslog.LOG_WARNING, f"enforcer unlock: {message}")
    command_audit.record_command(config, "enforcer unlock", f"enforcer unlock: {message}", {"unlocked_s": seconds})
    if options.json:
        output.json({"schema": 1, "unlocked_s": seconds})
    else:
        output.line(message)
    return Exit.OK
