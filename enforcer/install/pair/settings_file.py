# SPDX-License-Identifier: GPL-2.0-or-later
"""The settings of a pair, written into the node's file. Comments and all other settings stay."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from enforcer import settings
from enforcer.linux import atomic_file
from enforcer.model.errors import BadConfiguration
from enforcer.policy.document import parse_bytes
from enforcer.settings import SETTINGS, Settings, SettingsErrors

IO_TIMEOUT_S = 2  # a lost node is preempted after 6 of them
Values = Mapping[tuple[str, str], object]  # by section and key


@dataclass(frozen=True, slots=True)
class Edit:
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


def of_pair(device: str, host_id: int, masks: Sequence[str]) -> Values:
    """What a node of a pair needs."""
    store = {"kind": "sanlock", "device": device, "host_id": host_id, "io_timeout": f"{IO_TIMEOUT_S}s"}
    return {**{("store", key): value for key, value in store.items()}, ("lost", "reservation"): list(masks)}


def edit(file: Path, now: Settings, wanted: Values) -> Edit:
    """Put the values into the text of ``file``, which says ``now``. Only defaults are replaced.

    Raises BadConfiguration, OSError.
    """
    values, defaults = now.as_dict(), {(each.section, each.key): each.default for each in SETTINGS}
    new = {place: value for place, value in wanted.items() if values[place[0]][place[1]] != value}
    for section, key in new:
        if (found := values[section][key]) != defaults[section, key]:
            hint = "change or remove that line yourself, or give the same value here"
            if key == "kind":
                hint = "nodes with different stores do not see each other's leases; drain all, then remove [store]"
            raise BadConfiguration(f"{file} already has [{section}] {_line(key, found)}", hint=hint)
    made = with_values(file, file.read_text() if os.path.lexists(file) else settings.listing(), new)
    try:
        settings.parse(made.text, str(file), private=True)
    except SettingsErrors as error:
        what = f"{file} would not be in order with the settings of a pair: {error.problems[0].message}"
        raise BadConfiguration(what, hint=f"mend that, or write them yourself: {'; '.join(made.lines)}") from None
    return made


def with_values(file: Path, text: str, new: Values) -> Edit:
    """Put the values into ``text``, whatever it says of them."""
    for (section, key), value in reversed([*new.items()]):
        text = _with(text, section, key, value)
    return Edit(file, text, tuple(f"[{section}] {_line(key, value)}" for (section, key), value in new.items()))


def _with(text: str, section: str, key: str, value: object) -> str:
    """The text with one more value: in the place of the key's line, or first in its section."""
    found, lines = parse_bytes(text.encode(), "").lines, text.removesuffix("\n").split("\n")
    if (section, key) in found:
        lines[found[section, key] - 1] = _line(key, value)
    elif (section,) in found:
        lines.insert(found[section,], _line(key, value))
    else:
        lines += ["", f"[{section}]", _line(key, value)]
    return "\n".join(lines) + "\n"


def _line(key: str, value: object) -> str:
    return f"{key} = {json.dumps(value)}"  # JSON's strings, numbers and lists are TOML as well
