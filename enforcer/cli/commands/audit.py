# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer audit``: the log, filtered, drawn, summed up, followed or verified. Works with the daemon dead."""

from __future__ import annotations

import io
import json
import os
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator

from enforcer.audit.read.unread import FOR_A_PEER, status
from enforcer.audit.read.view import Record
from enforcer.cli.viewer import choice, records
from enforcer.cli.viewer.pager import paged
from enforcer.frontend.output import Output
from enforcer.util.argparser import meant
from enforcer.util.errors import Exit, UsageError

_VIEWS = {"summary": ("", 0, 0), "timeline": (" [LUN]", 0, 1), "ready": (" RULE", 1, 1)}  # what follows, how many words
_OF_RECORDS = ("follow", "lines", "verify", "csv", "wide", "columns", "reverse", "grep")
#: With each of these, the others would have no effect.
_NOT_WITH = {
    "summary": _OF_RECORDS,
    "ready": (*_OF_RECORDS, "effect", "rule"),
    "timeline": (*_OF_RECORDS, *(key for key in choice.FILTERS if key != "device"), "boot"),
    "--html": _OF_RECORDS,
    "--follow": ("cluster", "until", "at", "reverse"),
    "--verify": ("cluster", "csv", "reverse", "grep", "boot"),
    "--json": ("wide", "columns"),
}


def run(options: Namespace, output: Output) -> int:
    """Show the records or a view of them, or verify the logs. Raises EnforcerError."""
    _give_back_word(options)
    _check(options)
    if isinstance(sys.stdout, io.TextIOWrapper):  # the locale may lack characters of the log; a file must not
        sys.stdout.reconfigure(encoding="utf-8" if options.csv or options.html else None, errors="replace")
    if options.verify:
        from enforcer.cli.viewer import verified

        paths = choice.Logs(choice.paths_of(options.file)).whole()
        return max([verified.show(log, options, output) for log in paths])
    if options.view or options.html:
        from enforcer.cli.viewer import views

        return views.run(options, output)
    asked = choice.wanted_by(options)
    with choice.logs_of(options, asked.since) as logs, choice.looked_up(options, logs, asked) as wanted:
        if options.follow:
            records.follow(logs, wanted, options.lines, records.shower(options, logs, output))
            return Exit.OK
        clocks, count, oldest = records.Clocks(), None, list[Record]()
        if options.reverse or (options.grep and options.lines is not None):  # as journalctl does
            found = records.newest_first(logs, wanted, options.lines)
        else:
            found = clocks.watch(records.merged(logs, wanted, options.lines))
        with paged(output, wanted=not (options.no_pager or options.json or options.csv)) as shown:
            count = records.show_all(_keep_oldest(found, oldest), records.shower(options, logs, shown))
        # Whatever is older than the last N records cannot change them.
        since = oldest[0].when if oldest and count == options.lines else wanted.since
        unread = logs.unread(since, choice.span(options)[1])
        none = count == 0 and options.lines != 0
        if none and unread:
            logs.notes.append("cannot tell whether a record fits: none of those that were read does")
        elif none and not options.json:
            logs.notes.append(choice.why_none(options, logs))
    for note in (*choice.named(unread), *logs.notes, *clocks.notes()):
        choice.remark(note)
    if os.environ.get(FOR_A_PEER):
        print(json.dumps({"unread": choice.listed(unread)}), file=sys.stderr)
    return status(unread, found=not none)


def _keep_oldest(found: Iterable[Record], oldest: list[Record]) -> Iterator[Record]:
    for record in found:
        if not oldest or record.time < oldest[0].time:
            oldest[:] = [record]
        yield record


def _give_back_word(options: Namespace) -> None:
    """Let ``-b summary`` and ``ready -b web`` mean what they say. Raises UsageError."""
    word = getattr(options, "boot", None)
    if not word or word == "all":
        return
    from enforcer.cli.viewer.boots import FORM

    if not FORM.fullmatch(word):
        if word not in _VIEWS and options.view != ["ready"]:
            raise UsageError(f"--boot {word!a} is not a boot", hint="give an offset such as -1, a boot id, or nothing")
        options.view, options.boot = [word, *options.view] if word in _VIEWS else ["ready", word], ""


def _check(options: Namespace) -> None:
    """Raises UsageError."""
    for view in options.view[:1]:
        if view not in _VIEWS:
            hint = "the views are summary, timeline and ready; a log is named by --file, a disk by --device"
            raise UsageError(f"there is no view {view!a}{meant(view, _VIEWS)}", hint=hint)
        follows, least, most = _VIEWS[view]
        if not least <= len(options.view) - 1 <= most:
            raise UsageError(f"the form is: enforcer audit {view}{follows}", hint="enforcer help audit")
    given = {key for key, value in vars(options).items() if value is not None and value is not False}
    if options.html and not options.view and "boot" in given:
        raise UsageError(
            "--boot cannot be used with the timeline of --html", hint="name summary or ready, or use --since"
        )
    for word in (*options.view[:1], *(f"--{key}" for key in sorted(given))):
        for key in _NOT_WITH.get(word, ()):
            if key in given:
                raise UsageError(f"--{key.replace('_', '-')} cannot be used with {word}", hint="leave one of them out")
