# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer lease``: leases for names, for what is no disk. Only one node of the cluster has each of them."""

from __future__ import annotations

import math
import sys
from argparse import Namespace
from collections.abc import Mapping

from enforcer.cli.views.liveness import liveness
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit, LeaseTaken, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text

MOST_STATUS = 255
RELEASE_S = 60.0  # a command has a while to end


def run(options: Namespace, output: Output) -> int:
    """Do one action. A lost race ends with the status of ``-E``, if that is given."""
    conflict: int | None = getattr(options, "conflict_exit_code", None)
    if conflict is None:
        return _act(options, output, {})
    if not 0 <= conflict <= MOST_STATUS:
        raise UsageError("-E takes an exit status from 0 to 255", hint="enforcer lease run -E 75 NAME -- COMMAND")
    try:
        return _act(options, output, {"tell_taken": True})
    except LeaseTaken as error:
        sys.stderr.write(f"enforcer: {error}\n")
        return conflict


def _act(options: Namespace, output: Output, more: Mapping[str, object]) -> int:
    """Do one action. ``more`` goes into a request for a lease."""
    if not 0 <= getattr(options, "wait", 0.0) < math.inf:
        raise UsageError("--wait takes seconds, 0 or more", hint="enforcer lease run --wait 60 NAME -- COMMAND")
    if options.action == "run":
        from enforcer.cli.leased_command import LeasedCommand

        return LeasedCommand(options.socket, options.name, options.command).run(options.wait, more)
    if options.action == "list":
        return _list(options, output)
    if options.action == "acquire":
        from enforcer.cli.leased_command import ask_for

        data = ask_for(options.socket, {"name": options.name, "stay": True, **more}, options.wait)
        said = f"is held by this node until you release it (token {number(data, 'token')})"
    else:
        client = Client(options.socket, timeout=RELEASE_S)
        data = client.ask("lease-release", {"name": options.name, "token": options.token})
        said = "was lost before" if data.get("lost") is True else "is released"
    if options.json:
        output.json({"schema": 1, **data})
    else:
        output.line(f"{for_terminal(options.name)} {said}")
    return Exit.OK


def _list(options: Namespace, output: Output) -> int:
    data = Client(options.socket).ask("lease-list")
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    if trouble := text(data, "trouble", 1024):
        here = ", ".join(map(for_terminal, mapping(data, "held"))) or "nothing"
        raise EnforcerError(f"cannot list the leases of other nodes: {trouble}", hint=f"this node holds {here}")
    leases = [_columns(lease) for lease in mappings(data, "leases")]
    if not leases:
        output.line("no node holds a named lease")
        return Exit.OK
    rows = [("NAME", "NODE", "SINCE", "TOKEN", "STATE", "FOR"), *sorted(leases)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        output.line("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    return Exit.OK


def _columns(lease: Mapping[str, object]) -> tuple[str, ...]:
    facts = mapping(lease, "facts")
    doing = text(facts, "command") or text(facts, "comm")
    pid = f" (pid {number(lease, 'pid')})" if number(lease, "pid") else ""
    node, token = text(mapping(lease, "holder"), "node"), str(number(lease, "token"))
    return text(lease, "name"), node, text(lease, "since"), token, liveness(lease), doing + pid
