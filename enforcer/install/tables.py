# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads fstab and crypttab, and tells which lines need which.

It follows the rules of systemd's generators, because it must arrive at the same unit names. It is part of the
generator's early copy (see ``generator.py``).
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

OPTION = "x-enforcer"
FSTAB = Path("/etc/fstab")
CRYPTTAB = Path("/etc/crypttab")
_REQUIRES = "x-systemd.requires="
PREPARE = "enforcer-prepare@"
_TAGS = {"UUID": "by-uuid", "LABEL": "by-label", "PARTUUID": "by-partuuid", "PARTLABEL": "by-partlabel"}
_ESCAPES = {"\\040": " ", "\\011": "\t", "\\012": "\n", "\\134": "\\", "\\\\": "\\"}  # getmntent(3)
# The daemon or basic.target needs these, so their filesystems cannot wait for the network.
_NEEDED_EARLY = ("/usr", "/etc/enforcer", "/var/lib/enforcer", "/var/log/enforcer", "/var/tmp", "/tmp")
_NEEDED_BY_SYSINIT = ("/var/log/journal", "/var/lib/systemd")
_IN_INITRD = ("x-initrd.mount", "x-initrd.attach")
_EARLY_TARGET = re.compile(
    r"((local-fs|cryptsetup|network)(-pre)?|remote-fs-pre|network-online|swap|sysinit|basic|sockets|paths)\.target"
)
_FAILS_THE_BOOT = re.compile(r"x-systemd\.required-by=(local-fs|sysinit|basic)\.target")
_UNITS = ("/etc/systemd/system", "/usr/lib/systemd/system")
LONGEST_UNIT = 255


class Line(NamedTuple):
    """One line of fstab or crypttab. ``fields`` are as written, and the rest is unescaped.

    A line of crypttab has the type "crypttab", and the device that it unlocks as its target.
    """

    number: int
    fields: tuple[str, ...]
    source: str
    target: str
    fstype: str
    options: tuple[str, ...]
    checked: bool  # the sixth field asks for fsck

    @property
    def unlocks(self) -> bool:
        """True for a line of crypttab."""
        return self.fstype == CRYPTTAB.name

    @property
    def place(self) -> str:
        """The file and the number of the line."""
        return f"{CRYPTTAB if self.unlocks else FSTAB}:{self.number}"

    @property
    def unit(self) -> str:
        """The unit that systemd makes of the line."""
        if self.unlocks:
            return f"systemd-cryptsetup@{unit_name(self.fields[0])}.service"
        if self.fstype == "swap":
            return f"{unit_name(self.device or self.source)}.swap"
        return f"{unit_name(self.target)}.mount"

    @property
    def required(self) -> list[str]:
        """The instances of ``enforcer-prepare@`` that the line names itself."""
        return [option.removeprefix(_REQUIRES) for option in self.options if option.startswith(_REQUIRES + PREPARE)]

    @property
    def preparation(self) -> str:
        """The units that prepare the mount, as a unit file lists them."""
        return " ".join(self.required) or f"{PREPARE}{unit_name(self.target)}.service"

    @property
    def ours(self) -> bool:
        """True if the line asks to wait for the gate."""
        return OPTION in self.options or bool(self.required)

    @property
    def comes_last(self) -> bool:
        """True if the line waits for all remote filesystems."""
        return "remote-fs.target" in self._values("after", "requires", "wants")

    @property
    def wanted_early(self) -> bool:
        """True if a target that comes before the network starts the line."""
        return any(map(_EARLY_TARGET.fullmatch, self._values("wanted-by", "required-by")))

    @property
    def device(self) -> str:
        """The path under which systemd waits for the source, or "" if that is no device."""
        return _device(self.source)

    @property
    def client(self) -> str:
        """The name under which the daemon keeps the steps of this line until it is mounted."""
        return f"fstab-{os.fsencode(self.target).hex()}"

    def needs(self, other: Line) -> bool:
        """True if systemd cannot mount this line before the other one, or before its device."""
        return (
            self._rests_on(other)
            or any(below(path, other.target) for path in self._values("wants-mounts-for"))
            or any(map(other._is_named, self._values("wants", "after")))
            or any(map(self._is_named, other._values("before")))
        )

    def _rests_on(self, other: Line) -> bool:
        """True if this line uses the other one or its device. An order alone does not count."""
        same_device = bool(self.device) and self.device == other.device
        paths = (self.target, self.source, *self._values("requires-mounts-for"))
        return (
            same_device
            or any(below(path, other.target) for path in paths)
            or any(map(other._is_named, self._values("requires")))
        )

    def _values(self, *names: str) -> list[str]:
        """The values of these ``x-systemd.`` options."""
        starts = tuple(f"x-systemd.{name}=" for name in names)
        return [option.partition("=")[2] for option in self.options if option.startswith(starts)]

    def _is_named(self, name: str) -> bool:
        """True if a path or a unit's name stands for the mount or the device of this line."""
        if name.startswith("/"):
            return _simple(name) in (self.target, self.device)
        return name in (self.unit, f"{unit_name(self.target if self.unlocks else self.device)}.device")


def _device(source: str) -> str:
    tag, _, value = source.partition("=")
    if tag not in _TAGS:
        return source if source.startswith("/dev/") else ""
    if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
        value = value[1:-1]
    return f"/dev/disk/{_TAGS[tag]}/" + re.sub(r"[^0-9A-Za-z#+\-.:=@_\x80-\ud7ff\ue000-\U0010ffff]", _hex, value)


def _hex(match: re.Match[str]) -> str:
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(match[0]))


def below(path: str, top: str) -> bool:
    """True if a path is ``top``, or lies in it."""
    return top.startswith("/") and f"{path}/".startswith(top.rstrip("/") + "/")


def _simple(path: str) -> str:
    return "/" + "/".join(part for part in path.split("/") if part not in ("", "."))


def unit_name(path: str) -> str:
    """Escape a path as ``systemd-escape --path`` does."""
    return re.sub(r"^\.|[^0-9A-Za-z:_./]", _hex, _simple(path)[1:]).replace("/", "-") or "-"


def parse(data: bytes) -> Iterator[Line]:
    """Yield the lines in their order. Any bytes may be given."""
    for number, text in enumerate(os.fsdecode(data).split("\n"), 1):
        fields = tuple(re.findall(r"[^ \t]+", text.partition("\0")[0]))
        if len(fields) < 2 or fields[0].startswith("#"):
            continue
        source, target, fstype, options, _, passno = (
            re.sub(r"\\(040|011|012|134|\\)", lambda match: _ESCAPES[match[0]], field)
            for field in (*fields, "", "", "", "")[:6]
        )
        # systemd names the unit after the place that a link leads to. A look at a server's directory may hang.
        if target.startswith("/"):
            remote = ":/" in source or source.startswith("//") or fstype.startswith("fuse")
            target = _simple(target) if remote and "enforcer" not in options else os.path.realpath(target)
        checked = bool(re.match(r"[+-]?0*[1-9]", passno))
        yield Line(number, fields, source, target, fstype, tuple(options.split(",")), checked)


def read(path: Path = FSTAB) -> list[Line]:
    """Read fstab. A node may have none. Raises OSError."""
    try:
        return list(parse(path.read_bytes()))
    except FileNotFoundError:
        return []


def read_crypttab(path: Path = CRYPTTAB) -> list[Line]:
    """Read crypttab. A node may have none, and often only root may read it."""
    try:
        texts = os.fsdecode(path.read_bytes()).split("\n")
    except OSError:
        return []
    lines = []
    for number, text in enumerate(texts, 1):
        fields = tuple(text.partition("\0")[0].split()[:4])
        if len(fields) < 2 or fields[0].startswith("#"):
            continue
        name, source, key, listed = (*fields, "", "")[:4]
        options = listed.split(",")
        for file in (key, *(option.removeprefix("header=") for option in options)):
            if device := _device(file.partition(":")[2]):  # systemd mounts it only for this line
                options.append(f"x-systemd.requires={device}")
            elif file.startswith("/"):
                options.append(f"x-systemd.requires-mounts-for={file}")
        lines.append(Line(number, fields, source, f"/dev/mapper/{name}", CRYPTTAB.name, tuple(options), False))
    return lines


def with_dependents(line: Line, lines: Sequence[Line]) -> list[Line]:
    """The line, and all lines that must wait whenever it does."""
    return _reached(line, lines, Line.needs)


def with_users(line: Line, lines: Sequence[Line]) -> list[Line]:
    """The line, and all lines that cannot do without it."""
    return _reached(line, lines, Line._rests_on)


def _reached(line: Line, lines: Sequence[Line], follows: Callable[[Line, Line], bool]) -> list[Line]:
    found = [line]
    for known in found:
        found += [each for each in lines if each not in found and follows(each, known)]
    return found


def trouble(line: Line, lines: Sequence[Line], prefix: str) -> str:
    """Say why one of our lines cannot wait for the gate, or "" if it can."""
    if line.fstype == "swap":
        return _comes_early(line, prefix)
    if not line.target.startswith("/"):
        return "the mount point is no absolute path"
    if any(each.target == line.target and each.number < line.number for each in lines):
        return "an earlier line has the same mount point"
    if len(f"{PREPARE}{unit_name(line.target)}.service") > LONGEST_UNIT:
        return "the mount point is too long for the name of a unit"
    for each in with_dependents(line, lines):
        if why := _comes_early(each, prefix):
            other = f"line {each.number}" if each.unlocks == line.unlocks else each.place
            return why if each == line else f"{other} needs it, and {why}"
    return ""


def _comes_early(line: Line, prefix: str) -> str:
    """Say why a line must be mounted before the network is up, or "" if it need not be."""
    if line.fstype == "swap":
        return "swap starts before the network"
    if why := starts_the_system(line, prefix):
        return why
    early = [f"x-systemd.before={unit}" for unit in line._values("before") if _starts_early(unit)]
    if early := early or list(filter(_FAILS_THE_BOOT.fullmatch, line.options)):
        return f"{early[0]} puts it before the network"
    own_unit = f"/etc/systemd/system/{line.unit}"
    if "_netdev" not in line.options and os.path.lexists(own_unit):
        return f"{own_unit} takes its place, so it needs _netdev"
    return ""


def _starts_early(unit: str, seen: tuple[str, ...] = ()) -> bool:
    """True if a unit is known to come before the network, by its name or by ``Before=`` in its file."""
    if _EARLY_TARGET.fullmatch(unit) or unit.endswith(".socket"):
        return True
    if unit in seen or "/" in unit:
        return False
    for directory in _UNITS:
        with contextlib.suppress(OSError):
            text = os.fsdecode(Path(directory, unit).read_bytes())
            later = " ".join(re.findall(r"^Before=(.*)", text, re.MULTILINE)).split()
            return any(_starts_early(each, (*seen, unit)) for each in later)
    return False


def starts_the_system(line: Line, prefix: str) -> str:
    """Say why the system or the daemon cannot start without a line, or "" if they can."""
    early = (*_NEEDED_EARLY, *_NEEDED_BY_SYSINIT, prefix)
    if needed := next((path for path in early if below(path, line.target)), ""):
        return f"{needed} is needed before the network"
    return next((f"{option} puts it before the network" for option in line.options if option in _IN_INITRD), "")
