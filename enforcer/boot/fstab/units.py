# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads units of systemd, and describes each as the line of fstab that would do the same.

It is part of the generator's early copy (see ``boot/generator/generator.py``).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from enforcer.boot.fstab.tables import BootLine

_ENABLED = Path("etc/systemd/system")
_SOURCES = (_ENABLED, *(Path(top, "lib/systemd/system") for top in ("usr/local", "usr", "")))  # the first one wins
_SETTING = re.compile(r"(?m)^[ \t]*([A-Za-z]+)[ \t]*=(.*)$")
_AS_OPTIONS = {
    "Requires": "requires",
    "BindsTo": "requires",
    "RequiresMountsFor": "requires-mounts-for",
    "After": "after",
}
_SERVICE_OPTIONS = {
    "Wants": "requires",
    **dict.fromkeys(("WantsMountsFor", "WorkingDirectory", "RootDirectory"), "requires-mounts-for"),
}


def read(root: Path, *kinds: str) -> Iterator[tuple[BootLine, str]]:
    """Yield each enabled or locally written unit of these kinds, with its file. A service has only options."""
    starters: dict[str, list[Path]] = {
        x.name: [] for x in sorted((root / _ENABLED).glob("*")) if x.name.endswith(kinds)
    }
    for link in sorted((root / _ENABLED).glob("*.*.*/*")):
        if link.name.endswith(kinds):
            starters.setdefault(link.name, []).append(link.parent)
    for name, directories in starters.items():
        place, keys = _settings(root, name)
        source, target, fstype, listed = (keys.get(key, [""])[-1] for key in ("What", "Where", "Type", "Options"))
        # In a unit, neither x-enforcer nor noauto has an effect.
        options = ["noauto", *(option for option in listed.split(",") if not option.startswith(("x-", "auto")))]
        if keys.get("DefaultDependencies", [""])[-1] in ("no", "false", "0", "off"):
            options.append("nofail")  # both take its order before local-fs.target away
        for key, option in (_AS_OPTIONS | (_SERVICE_OPTIONS if name.endswith(".service") else {})).items():
            options += [
                f"x-systemd.{option}={word.lstrip('-')}" for value in keys.get(key, ()) for word in value.split()
            ]
        for each in directories:
            is_required = each.name.endswith(".target.requires") and bool(source)
            options.append(f"x-systemd.{'required' if is_required else 'wanted'}-by={each.stem}")
        if name.endswith(".automount"):
            target += ".automount"  # it needs the directories above, and not its own mount
        fstype = "swap" if name.endswith(".swap") else fstype
        yield BootLine(0, (name,), source, target, fstype, tuple(options), False), place


def _settings(root: Path, name: str) -> tuple[str, dict[str, list[str]]]:
    names = dict.fromkeys((name, re.sub(r"@.*(?=\.)", "@", name)))  # an instance, and its template
    files = (directory / each for each in names for directory in _SOURCES)
    file = next((each for each in files if (root / each).exists()), _ENABLED / name)
    drop_ins = sorted(drop_in for each in names for drop_in in (root / _ENABLED / f"{each}.d").glob("*.conf"))
    keys: dict[str, list[str]] = {}
    for key, value in _SETTING.findall("\n".join(map(_read_text, (root / file, *drop_ins)))):
        keys.setdefault(key, []).append(value.strip())
    return f"/{file}", keys


def _read_text(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except OSError:
        return ""
