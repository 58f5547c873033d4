# SPDX-License-Identifier: GPL-2.0-or-later
"""The state that a node publishes for other nodes.

No lease depends on it, but it can excuse a mark on a disk.

It is one line of JSON among the node's LUNs (``disk_facts.py``), so every store keeps it, and older nodes ignore it:

========  ==============================================================================================================
boot      its boot id. A state of another boot says nothing, because a store may keep it through a reboot
gate      ``on``, ``unpinned`` (it ends with the daemon) or ``off``
removed   true, beside ``off``, if the package was removed
mode      ``enforce``, or ``audit`` for a daemon that only records
ttl       seconds that the store has granted, or null
luns      a letter of ``GuardLevel`` for each published name in sorted order, as runs: ``2e1o`` is ``eeo``
more      by name, the letter of each part that differs from its LUN, and of each disk that the system lives on
same      the same for parts that do not differ, if another node lists them in ``more``. Two nodes are compared on a
          part only if both list it, because a volume may be active on one alone
standby   its obstacles to takeovers (``obstacles.py``), each as a list of its fields; only if it has any
shutdown  the time at which it has shut down without a lease, in seconds since 1970; only then
findings  for each code: severity, how many there are, whether all are accepted, and the first subject
========  ==============================================================================================================
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import groupby
from typing import Any, NamedTuple

from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import Severity
from enforcer.model.obstacles import Obstacle

SMALL_BYTES = 960  # as a string of JSON; with all that belongs to it, such a state fits into sanlock's 1 KiB
_MAX_PARTS = 40  # that differ from their LUNs
_MAX_SUBJECT_CHARS = 80
_MAX_CHARS, _MAX_ITEMS = 1 << 18, 500  # of a state; of its findings, obstacles, or steps of parts
_NO_GUARD = "-"
_RUN = re.compile(r"([0-9]{1,6})(.)")


class GateState(StrEnum):
    ON = "on"
    UNPINNED = "unpinned"
    OFF = "off"


class GuardLevel(StrEnum):
    """The treatment of a write to a disk, weakest first."""

    OFF = "o"
    AUDIT = "a"
    PARTS = "p"  # only some of its parts are guarded, and they are too many to list
    MIXED = "m"  # it is guarded, and too many of its parts are not
    ENFORCE = "e"


_WEAKEST_FIRST = tuple(GuardLevel)


class LunGuard(NamedTuple):
    """The guard of a LUN, and those of the parts that differ from it."""

    whole: GuardLevel
    parts: tuple[tuple[tuple[str, ...], GuardLevel], ...] = ()

    def level_of(self, path: tuple[str, ...]) -> GuardLevel:
        """Find the guard of a part: that of the smallest listed thing that it lies in."""
        return next((guard for part, guard in reversed(self.parts) if path[: len(part)] == part), self.whole)


_PLAIN = {guard: LunGuard(guard) for guard in GuardLevel}


class FindingSummary(NamedTuple):
    """All findings of one node with one code."""

    code: str
    severity: Severity
    number: int
    accepted: bool
    subject: str  # of the first


@dataclass(frozen=True, slots=True)
class NodeState:
    boot_id: str
    gate: GateState = GateState.ON
    mode: str = "enforce"
    ttl_s: float | None = None
    guards: Mapping[str, LunGuard] = field(default_factory=dict)  # by LUN
    findings: tuple[FindingSummary, ...] = ()
    removed: bool = False
    obstacles: tuple[Obstacle, ...] = ()
    shutdown_s: int = 0


def summarize_guards(
    found: Iterable[tuple[ResourceId, GuardLevel]], asked: Container[ResourceId] = ()
) -> dict[str, LunGuard]:
    """Sum up the guards of all devices. Of several devices for one resource, the weakest counts.

    ``asked``: the parts that other nodes list.
    """
    by_lun: dict[str, dict[tuple[str, ...], GuardLevel]] = {}
    for resource, guard in found:
        paths = by_lun.setdefault(resource.lun, {})
        paths[resource.path] = min(guard, paths.get(resource.path, guard), key=_WEAKEST_FIRST.index)
    guards = {}
    space = _MAX_PARTS
    for lun, paths in sorted(by_lun.items()):
        summed = _PLAIN[paths.get(()) or min(paths.values(), key=_WEAKEST_FIRST.index)]
        for path, guard in sorted(paths.items()):
            if (
                path
                and len(summed.parts) <= space
                and (guard is not summed.level_of(path) or ResourceId(lun, path) in asked)
            ):
                summed = LunGuard(summed.whole, (*summed.parts, (path, guard)))
        if len(summed.parts) > space:
            summed = _without_parts(summed.whole, paths.values())
        space -= len(summed.parts)
        guards[lun] = summed
    return guards


def _without_parts(whole: GuardLevel, parts: Iterable[GuardLevel]) -> LunGuard:
    guards = {whole, *parts}
    if len(guards) == 1:
        return _PLAIN[whole]
    return _PLAIN[
        GuardLevel.MIXED
        if whole is GuardLevel.ENFORCE
        else GuardLevel.PARTS
        if GuardLevel.ENFORCE in guards
        else GuardLevel.OFF
    ]


def write(state: NodeState, names: Iterable[str]) -> str:
    """Encode a state for a node that publishes these names.

    A large one loses the subjects of its findings.
    """
    listed = sorted(names)
    letters = (state.guards[name].whole.value if name in state.guards else _NO_GUARD for name in listed)
    more = {lun: state.guards[lun].whole for lun in state.guards.keys() - listed}
    same: dict[str, GuardLevel] = {}
    for lun, each in state.guards.items():
        for path, guard in each.parts:
            (same if guard is each.level_of(path[:-1]) else more)[str(ResourceId(lun, path))] = guard
    body: dict[str, object] = {
        "boot": state.boot_id,
        "gate": state.gate,
        "mode": state.mode,
        "ttl": state.ttl_s,
        "luns": "".join(f"{len([*run])}{letter}" for letter, run in groupby(letters)),
        "more": more,
        **({"same": same} if same else {}),
        **({"removed": True} if state.removed else {}),
        **({"shutdown": state.shutdown_s} if state.shutdown_s else {}),
    }
    for limit in (_MAX_SUBJECT_CHARS, 0):
        body["findings"] = {x.code: [x.severity, x.number, int(x.accepted), x.subject[:limit]] for x in state.findings}
        if _is_small(_dump(body)):
            break
    return _dump({**body, "standby": state.obstacles} if state.obstacles else body)


def _dump(body: Mapping[str, object]) -> str:
    return json.dumps(body, separators=(",", ":"), sort_keys=True)


def shortened(text: str, names: Collection[str]) -> str:
    """Shrink an encoded state to the small size; "" if it stays large.

    It loses its obstacles as far as needed, and only then calls its LUNs mixed instead of listing their parts.
    """
    if _is_small(text) or not (state := read(text, names)):
        return text if _is_small(text) else ""
    mixed = {
        lun: _without_parts(each.whole, (guard for _, guard in each.parts)) if each.parts else each
        for lun, each in state.guards.items()
    }
    bare = tuple(Obstacle(each.resource, each.holder, each.cause) for each in state.obstacles)
    fewer = [state.obstacles, *(bare[:limit] for limit in range(len(bare), -1, -1))]
    written = (write(replace(state, guards=x, obstacles=y), names) for x in (state.guards, mixed) for y in fewer)
    return next(filter(_is_small, written), "")


def _is_small(text: str) -> bool:
    return len(json.dumps(text)) <= SMALL_BYTES


def read(text: str, names: Iterable[str]) -> NodeState | None:
    """Decode the output of :func:`write`.

    Return None if there is no state, or if it cannot be read: then nothing is known of that node.
    """
    try:
        body = _load(text)
        ttl_s = None if body["ttl"] is None else min(1e9, max(0.0, float(body["ttl"])))
        findings = tuple(
            FindingSummary(code, Severity(values[0]), int(values[1]), bool(values[2]), str(values[3]))
            for code, values in body["findings"].items()
        )
        guards = _guards(body["luns"], body["more"] | body.get("same", {}), sorted(names))
        removed = body.get("removed") is True
        obstacles = tuple(Obstacle(*map(str, each[: len(Obstacle._fields)])) for each in body.get("standby", ()))
        boot_id, gate, mode = str(body["boot"]), GateState(body["gate"]), str(body["mode"])
        return NodeState(boot_id, gate, mode, ttl_s, guards, findings, removed, obstacles, int(body.get("shutdown", 0)))
    except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError):
        return None


def differing_resources(text: str) -> list[ResourceId]:
    """List the parts and disks that a written state names in ``more``."""
    try:
        return [*map(ResourceId.parse, _load(text)["more"])]
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return []


def _load(text: str) -> Any:
    """Parse a state. Raises ValueError for a huge one, because to compare parts takes quadratic time."""
    if len(text) <= _MAX_CHARS:
        body = json.loads(text)
        steps = "".join([*body["more"], *body.get("same", ())]).count("/")
        if max(steps, len(body.get("findings", ())), len(body.get("standby", ()))) <= _MAX_ITEMS:
            return body
    raise ValueError("the state is too large")


def _guards(runs: str, more: Mapping[str, Any], names: Sequence[str]) -> dict[str, LunGuard]:
    found = [(int(length), letter) for length, letter in _RUN.findall(runs)]
    if sum(length for length, _ in found) != len(names):
        raise ValueError("the letters are for other names")
    letters = "".join(letter * length for length, letter in found)
    guards = {name: _PLAIN[GuardLevel(x)] for name, x in zip(names, letters, strict=True) if x != _NO_GUARD}
    for resource, guard in sorted((ResourceId.parse(name), GuardLevel(letter)) for name, letter in more.items()):
        if resource.path:
            lun = guards[resource.lun]
            guards[resource.lun] = LunGuard(lun.whole, (*lun.parts, (resource.path, guard)))
        else:
            guards[resource.lun] = _PLAIN[guard]
    return guards
