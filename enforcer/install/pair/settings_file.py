# SPDX-License-Identifier: GPL-2.0-or-later
"""New settings, written into the node's file. Comments, order and all other settings stay.

tomlkit edits the text. Its releases differ, so each result is read back with the daemons' own parser.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from enforcer import settings
from enforcer.linux import distribution
from enforcer.linux.files import atomic_file
from enforcer.policy.document import Document, byte_order_mark, parse_bytes
from enforcer.policy.fields import show_duration
from enforcer.settings import SETTINGS, Settings, SettingsErrors
from enforcer.util.errors import BadConfiguration, PrerequisiteMissing

if TYPE_CHECKING:
    from tomlkit import TOMLDocument

IO_TIMEOUT_S = 2  # a lost node is preempted after 6 of them
Values = Mapping[tuple[str, str], object]  # by section and key


@dataclass(frozen=True, slots=True)
class FileEdit:
    """A file's new text, and the lines that are new in it, each with its section."""

    file: Path
    text: str
    lines: tuple[str, ...]

    def write(self) -> None:
        """Replace the file in one step, with its owner and mode. Raises OSError."""
        real = self.file.resolve()
        real.parent.mkdir(parents=True, exist_ok=True)
        old = real.stat() if real.exists() else None
        mode, owner = (old.st_mode & 0o777, (old.st_uid, old.st_gid)) if old else (0o644, None)
        atomic_file.write(real, self.text, mode=mode, owner=owner, durable=True)


def pair_values(device: str, host_id: int, masks: Sequence[str], io_timeout_s: int = IO_TIMEOUT_S) -> Values:
    """Return the settings that a node of a pair needs."""
    store = {"kind": "sanlock", "device": device, "host_id": host_id, "io_timeout": show_duration(io_timeout_s)}
    return {**{("store", key): value for key, value in store.items()}, ("lost", "reservation"): list(masks)}


def edit(file: Path, now: Settings, wanted: Values) -> FileEdit:
    """Put the values into the text of ``file``, whose settings are ``now``.

    Only defaults are replaced.

    Raises BadConfiguration, PrerequisiteMissing, OSError.
    """
    values, defaults = now.as_dict(), {(each.section, each.key): each.default for each in SETTINGS}
    new = {place: value for place, value in wanted.items() if values[place[0]][place[1]] != value}
    for section, key in new:
        if (found := values[section][key]) != defaults[section, key]:
            hint = "change or remove that line yourself, or give the same value here"
            if key == "kind":
                hint = "nodes with different stores do not see each other's leases; drain all, then remove [store]"
            raise BadConfiguration(f"{file} already has [{section}] {_line(key, found)}", hint=hint)
    made = with_values(file, file.read_bytes().decode() if os.path.lexists(file) else settings.listing(), new)
    try:
        settings.parse(made.text, str(file), private=True)
    except SettingsErrors as error:
        what = f"{file} would be invalid with the new settings: {error.problems[0].message}"
        raise BadConfiguration(what, hint=f"fix that, or write them yourself: {'; '.join(made.lines)}") from None
    return made


def with_values(file: Path, text: str, new: Values) -> FileEdit:
    """Put the values into ``text``, replacing any others.

    A value that is there already keeps its spelling.

    Raises BadConfiguration, PrerequisiteMissing.
    """
    document = _read(file, text)
    if document.problems:
        raise SettingsErrors(document.problems)
    expected: dict[str, Any] = document.data
    changes = {}
    for (section, key), value in new.items():
        table = expected.setdefault(section, {})
        if not isinstance(table, dict):
            document.problem((section,), f'"{section}" must be a table', f"Write [{section}], and its keys below it")
            raise SettingsErrors(document.problems)
        plain = json.loads(json.dumps(value))  # a tuple becomes a list, and a member of an enumeration its value
        if type(table.get(key)) is not type(plain) or table[key] != plain:
            table[key] = plain
            changes[section, key] = plain
    if not changes:
        return FileEdit(file, text, ())
    lines = tuple(f"[{section}] {_line(key, value)}" for (section, key), value in changes.items())
    edited = _edited(text, changes)
    if edited is None or _read(file, edited).data != expected:
        raise BadConfiguration(f"{file} cannot be edited safely", hint=f"write this yourself: {'; '.join(lines)}")
    return FileEdit(file, edited, lines)


def _read(file: Path, text: str) -> Document:
    return parse_bytes(text.encode("utf-8", "surrogatepass"), str(file))


def _edited(text: str, changes: Values) -> str | None:
    """The new text, with the old one's BOM and line ends. None if tomlkit refuses. Raises PrerequisiteMissing."""
    try:
        import tomlkit
        from tomlkit.exceptions import TOMLKitError
    except ImportError:
        in_venv = sys.prefix != sys.base_prefix
        by_pip = shlex.join([sys.executable, "-m", "pip", "install", "tomlkit"])
        hint = by_pip if in_venv else distribution.install_command("python3-tomlkit")
        raise PrerequisiteMissing("the Python package tomlkit is missing, which edits settings", hint=hint) from None

    mark = byte_order_mark(text)
    end = "\r\n" if text.count("\r\n") == text.count("\n") > 0 else "\n"
    text = text.removeprefix(mark).replace(end, "\n")
    if text and not text.endswith("\n"):
        text += "\n"
    try:
        for (section, key), value in changes.items():
            document = tomlkit.parse(text)  # again, because tomlkit loses count of the commas in a changed inline table
            if section not in document:
                document[section] = tomlkit.table()
            elif _is_only_implied(document, section):  # tomlkit would give it the comment of the table below it
                document = tomlkit.parse(f"{text}\n[{section}]\n")
            _put(_part(document, section, key), key, tomlkit.value(_toml(value)))
            text = document.as_string()
    except TOMLKitError:
        return None
    return mark + text.replace("\n", end)


def _part(document: TOMLDocument, section: str, key: str) -> Any:
    """Find the part of a section that the key belongs in. Dotted keys and tables below it split a section into several.

    tomlkit's own view of all parts would write a second header, up to its release 0.13 at least.
    """
    return max(reversed(_parts(document, section)), key=lambda each: (key in each[1], not _is_implied(*each)))[1]


def _parts(document: TOMLDocument, section: str) -> list[tuple[Any, Any]]:
    return [(name, part) for name, part in document.body if name is not None and name.key == section]


def _is_only_implied(document: TOMLDocument, section: str) -> bool:
    return all(_is_implied(*each) for each in _parts(document, section))


def _is_implied(name: Any, part: Any) -> bool:
    """True for a table that only the header of a table below it has made."""
    from tomlkit.items import Table

    return isinstance(part, Table) and part.is_super_table() and not name.is_dotted()


def _put(table: Any, key: str, value: Any) -> None:
    from tomlkit.items import InlineTable

    old = table.get(key)
    if isinstance(old, list) and isinstance(value, list):
        # A new list would lack the comments between the brackets.
        while len(old) > len(value):  # the unwanted go first, so that the others keep their own comments
            del old[max((item not in value, at) for at, item in enumerate(old))[1]]
        for at, item in enumerate([*value]):
            if at == len(old):
                old.append(item)
            elif old[at] != item:
                old[at] = item
    elif key in table or isinstance(table, InlineTable):
        table[key] = value
    else:
        # tomlkit counts the comments above the next header to this table, and would put the key below them.
        body = table.value.body
        last = max((at for at, (name, _) in enumerate(body) if name is not None), default=-1)
        comments = body[last + 1 :]
        del body[last + 1 :]
        table[key] = value
        body.extend(comments)


def _line(key: str, value: object) -> str:
    return f"{key} = {_toml(value)}"


def _toml(value: object) -> str:
    """JSON's strings, numbers and lists are TOML as well, but for its surrogate pairs and a bare DEL."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", r"\u007f")
