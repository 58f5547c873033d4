# SPDX-License-Identifier: GPL-2.0-or-later
"""Words the obstacles to a takeover as findings: for the standby that has them, and for the holder of the disk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, zip_longest

from enforcer.audit.loose import mapping, mappings, text
from enforcer.model.findings import Finding, finding, ranked, some
from enforcer.model.obstacles import Cause, Obstacle
from enforcer.model.resource import ResourceId

_MOST_PUBLISHED, _MOST_CHARS, _MOST_CAUSES = 40, 400, 2
_WORDS: Mapping[str, str] = {
    Cause.POLICY: "its policy refuses the use",
    Cause.OUTDATED: "it has an outdated stack there",
    Cause.DISK: "it cannot reach all of the stack",
    Cause.SELF_FENCING: "the lease promises no cut or reset",
    Cause.RESERVATION: "the lease has no reservation",
    Cause.EVICTION: "it cannot evict the holder",
    Cause.AGENT: "it has no fence agent for the holder",
}
#: With these findings, a holder says itself why a lease lacks its takeover: for one LUN, or for all.
_OF_LUN = ("no-takeover", "reservation-missing", "lun-not-reserved")
_OF_ALL = ("revoker-down", "daemon-audit", "policy-audit", "partly-audit")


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
    """Yield the findings that another node has for its obstacles, one for each holder and cause."""
    groups: dict[tuple[str, str], list[Obstacle]] = {}
    for each in obstacles:
        groups.setdefault((each.holder, each.cause), []).append(each)
    for first, *more in groups.values():
        said = f"it could not take over {some([x.disk for x in (first, *more)])} from {first.holder}"
        yield finding("cannot-take-over", first.resource, f"{said}: {_why(first, {})}", _remedy(node, first))


def to_publish(status: Mapping[str, object], accept: Sequence[str]) -> tuple[Obstacle, ...]:
    """Choose the obstacles that are not accepted. The holders take turns, because a store may drop the last ones."""
    obstacles = _in_status(status)
    accepted = {each.subject for each in ranked(map(_of_standby, obstacles), accept) if each.accepted}
    by_holder: dict[str, list[Obstacle]] = {}
    worded = set[tuple[str, str]]()
    for each in (each for each in obstacles if each.resource not in accepted):
        is_repeated = (each.holder, each.cause) in worded
        worded.add((each.holder, each.cause))
        by_holder.setdefault(each.holder, []).append(each._replace(why="", remedy="") if is_repeated else each)
    return tuple(filter(None, chain.from_iterable(zip_longest(*by_holder.values()))))[:_MOST_PUBLISHED]


def of_holder(
    standbys: Iterable[tuple[str, Sequence[Obstacle]]], status: Mapping[str, object], own: Sequence[Finding]
) -> Iterator[Finding]:
    """Yield one finding for each node that has obstacles to this node's disks. ``own``: its other findings."""
    for node, obstacles in standbys:
        by_cause: dict[str, list[Obstacle]] = {}
        for each in (each for each in obstacles if not _is_explained(each, own)):
            by_cause.setdefault(each.cause, []).append(each)
        if groups := [*by_cause.values()][:_MOST_CAUSES]:
            disks = [each.resource for group in by_cause.values() for each in group]
            said = "; nor ".join(f"{some([x.disk for x in group])}: {_why(group[0], status)}" for group in groups)
            remedy = "; ".join(dict.fromkeys(_remedy(node, group[0]) for group in groups))
            yield finding("standby-not-ready", node, f"{node} could not take over {said}", remedy, dict.fromkeys(disks))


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
