# SPDX-License-Identifier: GPL-2.0-or-later
"""The actions ``policy check|test|show|which|reload``: check policy files, then load them.

Only ``reload`` needs the daemon. ``check`` and ``which`` ask it what other nodes see, and do without if it does not
answer, so that a policy can be written, checked and tested on a machine that enforces nothing.
"""

from __future__ import annotations

import dataclasses
import shlex
import sys
from argparse import Namespace
from dataclasses import replace
from enum import Enum, StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.audit.record import errno_name
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.policy.fields import show_duration
from enforcer.policy.words import spelling
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, number, text, texts
from enforcer.util.plural import counted

if TYPE_CHECKING:
    from enforcer.model.findings import Finding
    from enforcer.policy.checks.disk_check import DiskCheckResult
    from enforcer.policy.document import Problem
    from enforcer.policy.rules import Policy, Rule

_HIDDEN_DEFAULTS = (("read_beside_writer", False), ("pool_lease", True), ("copy", False))


def run(options: Namespace, output: Output) -> int:
    actions = {"check": _check, "test": _test, "show": _show, "which": _which, "reload": _reload}
    if options.action in actions:
        return actions[options.action](options, output)
    from enforcer.cli.planning import policy_trials

    return policy_trials.ACTIONS[options.action](options, output)


def _load(places: list[Path] | None) -> Policy:
    """Load the policy from these places, or else the one that the daemon would read."""
    from enforcer import settings
    from enforcer.policy.parse import DIRECTORIES, load

    if places:
        return load(places, named=True)
    try:
        directories = settings.load(fencing=False).paths.policy_dirs
    except settings.SettingsErrors:  # a user may not be allowed to read them
        print(
            "enforcer: the settings cannot be used, so policy_dirs is ignored: enforcer config check", file=sys.stderr
        )
        directories = DIRECTORIES
    return load(directories)


def _check(options: Namespace, output: Output) -> int:
    from enforcer.policy import programs
    from enforcer.policy.checks.lint import lint
    from enforcer.policy.document import LocatedErrors

    policy = None
    errors: tuple[Problem, ...] = ()
    warnings: list[Problem] = []
    notes: tuple[Problem, ...] = ()
    boot: list[Finding] = []
    try:
        policy = _load([*options.places, *(options.dir or ())])
        found, boot = _check_against_disks(policy, options.socket, is_staged=bool(options.places or options.dir))
        warnings, notes = [*lint(policy), *found.warnings], (*found.notes, *programs.notes(policy))
    except LocatedErrors as error:
        errors = error.problems
    failed = bool(errors) or (options.strict and bool(warnings))
    if options.json:
        output.json(
            {
                "schema": 1,
                "ok": not failed,
                "errors": [_problem(problem) for problem in errors],
                "warnings": [_problem(problem) for problem in warnings],
                "notes": [_problem(problem) for problem in notes],
                "boot": [each.as_json() for each in boot],
                "files": list(policy.files) if policy else [],
                "digest": policy.digest if policy else "",
            }
        )
        return Exit.NOT_CONFIGURED if failed else Exit.OK
    for problem in errors:
        output.line(for_terminal(str(problem), 2048))
    for problem in warnings:
        output.line("warning: " + for_terminal(str(problem), 2048))
    for problem in notes:
        output.line("note: " + for_terminal(str(problem), 2048))
    for each in (each for each in boot if not each.accepted):  # not an error in the policy, so --strict passes
        output.line(for_terminal(f"next boot: {each.message}; {each.remedy}", 2048))
    if policy is not None:
        for place in policy.on_deadline_at:
            output.line(f"note: {for_terminal(place)}: on_deadline has no effect. Remove it on all nodes.")
        _print_all_audit_note(policy, output)
        rules, files = counted(len(policy.rules), "rule"), counted(len(policy.files), "file")
        output.line(f"{rules} in {files}, {counted(len(warnings), 'warning')}, digest {policy.digest[:16]}")
    return Exit.NOT_CONFIGURED if failed else Exit.OK


def _print_all_audit_note(policy: Policy, output: Output) -> None:
    if policy.all_audit:
        output.line(f'note: {for_terminal(policy.all_audit)}: with mode = "audit" in [defaults], nothing is refused.')


def _check_against_disks(policy: Policy, socket: Path, *, is_staged: bool) -> tuple[DiskCheckResult, list[Finding]]:
    """Judge the rules by this node's disks and by those that others have published, and check the next boot."""
    from enforcer.cli.planning import boot_check, this_node
    from enforcer.policy.checks.disk_check import DiskCheckResult, KnownDisks, check_against_disks

    node = this_node.scan(socket)
    boot = boot_check.findings(policy, replace(node, starts_daemon=is_staged))
    if not any(rule.match.needs_device for rule in policy.rules):
        return DiskCheckResult(), boot
    return check_against_disks(
        policy, KnownDisks(node.devices, None if node.seen is None else frozenset(node.seen))
    ), boot


def _problem(problem: Problem) -> dict[str, object]:
    return {
        "file": problem.file,
        "line": problem.line,
        "message": problem.message,
        "remedy": problem.remedy,
    }


def _test(options: Namespace, output: Output) -> int:
    from enforcer.policy.checks.cases import load_cases, run_case

    for place in options.cases:
        if place.is_dir() and not any(place.glob("*.toml")):
            raise UsageError(f"there is no case file (*.toml) in {for_terminal(str(place))}", hint="nothing was tested")
    cases = load_cases(options.cases)
    if not cases:
        raise UsageError("the files hold no case", hint="a case is a table [[case]]; nothing was tested")
    needed = any(case.policy is None for case in cases)
    policy = _load(options.dir) if needed else None
    results = [run_case(case, policy) for case in cases]
    failed = [result for result in results if not result.passed]
    if options.json:
        rows = [
            {
                "file": result.case.file,
                "line": result.case.line,
                "name": result.case.name,
                "passed": result.passed,
                "differences": list(result.differences),
            }
            for result in results
        ]
        output.json({"schema": 1, "ok": not failed, "cases": rows})
        return Exit.FAILURE if failed else Exit.OK
    for result in failed:
        case = result.case
        message = "; ".join(result.differences)
        output.line(for_terminal(f"{case.file}:{case.line}: {case.name}: {message}", 2048))
        output.line(for_terminal(f"  because {result.decision.reason}", 2048))
    output.line(f"{len(results) - len(failed)} of {counted(len(results), 'case comes', 'cases come')} out as expected")
    return Exit.FAILURE if failed else Exit.OK


def _is_policy(place: Path) -> bool:
    return any(place.glob("[0-9][0-9]-*.toml")) or (place.suffix == ".toml" and place.is_file())


def _show(options: Namespace, output: Output) -> int:
    if options.rule and ("/" in options.rule or (not options.dir and _is_policy(Path(options.rule)))):
        options.dir, options.rule = [*(options.dir or ()), Path(options.rule)], None
    policy = _load(options.dir)
    rules = [rule for rule in policy.rules if options.rule in (None, rule.id)]
    if options.rule and not rules:
        raise EnforcerError(
            f"there is no rule {for_terminal(options.rule)}{did_you_mean(options.rule, (r.id for r in policy.rules))}",
            hint="enforcer policy show lists them all",
        )
    if options.json:
        output.json(
            {
                "schema": 1,
                "digest": policy.digest,
                "files": list(policy.files),
                "defaults": _as_json(policy.defaults),
                "rules": [_as_json(rule) for rule in rules],
            }
        )
        return Exit.OK
    from enforcer.cli.views import render

    if options.rule:
        for rule in rules:
            rows = [(key, _format_value(value)) for key, value in _flat_fields(rule)]
            output.draw(render.plain_table(("", f"rule {for_terminal(rule.id)}"), rows, {}))
        return Exit.OK
    table = [(r.id, str(r.mode), _format_uses(r), _condition(r), f"{r.file}:{r.line}") for r in rules]
    styles = {"enforce": "green", "audit": "yellow", "off": "dim"}
    output.draw(render.plain_table(("rule", "mode", "on", "if", "where"), table, styles))
    defaults = ", ".join(f"{key} {_format_value(value)}" for key, value in _flat_fields(policy.defaults))
    output.line(f"\nwhere no rule matches: {defaults}")
    _print_all_audit_note(policy, output)
    return Exit.OK


def _which(options: Namespace, output: Output) -> int:
    from enforcer.cli.planning import which

    return which.run(_load(options.dir), options, output)


def _reload(options: Namespace, output: Output) -> int:
    from enforcer.cli.setup import hold

    data = ControlClient(options.socket, timeout=60).ask("policy-reload")
    outcome = hold.rebuild_images(options.socket)
    data = {**data, "rebuilt": outcome.rebuilt, "warnings": [*texts(data, "warnings"), *outcome.failures]}
    if outcome.rebuilt:  # the daemon has answered before that
        data["findings"] = [each for each in mappings(data, "findings") if each.get("subject") not in outcome.rebuilt]
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    output.line(f"policy generation {number(data, 'generation')}, digest {text(data, 'digest')[:16]}")
    for warning in texts(data, "warnings"):
        output.line(f"warning: {warning}")
    if mappings(data, "findings"):
        from enforcer.cli.views import finding_lines
        from enforcer.health import answers

        output.line("\n".join(message for message, _ in finding_lines.lines(answers.findings(data))))
    return Exit.OK


def _format_uses(rule: Rule) -> str:
    return " ".join(sorted(rule.on))


def _condition(rule: Rule) -> str:
    found = [f"{key}={_format_value(value)}" for key, value in _flat_fields(rule.match) if value not in ((), None)]
    return " ".join(found) or "anything"


def _flat_fields(value: object) -> list[tuple[str, object]]:
    """List the set fields of a dataclass, with those of an inner one under their own names."""
    from enforcer.policy.rules import Mask, UidMask

    rows: list[tuple[str, object]] = []
    if dataclasses.is_dataclass(value):
        for item in dataclasses.fields(value):
            inner = getattr(value, item.name)
            if (item.name, inner) in _HIDDEN_DEFAULTS or item.name == "never_waits":
                continue  # it would widen the first column of every rule
            if isinstance(inner, (Mask, UidMask)):
                rows.append((item.name, str(inner)))
            elif dataclasses.is_dataclass(inner):
                rows += _flat_fields(inner)
            elif inner not in ((), None, ""):
                rows.append(_as_written(item.name, inner))
    return rows


def _as_written(name: str, value: object) -> tuple[str, object]:
    """Return a key and its value as they are written in a policy file."""
    if name == "errno" and isinstance(value, int):
        return name, errno_name(value)
    if name.endswith("_s") and isinstance(value, float):
        return name.removesuffix("_s"), show_duration(value)
    if name in ("on_mounted", "on_gone") and isinstance(value, tuple):
        return name, shlex.join(value)  # its order counts
    return name, value


def _format_value(value: object) -> str:
    if isinstance(value, (tuple, frozenset, set)):
        return ",".join(sorted(_format_value(item) for item in value))
    if isinstance(value, bool):
        return "true" if value else "false"
    return spelling(value) if isinstance(value, StrEnum) else str(value)


def _as_json(value: object) -> object:
    """Convert a dataclass for JSON."""
    if dataclasses.is_dataclass(value):
        return {item.name: _as_json(getattr(value, item.name)) for item in dataclasses.fields(value)}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, (tuple, list)):
        return [_as_json(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted(str(item) for item in value)
    return value if isinstance(value, (str, int, float, bool, type(None))) else str(value)
