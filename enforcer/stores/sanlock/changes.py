# SPDX-License-Identifier: GPL-2.0-or-later
"""Changes of the records, and which of them may share one step. No I/O.

Each change is judged by itself, on the records that the changes before it have left. All get the token of the step. So
a step has at most one change for each LUN, or two grants of one lease could have the same token.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from enforcer.model.disks.volumes import is_change
from enforcer.model.lease import SET, Claim, Lease
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.stores.sanlock.snapshot import SanlockSnapshot
from enforcer.util.errors import EnforcerError

T = TypeVar("T")
# Its answer, and the records that are to be from then on.
ChangeFunction = Callable[[SanlockSnapshot], tuple[T, SanlockRecords]]
MAX_CHANGES = 50  # in one step, because they are judged without a pause while sanlock's lease is held


@dataclass(eq=False, slots=True)
class RecordChange(Generic[T]):
    """One caller's change. It has an answer only once its step has succeeded."""

    work: ChangeFunction[T]
    end_s: float  # on the loop's clock; no write of it begins later
    luns: frozenset[str] = frozenset()  # it touches only their records; none: it needs a step of its own
    always_writes: bool = False
    answer: tuple[T] | None = None
    error: Exception | None = None  # of a step that may have written it

    @property
    def is_served(self) -> bool:
        return self.answer is not None or self.error is not None


def luns_of(claims: Collection[Claim]) -> frozenset[str]:
    """Name the LUNs of a grant, or none if it needs a token of its own.

    The audit log knows a hand-over only by its token, and so does the guard's table the leases of an LVM command.
    """
    is_alone = any(claim.handover or is_change(claim.resource) for claim in claims)
    return frozenset(() if is_alone else (claim.resource.lun for claim in claims))


def batch_with(first: RecordChange[Any], waiting: Iterable[RecordChange[Any]], now_s: float) -> list[RecordChange[Any]]:
    """Choose the changes that share a step with the first.

    None overtakes an earlier one about the same LUN.
    """
    found: list[RecordChange[Any]] = []
    taken = set(first.luns)
    for change in waiting if first.luns else ():
        if not change.luns or len(found) + 1 == MAX_CHANGES:
            break
        if change.end_s > now_s and taken.isdisjoint(change.luns):
            found.append(change)
        taken |= change.luns
    return found


def with_step_position(leases: tuple[Lease, ...], snapshot: SanlockSnapshot) -> tuple[Lease, ...]:
    """Mark the leases of a grant with its place in the step, so that nobody takes two grants for one use."""
    # A lease that gets other terms brings the mark of its last step.
    mark = {SET: str(snapshot.step_position)} if snapshot.step_position else {}
    return tuple(replace(x, facts={k: v for k, v in x.facts.items() if k != SET} | mark) for x in leases)


def apply_changes(
    changes: Sequence[RecordChange[Any]], snapshot: SanlockSnapshot
) -> tuple[dict[RecordChange[Any], object], SanlockRecords]:
    """Apply the changes in order. Only the first raises; a later one that fails is left for a step of its own."""
    answers = {}
    records = snapshot.records
    for place, change in enumerate(changes):
        try:
            answers[change], records = change.work(replace(snapshot, records=records, step_position=place))
        except EnforcerError:
            if not place:
                raise
    return answers, records
