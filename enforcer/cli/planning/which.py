# SPDX-License-Identifier: GPL-2.0-or-later
"""Show the verdict that a use of a device would get now, and each rule's result (``policy which``)."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass

from enforcer.audit.record import errno_name
from enforcer.cli.planning import this_node
from enforcer.cli.planning.find_device import find
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.frontend.output import Output
from enforcer.model.disks.resource import TRANSPORTS, Device, UseKind
from enforcer.model.intent import Caller, Intent
from enforcer.policy.engine import PolicyFacts, PolicyVerdict, copy_rule
from enforcer.policy.match import MatchResult
from enforcer.policy.rules import Policy, Rule, RuleMode, as_audit_only
from enforcer.policy.which import RuleAnswer, VerdictExplanation, explain_verdict
from enforcer.policy.words import spelling
from enforcer.util.errors import Exit
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import number, text

_ANYBODY = Caller(pid=0, tid=0, uid=0, comm="")  # root, by whatever program
_OPTION_FOR_CONDITION = {"fstype": "--fstype", "target": "--target"}


@dataclass(frozen=True, slots=True)
class _WhichResult:
    """One question and its answer."""

    device: Device
    use: UseKind
    seen_by: frozenset[str] | None  # other nodes that see it; None if nobody could tell
    judged: VerdictExplanation
    if_shared: str  # the verdict if another node sees it, where that is not known and makes a difference
    daemon: str  # how the daemon's policy differs from this one, or ""
    copy: Rule | None  # the rule that calls the device a copy


def run(policy: Policy, options: Namespace, output: Output) -> int:
    """Answer the question that was typed."""
    node = this_node.scan(options.socket)
    if text(node.status, "mode") == "audit":
        policy = as_audit_only(policy)
    found = _evaluate(policy, find(options.device, node.devices), node, options)
    if options.json:
        output.json(_as_json(found, policy))
        return Exit.OK
    _print(found, output)
    return Exit.OK


def _evaluate(policy: Policy, device: Device, node: NodeSnapshot, options: Namespace) -> _WhichResult:
    use = UseKind(options.on)
    intent = Intent(
        0, use, _ANYBODY, options.fstype, f"/dev/{device.name}", options.target, dev=device.dev, device=device
    )
    seen_by = None
    if str(device.dev) in node.judged:
        seen_by = node.judged[str(device.dev)]
    elif node.seen is not None:
        seen_by = frozenset(
            name for resource in (*device.resources, *device.former) for name in node.seen.get(resource.lun, ())
        )
    judged = explain_verdict(policy, intent, node.facts(device, seen_by or frozenset(), device.problem))
    if_shared = ""
    if seen_by is None and device.resources:
        shared = explain_verdict(policy, intent, PolicyFacts(frozenset({"another node"}), device.problem, node.alone))
        if (shared.decision.action, shared.decision.mode) != (judged.decision.action, judged.decision.mode):
            if_shared = _describe_verdict(shared)
    return _WhichResult(
        device, use, seen_by, judged, if_shared, _describe_daemon_policy(policy, node), copy_rule(policy, device)
    )


def _describe_daemon_policy(policy: Policy, node: NodeSnapshot) -> str:
    if not node.status:
        return "enforcerd does not answer: nothing is known of the policy that is in force"
    if text(node.status, "policy_digest") == policy.digest:
        return ""
    generation = number(node.status, "generation")
    return f'enforcerd runs another policy (generation {generation}); "enforcer policy reload" makes it use the files'


def _describe_verdict(judged: VerdictExplanation) -> str:
    """Describe the verdict in words."""
    decision = judged.decision
    if decision.action is PolicyVerdict.PERMIT:
        return "permitted without a lease"
    wanted = "needs the lease" if decision.action is PolicyVerdict.LEASE else "refused"
    return f"{wanted}, but only recorded (mode audit)" if decision.mode is RuleMode.AUDIT else wanted


def _print(found: _WhichResult, output: Output) -> None:
    from enforcer.cli.views import render

    device, decision = found.device, found.judged.decision
    lines = [f"{found.use} of {device.name} ({device.dev}): {_describe_verdict(found.judged)}"]
    decider = next((each.rule for each in found.judged.rules if each.rule.id == decision.rule), None)
    if decider is not None:
        lines.append(f"  decided by rule {decider.id}, {decider.file}:{decider.line}, mode {decision.mode}")
    elif decision.default:
        lines.append(f"  decided by the default {decision.default}")
    lines.append(f"  because {decision.reason}")
    if found.judged.guarded_anyway:
        guarding = found.judged.guarding
        by = f"rule {guarding.rule}" if guarding.rule else f"the default {guarding.default}"
        lines.append(f"  {by} guards the device for other uses or callers, so every use needs the lease")
    if found.copy is not None:
        lines.append(f"  rule {found.copy.id} calls it a copy, so only a mark that changes refuses it")
    if decision.errno:
        lines.append(f"  a refused caller gets {errno_name(decision.errno)}")
    if found.seen_by:
        lines.append(f"  seen by {', '.join(sorted(found.seen_by))} too")
    if found.if_shared:
        lines.append(f"  if another node sees it too: {found.if_shared}")
    lines += [f"  {line}" for line in (device.unidentified, found.daemon) if line]
    for line in lines:
        output.line(for_terminal(line, 2048))
    if found.judged.rules:
        rows = [(each.rule.id, _matches(each), _why(each), _where(each.rule)) for each in found.judged.rules]
        output.line()
        output.draw(render.plain_table(("rule", "matches", "why", "where"), rows, {"yes": "green", "no": "dim"}))
    output.line("\nA rule can name it by:")
    for name in _names(device):
        output.line(f"  {for_terminal(name)}")
    if words := [word for word in TRANSPORTS if word in device.all_transports]:
        output.line(f"or by transport: {', '.join(words)}")


def _names(device: Device) -> list[str]:
    """List all names by which a mask can match a device, LUNs first."""
    return list(dict.fromkeys((*(resource.lun for resource in device.resources), *device.aliases)))


def _matches(answer: RuleAnswer) -> str:
    return answer.matches.name.lower()


def _why(answer: RuleAnswer) -> str:
    if not answer.asked and answer.matches is not MatchResult.NO:
        return "an earlier rule has decided"
    if answer.matches is MatchResult.YES:
        return "all its conditions hold"
    keys = ", ".join(f"{key} = {_condition(answer.rule, key)}" for key in answer.because)
    if answer.matches is MatchResult.NO:
        return f"does not hold: {keys}"
    if answer.because == ("transport",):
        return f"holds for only some of its disks, or is not known: {keys}"
    options = [_OPTION_FOR_CONDITION[key] for key in answer.because if key in _OPTION_FOR_CONDITION]
    return f"not known: {keys}" + (f" (say {' and '.join(options)})" if options else "")


def _condition(rule: Rule, key: str) -> str:
    """Format the value of a condition as it is written in the file."""
    if key == "on":
        return ", ".join(sorted(rule.on))
    value = getattr(rule.match if hasattr(rule.match, key) else rule.match.subject, key)
    if isinstance(value, tuple):
        return ", ".join(value) or "any device with a LUN"
    return str(value)


def _where(rule: Rule) -> str:
    return f"{rule.file}:{rule.line}"


def _as_json(found: _WhichResult, policy: Policy) -> dict[str, object]:
    device, decision = found.device, found.judged.decision
    rule = policy.rule(decision.rule)
    return {
        "schema": 1,
        "device": {
            "dev": str(device.dev),
            "name": device.name,
            "resources": [str(resource) for resource in device.resources],
            "names": _names(device),
            "system": device.system,
            "problem": device.problem,
            "unidentified": device.unidentified,
            "transports": sorted(device.all_transports),
        },
        "use": str(found.use),
        "verdict": spelling(decision.action),
        "mode": str(decision.mode),
        "rule": decision.rule,
        "default": decision.default,
        "file": rule.file if rule else "",
        "line": rule.line if rule else 0,
        "reason": decision.reason,
        "errno": errno_name(decision.errno) if decision.errno else "",
        "guarded_by": found.judged.guarding.rule or found.judged.guarding.default,
        "seen_by": None if found.seen_by is None else sorted(found.seen_by),
        "rules": [
            {
                "rule": each.rule.id,
                "file": each.rule.file,
                "line": each.rule.line,
                "matches": _matches(each),
                "conditions": list(each.because),
                "asked": each.asked,
            }
            for each in found.judged.rules
        ],
        "digest": policy.digest,
        "daemon": found.daemon,
    }
