# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``veto clear DEVICE``: end a mark's veto, once the machine that caused it is off."""

from __future__ import annotations

import math
import time
from argparse import Namespace

from enforcer.cli.planning.find_device import find_among
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, texts


def run(options: Namespace, output: Output) -> int:
    client = ControlClient(options.socket)
    device = find_among(options.device, mappings(client.ask("who"), "devices"))
    request = {"resources": [*map(str, device.resources)]}
    data = client.ask("veto-clear", request)
    name = for_terminal(options.device)
    if isinstance(wait_s := data.get("wait_s"), int | float):
        if not options.json:
            output.line(f"{name}: watching its mark for {math.ceil(wait_s)} s")
        time.sleep(wait_s)
        data = client.ask("veto-clear", request)
    marks = for_terminal("; ".join(texts(data, "marks")))
    if "wait_s" in data:
        raise EnforcerError(f"{name}: {marks}, and it is still being written", hint="end the use on that machine")
    if options.json:
        output.json({"schema": 1, **data})
    elif marks:
        output.line(f"{name}: for ten minutes, this node ignores {marks}")
    elif data.get("cleared") is True:
        output.line(f"{name}: the veto is cleared; the next mount replays the journal")
    else:
        raise EnforcerError(
            f"{name} has no record or mark to clear", hint="enforcer explain last names the veto and the device"
        )
    return Exit.OK
