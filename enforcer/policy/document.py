# SPDX-License-Identifier: GPL-2.0-or-later
"""A parsed TOML file, with the line of each key and all problems found in it.

tomllib (Python 3.11) reports the line of a syntax error only; a wrong value must be found by hand in a file of two
hundred lines. So the text is walked a second time by a scanner that knows just enough of TOML 1.0
(https://toml.io/en/v1.0.0) to say where each key stands. It runs only on text that tomllib took; where the two should
ever differ, the line falls back to that of the nearest enclosing table, and no value is affected.

Problems are collected, never raised one by one: a policy that is fixed by five reloads is a policy that is not in force
for five reloads.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
import tomllib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from shlex import quote

from enforcer.util import pasted
from enforcer.util.errors import BadConfiguration

MAX_BYTES = 1 << 20  # a policy of a mebibyte was not written by a person
MAX_KEY_PARTS = 32  # the memory that tomllib needs for a dotted key grows with the square of its parts
_SAVE_AS_UTF8 = "Save it as UTF-8 in your editor"
NULL_DEVICE = (1, 3)  # Documentation/admin-guide/devices.txt

KeyPath = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem in a file: its location, message and remedy. Both texts lack the full stop."""

    file: str
    line: int  # 1-based; 0 is the file as a whole
    message: str
    remedy: str = ""

    def __str__(self) -> str:
        where = f"{self.file}:{self.line}" if self.line else self.file
        description = f"{where}: {self.message}." + (f" {self.remedy}." if self.remedy else "")
        return description.replace("\n", "\\x0a")  # one line, also if it quotes several

    def for_journal(self) -> str:
        """Format the problem without quoting a private file, because the journal has other readers.

        A daemon that was started by hand shows it all.
        """
        if "JOURNAL_STREAM" not in os.environ or not self.line or _is_world_readable(self.file):  # systemd.exec(5)
            return str(self)
        remedy = "As root, run enforcer config check and enforcer policy check"
        return str(Problem(self.file, self.line, "something is wrong here, and the file is private", remedy))


def _is_world_readable(file: str) -> bool:
    from pathlib import Path

    try:
        path = Path(file).resolve()
        return bool(path.stat().st_mode & stat.S_IROTH) and all(up.stat().st_mode & stat.S_IXOTH for up in path.parents)
    except OSError:
        return False


class LocatedErrors(BadConfiguration):
    """Every problem of a set of files at once; ``str()`` is one line for each of them."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(map(str, self.problems)), hint="Correct these lines, then try again.")

    def for_journal(self) -> str:
        """Return one line for each problem, without quotes of private files."""
        return "\n".join(dict.fromkeys(problem.for_journal() for problem in self.problems))


@dataclass(slots=True)
class Document:
    """The data of one file, the line of each key, and a list that problems are added to."""

    file: str
    data: dict[str, object]
    lines: dict[KeyPath, int]
    problems: list[Problem] = field(default_factory=list)
    bad_keys: set[KeyPath] = field(default_factory=set)  # keys that have a problem: nothing may be concluded from them

    def line(self, path: KeyPath) -> int:
        """Return the line of ``path``, or of the nearest enclosing key that has one; 1 at worst."""
        while path:
            if path in self.lines:
                return self.lines[path]
            path = path[:-1]
        return 1

    def problem(self, path: KeyPath, message: str, remedy: str = "") -> None:
        """Record a problem at the line of ``path``."""
        self.bad_keys.add(path)
        if odd := pasted.find_first("".join(map(str, path[-1:])) + _text_at(self.data, path)):
            message += f"; it has {pasted.describe_character(odd)}"
            fix = pasted.remedy(odd)
            remedy = f"{remedy}; or {fix}" if remedy and odd.isprintable() else fix.capitalize()
        self.problems.append(Problem(self.file, self.line(path), message, remedy))


def pasted_value_warnings(
    document: Document, *, ascii_only: Collection[str], cleaned: Collection[str]
) -> Iterator[Problem]:
    """Warn of the characters that silently change a valid value.

    None can be meant in the sections ``ascii_only``. The readers of the keys ``cleaned`` drop them.
    """
    for path, line in document.lines.items():
        if (*path, 0) in document.lines or any(key in cleaned for key in path):  # a list's items come by themselves
            continue
        text = _text_at(document.data, path)
        if odd := pasted.find_first(text) if path[0] in ascii_only else pasted.find_stray(text):
            what = f"a value in [{path[0]}] has {pasted.describe_character(odd)}"
            yield Problem(document.file, line, what, f"Unless that is meant, {pasted.remedy(odd)}")


def _text_at(value: object, path: KeyPath) -> str:
    """Return the string at ``path``, or the joined strings of the list there.

    One string can stand for a list.
    """
    for key in path:
        if isinstance(value, dict):
            value = value.get(key)
        elif isinstance(value, list) and isinstance(key, int) and key < len(value):
            value = value[key]
    return "".join(each for each in (value if isinstance(value, list) else [value]) if isinstance(each, str))


def read_bytes(file: str, problems: list[Problem], *, euid: int | None = None) -> bytes | None:
    """Read a file; b"" for an empty file and for a link to /dev/null.

    Returns None, with the problem noted, for whatever cannot or must not be read. ``euid`` is the effective user whose
    view counts (default: ours): for root a file that anybody may write is no policy.
    """
    euid = os.geteuid() if euid is None else euid
    try:
        # O_NONBLOCK: a fifo put in the directory must not hold up a reload for ever.
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else str(error)
        problems.append(Problem(file, 0, f"cannot be opened: {why}", "Check that it exists and is readable"))
        return None
    try:
        status = os.fstat(fd)
        if stat.S_ISCHR(status.st_mode) and (os.major(status.st_rdev), os.minor(status.st_rdev)) == NULL_DEVICE:
            return b""
        if not stat.S_ISREG(status.st_mode):
            kind = "a directory" if stat.S_ISDIR(status.st_mode) else "not a regular file"
            problems.append(Problem(file, 0, f"is {kind}", "Remove it, or put a TOML file in its place"))
            return None
        if euid == 0 and status.st_mode & stat.S_IWOTH:
            problems.append(Problem(file, 0, "can be written by everybody", f"Run: chmod o-w {quote(str(file))}"))
            return None
        if status.st_size > MAX_BYTES:
            problems.append(Problem(file, 0, f"is larger than {MAX_BYTES >> 20} MiB", "Split it into several files"))
            return None
        with os.fdopen(os.dup(fd), "rb") as stream:
            content = stream.read(MAX_BYTES + 1)
    except OSError as error:
        problems.append(Problem(file, 0, f"cannot be read: {error.strerror}", "Check the file and its storage"))
        return None
    finally:
        os.close(fd)
    if len(content) > MAX_BYTES:
        problems.append(Problem(file, 0, f"is larger than {MAX_BYTES >> 20} MiB", "Split it into several files"))
        return None
    return content


def parse_bytes(content: bytes, file: str) -> Document:
    """Parse ``content``. A document that cannot be parsed comes back empty, with its problem noted."""
    document = Document(file, {}, {})
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in content[:2]:
        document.problems.append(Problem(file, 1, "is UTF-16, not UTF-8", _SAVE_AS_UTF8))
        return document
    try:
        text = content.decode("utf-8-sig")  # editors of Windows begin a file with a byte-order mark
    except UnicodeDecodeError as error:  # its offsets count from after the mark
        line = error.object.count(b"\n", 0, error.start) + 1
        odd = pasted.find_first(error.object[error.start : error.start + 1].decode("cp1252", "ignore"))
        description = (
            f"is not UTF-8: it seems to have {pasted.describe_character(odd)} in an encoding of Windows"
            if odd
            else "is not UTF-8"
        )
        document.problems.append(Problem(file, line, description, _SAVE_AS_UTF8))
        return document
    text = text.replace("\r\n", "\n")
    if line := _line_of_long_key(text):
        message = f"has a key of more than {MAX_KEY_PARTS} dotted parts"
        document.problems.append(Problem(file, line, message, "If the dots are part of a name, put it in quotes"))
        return document
    try:
        document.data = tomllib.loads(text)
        document.lines = _Scanner(text).scan()
    except RecursionError:
        document.data = {}
        document.problems.append(Problem(file, 1, "is nested too deeply", "Four levels are enough for everything"))
    except ValueError as error:  # TOMLDecodeError, and ValueError itself for integers of thousands of digits
        message, line = _syntax_error(str(error), text)
        problem = Problem(file, line, f"is not TOML: {message}", "See https://toml.io")
        document.problems.append(problem if text.isascii() else _with_pasted(problem, text))
    return document


def _line_of_long_key(text: str) -> int:
    """Return the line of the first key with too many parts, or 0. The text need not be valid."""
    if all(line.count(".") < MAX_KEY_PARTS for line in text.split("\n")):
        return 0
    # A string matches without its closing quotes too, or each further quote would be a new search to its end.
    part = r"""(?>[A-Za-z0-9_-]+|"(?:[^\\"\n]|\\.)*"?|'[^'\n]*'?)"""
    skipped = rf"#[^\n]*|{_MULTI_BASIC.pattern}|{_MULTI_LITERAL.pattern}|\"{{3}}.*|'{{3}}.*"
    further = rf"[ \t]*+\.[ \t]*+{part}"
    tokens = re.finditer(rf"{skipped}|{part}(?:{further}){{0,{MAX_KEY_PARTS - 1}}}+({further})?", text, re.DOTALL)
    return next((text.count("\n", 0, token.start()) + 1 for token in tokens if token[1]), 0)


def byte_order_mark(text: str) -> str:
    """Return the mark that a file's text begins with, or "". An edit of the file keeps it."""
    return "\ufeff" if text.startswith("\ufeff") else ""


def _with_pasted(problem: Problem, text: str) -> Problem:
    """Name the pasted character that has caused a syntax error, if one has. Comments and strings may have any."""
    strings = "|".join(each.pattern for each in (_MULTI_BASIC, _MULTI_LITERAL, _BASIC, _LITERAL))
    lines = text.split("\n")[: problem.line]
    end = sum(map(len, lines)) + len(lines)
    for token in re.finditer(rf"""#[^\n]*|{strings}|({pasted.ANY}|["'])""", text, re.DOTALL):
        if token.start() >= end:
            break
        if not token[1]:
            continue
        line = text.count("\n", 0, token.start()) + 1
        odd, column = token[1], token.start() - text.rfind("\n", 0, token.start())
        if odd.isascii():  # a string is not closed
            if not (quotes := [*re.finditer(f"[{pasted.QUOTES}]", lines[line - 1])]):
                break
            odd, column = quotes[-1][0], quotes[-1].end()
        description = f"is not TOML: column {column} has {pasted.describe_character(odd)}"
        return Problem(problem.file, line, description, pasted.remedy(odd).capitalize())
    return problem


def _syntax_error(message: str, text: str) -> tuple[str, int]:
    """Split tomllib's ``Invalid value (at line 3, column 5)`` into the sentence and the line."""
    found = re.search(r"\s*\(at line (\d+), column (\d+)\)$", message)
    if found:
        return f"{message[: found.start()]}, column {found[2]}", int(found[1])
    if message.endswith("(at end of document)"):
        last = text.removesuffix("\n").count("\n") + 1
        return message.removesuffix(" (at end of document)") + " at the end of the file", last
    return message, 1


class _UnknownSyntax(Exception):
    """The scanner met syntax that it does not know. What it found so far stays valid."""


class _Scanner:
    """Walks valid TOML and notes the line of every header, key and array element."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0
        self.line_no = 1
        self.counted = 0  # up to where newlines are in line_no
        self.lines: dict[KeyPath, int] = {}
        self.array_tables: dict[KeyPath, int] = {}  # path of [[x]] -> index of the newest element

    def scan(self) -> dict[KeyPath, int]:
        table: KeyPath = ()
        try:
            while self.skip_blank():
                if self.peek("["):
                    table = self.header()
                else:
                    self.pair(table)
        except _UnknownSyntax:
            pass
        return self.lines

    def peek(self, what: str) -> bool:
        return self.text.startswith(what, self.at)

    def line(self) -> int:
        self.line_no += self.text.count("\n", self.counted, self.at)
        self.counted = self.at
        return self.line_no

    def skip_blank(self) -> bool:
        """Go over white space, newlines and comments; False at the end of the text."""
        found = _BLANK.match(self.text, self.at)
        self.at = found.end() if found else self.at
        return self.at < len(self.text)

    def expect(self, what: str) -> None:
        self.skip_blank()
        if not self.peek(what):
            raise _UnknownSyntax
        self.at += len(what)

    def note(self, path: KeyPath, line: int) -> None:
        if len(path) > MAX_KEY_PARTS:  # through nested tables; no valid file has that, and each level copies the path
            raise _UnknownSyntax
        self.lines.setdefault(path, line)

    def header(self) -> KeyPath:
        line = self.line()
        array = self.peek("[[")
        self.expect("[[" if array else "[")
        keys = self.key()
        self.expect("]]" if array else "]")
        path: KeyPath = ()
        for position, key in enumerate(keys):
            path = (*path, key)
            if array and position == len(keys) - 1:
                self.array_tables[path] = self.array_tables.get(path, -1) + 1
            self.note(path, line)
            if path in self.array_tables:
                path = (*path, self.array_tables[path])
        self.note(path, line)
        return path

    def key(self) -> list[str]:
        """Parse one key, bare, quoted or dotted, into its parts."""
        parts: list[str] = []
        while True:
            self.skip_blank()
            if self.peek('"') or self.peek("'"):
                start = self.at
                self.string()
                quoted = self.text[start : self.at]
                parts.append(str(tomllib.loads("k = " + quoted)["k"]))
            else:
                found = _BARE_KEY.match(self.text, self.at)
                if not found:
                    raise _UnknownSyntax
                parts.append(found[0])
                self.at = found.end()
            self.skip_blank()
            if not self.peek("."):
                return parts
            self.at += 1

    def pair(self, table: KeyPath) -> None:
        line = self.line()
        path = table
        for part in self.key():
            path = (*path, part)
            self.note(path, line)
        self.expect("=")
        self.value(path)

    def value(self, path: KeyPath) -> None:
        self.skip_blank()
        if self.peek("["):
            self.at += 1
            index = 0
            while self.skip_blank() and not self.peek("]"):
                self.note((*path, index), self.line())
                self.value((*path, index))
                index += 1
                self.skip_blank()
                if self.peek(","):
                    self.at += 1
            self.expect("]")
        elif self.peek("{"):
            self.at += 1
            while self.skip_blank() and not self.peek("}"):
                self.pair(path)
                self.skip_blank()
                if self.peek(","):
                    self.at += 1
            self.expect("}")
        elif self.peek('"') or self.peek("'"):
            self.string()
        else:
            found = _SCALAR.match(self.text, self.at)
            if not found:
                raise _UnknownSyntax
            self.at = found.end()

    def string(self) -> None:
        for pattern in (_MULTI_BASIC, _MULTI_LITERAL, _BASIC, _LITERAL):
            found = pattern.match(self.text, self.at)
            if found:
                self.at = found.end()
                return
        raise _UnknownSyntax


_BLANK = re.compile(r"(?:[ \t\n]+|#[^\n]*)*")
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_SCALAR = re.compile(r"[^\s,\]}#][^\n,\]}#]*")
_MULTI_BASIC = re.compile(r'"""(?:[^\\"]|\\.|"(?!""))*"{3,5}', re.DOTALL)
_MULTI_LITERAL = re.compile(r"'''(?:[^']|'(?!''))*'{3,5}", re.DOTALL)
_BASIC = re.compile(r'"(?:[^\\"\n]|\\.)*"')
_LITERAL = re.compile(r"'[^'\n]*'")
