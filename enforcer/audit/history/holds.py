# SPDX-License-Identifier: GPL-2.0-or-later
"""Merge what several logs record of a lease, and find when two nodes held the same blocks."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from enforcer.audit.history.scan import TIME_TOLERANCE_S
from enforcer.audit.history.sightings import ANY_MODE, LOST, PERMITTED, RELEASED, SEEN, LeaseSightings
from enforcer.model.disks.resource import ResourceId

Key = tuple[str, str, str, str, str]  # of ``LeaseSightings.spans``
Boots = dict[str, list[tuple[float, str]]]
_SHARING = {(a, b) for mode in ("CW", "PR") for a in (mode, ANY_MODE) for b in (mode, ANY_MODE)}


class LeaseEnd(StrEnum):
    """The way in which a lease ended, as far as the logs show it."""

    NOT_RECORDED = "not recorded"
    RELEASED = "given back"
    LOST = "lost"
    FENCED = "fenced"
    REBOOTED = "rebooted"
    STRANDED = "stranded"
    UNMOUNTED = "unmounted"


@dataclass(slots=True)
class LeasePeriod:
    """The time in which a node held a lease: certainly up to ``sure_s``, perhaps up to ``end_s``.

    Times are seconds since 1970.
    """

    resource: str
    node: str
    boot_id: str
    token: int
    begin_s: float = math.inf
    sure_s: float = 0.0
    end_s: float = math.inf
    mode: str = ""
    ended: LeaseEnd = LeaseEnd.NOT_RECORDED


def boots_by_node(sightings: LeaseSightings) -> Boots:
    """Return each node's boots, oldest first, as the time of the first record and the boot id."""
    boots: Boots = {}
    for (node, boot_id), at_s in sightings.boots.items():
        boots.setdefault(node, []).append((at_s, boot_id))
    return {node: sorted(each) for node, each in boots.items()}


def lease_periods(
    sightings: LeaseSightings, keys: Iterable[Key], boots: Boots, ahead: dict[tuple[str, str], float]
) -> list[LeasePeriod]:
    """Return the lease periods of one LUN, sorted by their start.

    ``ahead`` is updated with the seconds by which one node's clock must be ahead of another's: a node cannot be refused
    by a lease before that was granted, nor after it was released.
    """
    found: dict[tuple[str, str, str, float], LeasePeriod] = {}
    # The holder's own word comes first, and of that what says least about the mode.
    for key in sorted(keys, key=lambda key: (key[1] != key[4], key[3] != ANY_MODE, key[3] != "")):
        resource, node, boot_id, mode, reporter = key
        numbers, cuts = iter(sightings.spans[key]), sightings.cut.get(boot_id)
        for token, how, from_s, to_s in zip(numbers, numbers, numbers, numbers, strict=True):
            hold = found.get(name := (resource, node, boot_id, token))
            if hold is None:
                hold = found[name] = LeasePeriod(resource, node, boot_id, int(token))
            hold.mode = "CW" if (boot_id, hold.token) in sightings.handed_over else mode
            if from_s < hold.begin_s - (0 if how == PERMITTED else TIME_TOLERANCE_S):
                hold.begin_s = from_s
            if how in (RELEASED, LOST):
                hold.end_s, hold.ended = to_s, LeaseEnd.RELEASED if how == RELEASED else LeaseEnd.LOST
                if cuts and bisect_left(cuts, from_s) < bisect_right(cuts, to_s):
                    hold.sure_s = max(hold.sure_s, from_s)  # another node may have taken it over, rightly
                    continue
            if (
                how == SEEN
                and reporter != node
                and not from_s - TIME_TOLERANCE_S <= to_s <= hold.end_s + TIME_TOLERANCE_S
            ):
                pair, by_s = (
                    ((node, reporter), from_s - to_s) if to_s < from_s else ((reporter, node), to_s - hold.end_s)
                )
                ahead[pair] = max(by_s, ahead.get(pair, 0))
            if hold.sure_s < (sure_s := from_s if how == LOST or to_s < from_s else to_s) <= hold.end_s:
                hold.sure_s = sure_s
    ordered = sorted(found.values(), key=lambda hold: hold.begin_s)
    if any(hold.end_s == math.inf for hold in ordered):
        ordered = list(_leases_only(ordered))
    _infer_open_ends(sightings, ordered, boots)
    return ordered


def _leases_only(ordered: list[LeasePeriod]) -> Iterator[LeasePeriod]:
    """Merge the periods that are known only from permits into the leases that cover them.

    A permit names its device and its highest token. The lease may be of the whole LUN, or have a lower token.
    """
    ended: dict[tuple[str, str], LeasePeriod] = {}
    for hold in ordered:
        if hold.end_s < math.inf:
            ended[hold.resource, hold.boot_id] = hold
        elif ended:
            around = (ended.get((name, hold.boot_id)) for name in _own_and_lun(hold))
            if lease := next((each for each in around if each and hold.sure_s <= each.end_s), None):
                lease.sure_s = max(lease.sure_s, hold.sure_s)
                continue
        yield hold


def _own_and_lun(hold: LeasePeriod) -> tuple[str, str]:
    """Return the resources whose lease a permit may rest on."""
    return hold.resource, hold.resource.partition("/")[0]


def _infer_open_ends(sightings: LeaseSightings, ordered: list[LeasePeriod], boots: Boots) -> None:
    """Infer the end of each lease whose end is in no log.

    It has ended when its node was fenced or booted, or when the next lease began.
    """
    following: dict[tuple[str, str], LeasePeriod] = {}
    for hold in reversed(ordered):
        if hold.ended != LeaseEnd.RELEASED:
            ends = [(hold.end_s, hold.ended)]
            own = boots.get(hold.node, [])
            at = bisect_left(own, (hold.begin_s, ""))
            ends += [(at_s, LeaseEnd.REBOOTED) for at_s, boot in own[at : at + 2] if boot != hold.boot_id]
            ends += [(sightings.fenced[hold.boot_id].at_s, LeaseEnd.FENCED)] if hold.boot_id in sightings.fenced else []
            for later in following.values():
                if (later.node, later.resource) == (hold.node, hold.resource) or excludes(hold, later):
                    ends.append((later.begin_s + 0.001, hold.ended))  # a fencing of the same moment says more
            end_s, hold.ended = min(ends)
            if hold.ended in (LeaseEnd.NOT_RECORDED, LeaseEnd.REBOOTED):
                _guess_end(sightings, hold, following.get((hold.resource, hold.node)))
            hold.end_s = max(end_s, hold.sure_s)
        following[hold.resource, hold.node] = hold


def _guess_end(sightings: LeaseSightings, hold: LeasePeriod, own_next: LeasePeriod | None) -> None:
    """Guess the end of a lease from an umount.

    Older versions record no end of a lease, only the umount. A node that was cut off may unmount at any time.
    """
    umounts = sightings.unmounted.get((hold.resource, hold.boot_id), ())
    until_s = own_next.begin_s if own_next else math.inf
    for each in (sightings.refusals, sightings.would_refuse):  # mode audit may have mounted it without a lease
        stopped = each.get((hold.resource, hold.node), ())
        if (at := bisect_right(stopped, hold.sure_s)) < len(stopped):
            until_s = min(until_s, stopped[at])
    at = bisect_left(umounts, until_s)
    if any((hold.boot_id, hold.token, name) in sightings.stranded for name in _own_and_lun(hold)):
        hold.ended = LeaseEnd.REBOOTED if hold.ended == LeaseEnd.REBOOTED else LeaseEnd.STRANDED
    elif at and umounts[at - 1] > hold.sure_s and hold.boot_id not in sightings.cut:
        hold.sure_s, hold.ended = umounts[at - 1], LeaseEnd.UNMOUNTED


def excludes(one: LeasePeriod, other: LeasePeriod) -> bool:
    """Return True if the two leases must never be held at the same time."""
    if one.node == other.node or (one.mode, other.mode) in _SHARING:
        return False
    return one.resource == other.resource or ResourceId.parse(one.resource).overlaps(ResourceId.parse(other.resource))


def overlaps(ordered: list[LeasePeriod]) -> Iterator[tuple[LeasePeriod, LeasePeriod]]:
    """Yield pairs whose second lease began while the first was certainly held, except for readers."""
    active: dict[tuple[str, str], LeasePeriod] = {}
    for hold in (each for each in ordered if each.mode != "PR"):
        for other in active.values():
            if other.sure_s > hold.begin_s + TIME_TOLERANCE_S and excludes(other, hold):
                yield other, hold
        if hold.sure_s >= active.get(key := (hold.resource, hold.node), hold).sure_s:
            active[key] = hold
