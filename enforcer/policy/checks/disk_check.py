# SPDX-License-Identifier: GPL-2.0-or-later
"""Check rules against the existing disks: masks that match none, and rules that none reaches.

Only some of this is certain. A volume group has devices only on the node where it is active, and a machine on which
policies are written may have no disk of the cluster at all. What is not certain is a note, which fails no check.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from enforcer.model.disks.resource import Device
from enforcer.policy.checks import spellings
from enforcer.policy.checks.lint import check_reachable, conditions_covered, unreachable_warning
from enforcer.policy.checks.nearest import NameSuggester
from enforcer.policy.document import Problem
from enforcer.policy.earlier import EarlierRules
from enforcer.policy.match import MatchResult, match_device
from enforcer.policy.name_table import NameTable
from enforcer.policy.rules import Policy, Rule, RuleMode

_ACTIVE_ONLY = ("vg:", "lv:", "dm:", "/dev/mapper/")  # names that a device has only while it is active
_ELSEWHERE = "That is right if it is active on another node only"
_MAX_NAMED = 4  # devices in a message
_SHOWN = 'Run "enforcer policy which /dev/sdX": it shows the names of a disk'


@dataclass(frozen=True, slots=True)
class KnownDisks:
    """The cluster's disks, as far as one machine knows them."""

    devices: tuple[Device, ...] = ()  # of this machine
    elsewhere: frozenset[str] | None = None  # LUNs that other nodes have published; None if nobody could tell

    def has_only_system_disks(self) -> bool:
        """Return True if this machine has only the disk that it runs from, and knows no other nodes."""
        own = {resource.lun for device in self.devices if device.system for resource in device.resources}
        luns = {resource.lun for device in self.devices for resource in device.resources}
        return self.elsewhere is None and not any(lun not in own and not lun.startswith("node-") for lun in luns)


@dataclass(frozen=True, slots=True)
class DiskCheckResult:
    """The result of the check. ``warnings`` are certain, ``notes`` are not."""

    warnings: tuple[Problem, ...] = ()
    notes: tuple[Problem, ...] = ()


def check_against_disks(policy: Policy, disks: KnownDisks) -> DiskCheckResult:
    """Check a policy against the known disks."""
    names, published = _DevicesByName(disks.devices), NameTable(disks.elsewhere or ())
    system = _DevicesByName(replace(device, system="") for device in disks.devices if device.system)
    spared = tuple(note for rule in policy.rules for note in _system_disk_notes(rule, system))
    hidden: list[Problem] = []
    unfit: list[tuple[Rule, str]] = []
    earlier = EarlierRules(policy.rules)
    for rule in policy.rules:
        if not check_reachable(rule, earlier.candidates_for(rule)):
            hidden += _shadowed_warnings(rule, earlier, names)
        earlier.add(rule)
        unfit += [(rule, mask) for mask in rule.match.device if not _matches_any_disk(mask, names, published)]
    if unfit and disks.has_only_system_disks():
        what = "rules not checked against disks: this machine has only system disks"
        note = Problem(unfit[0][0].file, 0, what, "Run the check on a node of the cluster, too")
        return DiskCheckResult(tuple(hidden), (note, *spared))
    known = NameSuggester(names.all() | (disks.elsewhere or frozenset()))
    certain: list[Problem] = []
    notes: list[Problem] = []
    for rule, mask in unfit:
        meant = known.nearest(mask)
        remedy = f'Did you mean "{meant}"' if meant else _ELSEWHERE if _needs_active_device(mask) else _SHOWN
        line = policy.line_of(rule, "match", "device", rule.match.device.index(mask))
        (notes if _needs_active_device(mask) else certain).append(_no_match_problem(rule, line, mask, disks, remedy))
    return DiskCheckResult((*hidden, *certain), (*notes, *spared))


def _system_disk_notes(rule: Rule, system: _DevicesByName) -> list[Problem]:
    """Return a note if a rule would guard disks that the system itself needs."""
    if not rule.match.needs_device or rule.mode is RuleMode.OFF:
        return []
    like = system.matching(spellings.expand_masks(rule.match.device or ("*",))[0])
    own = [each.name for each in system.in_order(like) if match_device(rule, each) is MatchResult.YES]
    if not own:
        return []
    names = ", ".join(own[:_MAX_NAMED]) + (f" and {len(own) - _MAX_NAMED} more" if len(own) > _MAX_NAMED else "")
    what = f"rule {rule.id}: fits {names} too, which the system itself needs: never guarded"
    return [Problem(rule.file, rule.line, what)]


def _needs_active_device(mask: str) -> bool:
    return any(name.startswith(_ACTIVE_ONLY) for name in spellings.interpret_mask(mask).surely)


def _no_match_problem(rule: Rule, line: int, mask: str, disks: KnownDisks, remedy: str) -> Problem:
    """Build the problem for a mask that matches no device, naming which nodes were asked."""
    asked = "and none that other nodes have published" if disks.elsewhere is not None else "and no other node was asked"
    return Problem(rule.file, line, f'rule {rule.id}: "{mask}" fits no device of this node, {asked}', remedy)


def _matches_any_disk(mask: str, names: _DevicesByName, published: NameTable) -> bool:
    """Return True if a mask matches something, or if it is ambiguous, which is reported elsewhere."""
    meant = spellings.interpret_mask(mask)
    if meant.problem or any(True for _ in names.matching(meant.surely)):
        return True
    return any(True for name in spellings.implied_names(mask) for _ in published.matching(name))


def _shadowed_warnings(rule: Rule, earlier: EarlierRules, names: _DevicesByName) -> list[Problem]:
    """Return a warning if earlier rules decide for every device here that this one names."""
    deciders: dict[str, Rule] = {}
    for device in names.matching(spellings.expand_masks(rule.match.device)[0]):
        if device.system or match_device(rule, device) is MatchResult.NO:
            continue
        may_decide = [
            other for other in earlier.candidates_for(rule, device) if match_device(other, device) is MatchResult.YES
        ]
        for kind in rule.on:
            first = next((other for other in may_decide if conditions_covered(other, rule, kind)), None)
            if first is None:
                return []
            deciders[first.id] = first
    return [unreachable_warning(rule, deciders.values(), " on this node")] if deciders else []


class _DevicesByName:
    """The devices by all of their names."""

    def __init__(self, devices: Iterable[Device]) -> None:
        self._devices = tuple(devices)
        self._by_name: dict[str, list[Device]] = {}
        for device in self._devices:
            for name in {*device.aliases, *(resource.lun for resource in device.resources)}:
                self._by_name.setdefault(name, []).append(device)
        self._names = NameTable(self._by_name)

    def all(self) -> frozenset[str]:
        """Return every name that a device here has."""
        return frozenset(self._by_name)

    def matching(self, masks: Iterable[str]) -> Iterator[Device]:
        """Yield the devices with a name that matches one of the masks, each once."""
        found: set[int] = set()
        for mask in masks:
            for name in self._names.matching(mask):
                for device in self._by_name[name]:
                    if id(device) not in found:
                        found.add(id(device))
                        yield device

    def in_order(self, some: Iterable[Device]) -> list[Device]:
        """Sort some of the devices into the order in which they were given."""
        wanted = set(map(id, some))
        return [device for device in self._devices if id(device) in wanted] if wanted else []
