# SPDX-License-Identifier: GPL-2.0-or-later
"""Expected verdicts as files: what ``enforcer policy test`` and our own tests run.

An administrator who changes a rule wants to know that last year's promises still hold. A case file says in
TOML what is asked and what must come out; see policy/README.md. It tests the policy that it brings along,
or, if it brings none, the one that it is given.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, fields
from enum import StrEnum
from pathlib import Path

from enforcer.model.disks.resource import (
    OTHER_TRANSPORT,
    TRANSPORTS,
    UNKNOWN_TRANSPORT,
    Device,
    DevNum,
    ResourceId,
    UseKind,
)
from enforcer.model.intent import Caller, Intent
from enforcer.policy.checks.loops import decide_loop
from enforcer.policy.document import Document, LocatedErrors, Problem, parse_bytes, read_bytes
from enforcer.policy.engine import Decision, DeviceGuard, PolicyFacts, PolicyVerdict, decide, decide_guard
from enforcer.policy.fields import TomlTable, errno_name
from enforcer.policy.parse import load, parse, transports
from enforcer.policy.rules import Policy, RuleMode
from enforcer.policy.words import spelling

CASE_KEYS = {
    "": ("policy", "policy_files", "device", "case"),
    "device": ("name", "dev", "resources", "aliases", "system", "problem", "carrier", "transport"),
    "case": ("name", "intent", "seen_by", "unresolved", "expect"),
    "case.intent": ("kind", "device", "fstype", "source", "target", "unit", "exe", "comm", "uid"),
    "case.expect": ("verdict", "action", "mode", "rule", "default", "errno", "guarded"),  # action: the older verdict
}


class CaseErrors(LocatedErrors):
    """A case file cannot be used."""


@dataclass(frozen=True, slots=True)
class ExpectedDecision:
    """The expected outcome of a case. A field that is None is not checked."""

    action: PolicyVerdict
    mode: RuleMode | None = None
    rule: str | None = None
    default: str | None = None
    errno: str | None = None
    guarded: bool | None = None  # the kernel table's view of the device


@dataclass(frozen=True, slots=True)
class PolicyCase:
    """One intent and what is expected of it."""

    name: str
    intent: Intent
    facts: PolicyFacts
    expected: ExpectedDecision
    policy: Policy | None  # None: whatever policy is being tested
    file: str
    line: int


@dataclass(frozen=True, slots=True)
class CaseResult:
    """The actual outcome of a case."""

    case: PolicyCase
    decision: Decision
    guarding: DeviceGuard | None
    differences: tuple[str, ...]  # one clause each; empty if all is as expected

    @property
    def passed(self) -> bool:
        """True if nothing differs."""
        return not self.differences


def load_cases(paths: Iterable[str | Path]) -> list[PolicyCase]:
    """Load the cases of files, and of all ``*.toml`` in directories.

    Raises CaseErrors and PolicyErrors.
    """
    problems: list[Problem] = []
    cases: list[PolicyCase] = []
    for path in map(Path, paths):
        for file in sorted(path.glob("*.toml")) if path.is_dir() else [path]:
            content = read_bytes(str(file), problems)
            if content is None:
                continue
            document = parse_bytes(content, str(file))
            cases += _cases(document)
            problems += document.problems
    if problems:
        raise CaseErrors(problems)
    return cases


def run_case(case: PolicyCase, policy: Policy | None = None) -> CaseResult:
    """Decide one case under its own policy, or under ``policy`` if it brings none."""
    policy = case.policy or policy or Policy()
    decision = decide(policy, case.intent, case.facts)
    if case.intent.kind is UseKind.LOOP and decision.forbidden:  # perhaps by a rule that is only against writing opens
        decision = decision if (of_loop := decide_loop(policy, case.intent)).forbidden else of_loop
    guarding = decide_guard(policy, case.intent.device, case.facts) if case.intent.device else None
    actual: dict[str, object] = {
        "action": decision.action,
        "mode": decision.mode,
        "rule": decision.rule,
        "default": decision.default,
        "errno": errno_name(decision.errno),
        "guarded": guarding.guarded if guarding else False,
    }
    differences: list[str] = []
    for item in fields(case.expected):
        wanted = getattr(case.expected, item.name)
        if wanted is not None and wanted != actual[item.name]:
            name = "verdict" if item.name == "action" else item.name
            differences.append(f"{name} is {_format_value(actual[item.name])}, expected {_format_value(wanted)}")
    return CaseResult(case, decision, guarding, tuple(differences))


def _format_value(value: object) -> str:
    """Format a value as it is written in a case file."""
    return json.dumps(spelling(value) if isinstance(value, StrEnum) else value)


def _cases(document: Document) -> list[PolicyCase]:
    top = TomlTable(document, (), document.data, CASE_KEYS[""])
    policy: Policy | None = None
    files = top.strings("policy_files")
    if files:
        policy = load([Path(document.file).parent / name for name in files])
    elif top.has("policy"):
        policy = parse(top.string("policy"), f"{document.file} (policy)")
    devices = {device.name: device for device in map(_device, _tables(top, "device"))}
    return [_case(fields, devices, policy) for fields in _tables(top, "case")]


def _tables(top: TomlTable, key: str) -> list[TomlTable]:
    value = top.data.get(key, [])
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        top.problem(key, f'"{key}" is not a list of tables', f"Write [[{key}]]")
        return []
    return [TomlTable(top.document, (key, index), item, CASE_KEYS[key]) for index, item in enumerate(value)]


def _device(fields: TomlTable) -> Device:
    name = fields.string("name")
    resources = tuple(sorted(ResourceId.parse(text) for text in fields.any_strings("resources")))
    dev = DevNum(0, 0)
    try:
        dev = DevNum.parse(fields.string("dev", "8:0"))
    except ValueError:
        fields.problem("dev", '"dev" is not a device number', 'Write "8:0"')
    return Device(
        dev=dev,
        name=name,
        resources=resources,
        aliases=tuple(dict.fromkeys([*map(str, resources), *fields.any_strings("aliases"), name])),
        system=fields.string("system"),
        problem=fields.string("problem"),
        carrier=bool(fields.boolean("carrier")),
        transports=frozenset(transports(fields, (*TRANSPORTS, OTHER_TRANSPORT, UNKNOWN_TRANSPORT))),
    )


def _case(fields: TomlTable, devices: dict[str, Device], policy: Policy | None) -> PolicyCase:
    intent = fields.table("intent", CASE_KEYS["case.intent"])
    expect = fields.table("expect", CASE_KEYS["case.expect"])
    name = intent.string("device")
    if name and name not in devices:
        intent.problem("device", f'there is no device "{name}"', "Declare it with [[device]]")
    verdicts = [key for key in ("verdict", "action") if expect.has(key)]
    if not verdicts:
        expect.problem("verdict", "the case expects nothing", 'Write expect = { verdict = "permit" }, lease or refuse')
    elif len(verdicts) > 1:
        expect.problem("action", '"action" is the older name of "verdict"', "Remove it")
    device = devices.get(name)
    uid = intent.data.get("uid", 0)
    caller = Caller(
        pid=1,
        tid=1,
        uid=uid if isinstance(uid, int) else 0,
        comm=intent.string("comm", "mount"),
        exe=intent.string("exe", "/usr/bin/mount"),
        unit=intent.string("unit"),
        cgroup="/",
    )
    return PolicyCase(
        name=fields.string("name"),
        intent=Intent(
            id=0,
            kind=intent.choice("kind", UseKind, UseKind.MOUNT),
            caller=caller,
            fstype=intent.string("fstype"),
            source=intent.string("source"),
            target=intent.string("target"),
            dev=device.dev if device else None,
            device=device,
        ),
        facts=PolicyFacts(frozenset(fields.any_strings("seen_by")), fields.string("unresolved")),
        expected=ExpectedDecision(
            action=expect.choice(verdicts[0] if verdicts else "verdict", PolicyVerdict, PolicyVerdict.PERMIT),
            mode=expect.choice("mode", RuleMode, RuleMode.ENFORCE) if expect.has("mode") else None,
            rule=expect.string("rule") if expect.has("rule") else None,
            default=expect.string("default") if expect.has("default") else None,
            errno=expect.string("errno") if expect.has("errno") else None,
            guarded=expect.boolean("guarded"),
        ),
        policy=policy,
        file=fields.document.file,
        line=fields.line,
    )
