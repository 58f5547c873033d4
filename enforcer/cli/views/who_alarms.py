# SPDX-License-Identifier: GPL-2.0-or-later
"""The lines with which every view of ``who`` ends: the remedy for each dead boot, and the disagreements."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from shlex import quote

from rich.text import Text

from enforcer.cli.views.render import cell
from enforcer.model.lease import Liveness
from enforcer.util.json_fields import mapping, mappings, text, texts

_MAY_STILL_WRITE = (Liveness.STRANDED, Liveness.PREEMPTIBLE)
_RESOURCE = re.compile(r"[^\s,;]*[^\s,;:]")


def alarms(data: Mapping[str, object], names: Mapping[str, str] | None = None) -> Iterator[Text]:
    """Yield each remedy and disagreement once. ``names`` has what to show in place of a resource."""
    doubts: dict[tuple[str, str], dict[str, None]] = {}
    for lease in mappings(data, "leases"):
        if text(lease, "liveness") in _MAY_STILL_WRITE:
            holder = mapping(lease, "holder")
            doubts.setdefault((text(holder, "node"), text(holder, "boot_id")), {})[text(lease, "doubt", 1024)] = None
    for (node, boot), reasons in doubts.items():
        yield from (cell(f"! {reason}", "bold red") for reason in reasons if reason)
        command = f"enforcer fence confirm {quote(node)} --boot-id {quote(boot)}"
        yield cell(f"! {node} is gone but may still write; {command}", "bold yellow")  # Output adds the warning
    messages = _other_disagreements(data, {boot for _, boot in doubts} - {""})
    named = (_RESOURCE.sub(lambda word: (names or {}).get(word[0], word[0]), each) for each in messages)
    yield from (cell(f"! {message}", "bold red") for message in dict.fromkeys(named))


def _other_disagreements(data: Mapping[str, object], boots: set[str]) -> list[str]:
    """List the disagreements, except those that offer to confirm one of these boots."""
    shown = {text(each, "message") for each in mappings(data, "disagreements_about") if text(each, "boot_id") in boots}
    # An older daemon does not say what a message is about.
    return [x for x in texts(data, "disagreements") if x not in shown and x.rpartition(" --boot-id ")[2] not in boots]
