# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``events``: print what is in use on this node, then each event as it happens."""

from __future__ import annotations

import sys
from argparse import Namespace

from enforcer.cli import event_stream
from enforcer.cli.views import event_lines
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit


def run(options: Namespace, output: Output) -> int:
    client = ControlClient(options.socket)
    events = event_stream.current_uses(client) if options.now else event_stream.follow(client, _on_disconnect)
    for event in events:
        if options.json:
            output.json(event)
        else:
            output.line(event_lines.format_event(event), flush=True)
    return Exit.OK


def _on_disconnect(why: str) -> None:
    """Report a lost connection on standard error.

    It is not an event: a program that reads those learns what it has missed anyway.
    """
    sys.stderr.write(f"enforcer: {why}; connecting again\n")
