# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer veto clear DEVICE``: end the veto ``ext4-recovery``, once the machine that caused it is off."""

from __future__ import annotations

from argparse import Namespace

from enforcer.audit.loose import mappings
from enforcer.cli.client import Client
from enforcer.cli.find_device import find_among
from enforcer.cli.output import Output
from enforcer.model.errors import EnforcerError, Exit
from enforcer.model.escape import for_terminal


def run(options: Namespace, output: Output) -> int:
    client = Client(options.socket)
    device = find_among(options.device, mappings(client.ask("who"), "devices"))
    data = client.ask("veto-clear", {"resources": [*map(str, device.resources)]})
    name = for_terminal(options.device)
    if options.json:
        output.json({"schema": 1, **data})
    elif data.get("cleared") is True:
        output.line(f"{name}: the veto is cleared; the next mount replays the journal")
    else:
        raise EnforcerError(
            f"{name} has no record to clear", hint="enforcer explain last names the veto and the device"
        )
    return Exit.OK
