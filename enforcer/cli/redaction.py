# SPDX-License-Identifier: GPL-2.0-or-later
"""Remove passwords and keys from a text that leaves the machine.

This is the second check, after ``report_parts``.

It knows three kinds: the secrets that settings and policy hold, the arguments of their commands, and whatever has the
form of a secret. Any argument may be a password, so all of them go.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping

from enforcer.util.redact import LEFT_OUT

_COMMAND_KEYS = ("command", "restart", "run", "undo", "done", "on_mounted", "on_gone")
_NAME = r"(?:pass(?:word|wd|phrase)?|secret|token|community|credentials?|(?:api|access|private|secret|auth)[_-]?key)"
_SECRET_KEY = re.compile(
    r"(?!.*[_-](script|file)$).*(pass|secret|token|community|credential|.key$|_kg$)", re.IGNORECASE
)
_VALUE = r"""(?:"[^"\n]*"|'[^'\n]*'|(?:[^\s,]|,,)+)"""  # CIFS doubles a comma in a password
_SECRET_PATTERNS = (
    re.compile(rf"({_NAME}2?\s?=\s?|-{_NAME} |\b(?:Bearer|Basic) (?=\S{{12}})){_VALUE}", re.IGNORECASE),
    re.compile(rf"(\buser(?:name)?=[^\s,%]*%){_VALUE}"),  # CIFS
    re.compile(r"(//[^\s/:@]*:)\S*(?=@)"),  # in a URL, or in the source of a network mount
    re.compile(r"(-----BEGIN [A-Z ]*PRIVATE KEY-----).*?(?:(?=-----END)|\Z)", re.DOTALL),
)


class Redactor:
    """Removes secrets from a program's output.

    It is made from the TOML of settings and policy files, and the content of the files that hold ``secrets``.
    """

    def __init__(self, documents: Iterable[Mapping[str, object]], secrets: Iterable[str] = ()) -> None:
        found = set(secrets)
        self._commands: list[list[str]] = []
        for key, value in (each for document in documents for each in _entries(document)):
            if key in _COMMAND_KEYS and isinstance(value, list | str):
                words = [*map(str, value)] if isinstance(value, list) else [value]
                words = words[0].split() if len(words) == 1 else words  # written as for a shell, by mistake
                self._commands += [words] if len(words) > 1 else []
            elif _SECRET_KEY.match(key) and isinstance(value, str | int):  # an option of a fence agent
                found.add(str(value))
        self._commands.sort(key=lambda command: -len(shlex.join(command)))
        self._secrets = sorted(filter(None, found), key=lambda secret: -len(secret))

    def redact(self, text: str) -> str:
        """Redact what a program has printed. A line of JSON stays JSON."""
        lines = (self._redact_line(line) for line in _SECRET_PATTERNS[-1].sub(rf"\1{LEFT_OUT}", text).split("\n"))
        return "\n".join(lines)

    def _redact_line(self, line: str) -> str:
        try:
            return json.dumps(self._redact_value(json.loads(line))) if line.startswith("{") else self._redact_text(line)
        except (ValueError, RecursionError):
            return self._redact_text(line)

    def _redact_value(self, value: object) -> object:
        if isinstance(value, dict):
            return {key: self._redact_value(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [value[0], LEFT_OUT] if value in self._commands else [*map(self._redact_value, value)]
        return self._redact_text(value) if isinstance(value, str) else value

    def _redact_text(self, text: str) -> str:
        for command in self._commands:
            for written in (shlex.join(command), " ".join(command)):
                text = text.replace(written, f"{command[0]} {LEFT_OUT}")
        for program in {command[0] for command in self._commands}:
            # The command was cut short, filled in or changed since, so its end is unknown.
            text = re.sub(rf"(?<![\w-])({re.escape(program)}'?\s)(?!{re.escape(LEFT_OUT)}).*", rf"\1{LEFT_OUT}", text)
        for form in _SECRET_PATTERNS:
            text = form.sub(rf"\1{LEFT_OUT}", text)
        for secret in self._secrets:
            text = text.replace(secret, LEFT_OUT)
        return text


def _entries(value: object) -> Iterator[tuple[str, object]]:
    """Yield every key of a TOML document with its value."""
    if isinstance(value, list):
        for inner in value:
            yield from _entries(inner)
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield key, inner
            yield from _entries(inner)
