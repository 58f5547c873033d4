# SPDX-License-Identifier: GPL-2.0-or-later
"""The columns that a table or a CSV file can show. All texts are escaped, as in an ``AuditRecord``."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, tzinfo

from enforcer.audit.read.view import ALARMS, AuditRecord
from enforcer.audit.sentence import to_local_time
from enforcer.cli.views import record_text
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import UsageError

#: Capitals and signs say without colours what the colours say.
_EFFECTS = {"permit": "permit", "refuse": "REFUSE", "would-refuse": "would"}
ALARM = "!!!!!!"
_FORMULA = re.compile(r"\n(?= *[=+@-])")
_BOOT_ID = re.compile(r"(?<=boot [0-9a-f]{8})-[0-9a-f-]{27}")


def _why(record: AuditRecord, zone: tzinfo | None = None) -> str:
    """Format the reason with its most important part first, because the end may be cut off."""
    if record.holder and record.holder.liveness not in ("live", ""):
        return f"{record.holder.liveness}: {record_text.held_by(record.holder, record, zone)}"
    return short_boot_ids(record_text.describe_reason(record, zone))


def short_boot_ids(message: str) -> str:
    """Keep only the first eight digits of each boot id."""
    return _BOOT_ID.sub("", message) if "boot " in message else message


COLUMNS: dict[str, Callable[[AuditRecord], str]] = {
    "time": lambda r: f"{at:%H:%M:%S}" if (at := to_local_time(r.when)) else "?",
    "node": lambda r: r.node,
    "event": lambda r: r.id,
    "effect": lambda r: _EFFECTS.get(r.effect, r.effect[:6]) or (ALARM if r.kind in ALARMS else "note"),
    "what": record_text.describe_request,
    "why": _why,
    "caller": record_text.describe_caller,
    "rule": lambda r: r.rule or r.default,
    "ms": lambda r: record_text.milliseconds(us) if 0 < (us := r.latency_us.get("total", 0)) < 1 << 63 else "",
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
_CSV_OVERRIDES: dict[str, Callable[[AuditRecord], str]] = {  # for programs
    "time": lambda r: r.time,
    "effect": lambda r: r.effect,
    "why": lambda r: _why(r, UTC),
}
WIDE = ("time", "node", "event", "effect", "what", "target", "why", "caller", "rule", "lun", "ms")


def default_columns(width: int, *, nodes: bool) -> tuple[str, ...]:
    """Return as many columns as fit a terminal. ``nodes`` means that the records are of several."""
    more = 10 if nodes else 0
    needs = {"node": 0 if nodes else 1 << 30, "event": 80 + more, "caller": 100 + more, "rule": 110 + more, "ms": 140}
    return tuple(name for name in WIDE if width >= (needs | {"target": 160, "lun": 200}).get(name, 0))


def parse_columns(text: str | None, defaults: Iterable[str]) -> tuple[str, ...]:
    """Return the columns that ``--columns`` names, added to the defaults after a ``+``.

    Raises UsageError.
    """
    if text is None:
        return tuple(defaults)
    names = text.removeprefix("+").lower().replace(",", " ").split()
    for name in names or [""]:
        if name not in COLUMNS:
            raise UsageError(f"there is no column {name!a}{did_you_mean(name, COLUMNS)}", hint=", ".join(COLUMNS))
    return tuple(dict.fromkeys((*(defaults if text.startswith("+") else ()), *names)))


def csv_lines(records: Sequence[AuditRecord], names: Iterable[str]) -> Iterator[str]:
    """Write a line of RFC 4180 for each record, with each cell in quotes."""
    columns = (_csv_cells([*map(_CSV_OVERRIDES.get(name) or COLUMNS[name], records)]) for name in names)
    return map('"{}"'.format, map('","'.join, zip(*columns, strict=True)))


def _csv_cells(cells: list[str]) -> list[str]:
    """Double the quotes. A cell that a spreadsheet would take for a formula begins with an apostrophe.

    Escaped texts have no newline, and no other white space than blanks. So a whole column is treated in one step.
    """
    return _FORMULA.sub("\n'", "\n".join(["", *cells]).replace('"', '""')).split("\n")[1:]
