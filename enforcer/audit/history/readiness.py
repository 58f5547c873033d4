# SPDX-License-Identifier: GPL-2.0-or-later
"""Check if rules can go from audit to enforce: list would-be refusals, and how to avoid them."""

from __future__ import annotations

import glob
import json
import shlex
from collections import Counter
from dataclasses import dataclass

from enforcer.audit.history.sightings import conflict_of
from enforcer.audit.read import old_records
from enforcer.audit.read.line import Line
from enforcer.policy.rules import RULE_USES
from enforcer.util.redact import LEFT_OUT

_SOURCES_WITHOUT_LEASE = ("policy", "deadline")  # who permits without asking for a lease


@dataclass(slots=True)
class WouldRefuseCase:
    """Requests that would have been refused for one cause.

    ``reason`` and ``event`` are those of the last one.
    """

    node: str
    kind: str
    subject: str
    program: str
    unit: str
    change: str = ""  # what would let them pass
    exception: str = ""  # a rule that lets them pass, to stand before this one
    count: int = 0
    last: str = ""
    event: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class RuleReadiness:
    """A rule is ready if it has decided something, and would have refused nothing."""

    rule: str
    ready: bool
    decided: int
    refused: int  # while it, or another rule for the same disk, enforced
    cases: list[WouldRefuseCase]


class ReadinessCollector:
    """Collects the would-be refusals of each rule from any number of logs."""

    def __init__(self) -> None:
        self.decided, self._refused = Counter[str](), Counter[str]()
        self._disks = set[tuple[str, tuple[str, ...]]]()  # a rule, and the resources of a device that it has judged
        self._cases: dict[str, dict[tuple[str, ...], WouldRefuseCase]] = {}
        self.conflicts: dict[str, str] = {}  # by resource: when two nodes were last found to use it at once

    def add(self, lines: list[Line]) -> None:
        """Add a batch of records."""
        for line in [line for line in lines if line.kind == "conflict"]:
            for resource in line.resources or filter(None, conflict_of(line)[:1]):
                self.conflicts[resource] = max(line.time, self.conflicts.get(resource, ""))
        lines = [x for x in lines if (x.source not in _SOURCES_WITHOUT_LEASE if x.effect == "permit" else x.effect)]
        self.decided.update([line.rule or line.default for line in lines])
        self._disks.update([(line.rule, line.device.resources) for line in lines if line.device])
        lines = [line for line in lines if line.effect != "permit"]
        self._refused.update([line.rule or line.default for line in lines if line.effect == "refuse"])
        for line in [line for line in lines if line.effect == "would-refuse"]:
            cases = self._cases.setdefault(line.rule or line.default, {})
            unit = line.caller.unit if line.caller.unit.endswith(".service") else ""  # scopes get new names each time
            who = (line.node, line.kind, line.subject, line.caller.comm, unit)
            key = (*who, line.source, *((line.holder.node, line.holder.liveness) if line.holder else ()))
            case = cases.get(key) or cases.setdefault(
                key, WouldRefuseCase(*who, _suggest_change(line), _suggest_exception(line, unit, len(cases)))
            )
            case.count += 1
            if line.time >= case.last:
                case.last, case.event, case.reason = line.time, line.id, line.reason

    def unready(self) -> list[str]:
        """List the rules and defaults that would have refused something."""
        return sorted(filter(None, self._cases))

    def result(self, rule: str, *, alone: bool, complete: bool) -> RuleReadiness:
        """Return the readiness of a rule, or of a default by its name.

        ``alone``: no other is shown. ``complete``: no record is missing.
        """
        others = self._other_cases_on_disks(rule) if alone else []
        cases = sorted([*self._cases.get(rule, {}).values(), *others], key=lambda case: -case.count)
        decided = self.decided[rule] + sum(case.count for case in others)
        return RuleReadiness(rule, complete and decided > 0 and not cases, decided, self._refused[rule], cases)

    def judged_by(self, rule: str) -> set[str]:
        """Return the resources of all devices that a rule has judged."""
        return {resource for name, resources in self._disks if name == rule for resource in resources}

    def _other_cases_on_disks(self, rule: str) -> list[WouldRefuseCase]:
        """List the cases of other rules and defaults on this rule's disks.

        Once one rule enforces on a device, all do.
        """
        own = self.judged_by(rule)
        met = own | {resource.partition("/")[0] for resource in own}
        others = (case for name, cases in self._cases.items() if name != rule for case in cases.values())
        return [case for case in others if case.subject in met or case.subject.partition("/")[0] in own]


def _suggest_change(line: Line) -> str:
    if line.remedy:
        return line.remedy
    if line.holder:
        return f"end the use on {line.holder.node} first"
    if _refused_by_rule(line):
        return "put this exception before the rule"
    if line.source == "policy" and line.default in ("multi_attached", "implicit"):
        return "name the disk in a rule such as this one, so that it is leased"
    return f"fix the cause: enforcer explain {shlex.quote(line.id)}"


def _refused_by_rule(line: Line) -> bool:
    if line.forbidden is not None:
        return line.forbidden
    return line.source == "policy" and old_records.is_forbidden(line.reason, line.rule)


def _suggest_exception(line: Line, unit: str, number: int) -> str:
    """Return the TOML of a rule that lets the request pass, or "".

    It never lets a second node write: a disk keeps its lease, and only the rule's own refusal goes.
    """
    lun = line.device.resources[0].partition("/")[0] if line.device and line.device.resources else ""
    if _refused_by_rule(line):
        who = f"unit = {_toml_glob(unit)}" if unit else f"comm = {_toml_glob(line.caller.comm)}"
        source = _toml_glob(line.source_path or "none").replace(glob.escape(LEFT_OUT), "*")
        export = f"fstype = {_toml_glob(line.fstype)}, source = {source}"
        what = f"device = {_toml_glob(lun or line.device.name)}" if line.device else export
        uses, match = [line.kind], f"{what}, subject = {{ {who} }}"
    elif lun and line.source == "policy" and line.default in ("multi_attached", "implicit"):
        uses, match = list(RULE_USES), f"device = {_toml_glob(lun)}"
    else:
        return ""
    name, mode = json.dumps(f"{(line.rule or line.default)[:48]}-but-{number + 1}"), "audit" if lun else "off"
    return f'[[rule]]\nid    = {name}\nmode  = "{mode}"\non    = {json.dumps(uses)}\nmatch = {{ {match} }}'


def _toml_glob(name: str) -> str:
    """Return a TOML string with a glob for this name. A leading ``!`` would negate it."""
    return json.dumps("?" + glob.escape(name[1:]) if name.startswith("!") else glob.escape(name), ensure_ascii=False)
