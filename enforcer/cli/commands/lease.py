# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``lease``: named leases, which are not for disks. Only one node holds each."""

from __future__ import annotations

import math
import sys
from argparse import Namespace
from collections.abc import Mapping

from enforcer.cli.views.liveness import liveness
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit, LeaseTaken, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text

MAX_EXIT_STATUS = 255
RELEASE_TIMEOUT_S = 60.0  # a command has a while to end


def run(options: Namespace, output: Output) -> int:
    """Do one action. A lost race ends with the status of ``-E``, if that is given."""
    conflict: int | None = getattr(options, "conflict_exit_code", None)
    if conflict is None:
        return _run_action(options, output, {})
    if not 0 <= conflict <= MAX_EXIT_STATUS:
        raise UsageError("-E takes an exit status from 0 to 255", hint="enforcer lease run -E 75 NAME -- COMMAND")
    try:
        return _run_action(options, output, {"tell_taken": True})
    except LeaseTaken as error:
        sys.stderr.write(f"enforcer: {error}\n")
        return conflict


def _run_action(options: Namespace, output: Output, extra_fields: Mapping[str, object]) -> int:
    """Run one action. ``extra_fields`` go into a request for a lease."""
    if not 0 <= getattr(options, "wait", 0.0) < math.inf:
        raise UsageError("--wait takes seconds, 0 or more", hint="enforcer lease run --wait 60 NAME -- COMMAND")
    if options.action == "run":
        from enforcer.cli.leased_command import LeasedCommand

        return LeasedCommand(options.socket, options.name, options.command).run(options.wait, extra_fields)
    if options.action == "list":
        return _list(options, output)
    if options.action == "acquire":
        from enforcer.cli.leased_command import acquire_lease

        data = acquire_lease(options.socket, {"name": options.name, "stay": True, **extra_fields}, options.wait)
        message = f"is held by this node until you release it (token {number(data, 'token')})"
    else:
        client = ControlClient(options.socket, timeout=RELEASE_TIMEOUT_S)
        data = client.ask("lease-release", {"name": options.name, "token": options.token})
        message = "was lost before" if data.get("lost") is True else "is released"
    if options.json:
        output.json({"schema": 1, **data})
    else:
        output.line(f"{for_terminal(options.name)} {message}")
    return Exit.OK


def _list(options: Namespace, output: Output) -> int:
    data = ControlClient(options.socket).ask("lease-list")
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    if problem := text(data, "trouble", 1024):
        here = ", ".join(map(for_terminal, mapping(data, "held"))) or "nothing"
        raise EnforcerError(f"cannot list the leases of other nodes: {problem}", hint=f"this node holds {here}")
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
