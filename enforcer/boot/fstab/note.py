# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon's note of the lines that need a lease. By it, a plain line of fstab or crypttab waits for the gate.

It is part of the generator's early copy (see ``boot/generator/generator.py``).
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.boot.fstab import tables
from enforcer.boot.fstab.tables import OPTION, BootLine, Dependency

FILE = "etc/udev/enforcer-lines.json"  # beside the list of the hold, for the same reasons
LOCAL, LEASED, MANAGED = "local", "leased", "managed"  # the last: leased, and used by a resource of Pacemaker
_GENERATORS = ("usr/lib/systemd/system-generators", "etc/systemd/system-generators")
_STARTING_OPTIONS = ("auto", "x-systemd.automount", "x-systemd.wanted-by", "x-systemd.required-by")


class BootNote(NamedTuple):
    """The content of the note's file."""

    disks: Mapping[str, str] = {}  # LOCAL, LEASED or MANAGED, by the device path of a line or unit file
    needed: Mapping[str, str] = {}  # the paths whose lines must never wait, each with who needs it
    users: Mapping[str, Sequence[str]] = {}  # by mount point: the services that were seen using it, and may wait
    units: Mapping[str, Sequence[str]] = {}  # the unit files that wait, by mount point: source, type, options
    policy: Mapping[str, str] = {}  # a digest for each place of the policy that was judged
    refuses: bool = True  # a rule or default of that policy can refuse
    pacemaker: bool = False
    # The lines that a unit uses before the network or Pacemaker. They are ``needed`` until their disks are leased.
    used_early: Mapping[str, str] = {}

    def text(self) -> str:
        return json.dumps({"schema": 1, **self._asdict()}, indent=1, sort_keys=True) + "\n"

    def checked(self) -> BootNote:
        """Forget which disks are local if the policy was edited after the daemon has last read it."""
        visible = [place for place in self.policy if os.path.lexists(place)]  # it may be mounted later
        if digests(visible) == {place: self.policy[place] for place in visible}:
            return self
        return self._replace(disks={disk: need for disk, need in self.disks.items() if need != LOCAL}, refuses=True)


def has_generator(root: Path) -> bool:
    """Return True if the generator is installed, without which a note has no effect."""
    return any((root / place / "enforcer-fstab-generator").exists() for place in _GENERATORS)


def digests(places: Iterable[str]) -> dict[str, str]:
    """Make a digest of each directory or file of the policy. One that cannot be read has an empty digest."""
    found = dict.fromkeys(places, "")
    for place in found:
        with contextlib.suppress(OSError):
            files = [Path(place)] if Path(place).is_file() else sorted(Path(place).glob("*.toml"))
            found[place] = hashlib.sha256(repr([(x.name, x.read_bytes()) for x in files]).encode()).hexdigest()
    return found


def read(root: Path) -> BootNote | None:
    """Read the note, or return None if the node has none.

    A damaged one knows no line, so that every line waits.
    """
    try:
        body = json.loads((root / FILE).read_bytes())
        texts = {name: {key: str(x) for key, x in body[name].items()} for name in ("disks", "needed", "policy")}
        users = {target: [*map(str, units)] for target, units in body["users"].items()}
        units = {target: [str(a), str(b), str(c)] for target, (a, b, c) in body["units"].items()}
        used_early = {target: str(unit) for target, unit in body.get("used_early", {}).items()}
        refuses, pacemaker = bool(body["refuses"]), bool(body["pacemaker"])
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return BootNote()
    return BootNote(texts["disks"], texts["needed"], users, units, texts["policy"], refuses, pacemaker, used_early)


def obstacles(lines: Sequence[BootLine], note: BootNote, prefix: str) -> dict[BootLine, str]:
    """Return for each line why it cannot wait by itself, or "" if it can."""
    paths = dict.fromkeys(("/boot", "/boot/efi"), "the system") | dict(note.needed)
    above = {str(top): f"{user} needs {path}" for path, user in paths.items() for top in (*Path(path).parents, path)}
    needed = {line: above[line.target] for line in lines if line.target in above}
    first = tables.dependencies(needed, lines, Dependency.FOLLOWS)
    problems = tables.problems(lines, prefix)
    return {line: problems[line] or (needed[first[line]] if line in first else "") for line in lines}


def adopt(lines: Sequence[BootLine], note: BootNote | None, prefix: str, *, unknown_too: bool = True) -> list[BootLine]:
    """Give the option to each line that may need a lease and can wait. Their ``fields`` stay as they are written.

    Pacemaker starts late or by hand, so beside it they also get ``nofail``. The lines on its disks get ``noauto``.
    """
    if note is None or not note.refuses:
        return [*lines]
    cannot, default = obstacles(lines, note, prefix), LEASED if unknown_too else LOCAL
    taken = {x for x in lines if x.disk and not cannot[x] and note.disks.get(x.disk, default) != LOCAL}
    optional = tables.dependents(taken, lines, Dependency.FOLLOWS) if note.pacemaker else {}
    managed = tables.dependents((x for x in lines if note.disks.get(x.disk) == MANAGED), lines, Dependency.REQUIRES)

    def changed(line: BootLine) -> BootLine:
        options = (
            *line.options,
            *(OPTION,) * (line in taken and not line.asks_for_gate),
            *("nofail",) * (line in optional),
        )
        if line in managed:
            options = (*(each for each in options if each.partition("=")[0] not in _STARTING_OPTIONS), "noauto")
        return line._replace(options=options)

    return [*map(changed, lines)]


def unit_lines(note: BootNote | None) -> list[BootLine]:
    """Describe the unit files that wait as lines of fstab. Their numbers are negative, and they have no fields."""
    units = sorted(note.units.items()) if note else []
    return [
        BootLine(-number, (), source, target, fstype, (*options.split(","), "_netdev", OPTION), False)
        for number, (target, (source, fstype, options)) in enumerate(units, 1)
    ]
