# SPDX-License-Identifier: GPL-2.0-or-later
"""Remove from a report each place where a password may stand, whatever stands there.

Version 0.2.0 wrote commands and their output into its sentences. Its records, its lines in the journal and even its
daemon may still be there, so a sentence is cut where they would begin.
"""

from __future__ import annotations

import json
import re

from enforcer.audit.failures import POINTER
from enforcer.util.redact import LEFT_OUT, only_program, without_login

_STEP = r"(?:it cannot be prepared: )?'?[^\s']*"  # the program
_STORE_VERBS = r"(?:did not|ended|talks|is|cannot be|could not|does not|has been|owes|was)\b"
# After each of these, a file is quoted, or the command of the external store goes on.
_QUOTES = re.compile(
    rf"(?:(?<![\w:/])/[^:]*|\.toml):\d+:(?= )|^! (?:policy|settings):|the external lease store \S++(?! {_STORE_VERBS})"
)
# After each of these, arguments or output follow, unless the sentence points to the file that has them.
_COMMANDS = re.compile(
    rf"step \d+ of \d+(?: failed:|[,:]) {_STEP}|(?:it cannot be prepared|could not be taken back|by hand): {_STEP}"
    rf"|rule \S+, \S+ is (?:mounted|gone): {_STEP}|no session with \S+ at \S+| fails:"
    r"|is not fenced|cannot be fenced|it was to be switched off"
)
# The agent's name stands before its verb. It may have held arguments, unless it is the plain name of an agent.
_AGENTS = re.compile(r"^(enforcerd: )?.*(?<!\S)(?!fence_\w+ )\S+(?= is (?:to switch|switching) \S+ off)")
_URL = re.compile(r"//(?:.*@|.*…)")  # a password may hold spaces, and a long source is cut short
_WORD = re.compile(r"(?<![^\s=])[^\s=:]*:\S*")  # with a colon, as a source has it
_DATED = re.compile(r"\d{4}-\S+ |\s")
_JOURNAL = re.compile(r"(\S+ \S+ (\S+?)(?:\[\d+\])?: )(.*)")
# The steps, the commands of rules and an external store may write to the journal under the name of the daemon.
_OUR_LINE = re.compile(r'enforcer(?:d|-keeper|-revoker)?: |Traceback \(| *File "[^"]*", line \d+, in \S+$')
_OTHER_WRITERS = ("systemd", "enforcer-prepare", "enforcer-zfs-import", "enforcer-before-pacemaker")


def publishable(part: str, text: str) -> str:
    """Return what may be sent of the output of one part. A line of JSON stays JSON."""
    line = _journal_line if part == "journal" else _redact_line
    return "\n".join(map(line, text.split("\n")))


def _journal_line(line: str) -> str:
    """Keep the lines that our own programs, systemd and journalctl have written."""
    if not _DATED.match(line):
        return _redact_text(line)
    if not (found := _JOURNAL.fullmatch(line)):
        return LEFT_OUT
    head, writer, message = found.groups()
    return head + (_redact_text(message) if writer in _OTHER_WRITERS or _OUR_LINE.match(message) else LEFT_OUT)


def _redact_line(line: str) -> str:
    if not line.startswith("{"):
        return _redact_text(line)
    try:
        return json.dumps(_redact_value("", json.loads(line)))
    except (ValueError, RecursionError):
        return LEFT_OUT


def _redact_value(key: str, value: object) -> object:
    if isinstance(value, dict):
        if key in ("errors", "warnings"):
            return {"file": value.get("file"), "line": value.get("line"), "message": LEFT_OUT}
        return {name: _redact_value(name, inner) for name, inner in value.items()}
    if isinstance(value, list):
        if key in ("command", "restart") and len(value) > 1:
            return [_redact_value(key, value[0]), LEFT_OUT]
        return [_redact_value(key, inner) for inner in value]
    if not isinstance(value, str):
        return value
    if key in ("command", "restart", "steps"):
        return only_program(value)
    return without_login(value) if key == "source_path" else _redact_text(value)


def _redact_text(text: str) -> str:
    if found := _QUOTES.search(text):
        text = f"{text[: found.end()]} {LEFT_OUT}"
    text = _AGENTS.sub(rf"\1{LEFT_OUT}", text)
    if POINTER not in text and (found := _COMMANDS.search(text)) and text[found.end() :].strip():
        text = f"{text[: found.end()]} {LEFT_OUT}"
    text = _URL.sub(lambda url: f"//{LEFT_OUT}{url[0][-1]}", text)
    return _WORD.sub(lambda word: without_login(word[0]), text)
