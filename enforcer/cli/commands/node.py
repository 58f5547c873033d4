# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands ``node list`` and ``node retire NAME``: list the store's nodes, or remove one."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, number, text


def run(options: Namespace, output: Output) -> int:
    client = ControlClient(options.socket)
    retires = options.action == "retire"
    data = client.ask("node-retire", {"node": options.name}) if retires else client.ask("node-list")
    if options.json:
        output.json({"schema": 1, **data})
    elif retires:
        output.line(f"{for_terminal(options.name)} is retired: its LUNs no longer count as seen by it")
        if note := text(data, "note"):
            output.line(for_terminal(note, 2048))
    else:
        from enforcer.cli.views import render

        header = ("node", "live", "boot id", "version", "LUNs", "leases")
        output.draw(render.plain_table(header, map(_row, mappings(data, "nodes")), {"yes": "green", "no": "red"}))
    return Exit.OK


def _row(node: Mapping[str, object]) -> tuple[object, ...]:
    live = "yes" if node.get("live") is True else "no"
    counts = number(node, "luns"), number(node, "leases")
    return text(node, "node"), live, text(node, "boot_id"), text(node, "version"), *counts
