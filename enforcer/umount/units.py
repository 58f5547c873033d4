# SPDX-License-Identifier: GPL-2.0-or-later
"""Units of systemd that have to stop, and those that stop with them.

What a stop spreads to is a matter of the dependencies that point to the unit (src/core/unit-dependency-atom.c in
systemd, UNIT_ATOM_PROPAGATE_STOP). All of it is named in the commands, so that nothing else stops, and everything is
started again.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field

from enforcer.model.escape import for_terminal
from enforcer.umount.plan import Step
from enforcer.uses.managers import NOT_IDLE, UNIT_TYPES

_STOP_WITH_IT = ("RequiredBy", "RequisiteOf", "BoundBy", "ConsistsOf", "PropagatesStopTo")
_LISTS = (*_STOP_WITH_IT, "TriggeredBy", "UpheldBy", "BindsTo", "After", "RequiresMountsFor")
_WORDS = ("Id", "LoadState", "ActiveState", "Transient", "RefuseManualStart", "RefuseManualStop", "Accept", "KillMode")
SHOW = ("systemctl", "show", NOT_IDLE, f"--property={','.join((*_WORDS, 'MainPID', *_LISTS))}", *UNIT_TYPES)
_IDLE = ("", "inactive", "failed")
_NAME = re.compile(r"[A-Za-z0-9:_.\\@-]{1,255}")  # VALID_CHARS in src/basic/unit-name.c
_PLAIN = (string.ascii_letters + string.digits + ":_.").encode()
_CAN_START_AGAIN = (".service", ".socket", ".timer", ".path")

USES = "uses it"

Unit = Mapping[str, str]


def read_units(said: bytes) -> dict[str, Unit]:
    """What ``SHOW`` prints: a paragraph for each unit."""
    found: dict[str, Unit] = {}
    for paragraph in said.decode("utf-8", "surrogateescape").split("\n\n"):
        fields = dict(line.split("=", 1) for line in paragraph.split("\n") if "=" in line)
        found[fields.get("Id", "")] = fields
    return found


@dataclass(slots=True)
class Stops:
    """Collects units that have to stop, with the reason for each."""

    units: Mapping[str, Unit]
    why_not: Callable[[str], str]  # why a unit is never stopped, or ""
    gone: Collection[str] = ()  # units that end without systemd being asked
    mounted: Collection[str] = ()  # units of all mounts; ``SHOW`` leaves them out
    reasons: dict[str, str] = field(default_factory=dict)
    in_the_way: list[str] = field(default_factory=list)

    def add_all(self, reasons: Mapping[str, str]) -> None:
        """These, and all that would stop with them or start them again."""
        todo = list(reasons.items())
        while todo:
            name, why = todo.pop()
            if name in self.reasons or name in self.gone:
                continue
            self.reasons[name] = why
            if trouble := self._trouble(name):
                self.in_the_way.append(f"{for_terminal(name)} {why}, but {trouble}")
                continue
            todo += [(each, f"depends on {name}") for each in self.active(name, *_STOP_WITH_IT)]
            todo += [(each, f"would start {name} again") for each in self._triggers(name)]

    def with_gone(self, name: str) -> None:
        """What systemd stops as soon as one of ``gone`` has ended."""
        lists = ("BoundBy",) if name.endswith(".mount") else _STOP_WITH_IT
        self.add_all(dict.fromkeys(self.active(name, *lists), f"depends on {name}"))

    def steps(self, within_s: float) -> Iterator[Step]:
        """Who depends on another unit, or was started after it, stops before it."""
        triggers = {each for name in self.reasons for each in self._triggers(name)}
        done = set[str]()
        for name in self._in_order():
            if name in triggers:
                continue  # it stops together with what it starts
            starters = [each for each in self._triggers(name) if each not in done]
            together = tuple(dict.fromkeys((*starters, name)))  # first, or one could start the unit while it stops
            done.update(together)
            yield Step(
                ("systemctl", "stop", "--", *together),
                within_s,
                tuple(f"{each} {self.reasons[each]}" for each in reversed(together)),
                (("systemctl", "start", "--", *together),),
            )

    def active(self, name: str, *lists: str) -> list[str]:
        """Active units that stand in these lists of a unit."""
        found = (each for key in lists for each in self._list(name, key))
        return [each for each in dict.fromkeys(found) if self._is_active(each)]

    def _is_active(self, name: str) -> bool:
        return name in self.mounted or self.units.get(name, {}).get("ActiveState", "") not in _IDLE

    def _list(self, name: str, key: str) -> list[str]:
        return self.units.get(name, {}).get(key, "").split()

    def _triggers(self, name: str) -> list[str]:
        return [each for each in self.active(name, "TriggeredBy") if not each.endswith(".automount")]

    def _in_order(self) -> list[str]:
        found: dict[str, None] = {}
        todo = [(name, False) for name in sorted(self.reasons, reverse=True)]
        seen = set[str]()
        while todo:
            name, its_turn = todo.pop()
            if its_turn:
                found[name] = None
            elif name not in seen:
                seen.add(name)
                after = [each for each in self.reasons if name in self._list(each, "After")]
                todo += [(name, True), *((each, False) for each in (*after, *self.active(name, *_STOP_WITH_IT)))]
        return [name for name in found if name in self.reasons]

    def _trouble(self, name: str) -> str:
        """Why it cannot be stopped and started again; "" if it can."""
        unit = self.units.get(name, {})
        if name in self.mounted:
            return "it could not be started again"
        if not _NAME.fullmatch(name) or unit.get("LoadState", "not-found") in ("not-found", "masked"):
            return "systemd does not know it"
        if never := self.why_not(name):
            return never
        if name.endswith((".target", ".slice")):
            return "it stands for other units"
        if not name.endswith(_CAN_START_AGAIN) or unit.get("Transient") == "yes":
            return "it could not be started again"
        if "yes" in (unit.get("RefuseManualStart"), unit.get("RefuseManualStop")):
            return "it may not be stopped and started by hand"
        if any(self.units[each].get("Accept") == "yes" for each in self._triggers(name)):
            return "it serves one connection, and could not be started again"
        if self.reasons[name] == USES and unit.get("KillMode") in ("process", "none"):
            return "what it has started would go on (KillMode)"
        if upholds := self.active(name, "UpheldBy"):
            return f"{upholds[0]} would start it again"
        return ""


def mount_unit(path: bytes) -> str:
    """The name of the unit for a mount point (unit_name_path_escape in src/basic/unit-name.c)."""
    parts = [_escaped(part) for part in path.split(b"/") if part]
    joined = "-".join(parts) or "-"
    return (f"\\x2e{joined[1:]}" if joined.startswith(".") else joined) + ".mount"


def _escaped(part: bytes) -> str:
    return "".join(
        chr(byte) if _NAME.fullmatch(chr(byte)) and byte not in b"-\\@" else f"\\x{byte:02x}" for byte in part
    )
