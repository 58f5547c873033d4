# SPDX-License-Identifier: GPL-2.0-or-later
"""The lists below a timeline: fencings, mounts, commands, and on a page the records themselves."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice

from enforcer.audit.history.activity import LoggedCommand, LoggedMount
from enforcer.audit.history.fencings import FENCED, Fencing
from enforcer.audit.read.log_reader import Batch
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer.columns import ALARM, COLUMNS, short_boot_ids
from enforcer.cli.viewer.mount_points import MountPointFiller
from enforcer.cli.viewer.page_model import Block, Grid, Paragraph, format_time

_MAX_PER_KIND = 200  # records of one node
_MAX_RECORDS = 3000


def fencing_blocks(fencings: Sequence[Fencing], limit: int) -> Iterator[Block]:
    """List the latest fencings."""
    rows = [(format_time(x.time), x.node, short_boot_ids(x.reason)) for x in fencings[-limit:]]
    return _list_blocks("Fencings", ("time", "logged by", "what happened"), rows, len(fencings))


def activity_blocks(
    mounts: Sequence[LoggedMount], commands: Sequence[LoggedCommand], double: Container[str], limit: int
) -> list[Block]:
    """List the latest mounts and commands.

    Mounts of the LUNs in ``double`` are the last to be left out. Fencings have a list of their own.
    """
    commands = [each for each in commands if each.kind != FENCED]
    worst = sorted(mounts, key=lambda x: any(each.partition("/")[0] in double for each in x.resources))[-limit:]
    unasked = " (found there; mounted earlier without enforcerd)"
    places = [(format_time(x.time), x.node, x.device, x.target + unasked * x.found) for x in sorted(worst)]
    done = [(format_time(x.time), x.node, x.user, x.text) for x in commands[-limit:]]
    return [
        *_list_blocks("Mounts", ("time", "node", "device", "mounted at"), places, len(mounts)),
        *_list_blocks("Commands", ("time", "node", "user", "what happened"), done, len(commands)),
    ]


def _list_blocks(heading: str, header: Sequence[str], rows: Sequence[Sequence[str]], count: int) -> Iterator[Block]:
    if rows:
        yield from (Paragraph(heading, "heading"), Grid(header, rows, prose=True))
    if count > len(rows):
        yield Paragraph(f"and {count - len(rows):,} more; --until shows earlier ones", "quiet")


class LatestRecords:
    """Keeps the latest records of each node and each effect or kind of note.

    So a flood of one kind hides no other.
    """

    def __init__(self) -> None:
        self._kept = defaultdict[tuple[str, str], deque[bytes]](lambda: deque(maxlen=_MAX_PER_KIND))
        self._count = 0

    def watch(self, batches: Iterable[Batch], wanted: RecordFilter) -> Iterator[Batch]:
        for batch in batches:
            for text, line in batch:
                if not wanted.filters or wanted.matches(line):
                    self._kept[line.node, line.effect or line.kind].append(text)
                    self._count += 1
            yield batch

    def blocks(self) -> Iterator[Block]:
        if not self._kept:
            return
        share = max(1, _MAX_RECORDS // len(self._kept))
        texts = (text for some in self._kept.values() for text in islice(reversed(some), share))
        records = sorted(filter(None, map(AuditRecord.parse, texts)), key=lambda each: (each.time, each.seq))
        yield Paragraph("Records", "title")
        if len(records) < self._count:
            message = (
                f"The latest of each node and kind: {len(records):,} of {self._count:,}. --until shows earlier ones."
            )
            yield Paragraph(message, "quiet")
        rows = [*map(_row, MountPointFiller(()).fill(records))]
        yield Grid(("time", "node", "effect", "what", "why"), rows, prose=True)


def _row(record: AuditRecord) -> tuple[str, ...]:
    what, why = record.kind, COLUMNS["why"](record)
    if record.effect:
        what = COLUMNS["what"](record) + (f" at {record.target}" if record.target else "")
        why += f" ({', '.join(filter(None, (COLUMNS['caller'](record), record.id)))})"
    effect = record.effect or ("alarm" if COLUMNS["effect"](record) == ALARM else "note")
    return format_time(record.time), record.node, effect, what, why
