# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses fstab(5). It is part of the generator's early copy (see ``boot/generator/generator.py``).

mount(8) and systemd split a line alike, but differ in escapes and in the lines that they skip. ``parse`` follows
mount(8) (mnt_parse_table_line in libmount), and ``parse_as_systemd`` follows getmntent(3).
Names are decoded as file names are, so ``os.fsencode`` gives their bytes back.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from enforcer.linux.mountinfo import unescape

FILE = Path("/etc/fstab")
TAGS = ("UUID", "LABEL", "PARTUUID", "PARTLABEL", "ID")

_FIELD = re.compile(r"[^ \t]+")
_NUMBER = re.compile(r"[+-]?[0-9]+")
_GETMNTENT_ESCAPES = {"\\040": " ", "\\011": "\t", "\\012": "\n", "\\134": "\\", "\\\\": "\\"}
_OPTION = re.compile(r'(?:"[^"]*"?|[^,"])+')  # a comma between quotes belongs to the value
_NOT_IN_LINKS = re.compile(r"[^A-Za-z0-9#+\-.:=@_\x80-\ud7ff\ue000-\U0010ffff]")  # blkid_encode_string


class FstabEntry(NamedTuple):
    """One line that mount(8) accepts. Its fields are unescaped."""

    line: int
    source: str
    target: str
    fstype: str  # may be "auto", or a list with commas
    options: str = ""
    freq: int = 0
    passno: int = 0

    @property
    def path(self) -> str:
        """The source as a path: udev's link for a tag, and else the source itself."""
        return link(self.source) or self.source

    @property
    def mount_point(self) -> str:
        """The target without doubled or trailing slashes. Links are not followed."""
        return os.path.normpath(re.sub("^/+", "/", self.target))

    @property
    def is_swap(self) -> bool:
        return self.fstype == "swap"

    @property
    def is_bind(self) -> bool:
        """True if the source is a path in the tree, so that no filesystem is opened."""
        return any(self.values(name) for name in ("bind", "rbind", "move"))

    def values(self, name: str) -> list[str]:
        """Return the value of each option of this name, without quotes; "" if it has no value."""
        pairs = (option.partition("=") for option in _OPTION.findall(self.options))
        return [re.sub(r'(?s)\A"(.*)"\Z', r"\1", value) for key, _, value in pairs if key == name]


class BadLine(NamedTuple):
    """A line that mount(8) skips. ``str()`` names file, line and remedy."""

    file: str
    line: int
    why: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: mount ignores this line: {self.why}"


class Fstab(NamedTuple):
    """A whole file, in its order."""

    entries: tuple[FstabEntry, ...]
    bad_lines: tuple[BadLine, ...]

    def find(self, name: str) -> FstabEntry | None:
        """Return the entry that ``mount NAME`` takes.

        It is the first with this mount point, or else with this source.

        Links are followed only if no entry has the name as it is typed, since a dead server makes that hang.
        """
        entries = [each for each in self.entries if not each.is_swap]
        for resolve in (os.path.normpath, os.path.realpath):
            wanted = resolve(link(name) or name)
            by_target = (each for each in entries if resolve(each.target) == wanted)
            by_source = (each for each in entries if resolve(each.path) == wanted)
            if found := next(by_target, None) or next(by_source, None):
                return found
        return None


def read(path: Path | None = None) -> Fstab:
    """Read a file; without ``path`` the one that mount(8) would read. Raises OSError."""
    path = path or Path(os.environ.get("LIBMOUNT_FSTAB") or FILE)
    return parse(path.read_bytes(), str(path))


def parse(data: bytes, file: str = str(FILE)) -> Fstab:
    """Parse the content of a file. A bad line does not hide the others."""
    entries, bad_lines = [], []
    for number, fields, has_zero_byte in _rows(data):
        if has_zero_byte:
            bad_lines.append(BadLine(file, number, "it holds a zero byte; remove that"))
        elif not fields:
            continue
        elif len(fields) < 3:
            bad_lines.append(BadLine(file, number, "write at least a source, a mount point and a type"))
        elif not all(map(_NUMBER.fullmatch, fields[4:6])):
            why = r"the fifth and sixth field must be numbers; write a space in a name as \040"
            bad_lines.append(BadLine(file, number, why))
        else:
            source, target, fstype, options, *_ = (*map(_text, fields[:4]), "")
            entries.append(FstabEntry(number, source, target, fstype, options, *map(_number, fields[4:6])))
    return Fstab(tuple(entries), tuple(bad_lines))


def parse_as_systemd(data: bytes) -> Iterator[tuple[int, tuple[str, ...], list[str]]]:
    """Yield the number of each line that systemd accepts, its fields as written, and six unescaped fields."""
    for number, fields, _ in _rows(data):
        if len(fields) >= 2:
            yield number, fields, [_text_of_getmntent(field) for field in (*fields, "", "", "", "")[:6]]


def split_fields(line: str) -> tuple[str, ...]:
    """Split one line into its fields, as they are written."""
    return tuple(_FIELD.findall(line.removesuffix("\r")))


def _rows(data: bytes) -> Iterator[tuple[int, tuple[str, ...], bool]]:
    """Yield each line's number, its fields up to a zero byte, and whether it has one.

    A comment has no fields.
    """
    for number, line in enumerate(os.fsdecode(data).split("\n"), 1):
        text, zero_byte, _ = line.partition("\0")
        fields = split_fields(text)
        yield number, () if fields and fields[0].startswith("#") else fields, bool(zero_byte)


def tag(source: str) -> tuple[str, str] | None:
    """Return the name and value of a source such as ``LABEL="my disk"``, or None.

    It follows blkid_parse_tag_string.
    """
    name, _, value = source.partition("=")
    if value.startswith(('"', "'")):
        value = value[1:].rpartition(value[0])[0]
    return (name, value) if value and name in TAGS else None


def link(source: str) -> str | None:
    """Return the link that udev makes for a tag, or None if ``source`` is no tag."""
    return tag_link(*found) if (found := tag(source)) else None


def tag_link(name: str, value: str) -> str:
    """Return the link that udev makes for a tag's name and its unquoted value."""
    encoded = _NOT_IN_LINKS.sub(lambda match: f"\\x{ord(match[0]) & 0xFF:02x}", value)
    return f"/dev/disk/by-{name.lower()}/{encoded}"


def _text(field: str) -> str:
    return os.fsdecode(unescape(os.fsencode(field)).partition(b"\0")[0])  # \000 ends a string of C


def _text_of_getmntent(field: str) -> str:
    return re.sub(r"\\(040|011|012|134|\\)", lambda match: _GETMNTENT_ESCAPES[match[0]], field)


def _number(field: str) -> int:
    return int(field[:20])  # int() refuses thousands of digits
