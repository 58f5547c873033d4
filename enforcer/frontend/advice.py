# SPDX-License-Identifier: GPL-2.0-or-later
"""Put a warning before each piece of advice to run ``fence confirm`` or to set the taint.

A false confirmation destroys a filesystem.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from enforcer.util import json_fields
from enforcer.util.errors import FencingHint

# As shlex.quote writes it. The group is atomic, or a row of quotes would be tried in every way that it can be paired.
_WORD = r"""(?>(?:"'"|'[^']*'|[^\s;,])+)"""
_COMMAND = re.compile(
    rf"(?:enforcer fence confirm|kubectl taint node) ({_WORD}) (?:--boot-id |node.kubernetes.io/out-of-service=){_WORD}"
)
_FENCING_COMMAND = re.compile("fence confirm|kubectl taint")
_WARNING_END = "and only then:"


def warning(node: str) -> str:
    """Return the warning line that precedes the command."""
    return f"make sure that {node} is off or cut off from the storage, {_WARNING_END}"


def offers_confirm(text: str) -> bool:
    """Return True if the text contains a complete fencing command."""
    return _FENCING_COMMAND.search(text) is not None and _COMMAND.search(text) is not None


def is_warning(line: str) -> bool:
    """Return True if a fencing command may follow this line."""
    return line.endswith(_WARNING_END)


def split_with_warnings(text: str, *, warned: bool = False) -> list[str]:
    """Split a text, so that each fencing command has a line of its own below a warning.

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


def hint_lines(hint: str) -> list[str]:
    """Split a hint into lines, with a warning before the step that fences."""
    if isinstance(hint, FencingHint):
        return [*hint_lines(hint.earlier), warning(hint.node or "the node"), f"hint: {hint.step}"]
    return [f"hint: {hint}"] if hint else []


def read_hint(reply: Mapping[str, object]) -> str:
    """Return the hint in a daemon's reply.

    Without the key ``fencing``, only the command tells that it needs the warning. A daemon of 0.6.0 never sends that
    key, and none does for the remedy of a refusal, which an external store may have worded.
    """
    if fencing := json_fields.mapping(reply, "fencing"):
        return FencingHint(*(json_fields.text(fencing, key, 1024) for key in ("step", "node", "earlier")))
    hint = json_fields.text(reply, "hint", 1024)
    if not (command := _FENCING_COMMAND.search(hint)):
        return hint
    earlier, _, lead = hint[: command.start()].rpartition("; ")
    nodes = dict.fromkeys(each[1] for each in _COMMAND.finditer(hint))
    return FencingHint(lead + hint[command.start() :], " and ".join(nodes), earlier)


def describe_left_reservation(entry: Mapping[str, object]) -> str:
    """Describe an entry of ``reservations_left``."""
    return (
        f"{json_fields.text(entry, 'lun')}: {json_fields.text(entry, 'why', 1024)}; "
        f"{json_fields.text(entry, 'remedy', 1024)}"
    )
