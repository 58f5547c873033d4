# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses fstab and crypttab, and finds the dependencies between their lines.

It follows the rules of systemd's generators, because it must arrive at the same unit names. It is part of the
generator's early copy (see ``boot/generator/generator.py``).
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from enforcer.linux import fstab

OPTION = "x-enforcer"
FSTAB = fstab.FILE
CRYPTTAB = Path("/etc/crypttab")
_REQUIRES = "x-systemd.requires="
PREPARE = "enforcer-prepare@"
_TAGS = ("UUID", "LABEL", "PARTUUID", "PARTLABEL")  # those that systemd knows
# The daemon or basic.target needs these, so their filesystems cannot wait for the network.
_NEEDED_EARLY = ("/usr", "/etc/enforcer", "/var/lib/enforcer", "/var/log/enforcer", "/var/tmp", "/tmp")
_NEEDED_BY_SYSINIT = ("/var/log/journal", "/var/lib/systemd")
_IN_INITRD = ("x-initrd.mount", "x-initrd.attach")
EARLY_TARGET = re.compile(
    r"((local-fs|cryptsetup|network)(-pre)?|remote-fs-pre|network-online|swap|sysinit|basic|sockets|paths)\.target"
)
_FAILS_THE_BOOT = re.compile(r"x-systemd\.required-by=(local-fs|sysinit|basic)\.target")
_UNITS = ("/etc/systemd/system", "/usr/lib/systemd/system")
MAX_UNIT_LENGTH = 255
_Key = tuple[str, str]  # a kind of name, and the name


class Dependency(IntEnum):
    """The kinds of dependency of one line on another.

    Each includes those before it.
    """

    REQUIRES = 1  # it starts the other one, and fails with it
    SHARES = 2  # it has the same device
    FOLLOWS = 3  # it starts later


class BootLine(NamedTuple):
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
    def location(self) -> str:
        """The file and the number of the line, or the unit file that it stands for."""
        return f"{CRYPTTAB if self.unlocks else FSTAB}:{self.number}" if self.number >= 0 else self.unit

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
    def asks_for_gate(self) -> bool:
        """True if the line asks to wait for the gate."""
        return OPTION in self.options or bool(self.required)

    @property
    def comes_last(self) -> bool:
        """True if the line waits for all remote filesystems."""
        return "remote-fs.target" in self._values("after", "requires", "wants")

    @property
    def starters(self) -> list[str]:
        """The units that the line names to start it."""
        return self._values("wanted-by", "required-by")

    @property
    def wanted_early(self) -> bool:
        """True if a target that comes before the network starts the line."""
        return any(map(EARLY_TARGET.fullmatch, self.starters))

    @property
    def device(self) -> str:
        """The path under which systemd waits for the source, or "" if that is no device."""
        return _device(self.source)

    @property
    def disk(self) -> str:
        """The path of the block device, or "". It also covers ``ID=``, which only mount(8) knows."""
        return _device(self.source, fstab.TAGS)

    @property
    def client(self) -> str:
        """The name under which the daemon keeps the steps of this line until it is mounted."""
        return f"fstab-{os.fsencode(self.target).hex()}"

    def needs(self, other: BootLine) -> bool:
        """True if systemd cannot mount this line before the other one, or before its device."""
        return not set(self._references(Dependency.FOLLOWS)).isdisjoint(other._keys())

    def _references(self, bond: Dependency) -> Iterator[_Key]:
        """Yield the keys of all that this line depends on."""
        paths = [self.target, self.source, *self._values("requires-mounts-for")]
        names = self._values("requires")
        if bond >= Dependency.SHARES and self.device:
            yield "device", self.device
        if bond >= Dependency.FOLLOWS:
            paths += self._values("wants-mounts-for")
            names += self._values("wants", "after")
            yield from (("before", name) for name in self._names())
        yield from (("below", path[:at]) for path in paths for at, letter in enumerate(f"{path}/") if letter == "/")
        yield from (("name", _plain_name(name)) for name in names)

    def _keys(self) -> Iterator[_Key]:
        """Yield the keys by which other lines depend on this one."""
        if self.target.startswith("/"):
            yield "below", self.target.rstrip("/")
        yield "device", self.device
        yield from (("name", name) for name in self._names())
        yield from (("before", _plain_name(name)) for name in self._values("before"))

    def _values(self, *names: str) -> list[str]:
        """The values of these ``x-systemd.`` options."""
        starts = tuple(f"x-systemd.{name}=" for name in names)
        return [option.partition("=")[2] for option in self.options if option.startswith(starts)]

    def _names(self) -> list[str]:
        """The paths and units that stand for the mount or the device of this line."""
        paths = [path for path in (self.target, self.device) if path.startswith("/")]
        return [*paths, self.unit, f"{unit_name(self.target if self.unlocks else self.device)}.device"]


def _plain_name(name: str) -> str:
    return _normalize(name) if name.startswith("/") else name


def _device(source: str, tags: tuple[str, ...] = _TAGS) -> str:
    tag, _, value = source.partition("=")
    if tag not in tags:
        return source if source.startswith("/dev/") else ""
    if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
        value = value[1:-1]
    return fstab.tag_link(tag, value)


def _hex(match: re.Match[str]) -> str:
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(match[0]))


def is_below(path: str, top: str) -> bool:
    """True if a path is ``top``, or lies in it."""
    return top.startswith("/") and f"{path}/".startswith(top.rstrip("/") + "/")


def _normalize(path: str) -> str:
    return "/" + "/".join(part for part in path.split("/") if part not in ("", "."))


def unit_name(path: str) -> str:
    """Escape a path as ``systemd-escape --path`` does."""
    return re.sub(r"^\.|[^0-9A-Za-z:_./]", _hex, _normalize(path)[1:]).replace("/", "-") or "-"


def parse(data: bytes, resolve: Callable[[str], str] = os.path.realpath) -> Iterator[BootLine]:
    """Yield the lines in their order. Any bytes may be given. ``resolve`` follows the links in a mount point."""
    for number, fields, (source, target, fstype, options, _, passno) in fstab.parse_as_systemd(data):
        # systemd names the unit after the place that a link leads to. Reading a server's directory may hang.
        if target.startswith("/"):
            remote = ":/" in source or source.startswith("//") or fstype.startswith("fuse")
            target = _normalize(target if remote and "enforcer" not in options else resolve(target))
        checked = bool(re.match(r"[+-]?0*[1-9]", passno))
        yield BootLine(number, fields, source, target, fstype, tuple(options.split(",")), checked)


def read(path: Path = FSTAB, resolve: Callable[[str], str] = os.path.realpath) -> list[BootLine]:
    """Read fstab. A node may have none. Raises OSError."""
    try:
        return list(parse(path.read_bytes(), resolve))
    except FileNotFoundError:
        return []


def read_crypttab(path: Path = CRYPTTAB) -> list[BootLine]:
    """Read crypttab. A node may have none, and often only root may read it."""
    try:
        return parse_crypttab(path.read_bytes())
    except OSError:
        return []


def parse_crypttab(data: bytes) -> list[BootLine]:
    """List the lines in their order. Any bytes may be given. As for systemd, only blanks of ASCII end a field."""
    lines = []
    for number, text in enumerate(data.split(b"\n"), 1):
        fields = tuple(map(os.fsdecode, text.partition(b"\0")[0].split()[:4]))
        loose = tuple(os.fsdecode(text).partition("\0")[0].split()[:4])
        if OPTION in "".join(loose[3:]).split(","):  # the generator gives systemd a clean copy of such a line
            fields = loose
        if len(fields) < 2 or fields[0].startswith("#"):
            continue
        name, source, key, listed = (*fields, "", "")[:4]
        options = listed.strip().split(",")  # our own option counts also before a no-break space
        for file in (key, *(option.removeprefix("header=") for option in options)):
            if device := _device(file.partition(":")[2]):  # systemd mounts it only for this line
                options.append(f"x-systemd.requires={device}")
            elif file.startswith("/"):
                options.append(f"x-systemd.requires-mounts-for={file}")
        lines.append(BootLine(number, fields, source, f"/dev/mapper/{name}", CRYPTTAB.name, tuple(options), False))
    return lines


def with_dependents(line: BootLine, lines: Sequence[BootLine]) -> list[BootLine]:
    """Return the line, and all lines that must wait whenever it does."""
    return [*dependents([line], lines, Dependency.FOLLOWS)]


def dependents(first: Iterable[BootLine], lines: Sequence[BootLine], bond: Dependency) -> dict[BootLine, BootLine]:
    """Map the ``first`` lines, and all that depend on one of them, to the nearest of the first."""
    return _traverse(first, lines, BootLine._keys, lambda line: line._references(bond))


def dependencies(first: Iterable[BootLine], lines: Sequence[BootLine], bond: Dependency) -> dict[BootLine, BootLine]:
    """Map the ``first`` lines, and all that one of them depends on, to the nearest of the first."""
    return _traverse(first, lines, lambda line: line._references(bond), BootLine._keys)


def direct_dependencies(lines: Sequence[BootLine]) -> dict[BootLine, list[BootLine]]:
    """List for each line the others that it needs. Lines of one device need each other, and are left out."""
    index = _index(lines, BootLine._keys)
    keys = {line: [key for key in line._references(Dependency.FOLLOWS) if key[0] != "device"] for line in lines}
    return {line: sorted({each for key in keys[line] for each in index.get(key, ())} - {line}) for line in lines}


def _index(lines: Sequence[BootLine], keys: Callable[[BootLine], Iterable[_Key]]) -> dict[_Key, list[BootLine]]:
    index: dict[_Key, list[BootLine]] = {}
    for line in lines:
        for key in keys(line):
            index.setdefault(key, []).append(line)
    return index


def _traverse(
    first: Iterable[BootLine],
    lines: Sequence[BootLine],
    leaves_by: Callable[[BootLine], Iterable[_Key]],
    enters_by: Callable[[BootLine], Iterable[_Key]],
) -> dict[BootLine, BootLine]:
    """Map each reachable line to the nearest of the ``first``.

    Each key is followed once, so that the time is linear in the lines.
    """
    found = {line: line for line in first}
    queue = [*found]
    index = _index(lines, enters_by) if queue else {}
    for known in queue:
        for line in sorted(each for key in leaves_by(known) for each in index.pop(key, ())):
            if line not in found:
                found[line] = found[known]
                queue.append(line)
    return found


def problem(line: BootLine, lines: Sequence[BootLine], prefix: str) -> str:
    """Return why one of our lines cannot wait for the gate, or "" if it can."""
    return problems(lines if line in lines else [*lines, line], prefix)[line]


def problems(lines: Sequence[BootLine], prefix: str) -> dict[BootLine, str]:
    """Return for each line why it cannot wait for the gate, or "" if it can."""
    early = {line: why for line in lines if (why := _early_reason(line, prefix))}
    needed_by = dependencies(early, lines, Dependency.FOLLOWS)
    first_number = {line.target: line.number for line in sorted(lines, reverse=True)}

    def of(line: BootLine) -> str:
        if line.fstype == "swap":
            return early[line]
        if not line.target.startswith("/"):
            return "the mount point is not an absolute path"
        if first_number[line.target] < line.number:
            return "an earlier line has the same mount point"
        if len(f"{PREPARE}{unit_name(line.target)}.service") > MAX_UNIT_LENGTH:
            return "the mount point is too long for the name of a unit"
        if (user := needed_by.get(line, line)) == line:
            return early.get(line, "")
        return f"{f'line {user.number}' if user.unlocks == line.unlocks else user.location} needs it, and {early[user]}"

    return {line: of(line) for line in lines}


def _early_reason(line: BootLine, prefix: str) -> str:
    """Return why a line must be mounted before the network is up, or "" if it need not be."""
    if line.fstype == "swap":
        return "swap starts before the network"
    if why := system_needs_reason(line, prefix):
        return why
    early = [f"x-systemd.before={unit}" for unit in line._values("before") if _starts_early(unit)]
    if early := early or list(filter(_FAILS_THE_BOOT.fullmatch, line.options)):
        return f"{early[0]} puts it before the network"
    own_unit = f"/etc/systemd/system/{line.unit}"
    if line.number > 0 and "_netdev" not in line.options and os.path.lexists(own_unit):  # a unit file has no number
        return f"{own_unit} takes its place, so it needs _netdev"
    return ""


def _starts_early(unit: str, seen: tuple[str, ...] = ()) -> bool:
    """True if a unit is known to come before the network, by its name or by ``Before=`` in its file."""
    if EARLY_TARGET.fullmatch(unit) or unit.endswith(".socket"):
        return True
    if unit in seen or "/" in unit:
        return False
    for directory in _UNITS:
        with contextlib.suppress(OSError):
            text = os.fsdecode(Path(directory, unit).read_bytes())
            later = " ".join(re.findall(r"^Before=(.*)", text, re.MULTILINE)).split()
            return any(_starts_early(each, (*seen, unit)) for each in later)
    return False


def system_disks(lines: Sequence[BootLine], prefix: str) -> list[str]:
    """List the devices of the lines that start the system, of /boot, and of all that these need."""
    first = (line for line in lines if system_needs_reason(line, prefix) or line.target in ("/boot", "/boot/efi"))
    return sorted({line.disk for line in dependencies(first, lines, Dependency.FOLLOWS)} - {""})


def system_needs_reason(line: BootLine, prefix: str) -> str:
    """Return why the system or the daemon cannot start without a line, or "" if they can."""
    early = (*_NEEDED_EARLY, *_NEEDED_BY_SYSINIT, prefix)
    if needed := next((path for path in early if is_below(path, line.target)), ""):
        return f"{needed} is needed before the network"
    return next((f"{option} puts it before the network" for option in line.options if option in _IN_INITRD), "")
