# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer explain ID``: one event in plain words, from the log alone."""

from __future__ import annotations

import contextlib
import io
import sys
from argparse import Namespace
from dataclasses import replace
from datetime import timedelta

from enforcer.audit.log_file import is_pipe
from enforcer.audit.read import reader
from enforcer.audit.read.unread import status
from enforcer.audit.read.view import Record
from enforcer.audit.read.wanted import Wanted
from enforcer.cli.viewer import choice, records
from enforcer.cli.viewer.mount_points import MountPoints
from enforcer.cli.views import words
from enforcer.frontend.output import Output
from enforcer.linux.presence import exists
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal

_MOST = 20  # events with one number


def run(options: Namespace, output: Output) -> int:
    """Explain each event with this number, or the latest refusal. Raises EnforcerError if there is none."""
    logs, last = choice.Logs(choice.paths_of(options.file)), options.id == "last"
    wanted = reader.ALL.by_refusal() if last else reader.ALL.by_event(options.id)
    found = list(records.newest_first(logs, wanted, 1)) if last else _with_number(logs, wanted)
    record = found[0] if found else None
    unread = logs.unread(record.when if record else None) if last or record is None else []
    for sentence in choice.named(unread):
        choice.remark(sentence)
    if record is None:
        what = f"event {for_terminal(options.id)} in {', '.join(map(str, logs.paths))}"
        error = EnforcerError(
            f"cannot tell whether there is an {what}" if unread else f"no {what}",
            hint="enforcer audit -n 20 shows the latest; an event is logged on the node where it happened",
        )
        error.exit_code = status(unread, found=False) or Exit.FAILURE
        raise error
    if unread:
        choice.remark("cannot tell whether there was a later refusal")
    if len(found) > 1:
        count = f"{len(found)}{' or more' * (len(found) == _MOST)}"
        shown = "this is the newest" if options.json else "the newest comes last"
        choice.remark(f"several events ({count}) have the number {options.id}; {shown}")
    if options.json:
        output.json(record.raw)
        return Exit.OK
    from enforcer.cli.views import render

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")
    for number, each in enumerate(MountPoints(logs.whole()).filled(found[::-1])):
        if number:
            output.line()
        explained = words.explain(each, rule_place=_rule_place(each))
        if _is_rebuilt_since(logs, each):
            explained = replace(explained, next_steps=("try again: the lease store has been rebuilt since",))
        output.draw(*render.explanation(explained, each.effect))
    return Exit.OK


def _is_rebuilt_since(logs: choice.Logs, record: Record) -> bool:
    """Tell whether a refusal advises a rebuild that has been done. A pipe cannot be read again."""
    if record.raw.get("needs_rebuild") is not True or record.when is None or _has_pipe(logs):
        return False
    rebuilds = reader.ALL.also(lambda each: each.kind == "store-rebuild", "store-rebuild").by_time(record.when)
    return any(records.newest_first(choice.Logs(logs.paths), rebuilds, 1))


def _has_pipe(logs: choice.Logs) -> bool:
    return any(exists(path) and is_pipe(path) for path in logs.paths)


def _with_number(logs: choice.Logs, wanted: Wanted) -> list[Record]:
    """List the events, newest first. Older versions used numbers again within a boot, so only that boot is searched."""
    if _has_pipe(logs):
        return list(records.newest_first(logs, wanted, _MOST))
    newest = next(records.newest_first(logs, wanted, 1), None)
    if newest is None:
        return []
    with contextlib.suppress(OverflowError):
        if newest.when:  # and one more day, for a clock that was set
            wanted = wanted.by_time(newest.when - timedelta(days=1, microseconds=newest.boot_ns // 1000))
    return list(records.newest_first(choice.Logs(logs.paths), wanted, _MOST)) or [newest]


def _rule_place(record: Record) -> str:
    """Where the rule stands today; the log names it by id, and files may have changed since."""
    if not record.rule:
        return ""
    with contextlib.suppress(ImportError, EnforcerError, OSError):
        from enforcer import settings
        from enforcer.policy.parse import load

        rule = load(settings.load(fencing=False).paths.policy_dirs).rule(record.rule)
        return f"now at {rule.file}:{rule.line}" if rule else "which is no longer in the policy files"
    return ""
