# SPDX-License-Identifier: GPL-2.0-or-later
"""The prompt before ``fence confirm``: the leases it would free, and the node's last contact."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from enforcer.audit.sentence import localize_times
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.model.disks.volumes import WISHES
from enforcer.model.findings import format_names
from enforcer.model.lease import UNREPORTED
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text

MAX_LEASES_SHOWN = 20


def ask(client: ControlClient, node: str, boot_id: str, output: Output) -> None:
    """Ask the administrator, and return only after a yes. Raises EnforcerError."""
    name = for_terminal(node)
    for line in (
        *_describe_freed_leases(client.ask("who"), node, boot_id),
        _describe_last_contact(client, node, boot_id),
    ):
        output.line(line)
    output.line(f"If {name} still writes, or is only paused,")
    output.line("this destroys the filesystems on these devices.")
    if not output.confirm(f"Have you seen that {name} is off or cut off from the storage?"):
        raise EnforcerError("nothing was confirmed")


def _describe_freed_leases(who: Mapping[str, object], node: str, boot_id: str) -> Iterator[str]:
    if error := text(who, "trouble", 1024):
        raise EnforcerError(f"cannot determine what this would free: {error}", hint="enforcer status")
    leases = [
        lease
        for lease in mappings(who, "leases")
        if _is_boot(mapping(lease, "holder"), node, boot_id) and text(lease, "resource").partition("/")[0] != WISHES
    ]
    whose = f"{for_terminal(node)} (boot id {for_terminal(boot_id)})"
    yield f"This frees the leases of {whose}:" if leases else f"{whose} holds no lease."
    for lease in leases[:MAX_LEASES_SHOWN]:
        facts = mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        yield f"  {text(lease, 'resource')}  {use}".rstrip()
    if leases[MAX_LEASES_SHOWN:]:
        yield f"  and {len(leases) - MAX_LEASES_SHOWN} more"
    if reported := [text(each, "resource") for each in mappings(who, "conflicts") if each.get("node") == node]:
        yield f"This ends its report that it uses {format_names(reported)} too."
    if leases and (reason := text(leases[0], "doubt", 1024)):
        yield f"{reason}."


def _describe_last_contact(client: ControlClient, node: str, boot_id: str) -> str:
    try:
        answer = client.ask("node-list")
    except EnforcerError:  # a slow store must not hold up a failover for this line
        return "When it was last heard is not known."
    named = [each for each in mappings(answer, "nodes") if each.get("node") == node]
    records = [each for each in named if _is_boot(each, node, boot_id) or boot_id.startswith(UNREPORTED)]
    if any(each.get("live") is True for each in records):
        return "It counts as live: it runs, or it has died and its session has not run out yet."
    if last_heard := max((text(each, "last_heard") for each in records), default=""):
        return localize_times(f"It was last heard at {last_heard} or earlier, as far as this node knows.")
    return localize_times(
        f"When it was last heard is not known; enforcerd has run here since {text(answer, 'listening_since')}."
    )


def _is_boot(holder: Mapping[str, object], node: str, boot_id: str) -> bool:
    return (holder.get("node"), holder.get("boot_id")) == (node, boot_id)
