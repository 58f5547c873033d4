# SPDX-License-Identifier: GPL-2.0-or-later
"""Read typed values from a TOML table, and record a located problem for each invalid one.

Each getter returns the default when the value is missing or wrong, so that the reader goes on and finds the next
error; the caller never uses the result of a document that has problems. A key that nobody declared is an error: a
misspelt ``fstypes`` that is silently ignored makes a rule wider than its author thinks.
"""

from __future__ import annotations

import errno
import math
import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import TypeVar

from enforcer.policy.document import Document, KeyPath
from enforcer.policy.words import spelling

E = TypeVar("E", bound=StrEnum)

_DURATION = re.compile(r"(\d{1,9}(?:\.\d{1,9})?)(ms|s|min)", re.ASCII)
_UNITS = {"ms": 0.001, "s": 1.0, "min": 60.0}

# Errnos that tell the caller something else than "no": what they would do instead of failing.
MISLEADING_ERRNOS = {
    "EINTR": "callers take it for a signal and try again at once",
    "EAGAIN": "it is kept for work that goes on in the background",
    "ENOSYS": "mount(8) takes it for an old kernel and tries another system call",
}


def suggest(word: str, known: Iterable[str]) -> str:
    """Return the remedy for an unknown word: the nearest known one, or all of them."""
    from difflib import get_close_matches  # needed only when something is wrong already

    names = sorted(known)
    near = get_close_matches(word, names, n=1, cutoff=0.6)
    return f'Did you mean "{near[0]}"' if near else "Known here: " + ", ".join(names)


def _suggest_errno(word: str) -> str:
    """Suggest an errno that suits a refusal.

    Only those are offered, because names of errnos are so alike that one is near to any word.
    """
    if word.upper() in errno.errorcode.values() and word.upper() not in MISLEADING_ERRNOS:
        return f'Did you mean "{word.upper()}"'
    near = suggest(word.upper(), ("EBUSY", "EPERM", "EACCES"))
    return near if near.startswith("Did") else "Use EBUSY, EPERM, EACCES or another name from errno(3)"


def parse_duration(text: str) -> float:
    """Parse ``500ms``, ``20s``, ``1.5s`` or ``2min`` into seconds. Raises ValueError."""
    found = _DURATION.fullmatch(text)
    if not found:
        raise ValueError(f'"{text}" is not a duration')
    return float(found[1]) * _UNITS[found[2]]


def show_duration(seconds: float) -> str:
    """Format seconds in the shortest form that ``parse_duration`` reads: ``0.5`` -> ``500ms``."""
    if not math.isfinite(seconds) or seconds < 0:
        raise ValueError(f"{seconds} is not a duration")
    if 0 < seconds < 1:
        return f"{seconds * 1000:g}ms"
    return f"{seconds:g}s"


def errno_number(name: str) -> int:
    """Return the number of an errno by its name. Raises KeyError."""
    return {text: number for number, text in errno.errorcode.items()}[name]


def errno_name(number: int) -> str:
    """Return the name of an errno, or its number if it has none."""
    return errno.errorcode.get(number, str(number))


_TYPE_NAMES: tuple[tuple[type, str], ...] = (
    (bool, "a boolean"),
    (str, "a string"),
    (int, "a number"),
    (float, "a number"),
    (list, "a list"),
    (dict, "a table"),
)


def _type_name(value: object) -> str:
    return next((name for kind, name in _TYPE_NAMES if isinstance(value, kind)), "a date or time")


class TomlTable:
    """One table of a document. ``known`` are its keys, ``later`` those of a later version."""

    def __init__(
        self,
        document: Document,
        path: KeyPath,
        data: Mapping[str, object],
        known: Iterable[str],
        later: Mapping[str, str] | None = None,
    ) -> None:
        self.document = document
        self.path = path
        self.data = data
        self.known = frozenset(known)
        for key in data:
            if later and key in later:
                self.problem(key, f'"{key}" is not supported by this version', later[key])
            elif key not in self.known:
                self.problem(key, f'unknown key "{key}"', suggest(key, self.known))

    def problem(self, key: str | int | tuple[str | int, ...], message: str, remedy: str = "") -> None:
        """Record a problem at ``key`` of this table, or at a path below it."""
        below = key if isinstance(key, tuple) else (key,)
        self.document.problem((*self.path, *below), message, remedy)

    @property
    def line(self) -> int:
        """The line of the table's header."""
        return self.document.line(self.path)

    def has(self, key: str) -> bool:
        """Return True if the file sets ``key``."""
        if key not in self.known:
            raise LookupError(f"{key} is read but not declared")  # our error, not the file's
        return key in self.data

    def _wrong_type(self, key: str | tuple[str | int, ...], value: object, wanted: str) -> None:
        name = key if isinstance(key, str) else key[0]
        self.problem(key, f'"{name}" must be {wanted}, not {_type_name(value)}', f"Write {wanted}")

    def string(self, key: str, default: str = "") -> str:
        """Read a string."""
        if not self.has(key):
            return default
        value = self.data[key]
        if not isinstance(value, str):
            self._wrong_type(key, value, "a string")
            return default
        return value

    def has_value(self, key: str, empty: object) -> bool:
        """Return True if the file sets the key to another value than ``empty``, which counts as unset."""
        return self.has(key) and self.data[key] != empty

    def strings(self, key: str, default: tuple[str, ...] = (), *, one: bool = True) -> tuple[str, ...]:
        """Read a non-empty list of strings. With ``one``, a single string stands for a list of it."""
        if not self.has(key):
            return default
        value = self.data[key]
        if one and isinstance(value, str):
            return (value,)
        if not isinstance(value, list):
            self._wrong_type(key, value, "a string or a list of strings" if one else "a list of strings")
            return default
        if not value:
            self.problem(key, f'"{key}" is empty', "Name at least one, or leave the key out")
            return default
        good: list[str] = []
        for index, item in enumerate(value):
            if isinstance(item, str):
                good.append(item)
            else:
                self._wrong_type((key, index), item, "a list of strings")
        return tuple(good)

    def any_strings(self, key: str) -> tuple[str, ...]:
        """Read a string or a list of strings, which may be empty.

        It is not for conditions: without any, all would match.
        """
        return self.strings(key) if self.has_value(key, []) else ()

    def boolean(self, key: str) -> bool | None:
        """Read a boolean; None if the key is not set."""
        if not self.has(key):
            return None
        value = self.data[key]
        if not isinstance(value, bool):
            self._wrong_type(key, value, "true or false")
            return None
        return value

    def choice(self, key: str, choices: type[E], default: E, remedies: Mapping[str, str] | None = None) -> E:
        """Read one value of an enumeration. ``remedies`` has advice for common wrong values."""
        if not self.has(key):
            return default
        value = self.data[key]
        words = [spelling(word) for word in choices]
        if not isinstance(value, str):
            self._wrong_type(key, value, "one of " + ", ".join(words))
        else:
            try:
                return choices(value)  # an older spelling, too
            except ValueError:
                remedy = (remedies or {}).get(value) or suggest(value, words)
                self.problem(key, f'"{key}" cannot be "{value}"', remedy)
        return default

    def duration(self, key: str, default: float, *, minimum: float = 0.0, maximum: float) -> float:
        """Read a duration in seconds, between ``minimum`` and ``maximum``."""
        if not self.has(key):
            return default
        value = self.data[key]
        if not isinstance(value, str):
            remedy = f'Write "{value if type(value) in (int, float) else 20}s"'
            self.problem(key, f'"{key}" must be a duration with its unit, not {_type_name(value)}', remedy)
            return default
        try:
            seconds = parse_duration(value)
        except ValueError as error:
            self.problem(key, str(error), 'Write a number and ms, s or min: "500ms", "20s", "2min"')
            return default
        if not minimum <= seconds <= maximum:
            span = f"{show_duration(minimum)} to {show_duration(maximum)}"
            self.problem(key, f'"{key}" is {value}, outside of {span}', f"Choose from {span}")
            return default
        return seconds

    def errno(self, key: str, default: int) -> int:
        """Read an errno by its name (errno(3))."""
        if not self.has(key):
            return default
        value = self.data[key]
        if not isinstance(value, str):
            self._wrong_type(key, value, 'the name of an errno, as "EBUSY"')
            return default
        if value in MISLEADING_ERRNOS:
            self.problem(key, f"{value} cannot be a refusal: {MISLEADING_ERRNOS[value]}", "Use EBUSY, EPERM or EACCES")
            return default
        try:
            return errno_number(value)
        except KeyError:
            self.problem(key, f'"{value}" is not the name of an errno', _suggest_errno(value))
            return default

    def table(self, key: str, known: Iterable[str], later: Mapping[str, str] | None = None) -> TomlTable:
        """Read a table below this one; an empty one if the key is not set."""
        data: dict[str, object] = {}
        if self.has(key):
            value = self.data[key]
            if isinstance(value, dict):
                data = value
            else:
                self._wrong_type(key, value, "a table")
        return TomlTable(self.document, (*self.path, key), data, known, later)
