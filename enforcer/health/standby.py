# SPDX-License-Identifier: GPL-2.0-or-later
"""Words the obstacles to a takeover as findings: for the standby that has them, and for the holder of the disk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, zip_longest

from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import Finding, finding, ranked, some
from enforcer.model.obstacles import Cause, Obstacle
from enforcer.util.json_fields import mapping, mappings, text

_MOST_PUBLISHED, _MOST_CHARS = 40, 400
_WORDS: Mapping[str, str] = {
    Cause.POLICY: "its policy refuses the use",
    Cause.OUTDATED: "it has an outdated stack there",
    Cause.DISK: "it cannot reach all of the stack",
    Cause.MAP: "its map is older than its group",
    Cause.SELF_FENCING: "the lease promises no cut or reset",
    Cause.RESERVATION: "the lease has no reservation",
    Cause.EVICTION: "it cannot evict the holder",
    Cause.AGENT: "it has no fence agent for the holder",
}
#: With these findings, a holder says itself why a lease lacks its takeover: for one LUN, or for all.
_OF_LUN = ("no-takeover", "reservation-missing", "lun-not-reserved")
_OF_ALL = ("revoker-down", "daemon-audit", "policy-audit")


def _in_status(status: Mapping[str, object]) -> list[Obstacle]:
    return [
        Obstacle(*(text(each, key, _MOST_CHARS) for key in Obstacle._fields)) for each in mappings(status, "obstacles")
    ]


def of_standby(status: Mapping[str, object]) -> list[Finding]:
    """Make a finding for each obstacle of this node."""
    return [_of_standby(each) for each in _in_status(status)]


def _of_standby(obstacle: Obstacle) -> Finding:
    said = f"this node could not take over {obstacle.disk} from {obstacle.holder}: {obstacle.why}"
    return finding("cannot-take-over", obstacle.resource, said, obstacle.remedy)


def of_peer(node: str, obstacles: Iterable[Obstacle]) -> Iterator[Finding]:
    """Yield the findings that another node has for its obstacles, one for each holder."""
    for holder, found in _by_holder(obstacles).items():
        said = f"if {holder} failed, it could not take over {_disks_and_why(found, {})}"
        yield finding("cannot-take-over", found[0].resource, said, _remedy(node, found[0]))


def to_publish(status: Mapping[str, object], accept: Sequence[str]) -> tuple[Obstacle, ...]:
    """Choose the obstacles that are not accepted, with words for the first one of each holder.

    The holders take turns, because a store may drop the last ones.
    """
    obstacles = _in_status(status)
    accepted = {each.subject for each in ranked(map(_of_standby, obstacles), accept) if each.accepted}
    by_holder = _by_holder(each for each in obstacles if each.resource not in accepted)
    rows = ((first, *(each._replace(why="", remedy="") for each in more)) for first, *more in by_holder.values())
    return tuple(filter(None, chain.from_iterable(zip_longest(*rows))))[:_MOST_PUBLISHED]


def of_holder(
    standbys: Iterable[tuple[str, Sequence[Obstacle]]], status: Mapping[str, object], own: Sequence[Finding]
) -> Iterator[Finding]:
    """Yield one finding for each node that has obstacles to this node's disks. ``own``: its other findings."""
    for node, obstacles in standbys:
        if found := [each for each in obstacles if not _is_explained(each, own)]:
            said = f"{node} could not take over {_disks_and_why(found, status)}"
            yield finding("standby-not-ready", node, said, _remedy(node, found[0]), (each.resource for each in found))


def _by_holder(obstacles: Iterable[Obstacle]) -> dict[str, list[Obstacle]]:
    found: dict[str, list[Obstacle]] = {}
    for each in obstacles:
        found.setdefault(each.holder, []).append(each)
    return found


def _disks_and_why(obstacles: Sequence[Obstacle], status: Mapping[str, object]) -> str:
    first, *more = obstacles
    return f"{first.disk}: {_why(first, status)}" + (f"; nor {some([each.disk for each in more])}" if more else "")


def _remedy(node: str, obstacle: Obstacle) -> str:
    return obstacle.remedy or f"for the remedy, on {node}: enforcer status"


def _is_explained(obstacle: Obstacle, own: Sequence[Finding]) -> bool:
    if obstacle.cause not in (Cause.SELF_FENCING, Cause.RESERVATION):
        return False
    lun = ResourceId.parse(obstacle.resource).lun
    return any(x.code in _OF_ALL or (x.code in _OF_LUN and ResourceId.parse(x.subject).lun == lun) for x in own)


def _why(obstacle: Obstacle, status: Mapping[str, object]) -> str:
    """Only the holder knows why it promises no self-fencing."""
    why = obstacle.why or _WORDS.get(obstacle.cause, "it has an obstacle of a later version")
    lost = mapping(status, "lost")
    if obstacle.cause == Cause.SELF_FENCING and text(lost, "guarantee") == "none":
        return f"{why}, because {text(lost, 'reason', _MOST_CHARS)}"
    return why
