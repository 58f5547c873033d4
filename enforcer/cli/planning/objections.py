# SPDX-License-Identifier: GPL-2.0-or-later
"""Find the disks on which no rule should enforce.

All nodes write them by design, two nodes use them at once, or a resource of Pacemaker could not start on them. ``audit
ready``, ``doctor`` and ``policy promote`` all use this module.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib, written_by_all
from enforcer.cli.planning import starts as planning_starts
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.cli.planning.written_by_all import MultiWriterDisk
from enforcer.model.disks.resource import Device, ResourceId, ResourceSet
from enforcer.policy.engine import PolicyFacts, decide_guard
from enforcer.policy.match import MatchResult, match_device, rules_for_device
from enforcer.policy.rules import Policy, RuleMode
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess

_CONFLICT_REMEDY = (
    "end one of the two uses, and check the filesystem. "
    'If all nodes write the disk by design, as with GPFS or a quorum disk, give it a rule with mode = "off"'
)


class ObjectionCause(StrEnum):
    """The evidence against enforcing."""

    SETTINGS = "settings"  # this host's own settings or programs show that all nodes write it
    HEADER = "header"  # it has the header of such a disk, which a guest may have written
    CONFLICT = "conflict"  # two nodes use it, or have used it, at once
    PACEMAKER = "pacemaker"  # the start of a resource would be refused


@dataclass(frozen=True, slots=True)
class Objection:
    """One disk, and why nothing should enforce on it."""

    cause: ObjectionCause
    resources: tuple[str, ...]
    rules: tuple[str, ...]  # the rules and defaults that decide on it, also those that are off
    guarded: bool  # in mode audit or enforce
    enforced: bool
    sentence: str
    remedy: str


@dataclass(frozen=True, slots=True)
class Objections:
    """The objections found. ``warnings`` has a message for each thing that could not be checked."""

    found: tuple[Objection, ...] = ()
    warnings: tuple[str, ...] = ()


def objections(policy: Policy, node: NodeSnapshot, rule: str = "", disks: DiskAccess | None = None) -> Objections:
    """Find the objections to one rule or default, or to all.

    Headers are read only on the devices that it decides on.
    """

    def is_relevant(device: Device) -> bool:
        names = _deciding_rules(policy, device, _facts(node, device, shared=True))
        return rule in names if rule else bool(names)

    search = written_by_all.search(node, disks, is_relevant)
    found = [_written_by_all_objection(policy, node, each) for each in search.found]
    reported = {resource for each in found for resource in each.resources}
    for resource, nodes in sorted(node.conflicts.items()):
        devices = [each for each in _devices_of(node, ResourceId.parse(resource)) if is_relevant(each)]
        if devices and resource not in reported:
            sentence = (
                f"{devices[0].name} ({resource}) is in use on {' and '.join(sorted(nodes)) or 'two nodes'} at once"
            )
            found.append(_make_objection(policy, node, devices[0], ObjectionCause.CONFLICT, sentence, _CONFLICT_REMEDY))
    from_cib = cib_objections(policy, node, disks)
    relevant = (each for each in (*found, *from_cib.found) if not rule or rule in each.rules)
    return Objections(tuple(relevant), (*search.warnings, *from_cib.warnings))


def cib_objections(policy: Policy, node: NodeSnapshot, disks: DiskAccess | None) -> Objections:
    """Find the objections that arise from Pacemaker's resources.

    A standby may lack the device, and then any rule may be about its disks.
    """
    try:
        configuration = cib.configuration(node)
    except EnforcerError as error:
        return Objections(warnings=(f"Pacemaker's resources were not checked: {error}",) if node.pacemaker else ())
    if configuration is None:
        return Objections()
    from enforcer.cluster.pacemaker.obstacles import find_obstacles

    found, warnings, reported = [], [], set[str]()
    for each in find_obstacles(configuration.managed, lease_store=not node.alone):
        reported.add(each.resource)
        if device := next(cib.devices(node, each.devices), None):
            found.append(_make_objection(policy, node, device, ObjectionCause.PACEMAKER, each.sentence, each.remedy))
        elif not each.of_the_store:
            warnings.append(f"if a rule enforces on its disks, {each.sentence}; {each.remedy}")
        else:
            rules = tuple(rule.id for rule in policy.rules if rule.mode is not RuleMode.OFF)
            found.append(Objection(ObjectionCause.PACEMAKER, (), rules, bool(rules), False, each.sentence, each.remedy))
    if node.pacemaker and cib.has_program(node, "crm_mon"):
        starts = planning_starts.StartChecker(
            policy, node, cib.named_devices(node, configuration.managed, disks), cib.PacemakerQueries()
        )
        found += [_start_objection(policy, node, each) for each in starts.unmanaged_disks()]
        try:
            for refusal in starts.refused_starts(configuration, skip=reported):
                if refusal.devices:
                    found.append(_start_objection(policy, node, refusal))
                else:
                    warnings.append(f"if a rule enforces on its disks, {refusal.message}; {refusal.remedy}")
        except EnforcerError as error:
            warnings.append(f"the starts of Pacemaker's resources were not checked: {error}")
    return Objections(tuple(found), tuple(warnings))


def _start_objection(policy: Policy, node: NodeSnapshot, refusal: planning_starts.StartRefusal) -> Objection:
    rules, enforced = dict[str, None](), False
    for device in refusal.devices:
        facts = _facts(node, device, shared=False)  # each node may have its own disk at the path
        if (entry := decide_guard(policy, device, facts)).guarded:
            rules |= dict.fromkeys(_deciding_rules(policy, device, facts))
            enforced |= not entry.audit
    resources = tuple(sorted({str(resource) for device in refusal.devices for resource in device.resources}))
    return Objection(
        ObjectionCause.PACEMAKER, resources, (*rules,), bool(rules), enforced, refusal.message, refusal.remedy
    )


def against_logged_rule(
    policy: Policy | None, node: NodeSnapshot, rule: str, judged: Collection[str], conflicts: Mapping[str, str]
) -> Objections:
    """Find the objections to a rule from the audit log, which the local policy may lack.

    ``judged``: the resources that it has judged there. ``conflicts``: the time of the last one, by resource.
    """
    on_record = ResourceSet(map(ResourceId.parse, judged))
    if policy is None:
        search = written_by_all.search(node, among=lambda device: any(map(on_record.overlaps, device.resources)))
        now = Objections(
            tuple(_written_by_all_objection(Policy(), node, each) for each in search.found), tuple(search.warnings)
        )
    else:
        now = objections(policy, node, rule)
    found = list(now.found)
    reported = {resource for each in found for resource in each.resources}
    for resource, time in sorted(conflicts.items()):
        devices = _devices_of(node, ResourceId.parse(resource))
        if policy is not None and devices:
            relevant = any(rule in _deciding_rules(policy, each, _facts(node, each, shared=True)) for each in devices)
        else:
            relevant = on_record.overlaps(ResourceId.parse(resource))
        if relevant and resource not in reported:
            sentence = f"{resource} was in use on two nodes at once at {time}"
            remedy = f"{_CONFLICT_REMEDY}. Once it is over, --since leaves it out"
            found.append(Objection(ObjectionCause.CONFLICT, (resource,), (rule,), True, False, sentence, remedy))
    return Objections(tuple(found), now.warnings)


def _describe_exemption(masks: Iterable[str]) -> str:
    """Describe the rule that exempts a device from the gate."""
    return f'keep a rule with mode = "off" for all requests on {json.dumps(list(masks))} before all other rules'


def _written_by_all_objection(policy: Policy, node: NodeSnapshot, disk: MultiWriterDisk) -> Objection:
    if disk.proof:
        remedy = (
            f"{disk.program} fails if it is refused, "
            f"so {_describe_exemption(disk.masks)}; enforcer policy generate prints it"
        )
        return _make_objection(policy, node, disk.device, ObjectionCause.SETTINGS, disk.sentence, remedy)
    remedy = f"if several nodes or their guests write it, {_describe_exemption(disk.masks)}"
    return _make_objection(policy, node, disk.device, ObjectionCause.HEADER, disk.sentence, remedy)


def _make_objection(
    policy: Policy, node: NodeSnapshot, device: Device, cause: ObjectionCause, sentence: str, remedy: str
) -> Objection:
    facts = _facts(node, device, shared=cause is not ObjectionCause.HEADER)
    entry = decide_guard(policy, device, facts)
    resources = tuple(map(str, device.resources))
    rules = _deciding_rules(policy, device, facts)
    return Objection(cause, resources, rules, entry.guarded, entry.guarded and not entry.audit, sentence, remedy)


def _deciding_rules(policy: Policy, device: Device, facts: PolicyFacts) -> tuple[str, ...]:
    """Name the rules that match a device, and the default that guards it.

    The list ends with the first rule that leaves nothing to later ones.
    """
    names = []
    for rule in rules_for_device(policy, device):
        if fits := match_device(rule, device):
            names.append(rule.id)
        if fits is MatchResult.YES and rule.decides_all:
            return tuple(names)
    entry = decide_guard(policy, device, facts)
    return (*names, entry.default) if entry.guarded and entry.default else tuple(names)


def _facts(node: NodeSnapshot, device: Device, *, shared: bool) -> PolicyFacts:
    """Return the policy engine's facts about a device.

    ``shared`` means that other nodes see it, even if they have not published that yet.
    """
    seen = frozenset(name for resource in device.resources for name in (node.seen or {}).get(resource.lun, ()))
    if shared and not (seen or node.alone or device.unidentified):
        seen = frozenset({"another node"})
    return PolicyFacts(seen, alone=node.alone)


def _devices_of(node: NodeSnapshot, resource: ResourceId) -> list[Device]:
    """List the devices that are this resource, or else those that overlap with it."""
    exactly = [each for each in node.devices if resource in each.resources]
    return exactly or [each for each in node.devices if any(map(resource.overlaps, each.resources))]
