# SPDX-License-Identifier: GPL-2.0-or-later
"""The result of a scan for marks, and the refusals that follow from it. No I/O."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.storage.disk_access import DiskQuery
from enforcer.storage.marks import recovery
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.marks import Mark, MarkObjection

UNREADABLE = "unreadable"  # stands in for the layer
#: Device, so that one mark on two disks stays two -> its marks.
MarksByDevice = dict[Device, tuple[Mark, ...]]


class MarkRefusal(Exception):
    """Ends a check, because a mark on a device forbids its use."""

    def __init__(self, device: Device, objection: MarkObjection) -> None:
        self.device, self.objection = device, objection

    def denied(self) -> Denied:
        objection = self.objection
        return Denied(
            LeaseStatus.UNKNOWN,
            f"{self.device.name}: {objection.sentence}",
            remedy=objection.remedy,
            veto=objection.layer,
        )


@dataclass(frozen=True, slots=True)
class MarkScan:
    """One scan of the disks of a use for marks, with the reads that perform it."""

    media: list[list[Device]]  # each by all its paths
    local_identity: Callable[[], LocalNames]
    questions: list[DiskQuery]
    read_s: dict[DevNum, float] = field(default_factory=dict)  # monotonic clock, when each medium was read
    starts: dict[DevNum, bytes] = field(default_factory=dict)  # the first bytes of the paths that were read


def collect_marks(scan: MarkScan, answers: Sequence[Any], ignored_layers: Collection[str]) -> MarksByDevice:
    """Collect the marks from the results of a scan. Raises MarkRefusal if a disk could not be read."""
    found: MarksByDevice = {}
    for paths, answer in zip(scan.media, answers, strict=True):
        if isinstance(answer, TimeoutError):
            raise MarkRefusal(paths[0], _unreadable_objection("no answer in time"))
        if isinstance(answer, OSError):
            raise MarkRefusal(paths[0], _unreadable_objection(answer.strerror or os.strerror(answer.errno or 0)))
        if isinstance(answer, Exception):
            raise answer
        device, marks_there = answer
        found[device] = tuple(mark for mark in marks_there if mark.layer not in ignored_layers)
    return found


def each_mark(device_marks: MarksByDevice) -> Iterator[tuple[Device, Mark]]:
    """Yield each mark with its device."""
    return ((device, mark) for device, found in device_marks.items() for mark in found)


def remedy_for(device: Device, mark: Mark) -> str:
    """Return the mark's remedy, extended by the one that needs nothing from its owner."""
    if mark.layer == recovery.LAYER:
        return mark.remedy  # it names that already
    return f"{mark.remedy}; if that machine is off for certain: enforcer veto clear {device.path}"


def too_early_objection(mark: Mark, missing_s: float) -> MarkObjection:
    """Build the objection to a mark that must stand still for longer than the caller can wait."""
    reason = f"it must stay unchanged for {mark.still_s:g} s, and this caller cannot wait so long"
    remedy = f"try again in {math.ceil(missing_s)} s; if this refusal comes again, the mark is still being written"
    return MarkObjection(mark.layer, f"{mark.description}; {reason}", mark.owner or "", remedy)


def _unreadable_objection(reason: str) -> MarkObjection:
    return MarkObjection(
        UNREADABLE,
        f"its contents cannot be read ({reason}), so a mark of another node cannot be ruled out",
        remedy="see the kernel's log for the disk",
    )
