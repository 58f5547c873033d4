# SPDX-License-Identifier: GPL-2.0-or-later
"""Advice to run ``fence confirm`` or set the taint. A false statement destroys a filesystem, so a warning leads."""

from __future__ import annotations

import re
from collections.abc import Mapping

from enforcer.util import json_fields

# As shlex.quote writes it. The group is atomic, or a row of quotes would be tried in every way that it can be paired.
_WORD = r"""(?>(?:"'"|'[^']*'|[^\s;,])+)"""
_COMMAND = re.compile(
    rf"(?:enforcer fence confirm|kubectl taint node) ({_WORD}) (?:--boot-id |node.kubernetes.io/out-of-service=){_WORD}"
)
_FENCES = re.compile("fence confirm|kubectl taint")
_THEN = "and only then:"


def warning(node: str) -> str:
    """The line before the command."""
    return f"make sure that {node} is off or cut off from the storage, {_THEN}"


def offers_confirm(text: str) -> bool:
    """True if the text holds the whole command."""
    return _FENCES.search(text) is not None and _COMMAND.search(text) is not None


def is_warning(line: str) -> bool:
    """True if the command may follow this line."""
    return line.endswith(_THEN)


def lines(text: str, *, warned: bool = False) -> list[str]:
    """Split a text, so that each such command has a line of its own below a warning.

    ``warned``: the line before the text is a warning.
    """
    found: list[str] = []
    at = 0
    for command in _COMMAND.finditer(text):
        found += filter(None, [text[at : command.start()].strip("; ")])
        if not (is_warning(found[-1]) if found else warned):
            found.append(warning(command[1]))
        found.append(command[0])
        at = command.end()
    return [*found, *filter(None, [text[at:].strip("; ")])] if found else [text]


def warning_for(hint: str) -> str:
    """The warning for a hint that stays in one piece; "" if it names neither command."""
    nodes = dict.fromkeys(command[1] for command in _COMMAND.finditer(hint))
    return warning(" and ".join(nodes) or "the node") if _FENCES.search(hint) else ""


def of_hint(hint: str) -> list[str]:
    """The lines of a hint. The warning guards the step that fences, and the steps before that need none.

    A hint may come from a daemon of any version, so only the command itself tells that it needs the warning.
    """
    fences = _FENCES.search(hint)
    if not fences:
        return [f"hint: {hint}"] if hint else []
    before, _, lead = hint[: fences.start()].rpartition("; ")
    return [*of_hint(before), warning_for(hint), f"hint: {lead}{hint[fences.start() :]}"]


def left_reservation(told: Mapping[str, object]) -> str:
    """The sentence for an entry of ``reservations_left``."""
    return (
        f"{json_fields.text(told, 'lun')}: {json_fields.text(told, 'why', 1024)}; "
        f"{json_fields.text(told, 'remedy', 1024)}"
    )
