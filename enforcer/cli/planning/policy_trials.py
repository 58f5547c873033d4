# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer policy generate|replay|promote|simulate``: the way from no policy to one that enforces."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict, replace
from pathlib import Path

from enforcer import settings
from enforcer.audit.history.replay import JudgedLine, Replaying
from enforcer.audit.history.scan import Scope, choose, count_missing
from enforcer.audit.read.decoding import decoder
from enforcer.audit.read.reading import Reading
from enforcer.audit.read.unread import status
from enforcer.cli.planning import boot_check, failover_time, new_rules, promote_all, this_node
from enforcer.cli.planning.objections import Cause, objections
from enforcer.cli.planning.sharing import Sharing
from enforcer.cli.planning.survey import Survey
from enforcer.cli.planning.this_node import policy_dir
from enforcer.cli.setup import hold
from enforcer.cli.viewer import answers, choice, views
from enforcer.cli.viewer.page import Block, Words, counted
from enforcer.cli.views import node_down
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.editing.promote import promote
from enforcer.policy.rules import Policy, Rule, RuleMode
from enforcer.util.argparser import meant
from enforcer.util.errors import EnforcerError, Exit, NotRunning, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import number, text


def _load(places: list[Path] | None) -> Policy:
    return parse.load(places or settings.load(fencing=False).paths.policy_dirs, named=bool(places))


def _generate(options: Namespace, output: Output) -> int:
    if options.new:
        return _generate_new(options, output)
    survey = Survey(this_node.look(options.socket))
    policy = generate.text(survey.groups, survey.left_out, survey.doubts)
    if options.json:
        told = {"rules": len(survey.groups), "left_out": survey.left_out, "warnings": survey.warnings}
        output.json({"schema": 1, "policy": policy, **told})
        return Exit.OK
    output.line(policy.removesuffix("\n"))
    for warning in survey.warnings:
        choice.remark(f"warning: {warning}")
    if not survey.groups:
        choice.remark("no disk was found that could be shared, so this policy has no rule")
    return Exit.OK


def _generate_new(options: Namespace, output: Output) -> int:
    installed = _load(None)
    node = this_node.look(options.socket)
    survey = Survey(node)
    sharing = Sharing(node)
    groups, local = new_rules.missing(survey.groups, installed, sharing)
    groups, unfit = new_rules.never_looser(groups, installed, sharing)
    rules = generate.more_rules(groups, (rule.id for rule in installed.rules))
    warnings = [*survey.doubts, *(warning for each in groups for warning in each.warnings)]
    if not node.answered:
        warnings.append("enforcerd or its store does not answer, so a shared disk may look local: enforcer status")
    if installed.rules and any(each.mode is RuleMode.OFF for each in groups):
        first = installed.rules[0]
        warnings.append(f'move each new rule with mode = "off" before the first rule, at {first.file}:{first.line}')
    left_out = [*survey.left_out, *local, *unfit]
    if options.json:
        output.json({"schema": 1, "policy": rules, "rules": len(groups), "left_out": left_out, "warnings": warnings})
        return Exit.OK
    for said in (*(f"warning: {each}" for each in warnings), *(f"no rule: {each}" for each in left_out)):
        choice.remark(said)
    if rules:
        output.line(rules.removesuffix("\n"))
    else:
        choice.remark("no rule is missing")
    return Exit.OK


def _replay(options: Namespace, output: Output) -> int:
    replaying = Replaying(_load([*options.places, *(options.dir or ())]))
    wanted, scope = choice.wanted_by(options), Scope()
    with choice.logs_of(options, wanted.since) as logs:
        logs.reading = Reading(decoder(JudgedLine, ("latency_us",)))
        for lines in choose(logs.batches(wanted), wanted, scope):
            replaying.take(lines)
        count_missing(logs.reading, wanted.since, scope)
        unread = logs.unread(*choice.span(options))
        logs.notes += [] if scope.records or unread else [choice.why_none(options, logs)]
    found = replaying.result()
    if options.json:
        output.json({"schema": 1, **views.about(scope, logs, unread), **asdict(found)})
    else:
        notes = [*choice.named(unread), *logs.notes]
        views.show([*answers.of_scope(scope, notes), *answers.of_replay(found, complete=not unread)], output)
    return status(unread, found=bool(found.changes))


def _promote(options: Namespace, output: Output) -> int:
    if options.all:
        policy = _load(options.dir)
        _check_can_enforce(policy)
        return promote_all.run(options, output, policy)
    for key in ("file", "cluster", "since", "until"):
        if getattr(options, key):
            raise UsageError(f"--{key} requires --all", hint="the log is judged by: enforcer audit ready RULE")
    policy = _load(options.dir)
    node = this_node.look(options.socket)
    against = objections(policy, node, options.rule)
    rule = _promotable(policy, options.rule, all_write=any(each.cause is Cause.SETTINGS for each in against.found))
    warnings = [f"{rule.id} should not enforce: {each.sentence}; {each.remedy}" for each in against.found]
    warnings += [*against.doubts, *failover_time.warnings(policy, node)]
    rules = tuple(replace(each, mode=RuleMode.ENFORCE) if each is rule else each for each in policy.rules)
    promoted = replace(policy, rules=rules)
    if not options.dir:
        promote_all.check_opens_nothing(policy, promoted, node)
    warnings += boot_check.warnings(promoted, node)
    for warning in warnings:
        choice.remark(f"warning: {warning}")
    changed, generation, rebuilt = rule.mode is RuleMode.AUDIT, 0, list[str]()
    try:
        if changed:
            promote(rule)
    except OSError as error:
        kind = PermissionRefused if isinstance(error, PermissionError) else EnforcerError
        raise kind(f"{rule.file} cannot be changed: {error.strerror}", hint="run it as root") from None
    if not options.json:
        output.line(
            f"{for_terminal(rule.file)}:{rule.line}: {rule.id} has mode enforce {'now' if changed else 'already'}"
        )
    said = "It is not in force before the policy is reloaded: enforcer policy reload"
    try:
        if not options.dir:
            told = Client(options.socket, timeout=60).ask("policy-reload")
            generation = number(told, "generation")
            said = f"Policy generation {generation} is in force here. Do the same on the other nodes."
            if text(told, "digest") != _load(None).digest:
                said = "But enforcerd runs another policy, or only records: enforcer status"
            hold.warn(outcome := hold.secure(options.socket))
            rebuilt += outcome.rebuilt
            warnings += outcome.warnings
    except NotRunning as error:
        said = f"It is not in force yet: {error}"
    if options.json:
        done = {"changed": changed, "generation": generation, "rebuilt": rebuilt, "warnings": warnings}
        output.json({"schema": 1, "rule": rule.id, "file": rule.file, **done})
    else:
        output.line(said)
    return Exit.OK


def _promotable(policy: Policy, name: str, *, all_write: bool) -> Rule:
    """Raises EnforcerError."""
    rule = policy.rule(name)
    if rule is None:
        hint = "a default is changed in [defaults]" if name in answers.DEFAULTS else "enforcer policy show lists them"
        raise EnforcerError(f"there is no rule {name}{meant(name, (each.id for each in policy.rules))}", hint=hint)
    _check_can_enforce(policy)
    if rule.mode is RuleMode.OFF:
        hint = (
            "leave it off, because all nodes must write its disk" if all_write else 'try it with mode = "audit" first'
        )
        raise EnforcerError(f"{rule.file}:{rule.line}: {name} is off", hint=hint)
    if rule.mode is RuleMode.AUDIT and Path(rule.file).is_relative_to(parse.DIRECTORIES[0]):
        raise EnforcerError(f"an upgrade would replace {rule.file}", hint=f"copy it to {policy_dir()} first")
    return rule


def _check_can_enforce(policy: Policy) -> None:
    if policy.all_audit:
        hint = 'remove that line, and give mode = "audit" to the rules that are to go on recording'
        raise EnforcerError(f'{policy.all_audit}: with mode = "audit" in [defaults], no rule enforces', hint=hint)


def _simulate(options: Namespace, output: Output) -> int:
    client = Client(options.socket)
    fates = node_down.fates(options.down, client.ask("who"), client.ask("status"), settings.load().fencing)
    if options.json:
        output.json({"schema": 1, "down": options.down, "leases": [*map(asdict, fates)]})
        return Exit.OK
    stranded = sum(fate.outcome == "stranded" for fate in fates)
    said = f"If {' and '.join(options.down)} died now: {counted(len(fates), 'lease')}, {stranded} stranded."
    blocks: list[Block] = [Words(said, "warning" if stranded else "good")]
    blocks.append(Words("This assumes this node's settings, and a lease store that keeps answering.", "quiet"))
    for fate in fates:
        blocks.append(Words(f"{fate.resource} of {fate.node}{f' ({fate.use})' if fate.use else ''}", "heading"))
        takers = ", ".join(fate.takers)
        blocks.append(Words(f"Can go to: {takers}") if takers else Words("No other live node sees it.", "warning"))
        blocks += [Words(fate.how), *([Words(fate.command, "code")] if fate.command else [])]
    views.show(blocks, output)
    return Exit.OK


ACTIONS = {"generate": _generate, "replay": _replay, "promote": _promote, "simulate": _simulate}
