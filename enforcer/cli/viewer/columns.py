# SPDX-License-Identifier: GPL-2.0-or-later
"""What a table or a CSV file can show of a record. All texts are escaped, as those of a ``Record`` are."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, tzinfo

from enforcer.audit.read.view import ALARMS, Record
from enforcer.audit.sentence import local
from enforcer.cli.views import words
from enforcer.util.argparser import meant
from enforcer.util.errors import UsageError

#: Capitals and signs say without colours what the colours say.
_EFFECTS = {"permit": "permit", "refuse": "REFUSE", "would-refuse": "would"}
ALARM = "!!!!!!"
_FORMULA = re.compile(r"\n(?= *[=+@-])")
_BOOT_ID = re.compile(r"(?<=boot [0-9a-f]{8})-[0-9a-f-]{27}")


def _why(record: Record, zone: tzinfo | None = None) -> str:
    """What matters most comes first, because the end may be cut off."""
    if record.holder and record.holder.liveness not in ("live", ""):
        return f"{record.holder.liveness}: {words.held_by(record.holder, record, zone)}"
    said = words.why(record, zone)
    return _BOOT_ID.sub("", said) if "boot " in said else said


COLUMNS: dict[str, Callable[[Record], str]] = {
    "time": lambda r: f"{at:%H:%M:%S}" if (at := local(r.when)) else "?",
    "node": lambda r: r.node,
    "event": lambda r: r.id,
    "effect": lambda r: _EFFECTS.get(r.effect, r.effect[:6]) or (ALARM if r.kind in ALARMS else "note"),
    "what": words.what,
    "why": _why,
    "caller": words.caller,
    "rule": lambda r: r.rule or r.default,
    "ms": lambda r: words.milliseconds(us) if 0 < (us := r.latency_us.get("total", 0)) < 1 << 63 else "",
    "kind": lambda r: r.kind,
    "device": lambda r: r.device_name,
    "lun": lambda r: " ".join(r.device.resources) if r.device else "",
    "target": lambda r: r.target,
    "fstype": lambda r: r.fstype,
    "holder": lambda r: r.holder.node if r.holder else "",
    "unit": lambda r: r.caller.unit,
    "uid": lambda r: str(r.caller.uid) if r.caller.pid else "",
    "token": lambda r: str(r.token or ""),
    "errno": lambda r: r.errno_name,
    "source": lambda r: r.source,
}
_EXACT: dict[str, Callable[[Record], str]] = {  # for programs
    "time": lambda r: r.time,
    "effect": lambda r: r.effect,
    "why": lambda r: _why(r, UTC),
}
WIDE = ("time", "node", "event", "effect", "what", "target", "why", "caller", "rule", "lun", "ms")


def usual(width: int, *, nodes: bool) -> tuple[str, ...]:
    """As many columns as a terminal has room for. ``nodes``: the records are of several."""
    more = 10 if nodes else 0
    needs = {"node": 0 if nodes else 1 << 30, "event": 80 + more, "caller": 100 + more, "rule": 110 + more, "ms": 140}
    return tuple(name for name in WIDE if width >= (needs | {"target": 160, "lun": 200}).get(name, 0))


def chosen(text: str | None, otherwise: Iterable[str]) -> tuple[str, ...]:
    """What ``--columns`` names; after ``+``, beside the others. Raises UsageError."""
    if text is None:
        return tuple(otherwise)
    names = text.removeprefix("+").lower().replace(",", " ").split()
    for name in names or [""]:
        if name not in COLUMNS:
            raise UsageError(f"there is no column {name!a}{meant(name, COLUMNS)}", hint=", ".join(COLUMNS))
    return tuple(dict.fromkeys((*(otherwise if text.startswith("+") else ()), *names)))


def csv_lines(records: Sequence[Record], names: Iterable[str]) -> Iterator[str]:
    """Write a line of RFC 4180 for each record, with each cell in quotes."""
    columns = (_csv_cells([*map(_EXACT.get(name) or COLUMNS[name], records)]) for name in names)
    return map('"{}"'.format, map('","'.join, zip(*columns, strict=True)))


def _csv_cells(cells: list[str]) -> list[str]:
    """Double the quotes. A cell that a spreadsheet would take for a formula begins with an apostrophe.

    Escaped texts have no newline, and no other white space than blanks. So a whole column is treated in one step.
    """
    return _FORMULA.sub("\n'", "\n".join(["", *cells]).replace('"', '""')).split("\n")[1:]
