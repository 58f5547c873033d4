# SPDX-License-Identifier: GPL-2.0-or-later
"""The actions ``policy generate|replay|promote|simulate``, from no policy to an enforcing one."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict, replace
from pathlib import Path

from enforcer import settings
from enforcer.audit.history.replay import JudgedLine, Replayer
from enforcer.audit.history.scan import ScanScope, count_missing, filter_batches
from enforcer.audit.read.decoding import decoder
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.unread import exit_status
from enforcer.cli.planning import boot_check, failover_time, new_rules, promote_all, this_node
from enforcer.cli.planning.objections import ObjectionCause, objections
from enforcer.cli.planning.sharing import LunSharing
from enforcer.cli.planning.survey import DiskSurvey
from enforcer.cli.planning.this_node import policy_dir
from enforcer.cli.setup import hold
from enforcer.cli.viewer import log_selection, view_blocks, views
from enforcer.cli.viewer.page_model import Block, Paragraph, counted
from enforcer.cli.views import node_down
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.editing.promote import promote
from enforcer.policy.rules import Policy, Rule, RuleMode
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import EnforcerError, Exit, NotRunning, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import number, text


def _load(places: list[Path] | None) -> Policy:
    return parse.load(places or settings.load(fencing=False).paths.policy_dirs, named=bool(places))


def _generate(options: Namespace, output: Output) -> int:
    if options.new:
        return _generate_new(options, output)
    survey = DiskSurvey(this_node.scan(options.socket))
    policy = generate.policy_text(survey.groups, survey.left_out, survey.general_warnings)
    if options.json:
        summary = {"rules": len(survey.groups), "left_out": survey.left_out, "warnings": survey.warnings}
        output.json({"schema": 1, "policy": policy, **summary})
        return Exit.OK
    output.line(policy.removesuffix("\n"))
    for warning in survey.warnings:
        log_selection.print_notice(f"warning: {warning}")
    if not survey.groups:
        log_selection.print_notice("no disk was found that could be shared, so this policy has no rule")
    return Exit.OK


def _generate_new(options: Namespace, output: Output) -> int:
    installed = _load(None)
    node = this_node.scan(options.socket)
    survey = DiskSurvey(node)
    sharing = LunSharing(node)
    groups, local = new_rules.missing_groups(survey.groups, installed, sharing)
    groups, unfit = new_rules.keep_enforcing(groups, installed, sharing)
    rules = generate.more_rules_text(groups, (rule.id for rule in installed.rules))
    warnings = [*survey.general_warnings, *(warning for each in groups for warning in each.warnings)]
    if not node.answered:
        warnings.append("enforcerd or its store does not answer, so a shared disk may look local: enforcer status")
    if installed.rules and any(each.mode is RuleMode.OFF for each in groups):
        first = installed.rules[0]
        warnings.append(f'move each new rule with mode = "off" before the first rule, at {first.file}:{first.line}')
    left_out = [*survey.left_out, *local, *unfit]
    if options.json:
        output.json({"schema": 1, "policy": rules, "rules": len(groups), "left_out": left_out, "warnings": warnings})
        return Exit.OK
    for message in (*(f"warning: {each}" for each in warnings), *(f"no rule: {each}" for each in left_out)):
        log_selection.print_notice(message)
    if rules:
        output.line(rules.removesuffix("\n"))
    else:
        log_selection.print_notice("no rule is missing")
    return Exit.OK


def _replay(options: Namespace, output: Output) -> int:
    replaying = Replayer(_load([*options.places, *(options.dir or ())]))
    wanted, scope = log_selection.record_filter(options), ScanScope()
    with log_selection.open_logs(options, wanted.since) as logs:
        logs.reading = LogReader(decoder(JudgedLine, ("latency_us",)))
        for lines in filter_batches(logs.batches(wanted), wanted, scope):
            replaying.add(lines)
        count_missing(logs.reading, wanted.since, scope)
        unread = logs.unread(*log_selection.time_range(options))
        logs.notes += [] if scope.records or unread else [log_selection.explain_no_match(options, logs)]
    found = replaying.result()
    if options.json:
        output.json({"schema": 1, **views.source_info(scope, logs, unread), **asdict(found)})
    else:
        notes = [*log_selection.unread_messages(unread), *logs.notes]
        views.show(
            [*view_blocks.scope_blocks(scope, notes), *view_blocks.replay_blocks(found, complete=not unread)], output
        )
    return exit_status(unread, found=bool(found.changes))


def _promote(options: Namespace, output: Output) -> int:
    if options.all:
        policy = _load(options.dir)
        _check_can_enforce(policy)
        return promote_all.run(options, output, policy)
    for key in ("file", "cluster", "since", "until"):
        if getattr(options, key):
            raise UsageError(f"--{key} requires --all", hint="the log is judged by: enforcer audit ready RULE")
    policy = _load(options.dir)
    node = this_node.scan(options.socket)
    against = objections(policy, node, options.rule)
    rule = _promotable_rule(
        policy, options.rule, all_write=any(each.cause is ObjectionCause.SETTINGS for each in against.found)
    )
    warnings = [f"{rule.id} should not enforce: {each.sentence}; {each.remedy}" for each in against.found]
    warnings += [*against.warnings, *failover_time.warnings(policy, node)]
    rules = tuple(replace(each, mode=RuleMode.ENFORCE) if each is rule else each for each in policy.rules)
    promoted = replace(policy, rules=rules)
    if not options.dir:
        promote_all.check_opens_nothing(policy, promoted, node)
    warnings += boot_check.warnings(promoted, node)
    for warning in warnings:
        log_selection.print_notice(f"warning: {warning}")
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
    message = "It is not in force before the policy is reloaded: enforcer policy reload"
    try:
        if not options.dir:
            answer = ControlClient(options.socket, timeout=60).ask("policy-reload")
            generation = number(answer, "generation")
            message = f"Policy generation {generation} is in force here. Do the same on the other nodes."
            if text(answer, "digest") != _load(None).digest:
                message = "But enforcerd runs another policy, or only records: enforcer status"
            hold.warn(outcome := hold.rebuild_images(options.socket))
            rebuilt += outcome.rebuilt
            warnings += outcome.warnings
    except NotRunning as error:
        message = f"It is not in force yet: {error}"
    if options.json:
        done = {"changed": changed, "generation": generation, "rebuilt": rebuilt, "warnings": warnings}
        output.json({"schema": 1, "rule": rule.id, "file": rule.file, **done})
    else:
        output.line(message)
    return Exit.OK


def _promotable_rule(policy: Policy, name: str, *, all_write: bool) -> Rule:
    """Return the rule of this name. Raises EnforcerError if it cannot be promoted."""
    rule = policy.rule(name)
    if rule is None:
        hint = (
            "a default is changed in [defaults]" if name in view_blocks.DEFAULTS else "enforcer policy show lists them"
        )
        raise EnforcerError(
            f"there is no rule {name}{did_you_mean(name, (each.id for each in policy.rules))}", hint=hint
        )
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
    client = ControlClient(options.socket)
    forecasts = node_down.forecast_leases(
        options.down, client.ask("who"), client.ask("status"), settings.load().fencing
    )
    if options.json:
        output.json({"schema": 1, "down": options.down, "leases": [*map(asdict, forecasts)]})
        return Exit.OK
    stranded = sum(forecast.outcome == "stranded" for forecast in forecasts)
    message = f"If {' and '.join(options.down)} died now: {counted(len(forecasts), 'lease')}, {stranded} stranded."
    blocks: list[Block] = [Paragraph(message, "warning" if stranded else "good")]
    blocks.append(Paragraph("This assumes this node's settings, and a lease store that keeps answering.", "quiet"))
    for forecast in forecasts:
        blocks.append(
            Paragraph(
                f"{forecast.resource} of {forecast.node}{f' ({forecast.use})' if forecast.use else ''}", "heading"
            )
        )
        takers = ", ".join(forecast.takers)
        blocks.append(
            Paragraph(f"Can go to: {takers}") if takers else Paragraph("No other live node sees it.", "warning")
        )
        blocks += [Paragraph(forecast.how), *([Paragraph(forecast.command, "code")] if forecast.command else [])]
    views.show(blocks, output)
    return Exit.OK


ACTIONS = {"generate": _generate, "replay": _replay, "promote": _promote, "simulate": _simulate}
