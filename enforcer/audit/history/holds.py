# SPDX-License-Identifier: GPL-2.0-or-later
"""Joins what several logs say of one lease, and finds the moments in which two nodes held the same blocks."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum

from enforcer.audit.history.scan import BLUR_S
from enforcer.audit.history.sightings import ANY_MODE, GIVEN_BACK, LOST, PERMITTED, SEEN, Sightings
from enforcer.model.disks.resource import ResourceId

Key = tuple[str, str, str, str, str]  # of ``Sightings.spans``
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
class Hold:
    """One node held one lease: certainly up to ``sure_s``, perhaps up to ``end_s``. Seconds since 1970."""

    resource: str
    node: str
    boot_id: str
    token: int
    begin_s: float = math.inf
    sure_s: float = 0.0
    end_s: float = math.inf
    mode: str = ""
    ended: LeaseEnd = LeaseEnd.NOT_RECORDED


def boots_by_node(seen: Sightings) -> Boots:
    """The time of the first record of each boot, and its id; oldest first."""
    boots: Boots = {}
    for (node, boot_id), at_s in seen.boots.items():
        boots.setdefault(node, []).append((at_s, boot_id))
    return {node: sorted(each) for node, each in boots.items()}


def holds(seen: Sightings, keys: Iterable[Key], boots: Boots, ahead: dict[tuple[str, str], float]) -> list[Hold]:
    """All of one LUN, by their beginnings.

    ``ahead`` learns by how many seconds the clock of one node must be ahead of another's: a node cannot be refused by a
    lease before that was granted, nor after it was given back.
    """
    found: dict[tuple[str, str, str, float], Hold] = {}
    # The holder's own word comes first, and of that what says least about the mode.
    for key in sorted(keys, key=lambda key: (key[1] != key[4], key[3] != ANY_MODE, key[3] != "")):
        resource, node, boot_id, mode, teller = key
        numbers, cuts = iter(seen.spans[key]), seen.cut.get(boot_id)
        for token, how, from_s, to_s in zip(numbers, numbers, numbers, numbers, strict=True):
            hold = found.get(name := (resource, node, boot_id, token))
            if hold is None:
                hold = found[name] = Hold(resource, node, boot_id, int(token))
            hold.mode = "CW" if (boot_id, hold.token) in seen.handed_over else mode
            if from_s < hold.begin_s - (0 if how == PERMITTED else BLUR_S):
                hold.begin_s = from_s
            if how in (GIVEN_BACK, LOST):
                hold.end_s, hold.ended = to_s, LeaseEnd.RELEASED if how == GIVEN_BACK else LeaseEnd.LOST
                if cuts and bisect_left(cuts, from_s) < bisect_right(cuts, to_s):
                    hold.sure_s = max(hold.sure_s, from_s)  # another node may have taken it over, rightly
                    continue
            if how == SEEN and teller != node and not from_s - BLUR_S <= to_s <= hold.end_s + BLUR_S:
                pair, by_s = ((node, teller), from_s - to_s) if to_s < from_s else ((teller, node), to_s - hold.end_s)
                ahead[pair] = max(by_s, ahead.get(pair, 0))
            if hold.sure_s < (sure_s := from_s if how == LOST or to_s < from_s else to_s) <= hold.end_s:
                hold.sure_s = sure_s
    ordered = sorted(found.values(), key=lambda hold: hold.begin_s)
    if any(hold.end_s == math.inf for hold in ordered):
        ordered = list(_leases_only(ordered))
    _end_the_open(seen, ordered, boots)
    return ordered


def _leases_only(ordered: list[Hold]) -> Iterator[Hold]:
    """A permit names its device and its highest token. The lease may be of the whole LUN, or have a lower token."""
    ended: dict[tuple[str, str], Hold] = {}
    for hold in ordered:
        if hold.end_s < math.inf:
            ended[hold.resource, hold.boot_id] = hold
        elif ended:
            around = (ended.get((name, hold.boot_id)) for name in _own_and_lun(hold))
            if lease := next((each for each in around if each and hold.sure_s <= each.end_s), None):
                lease.sure_s = max(lease.sure_s, hold.sure_s)
                continue
        yield hold


def _own_and_lun(hold: Hold) -> tuple[str, str]:
    """Name the resources whose lease a permit may stand on."""
    return hold.resource, hold.resource.partition("/")[0]


def _end_the_open(seen: Sightings, ordered: list[Hold], boots: Boots) -> None:
    """A lease whose end is in no log has ended when its node was fenced or booted, or when the next one began."""
    following: dict[tuple[str, str], Hold] = {}
    for hold in reversed(ordered):
        if hold.ended != LeaseEnd.RELEASED:
            ends = [(hold.end_s, hold.ended)]
            own = boots.get(hold.node, [])
            at = bisect_left(own, (hold.begin_s, ""))
            ends += [(at_s, LeaseEnd.REBOOTED) for at_s, boot in own[at : at + 2] if boot != hold.boot_id]
            ends += [(seen.fenced[hold.boot_id].at_s, LeaseEnd.FENCED)] if hold.boot_id in seen.fenced else []
            for later in following.values():
                if (later.node, later.resource) == (hold.node, hold.resource) or excludes(hold, later):
                    ends.append((later.begin_s + 0.001, hold.ended))  # a fencing of the same moment says more
            end_s, hold.ended = min(ends)
            if hold.ended in (LeaseEnd.NOT_RECORDED, LeaseEnd.REBOOTED):
                _guess_end(seen, hold, following.get((hold.resource, hold.node)))
            hold.end_s = max(end_s, hold.sure_s)
        following[hold.resource, hold.node] = hold


def _guess_end(seen: Sightings, hold: Hold, own_next: Hold | None) -> None:
    """Older versions record no end of a lease, only the umount. A node that was cut off may unmount at any time."""
    umounts = seen.unmounted.get((hold.resource, hold.boot_id), ())
    until_s = own_next.begin_s if own_next else math.inf
    for each in (seen.refusals, seen.would_refuse):  # mode audit may have mounted it without a lease
        stopped = each.get((hold.resource, hold.node), ())
        if (at := bisect_right(stopped, hold.sure_s)) < len(stopped):
            until_s = min(until_s, stopped[at])
    at = bisect_left(umounts, until_s)
    if any((hold.boot_id, hold.token, name) in seen.stranded for name in _own_and_lun(hold)):
        hold.ended = LeaseEnd.REBOOTED if hold.ended == LeaseEnd.REBOOTED else LeaseEnd.STRANDED
    elif at and umounts[at - 1] > hold.sure_s and hold.boot_id not in seen.cut:
        hold.sure_s, hold.ended = umounts[at - 1], LeaseEnd.UNMOUNTED


def excludes(one: Hold, other: Hold) -> bool:
    """Whether they must never be at the same time."""
    if one.node == other.node or (one.mode, other.mode) in _SHARING:
        return False
    return one.resource == other.resource or ResourceId.parse(one.resource).meets(ResourceId.parse(other.resource))


def overlaps(ordered: list[Hold]) -> Iterator[tuple[Hold, Hold]]:
    """The second of each pair began while the first was certainly held. Readers do not count."""
    active: dict[tuple[str, str], Hold] = {}
    for hold in (each for each in ordered if each.mode != "PR"):
        for other in active.values():
            if other.sure_s > hold.begin_s + BLUR_S and excludes(other, hold):
                yield other, hold
        if hold.sure_s >= active.get(key := (hold.resource, hold.node), hold).sure_s:
            active[key] = hold
