# SPDX-License-Identifier: GPL-2.0-or-later
"""Units of systemd that have to stop, and those that stop with them.

A stop spreads along the dependencies that point to the unit (src/core/unit-dependency-atom.c in systemd,
UNIT_ATOM_PROPAGATE_STOP), and ends at units that do not run (transaction_drop_redundant in src/core/transaction.c).
All of it is named in the commands, so that nothing else stops, and everything is started again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from enforcer.linux.systemd import IDLE, PULLS_IN
from enforcer.umount import unit_facts
from enforcer.umount.plan import UmountStep
from enforcer.umount.unit_facts import NAME, NEED_IT, STOP_WITH_IT
from enforcer.util.escape import for_terminal

_CAN_START_AGAIN = (".service", ".socket", ".timer", ".path")
_AFTER_UMOUNT = ("BoundBy", "PropagatesStopTo")  # UNIT_ATOM_RETROACTIVE_STOP_ON_STOP: umount(8) makes no stop job


class _StopReason(StrEnum):
    """The reasons that decisions go by. All others are only shown."""

    USES = "uses it"


USES: str = _StopReason.USES


@dataclass(slots=True)
class UnitStops:
    """Collects units that have to stop, with the reason for each."""

    units: Mapping[str, unit_facts.Unit]
    protection_reason: Callable[[str], str]  # why a unit is never stopped, or ""
    gone: Collection[str] = ()  # units that end without systemd being asked
    mounted: Collection[str] = ()  # units of all other mounts
    reasons: dict[str, str] = field(default_factory=dict)
    blockers: list[str] = field(default_factory=list)
    unneeded: list[str] = field(default_factory=list)  # those of ``reasons`` that systemd stops by itself

    def add_all(self, reasons: Mapping[str, str]) -> None:
        """Add these, and all that would stop with them or start them again."""
        todo = list(reasons.items())
        while todo:
            name, why = todo.pop()
            if name in self.reasons or name in self.gone:
                continue
            self.reasons[name] = reasons.get(name, why)
            if problem := self._stop_problem(name):
                self.blockers.append(f"{for_terminal(name)} {self.reasons[name]}, but {problem}")
                continue
            todo += [(each, f"depends on {name}") for each in self._stopping_with(name)]
            if name not in self.unneeded:
                todo += [(each, f"would start {name} again") for each in self._triggers(name)]

    def add_dependents_of(self, name: str) -> None:
        """Add what systemd stops as soon as one of ``gone`` has ended."""
        stopping = self.active(name, *_AFTER_UMOUNT) if name.endswith(".mount") else self._stopping_with(name)
        self.add_all(dict.fromkeys(stopping, f"depends on {name}"))
        self.blockers += [f"{each} would start {name} again (Upholds)" for each in self.active(name, "UpheldBy")]
        if more := self._triggered_action(name):
            self.blockers.append(f"{name} has to end, but {more}")

    def add_unneeded(self) -> None:
        """Add what systemd stops because nothing needs it any more (unit_is_unneeded in src/core/unit.c)."""
        while found := next(self._unneeded(), None):
            name, last = found
            self.unneeded.append(name)
            self.add_all({name: f"stops when {last} no longer needs it (StopWhenUnneeded)"})

    def _unneeded(self) -> Iterator[tuple[str, str]]:
        ending = {*self.reasons, *self.gone}
        for last in sorted(ending):
            for name in self.active(last, *PULLS_IN):
                if name in ending or self._property(name, "StopWhenUnneeded") != "yes":
                    continue
                if ending.issuperset(self.active(name, *NEED_IT)):
                    yield name, last

    def side_effects(self) -> Iterator[str]:
        """Describe what systemd does without a command of the plan: what it stops, and may start later."""
        yield from (f"{name} {self.reasons[name]}" for name in self.unneeded)
        for name in sorted({*self.reasons, *self.gone}):
            needing = (each for key in ("RequiredBy", "BoundBy", "WantedBy") for each in self._list(name, key))
            for idle in (each for each in dict.fromkeys(needing) if not self._is_active(each)):
                for trigger in (each for each in self._triggers(idle) if each not in self.reasons):
                    yield f"{trigger} may start {idle} later, and {name} with it"

    def steps(self, within_s: float) -> Iterator[UmountStep]:
        """Yield the stops. A unit that depends on another one, or was started after it, stops before it."""
        asked = [name for name in self._in_order() if name not in self.unneeded]
        triggers = {each for name in asked for each in self._triggers(name)}
        done = set(self.unneeded)
        for name in asked:
            if name in triggers:
                continue  # it stops together with what it starts
            starters = [each for each in self._starters(name) if each in self.reasons and each not in done]
            together = tuple(dict.fromkeys((*starters, name)))  # first, or one could start the unit while it stops
            done.update(together)
            yield UmountStep(
                ("systemctl", "stop", "--", *together),
                within_s,
                tuple(f"{each} {self.reasons[each]}" for each in reversed(together)),
                (("systemctl", "start", "--", *together),),
            )

    def active(self, name: str, *lists: str) -> list[str]:
        """Active units that stand in these lists of a unit."""
        found = (each for key in lists for each in self._list(name, key))
        return [each for each in dict.fromkeys(found) if self._is_active(each)]

    def _stopping_with(self, name: str) -> list[str]:
        """List the active units that a stop job reaches next: directly, or through one of ``gone``."""
        found, passed = dict[str, None](), [name]
        for through in passed:
            for each in self.active(through, *STOP_WITH_IT):
                if each not in self.gone:
                    found[each] = None
                elif each not in passed:
                    passed.append(each)
        return list(found)

    def _is_active(self, name: str) -> bool:
        return name in self.mounted or self._property(name, "ActiveState") not in IDLE

    def _property(self, name: str, key: str) -> str:
        return self.units.get(name, {}).get(key, "")

    def _list(self, name: str, key: str) -> list[str]:
        return self._property(name, key).split()

    def _triggers(self, name: str) -> list[str]:
        return [each for each in self.active(name, "TriggeredBy") if not each.endswith(".automount")]

    def _starters(self, name: str) -> list[str]:
        """List the triggers of a unit, and theirs: a path may start a timer."""
        found = self._triggers(name)
        for each in found:
            found += [more for more in self._triggers(each) if more not in found]
        return found

    def _in_order(self) -> list[str]:
        found: dict[str, None] = {}
        todo = [(name, False) for name in sorted(self.reasons, reverse=True)]
        seen = set[str]()
        while todo:
            name, is_ready = todo.pop()
            if is_ready:
                found[name] = None
            elif name not in seen and name in self.reasons:
                seen.add(name)
                after = [each for each in self.reasons if name in self._list(each, "After")]
                todo += [(name, True), *((each, False) for each in (*after, *self._stopping_with(name)))]
        return [name for name in found if name in self.reasons]

    def _triggered_action(self, name: str) -> str:
        """Describe what systemd would do because a unit has ended; "" if nothing."""
        if (action := self._property(name, "SuccessAction")) not in {"", "none"}:
            return f"its end would make systemd do this: {action} (SuccessAction)"
        if starts := self._list(name, "OnSuccess"):
            return f"its end would start {starts[0]} (OnSuccess), and nobody can tell what that stops or starts"
        return ""

    def _stop_problem(self, name: str) -> str:
        """Return why a unit cannot be stopped and started again; "" if it can."""
        unit = self.units.get(name, {})
        if name in self.mounted:
            return "it could not be started again"
        if not NAME.fullmatch(name) or unit.get("LoadState", "not-found") in ("not-found", "masked"):
            return "systemd does not know it"
        if never := next(filter(None, map(self.protection_reason, (name, *self._list(name, "Names")))), ""):
            return never
        if more := self._triggered_action(name):
            return more
        if name in self.unneeded and name.endswith((*_CAN_START_AGAIN, ".target", ".slice")):
            return ""  # it comes back with the unit that needs it
        if name.endswith((".target", ".slice")):
            return "it stands for other units"
        if not name.endswith(_CAN_START_AGAIN) or unit.get("Transient") == "yes":
            return "it could not be started again"
        if "yes" in (unit.get("RefuseManualStart"), unit.get("RefuseManualStop")):
            return "it may not be stopped and started by hand"
        if any(self._property(each, "Accept") == "yes" for each in self._triggers(name)):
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
        chr(byte) if NAME.fullmatch(chr(byte)) and byte not in b"-\\@" else f"\\x{byte:02x}" for byte in part
    )
