# SPDX-License-Identifier: GPL-2.0-or-later
"""Marks of use on a disk, and the rules for which of them cause a veto. No I/O.

A mark objects if no fact calls its owner silent, or if it changes. So nearly every disk is read once: no mark, a clean
one, and one of an owner of whom nothing is known are settled by the first read. Only a mark that a fact excuses (this
node left it in an earlier boot, its owner was fenced, its owner released its lease) gets a second read, 2 s after the
first: whoever writes it even now does not heed the fact. Nobody waits for a mark to go away.

A rule may call a LUN a copy. That is no fact about the owner, so such a mark must stand still for ``Mark.still_s``.

A fact excuses only what is older than itself: a node that was fenced at ten o'clock may mount again at eleven.

A mark that cannot be parsed (a bad checksum, a pointer to nowhere) has no owner, so it objects only if it changes. To
refuse it for good would forbid the very fsck or mkfs that repairs it, and the filesystem's own driver refuses it
anyway. A disk that cannot be *read* is another matter: its marks are not known, and UNKNOWN refuses.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from enforcer.util.errors import EnforcerError

#: Seconds by which the clocks of two nodes may differ when a mark is held against a fact.
SKEW_S: Final = 60.0

#: Stands in a remedy if the device file is not known.
ANY_DEVICE: Final = "DEVICE"

#: ``read(offset, length)``: bytes of the medium past every cache, fewer only at its end. Raises OSError.
Read = Callable[[int, int], bytes]


class DamagedMark(EnforcerError):
    """A mark exists, but does not follow its format."""

    def __init__(self, message: str, data: bytes = b"") -> None:
        """Keep ``data``, the bytes that were read instead, because they may change."""
        super().__init__(message)
        self.data = data


@dataclass(frozen=True, slots=True)
class Mark:
    """One sign of use. Its strings come from the disk: escape before showing them."""

    layer: str  # "ext4-mmp", "ocfs2-slot", "sanlock", "lvm-system-id", "scsi-pr"
    key: str  # which mark of the layer, so that two reads can be compared
    owner: str | None  # the node as the format names it; None if nobody can tell
    description: str  # one clause: "ext4 MMP: mounted on node-2 (as sda1)"
    pulse: bytes = b""  # changes as long as the owner lives; empty: this kind of mark never moves
    written_s: float | None = None  # owner's wall clock (Unix time) when it was last written, if the format records it
    excusable: bool = True  # False: whoever is silent, the storage itself will not let us write
    remedy: str = ""
    still_s: float = 0.0  # two of its owner's intervals: a pulse that stands still for so long has no living owner


@dataclass(frozen=True, slots=True)
class MarkObjection:
    """The reason for which a use is refused. ``layer`` is the name in the audit log."""

    layer: str
    sentence: str
    owner: str = ""
    remedy: str = ""


class SilenceFact(NamedTuple):
    """A fact about a node: since ``at_s`` (Unix time) it does not use the LUN, because of ``why``."""

    at_s: float
    why: str


@dataclass(frozen=True, slots=True)
class MarkOwners:
    """The known facts about the owners of marks.

    Names are compared whole: half a name is another node.
    """

    own: frozenset[str] = frozenset()
    silent: Mapping[str, SilenceFact] = field(default_factory=dict)

    def excuses(self, mark: Mark) -> bool:
        """Return True if the mark means nothing as long as it does not change."""
        if mark.owner is None:
            return True
        if not mark.excusable:
            return False
        if mark.owner in self.own:
            return True
        fact = self.silent.get(mark.owner)
        return fact is not None and (mark.written_s is None or mark.written_s <= fact.at_s + SKEW_S)


def damaged_mark(layer: str, error: DamagedMark) -> Mark:
    """Return the mark that stands for one that could not be parsed."""
    return Mark(layer, "damaged", None, f"{layer}: {error}", hashlib.sha256(error.data).digest())


def objections(marks: Iterable[Mark], facts: MarkOwners) -> tuple[MarkObjection, ...]:
    """Return the objections to a use that follow from one read."""
    return tuple(
        MarkObjection(m.layer, f"{m.description}, and {_why_not_excused(m, facts)}", m.owner or "", m.remedy)
        for m in marks
        if not facts.excuses(m)
    )


def objections_for_changes(before: Iterable[Mark], after: Iterable[Mark]) -> tuple[MarkObjection, ...]:
    """Return objections for the marks that changed or appeared between two reads.

    A mark that went away does not object.
    """
    pulses = {(m.layer, m.key): m.pulse for m in before}
    return tuple(
        MarkObjection(m.layer, f"{m.description}, and it is still being written", m.owner or "", m.remedy)
        for m in after
        if pulses.get((m.layer, m.key)) != m.pulse
    )


def _why_not_excused(mark: Mark, facts: MarkOwners) -> str:
    if not mark.excusable:
        return "the storage would refuse our writes"
    fact = facts.silent.get(mark.owner or "")
    if fact is not None:
        return f"that is newer than what is known of {mark.owner}: {fact.why}"
    return f"nothing says that {mark.owner or 'its owner'} was fenced or has let go"


def cached_head_reader(start: bytes, read: Read) -> Read:
    """Wrap ``read`` so that it takes what it can from ``start``, the first bytes just read."""
    return lambda at, length: start[at : at + length] if at + length <= len(start) else read(at, length)
