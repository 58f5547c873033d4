# SPDX-License-Identifier: GPL-2.0-or-later
"""Parse the LVM storages in the storage.cfg of Proxmox VE.

A section begins with ``TYPE: NAME`` and ends at an empty line. Its properties are indented, one on a line. A comment
takes a whole line. Unlike Proxmox, we also accept a byte order mark, CRLF, and a header with no empty line before it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

FILE = "/etc/pve/storage.cfg"

_HEADER = re.compile(r"([^\s:]+):\s*(\S+)\s*")
_GROUP = re.compile(r"[\w+.][\w+.-]*", re.A)  # lvm(8), "valid names"
_FLAGS = ("shared", "disable")


@dataclass(frozen=True, slots=True)
class SharedLvmStorage:
    """A storage of type ``lvm`` that is shared and enabled."""

    line: int
    name: str
    group: str


@dataclass(frozen=True, slots=True)
class SkippedStorage:
    """An LVM storage that gets no rule, or a line that belongs to no storage."""

    line: int
    why: str


@dataclass(slots=True)
class _Section:
    line: int
    kind: str
    name: str
    body: list[tuple[int, str]] = field(default_factory=list)

    def left_out(self, why: str, line: int = 0) -> SkippedStorage:
        return SkippedStorage(line or self.line, f"storage {self.name} {why}")


def parse(data: bytes) -> Iterator[SharedLvmStorage | SkippedStorage]:
    """Yield a result for each LVM storage and each stray line, in file order. Raises nothing."""
    for each in _sections(data.decode("utf-8-sig", "replace")):
        if isinstance(each, SkippedStorage):
            yield each
        elif each.kind == "lvm":
            yield _storage(each)
        elif each.kind == "lvmthin":
            yield each.left_out("is a thin pool, which is not shared")


def _sections(text: str) -> list[_Section | SkippedStorage]:
    found: list[_Section | SkippedStorage] = []
    section = None
    for number, line in enumerate(text.replace("\r\n", "\n").split("\n"), 1):
        if not line:
            section = None
        elif line.isspace() or line.lstrip().startswith("#"):
            continue
        elif header := _HEADER.fullmatch(line):
            section = _Section(number, header[1].lower(), header[2])
            found.append(section)
        elif section:
            section.body.append((number, line))
        else:
            found.append(SkippedStorage(number, 'expected "TYPE: NAME"'))
            section = _Section(number, "", "")  # takes the rest of the paragraph, so that it is reported once
    return found


def _storage(section: _Section) -> SharedLvmStorage | SkippedStorage:
    values: dict[str, str] = {}
    for number, line in section.body:
        key, *words = line.split()
        value = " ".join(words)
        if error := _property_error(key, value, values) if line[0].isspace() else "the line is not indented":
            return section.left_out(f"is malformed: {error}", number)
        values[key] = value or "1"  # a flag without a value is set
    if "vgname" not in values:
        return section.left_out("is malformed: it has no vgname")
    if values.get("disable") == "1":
        return section.left_out("is disabled")
    if values.get("shared") != "1":
        return section.left_out("is not shared")
    return SharedLvmStorage(section.line, section.name, values["vgname"])


def _property_error(key: str, value: str, earlier: dict[str, str]) -> str:
    if key in ("vgname", *_FLAGS) and earlier.get(key) not in (None, value or "1"):
        return f"{key} has two values"
    if key in _FLAGS and value not in ("", "0", "1"):
        return f"{key} must be 0 or 1"
    if key == "vgname" and not _GROUP.fullmatch(value):
        return f'"{value}" is not a volume group name'
    return ""
