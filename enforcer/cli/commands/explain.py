# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``explain ID``: describe one event in plain words, from the log alone."""

from __future__ import annotations

import contextlib
import io
import sys
from argparse import Namespace
from dataclasses import replace
from datetime import timedelta

from enforcer.audit.log_file import is_pipe
from enforcer.audit.read import reader
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.unread import exit_status
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer import log_selection, records
from enforcer.cli.viewer.mount_points import MountPointFiller
from enforcer.cli.views import record_text
from enforcer.frontend import paths
from enforcer.frontend.output import Output
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal

_MAX_EVENTS = 20  # events with one number


def run(options: Namespace, output: Output) -> int:
    """Explain each event with this number, or the latest refusal. Raises EnforcerError if there is none."""
    logs, last = log_selection.SelectedLogs(log_selection.paths_of(options.file)), options.id == "last"
    wanted = reader.ALL.by_refusal() if last else reader.ALL.by_event(options.id)
    found = list(records.newest_first(logs, wanted, 1)) if last else _events_with_number(logs, wanted)
    record = found[0] if found else None
    unread = logs.unread(record.when if record else None) if last or record is None else []
    for sentence in log_selection.unread_messages(unread):
        log_selection.print_notice(sentence)
    if record is None:
        what = f"event {for_terminal(options.id)} in {', '.join(map(str, logs.paths))}"
        error = EnforcerError(
            f"cannot tell whether there is an {what}" if unread else f"no {what}",
            hint="enforcer audit -n 20 shows the latest; an event is logged on the node where it happened",
        )
        error.exit_code = exit_status(unread, found=False) or Exit.FAILURE
        raise error
    if unread:
        log_selection.print_notice("cannot tell whether there was a later refusal")
    if len(found) > 1:
        count = f"{len(found)}{' or more' * (len(found) == _MAX_EVENTS)}"
        shown = "this is the newest" if options.json else "the newest comes last"
        log_selection.print_notice(f"several events ({count}) have the number {options.id}; {shown}")
    if options.json:
        output.json(record.raw)
        return Exit.OK
    from enforcer.cli.views import render

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")
    for number, each in enumerate(MountPointFiller(logs.base_logs()).fill(found[::-1])):
        if number:
            output.line()
        explained = record_text.explain(each, rule_place=_rule_place(each))
        if _is_rebuilt_since(logs, each):
            explained = replace(explained, next_steps=("try again: the lease store has been rebuilt since",))
        output.draw(*render.explanation(explained, each.effect))
    return Exit.OK


def _is_rebuilt_since(logs: log_selection.SelectedLogs, record: AuditRecord) -> bool:
    """Return True if a refusal advises a rebuild that has been done. A pipe cannot be read again."""
    if record.raw.get("needs_rebuild") is not True or record.when is None or _has_pipe(logs):
        return False
    rebuilds = reader.ALL.with_filter(lambda each: each.kind == "store-rebuild", "store-rebuild").not_before(
        record.when
    )
    return any(records.newest_first(log_selection.SelectedLogs(logs.paths), rebuilds, 1))


def _has_pipe(logs: log_selection.SelectedLogs) -> bool:
    return any(exists(path) and is_pipe(path) for path in logs.paths)


def _events_with_number(logs: log_selection.SelectedLogs, wanted: RecordFilter) -> list[AuditRecord]:
    """List the events with one number, newest first.

    Older versions reused numbers within a boot, so only that boot is searched.
    """
    if _has_pipe(logs):
        return list(records.newest_first(logs, wanted, _MAX_EVENTS))
    newest = next(records.newest_first(logs, wanted, 1), None)
    if newest is None:
        return []
    with contextlib.suppress(OverflowError):
        if newest.when:  # and one more day, for a clock that was set
            wanted = wanted.not_before(newest.when - timedelta(days=1, microseconds=newest.boot_ns // 1000))
    return list(records.newest_first(log_selection.SelectedLogs(logs.paths), wanted, _MAX_EVENTS)) or [newest]


def _rule_place(record: AuditRecord) -> str:
    """Describe where the rule is defined now. The log has only its id, and files may have changed."""
    if not record.rule:
        return ""
    with contextlib.suppress(ImportError, EnforcerError, OSError):
        from enforcer.policy.parse import DIRECTORIES, load

        rule = load(paths.policy_dirs() or DIRECTORIES).rule(record.rule)
        return f"now at {rule.file}:{rule.line}" if rule else "which is no longer in the policy files"
    return ""
