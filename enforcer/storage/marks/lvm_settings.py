# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM's settings on this node, read and merged as LVM itself does it.

lvm.conf comes first, then lvmlocal.conf, then lvm_TAG.conf for each tag of the host; the last one counts. Sources, the
same in LVM 2.03.16 and 2.03.31: the parser in libdm/libdm-config.c, ``_init_tags`` and ``_init_tag_configs`` in
lib/commands/toolcontext.c, ``merge_config_tree`` in lib/config/config.c. Profiles are not read: they cannot set what is
asked for here (no CFG_PROFILABLE in lib/config/config_settings.h).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from enforcer.storage.sysfs import Unreadable, read_bytes
from enforcer.util.errors import EnforcerError

#: A setting is one value or a list; numbers are kept apart, because LVM ignores them where it expects text.
Value = tuple[str | int, ...]

_LIMIT = 1 << 20
_SPACE = re.compile(r"(?:\s|#[^\n]*)*", re.ASCII)
_NAME = re.compile(
    r"""  "((?:\\.|[^"\\])*)"  |  '([^']*)'  |  ([^\s\#={}\[\],"'][^\s\#={}]*)  """, re.ASCII | re.DOTALL | re.VERBOSE
)
_NUMBER = re.compile(r"[-+.\d][.\d]*", re.ASCII)
_TRUE = ("y", "yes", "on", "true")
_TAG = re.compile(r"[A-Za-z0-9_+.][A-Za-z0-9_+.-]*")


class LvmSettingsError(EnforcerError):
    """LVM takes no settings from these files, or they cannot be read; the message names the file."""


def read(directory: Path, host: str) -> dict[str, Value]:
    """Merge all files in LVM's directory into values by ``section/name``.

    Raises LvmSettingsError.
    """
    main = _read_file(directory / "lvm.conf")
    tags = _tags(main, host)
    files = [main, _read_file(directory / "lvmlocal.conf")]
    tags += _tags(files[1], host)
    read_already: set[str] = set()
    for tag in tags:  # grows: such a file can give the host more tags
        if tag not in read_already:
            read_already.add(tag)
            files.append(_read_file(directory / f"lvm_{tag}.conf"))
            tags += _tags(files[-1], host)
    merged: dict[str, Value] = {}
    for found in files:
        for path, value in found.items():
            if value is not None and _applies(found, path.partition("/")[0], read_already):
                merged[path] = value
    return merged


def as_text(value: Value | None) -> str:
    """Return the value of a setting that is one text; "" for any other."""
    return value[0] if value and isinstance(value[0], str) else ""


def parse(data: str) -> dict[str, Value | None]:
    """Parse one file into values by ``section/name``, with None for each section.

    Raises LvmSettingsError, which names the line.
    """
    scanner = _Scanner(data.partition("\0")[0])
    found: dict[str, Value | None] = {}
    sections: list[list[str]] = []
    while not scanner.at_end():
        if sections and scanner.accept("}"):
            sections.pop()
            continue
        path = [part for section in sections for part in section]
        name = [part for part in scanner.name().split("/") if part]
        for end in range(len(path) + 1, len(path) + len(name)):
            found.setdefault("/".join([*path, *name][:end]), None)
        whole = "/".join([*path, *name])
        if scanner.accept("{"):
            found.setdefault(whole, None)
            sections.append(name)
        else:
            scanner.expect("=")
            found[whole] = scanner.value()
    if sections:
        raise scanner.syntax_error()
    return found


class _Scanner:
    """One text, read from left to right. Comments and white space separate its words."""

    def __init__(self, data: str) -> None:
        self._data, self._at = data, 0
        self._skip()

    def at_end(self) -> bool:
        return self._at == len(self._data)

    def accept(self, sign: str) -> bool:
        """Consume ``sign`` and return True, if it comes next."""
        if not self._data.startswith(sign, self._at):
            return False
        self._at += 1
        self._skip()
        return True

    def expect(self, sign: str) -> None:
        if not self.accept(sign):
            raise self.syntax_error()

    def name(self) -> str:
        found = self._take(_NAME)
        escaped, plain, bare = found.groups()
        return re.sub(r'\\(["\\])', r"\1", escaped) if escaped is not None else plain or bare or ""

    def value(self) -> Value:
        if not self.accept("["):
            return (self._scalar(),)
        found: list[str | int] = []
        while not self.accept("]"):
            found.append(self._scalar())
            self.accept(",")
        return tuple(found)

    def syntax_error(self) -> LvmSettingsError:
        return LvmSettingsError(f"line {self._data.count(chr(10), 0, self._at) + 1}")

    def _scalar(self) -> str | int:
        if _NUMBER.match(self._data, self._at):
            return int(self._take(_NUMBER)[0].strip("+-.").partition(".")[0][:18] or 0)
        return self.name()

    def _take(self, pattern: re.Pattern[str]) -> re.Match[str]:
        found = pattern.match(self._data, self._at)
        if found is None:
            raise self.syntax_error()
        self._at = found.end()
        self._skip()
        return found

    def _skip(self) -> None:
        found = _SPACE.match(self._data, self._at)
        self._at = found.end() if found else self._at


def _read_file(path: Path) -> dict[str, Value | None]:
    """Read the settings of one file; none if it is missing."""
    try:
        return parse((read_bytes(path, _LIMIT) or b"").decode("utf-8", "replace"))
    except Unreadable as error:
        raise LvmSettingsError(str(error)) from None
    except LvmSettingsError as error:
        raise LvmSettingsError(f"{path}, {error}: LVM cannot read this") from None


def _tags(found: Mapping[str, Value | None], host: str) -> list[str]:
    """Return the tags that one file gives this host (section ``tags``, see lvm.conf(5))."""
    by_name = (found.get("tags/hosttags") or (0,))[0]
    tags = [host] if (by_name.lower() in _TRUE if isinstance(by_name, str) else by_name) else []
    for path, value in found.items():
        section, _, name = path.partition("/")
        if section == "tags" and name and "/" not in name and value is None:
            hosts = found.get(f"{path}/host_list")
            if hosts is None or host in hosts:
                tags.append(name.removeprefix("@"))
    if not all(_TAG.fullmatch(tag) for tag in tags):
        raise LvmSettingsError("section tags of lvm.conf: a tag has letters, digits and _ + . - only")
    return tags


def _applies(found: Mapping[str, Value | None], section: str, tags: set[str]) -> bool:
    """Return True if a section applies to this host. A section can be limited to some tags."""
    wanted = found.get(f"{section}/tags")
    return section != "tags" and (
        wanted is None or any(isinstance(tag, str) and tag.removeprefix("@") in tags for tag in wanted)
    )
