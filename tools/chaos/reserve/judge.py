# SPDX-License-Identifier: GPL-2.0-or-later
"""Prepares the two records for ``check``, which knows one holder for each LUN, and judges the evictions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from tools.chaos.history import Change, Clock, Tenure, Write

ROSTERS = "/enforcer/lab/roster/"
SESSIONS = "/enforcer/lab/node/"


@dataclass(frozen=True, slots=True)
class Part:
    """A logical volume. It is judged as a LUN of its own, because another node may write beside it."""

    lun: str
    uuid: str  # without dashes
    at: range  # bytes of the LUN

    def __str__(self) -> str:
        return f"{self.lun} from {self.at.start:#x}"


def tenures_by_part(tenures: Iterable[Tenure], parts: Sequence[Part]) -> Iterator[Tenure]:
    """Give each logical volume the leases that cover it: its own, and those of the whole LUN."""
    for tenure in tenures:
        inside = [part for part in parts if part.lun == tenure.lun]
        own = [part for part in inside if tenure.path.replace("-", "").endswith(part.uuid)]
        yield from (replace(tenure, lun=str(part)) for part in (own if tenure.path else inside))
        if not own:
            yield tenure


def writes_by_part(writes: Iterable[Write], parts: Sequence[Part]) -> Iterator[Write]:
    """Count a write for each logical volume that it touches, and for the LUN if it touches anything else."""
    for write in writes:
        left = write.count
        for part in (part for part in parts if part.lun == write.lun):
            if common := len(range(max(write.offset, part.at.start), min(write.offset + write.count, part.at.stop))):
                left -= common
                yield replace(write, lun=str(part))
        if left:
            yield write


def evictions(changes: Iterable[Change]) -> int:
    """Count how often a key became that of an evicted member."""
    rosters = ((each.key, each.value) for each in changes if each.key.startswith(ROSTERS) and each.value)
    return len({(key, m["key"]) for key, value in rosters for m in value["members"] if m["role"] == "evicted"})


def hasty_bars(
    changes: Iterable[Change],
    clock: Clock,
    ttl_s: float,
    renewals: Sequence[tuple[str, float]],
    returns: Sequence[tuple[str, float]],
) -> Iterator[str]:
    """Describe each writer that was barred sooner than ``ttl_s`` after its last renewal, or its taker's return.

    Both are a node and a time that is not later than the truth. A new session is a return too. Every other node is
    taken for the taker, so this is for two nodes.
    """
    writers: dict[str, set[str]] = {}  # by roster
    live: set[str] = set()
    sessions = []
    for change in changes:
        if change.key.startswith(SESSIONS):
            node = change.key.removeprefix(SESSIONS)
            if change.value is None:
                live.discard(node)
            elif node not in live:
                live.add(node)
                sessions.append((node, clock.earliest(change.revision)))
        elif change.key.startswith(ROSTERS):
            members = change.value["members"] if change.value else []
            barred = {m["node"] for m in members if m["role"] == "barred"} & writers.get(change.key, set())
            writers[change.key] = {m["node"] for m in members if m["role"] == "writer"}
            since_s = clock.latest(change.revision) - ttl_s
            until_s = clock.earliest(change.revision)
            for node in sorted(barred):
                where = f"{node} was barred from {change.key.removeprefix(ROSTERS)} at revision {change.revision}"
                if node in live or any(who == node and since_s < at_s < until_s for who, at_s in renewals):
                    yield f"{where}, sooner than a ttl after its last renewal"
                if any(who != node and since_s < at_s < until_s for who, at_s in (*returns, *sessions)):
                    yield f"{where}, sooner than a ttl after its taker's return"
