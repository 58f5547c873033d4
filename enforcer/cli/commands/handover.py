# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``handover``: let another node open a guest's disk, for a live migration."""

from __future__ import annotations

from argparse import Namespace

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit
from enforcer.util.json_fields import number, text
from enforcer.util.plural import counted

DAEMON_TIMEOUT_S = 40.0  # enforcerd may have to scan all processes


def run(options: Namespace, output: Output) -> int:
    data = ControlClient(options.socket, timeout=DAEMON_TIMEOUT_S).ask(
        "handover", {"volume": options.volume, "to": options.to}
    )
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    kind, _, name = text(data, "guest").partition(":")
    heir = f"the incoming QEMU of guest {name}" if kind == "qemu" else f"one process called {name}"
    minutes = counted(number(data, "within_s") // 60, "minute")
    output.line(f"on {text(data, 'to')}, {heir} may open {text(data, 'volume')} within {minutes}")
    return Exit.OK
