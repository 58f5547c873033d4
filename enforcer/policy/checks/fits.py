# SPDX-License-Identifier: GPL-2.0-or-later
"""Rules held against the disks that there are: masks that fit none, and rules that none of them reaches.

Only some of this is certain. A volume group has devices only on the node where it is active, and a machine on which
policies are written may have no disk of the cluster at all. What is not certain is a note, which fails no check.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings
from enforcer.policy.checks.lint import conditions_covered, never_reached, unreached
from enforcer.policy.checks.nearest import KnownNames
from enforcer.policy.document import Problem
from enforcer.policy.earlier import EarlierRules
from enforcer.policy.match import Answer, match_device
from enforcer.policy.name_table import NameTable
from enforcer.policy.rules import Policy, Rule, RuleMode

_ACTIVE_ONLY = ("vg:", "lv:", "dm:", "/dev/mapper/")  # names that a device has only while it is active
_ELSEWHERE = "That is right if it is active on another node only"
_NAMED = 4  # devices in a message
_SHOWN = 'Run "enforcer policy which /dev/sdX": it shows the names of a disk'


@dataclass(frozen=True, slots=True)
class Disks:
    """What is known of the cluster's disks on one machine."""

    devices: tuple[Device, ...] = ()  # of this machine
    elsewhere: frozenset[str] | None = None  # LUNs that other nodes have published; None if nobody could tell

    def only_its_own(self) -> bool:
        """True if this machine has no disk but the one that it runs from, and has never heard of other nodes."""
        own = {resource.lun for device in self.devices if device.system for resource in device.resources}
        luns = {resource.lun for device in self.devices for resource in device.resources}
        return self.elsewhere is None and not any(lun not in own and not lun.startswith("node-") for lun in luns)


@dataclass(frozen=True, slots=True)
class Findings:
    """``warnings`` are certain, ``notes`` are not."""

    warnings: tuple[Problem, ...] = ()
    notes: tuple[Problem, ...] = ()


def hold_against(policy: Policy, disks: Disks) -> Findings:
    """What the disks say of a policy."""
    names, published = _Names(disks.devices), NameTable(disks.elsewhere or ())
    system = _Names(replace(device, system="") for device in disks.devices if device.system)
    spared = tuple(note for rule in policy.rules for note in _spared(rule, system))
    hidden: list[Problem] = []
    unfit: list[tuple[Rule, str]] = []
    earlier = EarlierRules(policy.rules)
    for rule in policy.rules:
        if not unreached(rule, earlier.before(rule)):
            hidden += _hidden(rule, earlier, names)
        earlier.add(rule)
        unfit += [(rule, mask) for mask in rule.match.device if not _fits(mask, names, published)]
    if unfit and disks.only_its_own():
        what = "rules not checked against disks: this machine has only system disks"
        note = Problem(unfit[0][0].file, 0, what, "Run the check on a node of the cluster, too")
        return Findings(tuple(hidden), (note, *spared))
    known = KnownNames(names.all() | (disks.elsewhere or frozenset()))
    certain: list[Problem] = []
    notes: list[Problem] = []
    for rule, mask in unfit:
        meant = known.nearest(mask)
        remedy = f'Did you mean "{meant}"' if meant else _ELSEWHERE if _active_only(mask) else _SHOWN
        line = policy.line_of(rule, "match", "device", rule.match.device.index(mask))
        (notes if _active_only(mask) else certain).append(_unfit(rule, line, mask, disks, remedy))
    return Findings((*hidden, *certain), (*notes, *spared))


def _spared(rule: Rule, system: _Names) -> list[Problem]:
    """A note if a rule would guard disks that the system itself needs."""
    if not rule.match.needs_device or rule.mode is RuleMode.OFF:
        return []
    like = system.like(spellings.masks(rule.match.device or ("*",))[0])
    own = [each.name for each in system.in_order(like) if match_device(rule, each) is Answer.YES]
    if not own:
        return []
    names = ", ".join(own[:_NAMED]) + (f" and {len(own) - _NAMED} more" if len(own) > _NAMED else "")
    what = f"rule {rule.id}: fits {names} too, which the system itself needs: never guarded"
    return [Problem(rule.file, rule.line, what)]


def _active_only(mask: str) -> bool:
    return any(name.startswith(_ACTIVE_ONLY) for name in spellings.meaning(mask).surely)


def _unfit(rule: Rule, line: int, mask: str, disks: Disks, remedy: str) -> Problem:
    """Say that a mask fits no device, and which nodes were asked."""
    asked = "and none that other nodes have published" if disks.elsewhere is not None else "and no other node was asked"
    return Problem(rule.file, line, f'rule {rule.id}: "{mask}" fits no device of this node, {asked}', remedy)


def _fits(mask: str, names: _Names, published: NameTable) -> bool:
    """True if a mask fits something, or if its meaning is not clear, which is told elsewhere."""
    meant = spellings.meaning(mask)
    if meant.problem or any(True for _ in names.like(meant.surely)):
        return True
    return any(True for name in spellings.around(mask) for _ in published.fitting(name))


def _hidden(rule: Rule, earlier: EarlierRules, names: _Names) -> list[Problem]:
    """A warning if earlier rules decide for every device here that this one names."""
    deciders: dict[str, Rule] = {}
    for device in names.like(spellings.masks(rule.match.device)[0]):
        if device.system or match_device(rule, device) is Answer.NO:
            continue
        may_decide = [other for other in earlier.before(rule, device) if match_device(other, device) is Answer.YES]
        for kind in rule.on:
            first = next((other for other in may_decide if conditions_covered(other, rule, kind)), None)
            if first is None:
                return []
            deciders[first.id] = first
    return [never_reached(rule, deciders.values(), " on this node")] if deciders else []


class _Names:
    """The devices by all of their names."""

    def __init__(self, devices: Iterable[Device]) -> None:
        self._devices = tuple(devices)
        self._by_name: dict[str, list[Device]] = {}
        for device in self._devices:
            for name in {*device.aliases, *(resource.lun for resource in device.resources)}:
                self._by_name.setdefault(name, []).append(device)
        self._names = NameTable(self._by_name)

    def all(self) -> frozenset[str]:
        """Every name that a device here has."""
        return frozenset(self._by_name)

    def like(self, masks: Iterable[str]) -> Iterator[Device]:
        """The devices with a name that fits one of the masks, each once."""
        found: set[int] = set()
        for mask in masks:
            for name in self._names.fitting(mask):
                for device in self._by_name[name]:
                    if id(device) not in found:
                        found.add(id(device))
                        yield device

    def in_order(self, some: Iterable[Device]) -> list[Device]:
        """Some of the devices, in the order in which they were given."""
        wanted = set(map(id, some))
        return [device for device in self._devices if id(device) in wanted] if wanted else []
