# SPDX-License-Identifier: GPL-2.0-or-later
"""The question before ``enforcer fence confirm`` on a terminal: what it would free, and when the node was heard."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from enforcer.audit.sentence import in_zone
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.model.disks.volumes import WISHES
from enforcer.model.findings import some
from enforcer.model.lease import UNHEARD
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text

MOST_LEASES = 20


def ask(client: Client, node: str, boot_id: str, output: Output) -> None:
    """Return if the administrator says yes. Raises EnforcerError."""
    name = for_terminal(node)
    for line in (*_would_free(client.ask("who"), node, boot_id), _last_heard(client, node, boot_id)):
        output.line(line)
    output.line(f"If {name} still writes, or is only paused, this destroys the filesystems on these devices.")
    if not output.confirm(f"Have you seen that {name} is off or cut off from the storage?"):
        raise EnforcerError("nothing was confirmed")


def _would_free(who: Mapping[str, object], node: str, boot_id: str) -> Iterator[str]:
    if trouble := text(who, "trouble", 1024):
        raise EnforcerError(f"cannot determine what this would free: {trouble}", hint="enforcer status")
    leases = [
        lease
        for lease in mappings(who, "leases")
        if _is(mapping(lease, "holder"), node, boot_id) and text(lease, "resource").partition("/")[0] != WISHES
    ]
    whose = f"{for_terminal(node)} (boot id {for_terminal(boot_id)})"
    yield f"This frees the leases of {whose}:" if leases else f"{whose} holds no lease."
    for lease in leases[:MOST_LEASES]:
        facts = mapping(lease, "facts")
        use = " ".join(filter(None, (text(facts, "fstype"), text(facts, "target"), text(facts, "comm"))))
        yield f"  {text(lease, 'resource')}  {use}".rstrip()
    if leases[MOST_LEASES:]:
        yield f"  and {len(leases) - MOST_LEASES} more"
    if reported := [text(each, "resource") for each in mappings(who, "conflicts") if each.get("node") == node]:
        yield f"This ends its report that it uses {some(reported)} too."
    if leases and (doubt := text(leases[0], "doubt", 1024)):
        yield f"{doubt}."


def _last_heard(client: Client, node: str, boot_id: str) -> str:
    try:
        told = client.ask("node-list")
    except EnforcerError:  # an older daemon
        return "When it was last heard is not known."
    named = [each for each in mappings(told, "nodes") if each.get("node") == node]
    records = [each for each in named if _is(each, node, boot_id) or boot_id.startswith(UNHEARD)]
    if any(each.get("live") is True for each in records):
        return "It counts as live: it runs, or it has died and its session has not run out yet."
    if heard := max((text(each, "last_heard") for each in records), default=""):
        return in_zone(f"It was last heard at {heard} or earlier, as far as this node knows.")
    return in_zone(
        f"When it was last heard is not known; enforcerd has run here since {text(told, 'listening_since')}."
    )


def _is(holder: Mapping[str, object], node: str, boot_id: str) -> bool:
    return (holder.get("node"), holder.get("boot_id")) == (node, boot_id)
