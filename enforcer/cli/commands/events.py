# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer events``: what is in use on this node now, and then each event as it happens."""

from __future__ import annotations

import sys
from argparse import Namespace

from enforcer.cli import event_stream
from enforcer.cli.views import event_lines
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit


def run(options: Namespace, output: Output) -> int:
    client = Client(options.socket)
    told = event_stream.in_use(client) if options.now else event_stream.follow(client, _away)
    for event in told:
        if options.json:
            output.json(event)
        else:
            output.line(event_lines.line(event), at_once=True)
    return Exit.OK


def _away(why: str) -> None:
    """Not among the events: a program that reads them learns what it has missed anyway."""
    sys.stderr.write(f"enforcer: {why}; connecting again\n")
