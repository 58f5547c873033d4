# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the disks that the next boot uses before the lease store answers: by fstab, crypttab or an enabled unit."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from enforcer.cli import find_device
from enforcer.install import tables
from enforcer.linux.distribution import text_of
from enforcer.model.errors import EnforcerError
from enforcer.model.resource import Device

_UNITS = Path("etc/systemd/system")
_SOURCES = (_UNITS, *(Path(top, "lib/systemd/system") for top in ("usr/local", "usr", "")))  # the first one wins


class BootUse(NamedTuple):
    """``is_needed``: the boot may fail without it. ``remedy`` makes it wait, or leaves it out."""

    source: str
    target: str
    place: str
    is_needed: bool
    remedy: str


def find(devices: Sequence[Device], root: Path) -> Iterator[tuple[BootUse, Device]]:
    """Yield each use with its disk. Raises OSError."""
    for use in (*_of_tables(root), *_of_units(root)):
        with contextlib.suppress(EnforcerError):  # it is not attached
            yield use, find_device.find(use.source, devices, root, wildcards=False)


def _of_tables(root: Path) -> Iterator[BootUse]:
    """Judge the lines as the generator does."""
    lines = [*tables.read(root / "etc/fstab"), *tables.read_crypttab(root / "etc/crypttab")]
    able = (line for line in lines if line.ours and not tables.trouble(line, lines, sys.prefix))
    waiting = {each for line in able for each in tables.with_dependents(line, lines)}
    for line in (line for line in lines if line.device and line not in waiting):
        users = tables.with_users(line, lines) if line.unlocks else [line]  # a mount unlocks it in spite of noauto
        if started := [each for each in users if "noauto" not in each.options]:
            why = tables.trouble(line, lines, sys.prefix)
            remedy = f"add the option {tables.OPTION} to {line.place}"
            if why:
                remedy = f"{line.place} cannot wait, because {why}, so change that or give it the option noauto"
            is_needed = any("nofail" not in each.options for each in started)
            target = line.source if line.fstype == "swap" else line.target
            yield BootUse(line.device, target, line.place, is_needed, remedy)


def _of_units(root: Path) -> Iterator[BootUse]:
    """Find the mount and swap units that somebody has written and enabled."""
    links = sorted(link for kind in ("mount", "swap") for link in (root / _UNITS).glob(f"*.*.*/*.{kind}"))
    for name in dict.fromkeys(link.name for link in links):
        directory = next((each for each in _SOURCES if (root / each / name).exists()), _UNITS)
        files = (root / directory / name, *sorted((root / _UNITS / f"{name}.d").glob("*.conf")))
        text = re.sub(r"(?m)^[ \t]*[#;].*", "", "\n".join(map(text_of, files)))
        keys = dict(re.findall(r"(?m)^[ \t]*(What|Where)[ \t]*=[ \t]*(.*?)\s*$", text))
        if re.match(r"/dev/|[A-Z]+=", source := keys.get("What", "")) and tables.PREPARE not in text:
            place = f"/{directory}/{name}"
            remedy = f"replace {place} by a line of /etc/fstab with the option {tables.OPTION}"
            if name.endswith(".swap"):
                remedy = f"swap cannot wait, so disable {place}"
            is_needed = any(link.name == name and link.parent.name.endswith(".target.requires") for link in links)
            yield BootUse(source, keys.get("Where", source), place, is_needed, remedy)
