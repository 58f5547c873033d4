# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``audit``: filter, show, summarize, follow or verify the log. It needs no daemon."""

from __future__ import annotations

import io
import json
import os
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator

from enforcer.audit.read.unread import AS_JSON_VARIABLE, exit_status
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer import log_selection, records
from enforcer.cli.viewer.pager import paged
from enforcer.frontend.output import Output
from enforcer.util.argparser import did_you_mean
from enforcer.util.errors import Exit, UsageError

_VIEWS = {"summary": ("", 0, 0), "timeline": (" [LUN]", 0, 1), "ready": (" RULE", 1, 1)}  # what follows, how many words
_RECORD_OPTIONS = ("follow", "lines", "verify", "csv", "wide", "columns", "reverse", "grep")
#: With each of these, the others would have no effect.
_INCOMPATIBLE = {
    "summary": _RECORD_OPTIONS,
    "ready": (*_RECORD_OPTIONS, "effect", "rule"),
    "timeline": (*_RECORD_OPTIONS, *(key for key in log_selection.FILTERS if key != "device"), "boot"),
    "--html": _RECORD_OPTIONS,
    "--follow": ("cluster", "until", "at", "reverse"),
    "--verify": ("cluster", "csv", "reverse", "grep", "boot"),
    "--json": ("wide", "columns"),
}


def run(options: Namespace, output: Output) -> int:
    """Show the records or a view of them, or verify the logs. Raises EnforcerError."""
    _reparse_boot_value(options)
    _check_options(options)
    if isinstance(sys.stdout, io.TextIOWrapper):  # the locale may lack characters of the log; a file must not
        sys.stdout.reconfigure(encoding="utf-8" if options.csv or options.html else None, errors="replace")
    if options.verify:
        from enforcer.cli.viewer import chain_check

        paths = log_selection.SelectedLogs(log_selection.paths_of(options.file)).base_logs()
        return max([chain_check.verify_and_print(log, options, output) for log in paths])
    if options.view or options.html:
        from enforcer.cli.viewer import views

        return views.run(options, output)
    asked = log_selection.record_filter(options)
    with (
        log_selection.open_logs(options, asked.since) as logs,
        log_selection.resolved_filter(options, logs, asked) as wanted,
    ):
        if options.follow:
            records.follow(logs, wanted, options.lines, records.make_printer(options, logs, output))
            return Exit.OK
        clocks, count, oldest = records.ClockSkewFinder(), None, list[AuditRecord]()
        if options.reverse or (options.grep and options.lines is not None):  # as journalctl does
            found = records.newest_first(logs, wanted, options.lines)
        else:
            found = clocks.watch(records.merged(logs, wanted, options.lines))
        with paged(output, wanted=not (options.no_pager or options.json or options.csv)) as shown:
            count = records.show_all(_keep_oldest(found, oldest), records.make_printer(options, logs, shown))
        # Whatever is older than the last N records cannot change them.
        since = oldest[0].when if oldest and count == options.lines else wanted.since
        unread = logs.unread(since, log_selection.time_range(options)[1])
        none = count == 0 and options.lines != 0
        if none and unread:
            logs.notes.append("cannot tell whether a record fits: none of those that were read does")
        elif none and not options.json:
            logs.notes.append(log_selection.explain_no_match(options, logs))
    for note in (*log_selection.unread_messages(unread), *logs.notes, *clocks.notes()):
        log_selection.print_notice(note)
    if os.environ.get(AS_JSON_VARIABLE):
        print(json.dumps({"unread": log_selection.unread_summary(unread)}), file=sys.stderr)
    return exit_status(unread, found=not none)


def _keep_oldest(found: Iterable[AuditRecord], oldest: list[AuditRecord]) -> Iterator[AuditRecord]:
    for record in found:
        if not oldest or record.time < oldest[0].time:
            oldest[:] = [record]
        yield record


def _reparse_boot_value(options: Namespace) -> None:
    """Take the value of ``-b`` for a view or a rule, as in ``-b summary`` or ``ready -b web``.

    Raises UsageError.
    """
    word = options.boot
    if not word or word == "all":
        return
    from enforcer.cli.viewer.boots import BOOT_PATTERN

    if not BOOT_PATTERN.fullmatch(word):
        if word not in _VIEWS and options.view != ["ready"]:
            raise UsageError(f"--boot {word!a} is not a boot", hint="give an offset such as -1, a boot id, or nothing")
        options.view, options.boot = [word, *options.view] if word in _VIEWS else ["ready", word], ""


def _check_options(options: Namespace) -> None:
    """Raise UsageError for an unknown view, or for options that do not go together."""
    for view in options.view[:1]:
        if view not in _VIEWS:
            hint = "the views are summary, timeline and ready; a log is named by --file, a disk by --device"
            raise UsageError(f"there is no view {view!a}{did_you_mean(view, _VIEWS)}", hint=hint)
        follows, least, most = _VIEWS[view]
        if not least <= len(options.view) - 1 <= most:
            raise UsageError(f"the form is: enforcer audit {view}{follows}", hint="enforcer help audit")
    given = {key for key, value in vars(options).items() if value is not None and value is not False}
    if options.html and not options.view and "boot" in given:
        raise UsageError(
            "--boot cannot be used with the timeline of --html", hint="name summary or ready, or use --since"
        )
    for word in (*options.view[:1], *(f"--{key}" for key in sorted(given))):
        for key in _INCOMPATIBLE.get(word, ()):
            if key in given:
                raise UsageError(f"--{key.replace('_', '-')} cannot be used with {word}", hint="leave one of them out")
