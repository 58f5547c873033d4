# SPDX-License-Identifier: GPL-2.0-or-later
"""The properties of units that a plan depends on.

systemd is asked for a unit when the plan first needs it.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from enforcer.linux.systemd import PULLS_IN, SystemdBus
from enforcer.umount.users import managers

STOP_WITH_IT = ("RequiredBy", "RequisiteOf", "BoundBy", "ConsistsOf", "PropagatesStopTo")
NEED_IT = ("RequiredBy", "RequisiteOf", "BoundBy", "WantedBy", "UpheldBy")
NAME = re.compile(r"[A-Za-z0-9:_.\\@-]{1,255}")  # VALID_CHARS in src/basic/unit-name.c
LISTS = tuple(dict.fromkeys((*STOP_WITH_IT, *NEED_IT, *PULLS_IN, "TriggeredBy", "OnSuccess", "After", "Names")))
SCALARS = ("LoadState", "ActiveState", "Transient", "RefuseManualStart", "RefuseManualStop")
STOP_SCALARS = ("StopWhenUnneeded", "SuccessAction")
#: systemd answers with an error for a template or a name without a type, and a container's label can be either.
_WHOLE = re.compile(r"[^@]+(?:@.+)?\.(?:service|socket|target|device|mount|automount|swap|timer|path|slice|scope)")
_TYPE_PROPERTIES = {"Service": ("MainPID", "KillMode"), "Socket": ("Accept", "KillMode")}

Unit = Mapping[str, str]  # a list is its names with blanks between them, and a boolean is "yes" or "no"


class UnitCache(dict[str, Unit]):
    """Units by name. Only ``get`` asks systemd. It raises OSError."""

    def __init__(self, systemd: SystemdBus) -> None:
        super().__init__()
        self._systemd = systemd

    def get(self, name: str, default: Unit | None = None) -> Unit | None:  # type: ignore[override]  # units only
        """Return the properties of a unit, or the default if no unit can have this name."""
        if name not in self and NAME.fullmatch(name) and _WHOLE.fullmatch(name):
            kind = name.rpartition(".")[2].title()
            keys = [*((key, "Unit") for key in (*SCALARS, *STOP_SCALARS, *LISTS))]
            keys += [(key, kind) for key in _TYPE_PROPERTIES.get(kind, ())]
            values = {key: self._systemd.get(name, key, interface) for key, interface in keys}
            self[name] = {key: _text(value) for key, value in values.items() if value is not None}
        return super().get(name, default)


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return " ".join(sorted(value)) if isinstance(value, list) else str(value)


@contextlib.contextmanager
def open_units(root: Path, within_s: float) -> Iterator[Mapping[str, Unit]]:
    """Give the units of this node, or none if systemd does not run. Raises EnforcerError."""
    if not managers.has_systemd(root):
        yield {}
        return
    with managers.systemd(root, within_s) as systemd:
        yield UnitCache(systemd)
