# SPDX-License-Identifier: GPL-2.0-or-later
"""Turn the obstacles to a takeover into findings, for the standby and for the disk's holder."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, zip_longest

from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import Finding, finding, format_names, rank_findings
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.util.json_fields import mapping, mappings, text

_MAX_PUBLISHED, _MAX_CHARS = 40, 400
_CAUSE_TEXTS: Mapping[str, str] = {
    ObstacleCause.POLICY: "its policy refuses the use",
    ObstacleCause.OUTDATED: "it has an outdated stack there",
    ObstacleCause.DISK: "it cannot reach all of the stack",
    ObstacleCause.MAP: "its map is older than its group",
    ObstacleCause.SELF_FENCING: "the lease promises no cut or reset",
    ObstacleCause.RESERVATION: "the lease has no reservation",
    ObstacleCause.EVICTION: "it cannot evict the holder",
    ObstacleCause.AGENT: "it has no fence agent for the holder",
}
#: With these findings, a holder says itself why a lease lacks its takeover: for one LUN, or for all.
_LUN_CODES = ("no-takeover", "reservation-missing", "lun-not-reserved")
_NODE_CODES = ("revoker-down", "daemon-audit", "policy-audit")


def _obstacles_in_status(status: Mapping[str, object]) -> list[Obstacle]:
    return [
        Obstacle(*(text(each, key, _MAX_CHARS) for key in Obstacle._fields)) for each in mappings(status, "obstacles")
    ]


def standby_findings(status: Mapping[str, object]) -> list[Finding]:
    """Make a finding for each obstacle of this node."""
    return [_standby_finding(each) for each in _obstacles_in_status(status)]


def _standby_finding(obstacle: Obstacle) -> Finding:
    message = f"this node could not take over {obstacle.disk} from {obstacle.holder}: {obstacle.why}"
    return finding("cannot-take-over", obstacle.resource, message, obstacle.remedy)


def peer_findings(node: str, obstacles: Iterable[Obstacle]) -> Iterator[Finding]:
    """Yield the findings that another node has for its obstacles, one for each holder."""
    for holder, found in _by_holder(obstacles).items():
        message = f"if {holder} failed, it could not take over {_describe_obstacles(found, {})}"
        yield finding("cannot-take-over", found[0].resource, message, _remedy(node, found[0]))


def obstacles_to_publish(status: Mapping[str, object], accept: Sequence[str]) -> tuple[Obstacle, ...]:
    """Choose the obstacles that are not accepted, with texts for the first one of each holder.

    The holders alternate, because a store may drop the last ones.
    """
    obstacles = _obstacles_in_status(status)
    accepted = {each.subject for each in rank_findings(map(_standby_finding, obstacles), accept) if each.accepted}
    by_holder = _by_holder(each for each in obstacles if each.resource not in accepted)
    rows = ((first, *(each._replace(why="", remedy="") for each in more)) for first, *more in by_holder.values())
    return tuple(filter(None, chain.from_iterable(zip_longest(*rows))))[:_MAX_PUBLISHED]


def holder_findings(
    standbys: Iterable[tuple[str, Sequence[Obstacle]]], status: Mapping[str, object], own: Sequence[Finding]
) -> Iterator[Finding]:
    """Yield one finding for each node that has obstacles to this node's disks.

    ``own`` has this node's other findings.
    """
    for node, obstacles in standbys:
        if found := [each for each in obstacles if not _is_explained(each, own)]:
            message = f"{node} could not take over {_describe_obstacles(found, status)}"
            yield finding(
                "standby-not-ready", node, message, _remedy(node, found[0]), (each.resource for each in found)
            )


def _by_holder(obstacles: Iterable[Obstacle]) -> dict[str, list[Obstacle]]:
    found: dict[str, list[Obstacle]] = {}
    for each in obstacles:
        found.setdefault(each.holder, []).append(each)
    return found


def _describe_obstacles(obstacles: Sequence[Obstacle], status: Mapping[str, object]) -> str:
    first, *more = obstacles
    return f"{first.disk}: {_reason(first, status)}" + (
        f"; nor {format_names([each.disk for each in more])}" if more else ""
    )


def _remedy(node: str, obstacle: Obstacle) -> str:
    return obstacle.remedy or f"for the remedy, on {node}: enforcer status"


def _is_explained(obstacle: Obstacle, own: Sequence[Finding]) -> bool:
    if obstacle.cause not in (ObstacleCause.SELF_FENCING, ObstacleCause.RESERVATION):
        return False
    lun = ResourceId.parse(obstacle.resource).lun
    return any(x.code in _NODE_CODES or (x.code in _LUN_CODES and ResourceId.parse(x.subject).lun == lun) for x in own)


def _reason(obstacle: Obstacle, status: Mapping[str, object]) -> str:
    """Return an obstacle's reason. Only the holder can add why it promises no self-fencing."""
    why = obstacle.why or _CAUSE_TEXTS.get(obstacle.cause, "it has an obstacle of a later version")
    lost = mapping(status, "lost")
    if obstacle.cause == ObstacleCause.SELF_FENCING and text(lost, "guarantee") == "none":
        return f"{why}, because {text(lost, 'reason', _MAX_CHARS)}"
    return why
