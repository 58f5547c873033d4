# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the audit log, write the planned promotion, and reload (``policy promote --all``)."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from enforcer import settings
from enforcer.audit.history.readiness import ReadinessCollector
from enforcer.audit.history.scan import ScanScope, filter_batches
from enforcer.audit.read import reader
from enforcer.audit.read.decoding import decoder
from enforcer.audit.read.line import Line
from enforcer.audit.read.log_reader import LogReader
from enforcer.cli.planning import boot_check, this_node
from enforcer.cli.planning.promotion import PromotionPlan, PromotionPlanner
from enforcer.cli.planning.sharing import LunSharing
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.cli.setup import hold
from enforcer.cli.viewer import log_selection
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.model.findings import format_names
from enforcer.policy import parse
from enforcer.policy.editing.generated import PolicyFile
from enforcer.policy.editing.promote import replace_file
from enforcer.policy.rules import Policy
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, number, text

_RETRY_COMMAND = "enforcer policy promote --all"
_DAEMON_TIMEOUT_S = 60


def run(options: Namespace, output: Output, policy: Policy) -> int:
    """Run ``policy promote --all``. Raises EnforcerError.

    It returns Exit.OK if no rule is skipped, and the result is in force.
    """
    contents = {file: Path(file).read_bytes() for file in policy.files}
    who = {} if options.dir else _ask_who(options.socket)
    trials, complete, warnings = _read_log(options, _generated_luns(contents))
    sharing = LunSharing(this_node.scan(options.socket))
    if who and not sharing.node.answered:  # it may know of a conflict, or of a node that sees a local disk
        raise EnforcerError("nothing is promoted, because enforcerd or its store answers too late", hint=_RETRY_COMMAND)
    plan = PromotionPlanner(policy, contents, sharing, trials, complete=complete).plan()
    if who:
        check_opens_nothing(policy, parse.from_contents(contents | plan.contents), sharing.node)
    if plan.promoted and who and text(sharing.node.status, "policy_digest") not in ("", policy.digest):
        warnings.append("enforcerd did not run the policy of these files, so a new rule has not been tried")
    warnings += plan.warnings
    for warning in warnings:
        log_selection.print_notice(f"warning: {warning}")
    _write(plan.contents, contents)
    if not options.json:
        for line in _lines(plan):
            output.line(for_terminal(line, 2048))
    digest = parse.load(options.dir or settings.load(fencing=False).paths.policy_dirs).digest
    generation, error = (0, None) if options.dir else _reload(options.socket, digest)
    rebuilt: Sequence[str] = ()
    if generation:
        hold.warn(outcome := hold.rebuild_images(options.socket))
        rebuilt, warnings = outcome.rebuilt, warnings + outcome.warnings
    differing = _nodes_with_other_policy(who, digest)
    if options.json:
        done = {key: value for key, value in asdict(plan).items() if key != "contents"}
        state = {"digest": digest, "generation": generation, "in_force": bool(generation), "differing": differing}
        ok = not (plan.skipped or error)
        changed = {"files": list(plan.contents), "rebuilt": rebuilt}
        output.json({"schema": 1, "ok": ok, **done, **changed, **state, "warnings": warnings})
    elif options.dir:
        output.line("It is not in force before the policy is reloaded: enforcer policy reload")
    elif generation:
        output.line(f"Policy generation {generation}, digest {digest[:16]}, is in force here.")
        if differing:
            output.line(
                for_terminal(f"The policy of {format_names(differing)} differs. There too: {_RETRY_COMMAND}", 2048)
            )
    if error:
        raise error
    return Exit.FAILURE if plan.skipped else Exit.OK


def check_opens_nothing(policy: Policy, promoted: Policy, node: NodeSnapshot) -> None:
    """Raise EnforcerError if the reload would stop enforcing on a disk, because of a pending edit.

    A rule in mode off may do so, because nobody takes that for a step towards enforcing.
    """
    if text(node.status, "policy_digest") == policy.digest:
        return
    guards = ((x, boot_check.guarding(promoted, node, x)) for x in node.devices if str(x.dev) in node.enforced)
    if opened := [device.name for device, after in guards if after.audit or not (after.guarded or after.rule)]:
        message = f"nothing is promoted, because the files would end the protection of {format_names(opened)}"
        raise EnforcerError(message, hint='give its rule mode = "enforce"; or, to open it: enforcer policy reload')


def _ask_who(socket: Path) -> Mapping[str, object]:
    """Ask for the other nodes. Without the store, a rule that enforces would refuse every new use."""
    who = ControlClient(socket, timeout=_DAEMON_TIMEOUT_S).ask("who")
    if error := text(who, "trouble"):
        raise EnforcerError(
            f"nothing is promoted while the lease store does not answer: {error}", hint="enforcer doctor"
        )
    if unknown := sorted({text(each, "node") for each in mappings(who, "nodes") if each.get("luns_unknown")}):
        message = f"nothing is promoted while the store's list of the disks of {format_names(unknown)} cannot be read"
        raise EnforcerError(message, hint="enforcer who")
    return who


def _generated_luns(contents: Mapping[str, bytes]) -> set[str]:
    files = (PolicyFile(name, content) for name, content in contents.items())
    return {lun for file in files for rule in file.rules.values() for lun in rule.luns}


def _spans_rules(line: Line, generated: set[str]) -> bool:
    """Return True if the default judged a device only because each of its LUNs has a generated rule.

    A standby generates such rules for a volume group. Once they enforce, or are joined, they lease that device.
    """
    if line.default != "multi_attached" or line.device is None:
        return False
    luns = {resource.partition("/")[0] for resource in line.device.resources}
    return len(luns) > 1 and luns <= generated


def _read_log(options: Namespace, generated: set[str]) -> tuple[ReadinessCollector, bool, list[str]]:
    """Return the log's records, True if none is missing, and warnings."""
    if not options.file:
        log_dir = settings.load(fencing=False).paths.log_dir
        options = Namespace(**{**vars(options), "file": [Path(log_dir, reader.LOG.name)]})
    wanted = log_selection.record_filter(options)
    trials = ReadinessCollector()
    scope = ScanScope()
    with log_selection.open_logs(options, wanted.since) as logs:
        logs.reading = LogReader(decoder(Line, ("latency_us",)))
        for lines in filter_batches(logs.batches(wanted), wanted, scope):
            trials.add([line for line in lines if not _spans_rules(line, generated)])
        unread = logs.unread(*log_selection.time_range(options))
    warnings = [*log_selection.unread_messages(unread), *logs.notes]
    if not scope.records:
        warnings.append("no record of the audit log was read, so only the present state of the disks counts")
    elif wanted.since is None:
        begun = logs.reading.first_seqs().items()
        warnings += [f"the log of {node} begins with record {seq:,}; older ones are not here" for node, seq in begun]
    return trials, not unread, warnings


def _write(new: Mapping[str, bytes], old: Mapping[str, bytes]) -> None:
    if edited := [file for file, content in old.items() if Path(file).read_bytes() != content]:
        raise EnforcerError(
            f"{edited[0]} has changed meanwhile, so nothing is promoted", hint=f"try again: {_RETRY_COMMAND}"
        )
    for done, (file, content) in enumerate(new.items()):
        try:
            replace_file(file, content)
        except OSError as error:
            message = f"{file} cannot be changed: {error.strerror}"
            message += f"; changed so far, but not reloaded: {', '.join(list(new)[:done])}" if done else ""
            if isinstance(error, PermissionError):
                raise PermissionRefused(message, hint=f"run it as root: {_RETRY_COMMAND}") from None
            raise EnforcerError(message, hint=f"fix that, and continue: {_RETRY_COMMAND}") from None


def _reload(socket: Path, digest: str) -> tuple[int, EnforcerError | None]:
    """Reload the policy, and return the generation in force, or 0 and the error.

    An earlier run may have changed files without a reload.
    """
    try:
        answer = ControlClient(socket, timeout=_DAEMON_TIMEOUT_S).ask("policy-reload")
    except EnforcerError as error:
        return 0, error
    if text(answer, "digest") != digest:
        return 0, EnforcerError("enforcerd runs another policy, or only records", hint="enforcer status")
    return number(answer, "generation"), None


def _nodes_with_other_policy(who: Mapping[str, object], digest: str) -> list[str]:
    others = (each for each in mappings(who, "nodes") if each.get("live") and text(each, "node") != text(who, "node"))
    return sorted({text(each, "node") for each in others if text(each, "policy_digest") != digest})


def _lines(plan: PromotionPlan) -> Iterator[str]:
    yield from (f"{rule}: promoted" for rule in plan.promoted)
    yield from (f"{rule}: stays off" for rule in plan.off)
    yield from (
        f"{rule}: removed, because its disks look local and no other node reports them" for rule in plan.removed
    )
    yield from (f"{lun}: added, because it is shared and had no rule" for lun in plan.added)
    for each in plan.skipped:
        yield f"{each.rule}: skipped: {each.message}"
        yield f"  hint: {each.remedy}"
    if plan.joined and plan.contents:
        yield f"The generated rules are now one, {plan.joined}, which is the same on all nodes that see these disks."
    if plan.defaults_ended:
        yield "The trial has ended. On a shared store, a disk without a rule now needs a lease, unless it is private."
    if not (plan.contents or plan.skipped):
        yield "No rule is left in mode audit."
