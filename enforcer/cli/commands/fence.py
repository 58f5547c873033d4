# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands ``fence confirm`` and ``fence run``.

``fence confirm NODE --boot-id ID`` states that one boot of a node will never write again. ``fence run NODE`` has its
agent switch it off, which makes that true and proves it.

Nobody can check the statement, and a false one destroys a filesystem. The boot id ties it to one boot: if the node has
started again meanwhile, the statement does not apply to the new boot. So the id is required, and is never guessed. A
user who forgets it is shown the candidates.
"""

from __future__ import annotations

import contextlib
import sys
from argparse import Namespace

from enforcer.cli.recovery_arguments import _FENCE_CONFIRM_HELP, _FENCE_RUN_HELP
from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit, FencingHint, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text, texts

CONFIRM, RUN = _FENCE_CONFIRM_HELP, _FENCE_RUN_HELP
FENCE_TIMEOUT_S = 5000.0  # the calls of an agent, and the end of a session: who is tired of waiting may go


def run(options: Namespace, output: Output) -> int:
    if options.action == "run":
        return _run_agent(options, output)
    client = ControlClient(options.socket)
    if not options.boot_id:
        hint = _boot_id_hint(client, options)
        raise UsageError("--boot-id is missing: say which boot of the node has ended", hint=hint)
    if sys.stdin is not None and sys.stdin.isatty() and sys.stdout.isatty() and not (options.json or options.yes):
        from enforcer.cli import fence_question

        fence_question.ask(client, options.node, options.boot_id, output)
    request = {"node": options.node, "boot_id": options.boot_id, "force": options.force}
    data = client.ask("fence-confirm", request)
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    output.line(f"{for_terminal(options.node)}: boot {for_terminal(options.boot_id)} is confirmed as fenced")
    for resource in texts(data, "resources"):
        output.line(f"  may be taken over: {resource}")
    return Exit.OK


def _run_agent(options: Namespace, output: Output) -> int:
    request = {"node": options.node, "alive": options.alive, "was_off": options.was_off}
    data = ControlClient(options.socket, timeout=FENCE_TIMEOUT_S).ask("fence-run", request)
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    name = for_terminal(options.node)
    boots = " and ".join(for_terminal(boot) for boot in texts(data, "boot_ids"))
    how = "off already, says" if data.get("was_off") is True else "switched off by"
    output.line(f"{name}: {how} {for_terminal(text(data, 'agent'))}; boot {boots} is recorded as fenced")
    for resource in texts(data, "resources"):
        output.line(f"  may be taken over: {resource}")
    output.line(f"{name} is left off: find out what was wrong, then switch it on by hand")
    return Exit.OK


def _boot_id_hint(client: ControlClient, options: Namespace) -> str:
    try:
        who = client.ask("who")
    except EnforcerError:
        return "enforcer who shows the boot id with each stranded lease"
    boots = {
        text(mapping(lease, "holder"), "boot_id")
        for lease in mappings(who, "leases")
        if text(mapping(lease, "holder"), "node") == options.node and text(lease, "liveness") != "live"
    }
    if not boots:  # another record of it may block a disk
        with contextlib.suppress(EnforcerError):
            stranded = mappings(client.ask("status"), "stranded")
            boots = {text(each, "boot_id") for each in stranded if each.get("node") == options.node}
    if not boots and (why := uncertainty_reason(who)):
        return f"the leases are not known, because {why}"
    if not boots:
        return f"{for_terminal(options.node)} holds no lease that waits for a fencing (enforcer who)"
    name = for_terminal(options.node)
    return FencingHint(" or ".join(f"enforcer fence confirm {name} --boot-id {boot}" for boot in sorted(boots)), name)
