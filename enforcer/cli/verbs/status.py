# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer status``: is this node protected, under which policy, and does the store answer."""

from __future__ import annotations

from argparse import Namespace

from enforcer.cli.arguments import VERBS
from enforcer.cli.client import Client
from enforcer.cli.output import Output
from enforcer.model.errors import Exit, NotRunning

SUMMARY, EXAMPLE, arguments = VERBS["status"]  # 0.1.0 had them here


def run(options: Namespace, output: Output) -> int:
    """Returns the exit code. Raises EnforcerError."""
    if options.json:
        output.json({"schema": 1, **Client(options.socket).ask("status")})
        return Exit.OK
    from enforcer.cli import headline

    try:
        data = Client(options.socket).ask("status")
    except NotRunning:
        output.line(str(headline.without_daemon()), at_once=True)
        raise
    from enforcer.cli import render

    first = headline.of_answer(data)
    counters = getattr(options, "counters", False)  # a caller of 0.2.0 does not pass it
    output.draw(render.cell(first, first.style), *render.status_grid(data, counters=counters))
    return Exit.OK
