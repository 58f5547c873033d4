# SPDX-License-Identifier: GPL-2.0-or-later
"""The disks on which no rule should enforce: all nodes write them by design, two nodes use them at once, or a
resource of Pacemaker could not start on them.

``audit ready``, ``doctor`` and ``policy promote`` all ask here.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib, written_by_all
from enforcer.cli.planning import starts as planning_starts
from enforcer.cli.planning.this_node import ThisNode
from enforcer.cli.planning.written_by_all import WrittenByAll
from enforcer.model.disks.resource import Device, ResourceId, Resources
from enforcer.policy.engine import Facts, guards
from enforcer.policy.match import Answer, match_device, rules_about_device
from enforcer.policy.rules import Policy, RuleMode
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess

_CONFLICT_REMEDY = (
    "end one of the two uses, and check the filesystem. "
    'If all nodes write the disk by design, as with GPFS or a quorum disk, give it a rule with mode = "off"'
)


class Cause(StrEnum):
    """The evidence against enforcing."""

    SETTINGS = "settings"  # this host's own settings or programs show that all nodes write it
    HEADER = "header"  # it has the header of such a disk, which a guest may have written
    CONFLICT = "conflict"  # two nodes use it, or have used it, at once
    PACEMAKER = "pacemaker"  # the start of a resource would be refused


@dataclass(frozen=True, slots=True)
class Objection:
    """One disk, and why nothing should enforce on it."""

    cause: Cause
    resources: tuple[str, ...]
    rules: tuple[str, ...]  # the rules and defaults that decide on it, also those that are off
    guarded: bool  # in mode audit or enforce
    enforced: bool
    sentence: str
    remedy: str


@dataclass(frozen=True, slots=True)
class Objections:
    """``doubts`` has a sentence for each thing that could not be checked."""

    found: tuple[Objection, ...] = ()
    doubts: tuple[str, ...] = ()


def objections(policy: Policy, node: ThisNode, rule: str = "", disks: DiskAccess | None = None) -> Objections:
    """Find those against one rule or default, or against all. Headers are read only where it decides."""

    def is_meant(device: Device) -> bool:
        names = _deciders(policy, device, _facts(node, device, shared=True))
        return rule in names if rule else bool(names)

    search = written_by_all.search(node, disks, is_meant)
    found = [_by_design(policy, node, each) for each in search.found]
    told = {resource for each in found for resource in each.resources}
    for resource, nodes in sorted(node.conflicts.items()):
        devices = [each for each in _devices_of(node, ResourceId.parse(resource)) if is_meant(each)]
        if devices and resource not in told:
            sentence = (
                f"{devices[0].name} ({resource}) is in use on {' and '.join(sorted(nodes)) or 'two nodes'} at once"
            )
            found.append(_held_against(policy, node, devices[0], Cause.CONFLICT, sentence, _CONFLICT_REMEDY))
    of_cib = in_cib(policy, node, disks)
    meant = (each for each in (*found, *of_cib.found) if not rule or rule in each.rules)
    return Objections(tuple(meant), (*search.doubts, *of_cib.doubts))


def in_cib(policy: Policy, node: ThisNode, disks: DiskAccess | None) -> Objections:
    """Find those of Pacemaker's resources. A standby may lack the device, and then any rule may be about its disks."""
    try:
        configuration = cib.configuration(node)
    except EnforcerError as error:
        return Objections(doubts=(f"Pacemaker's resources were not checked: {error}",) if node.pacemaker else ())
    if configuration is None:
        return Objections()
    from enforcer.cluster.pacemaker.obstacles import obstacles

    found, doubts, told = [], [], set[str]()
    for each in obstacles(configuration.managed, lease_store=not node.alone):
        told.add(each.resource)
        if device := next(cib.devices(node, each.devices), None):
            found.append(_held_against(policy, node, device, Cause.PACEMAKER, each.sentence, each.remedy))
        elif not each.of_the_store:
            doubts.append(f"if a rule enforces on its disks, {each.sentence}; {each.remedy}")
        else:
            rules = tuple(rule.id for rule in policy.rules if rule.mode is not RuleMode.OFF)
            found.append(Objection(Cause.PACEMAKER, (), rules, bool(rules), False, each.sentence, each.remedy))
    if node.pacemaker and cib.has_program(node, "crm_mon"):
        starts = planning_starts.Starts(policy, node, cib.named(node, configuration.managed, disks), cib.Pacemaker())
        found += [_of_start(policy, node, each) for each in starts.unnamed()]
        try:
            for refusal in starts.refused(configuration, but=told):
                if refusal.devices:
                    found.append(_of_start(policy, node, refusal))
                else:
                    doubts.append(f"if a rule enforces on its disks, {refusal.sentence}; {refusal.remedy}")
        except EnforcerError as error:
            doubts.append(f"the starts of Pacemaker's resources were not checked: {error}")
    return Objections(tuple(found), tuple(doubts))


def _of_start(policy: Policy, node: ThisNode, refusal: planning_starts.Refusal) -> Objection:
    rules, enforced = dict[str, None](), False
    for device in refusal.devices:
        facts = _facts(node, device, shared=False)  # each node may have its own disk at the path
        if (entry := guards(policy, device, facts)).guarded:
            rules |= dict.fromkeys(_deciders(policy, device, facts))
            enforced |= not entry.audit
    resources = tuple(sorted({str(resource) for device in refusal.devices for resource in device.resources}))
    return Objection(Cause.PACEMAKER, resources, (*rules,), bool(rules), enforced, refusal.sentence, refusal.remedy)


def against_logged_rule(
    policy: Policy | None, node: ThisNode, rule: str, judged: Collection[str], conflicts: Mapping[str, str]
) -> Objections:
    """As :func:`objections`, for a rule of the audit log, which the policy on this machine may lack.

    ``judged``: the resources that it has judged there. ``conflicts``: the time of the last one, by resource.
    """
    on_record = Resources(map(ResourceId.parse, judged))
    if policy is None:
        search = written_by_all.search(node, among=lambda device: any(map(on_record.meet, device.resources)))
        now = Objections(tuple(_by_design(Policy(), node, each) for each in search.found), tuple(search.doubts))
    else:
        now = objections(policy, node, rule)
    found = list(now.found)
    told = {resource for each in found for resource in each.resources}
    for resource, time in sorted(conflicts.items()):
        devices = _devices_of(node, ResourceId.parse(resource))
        if policy is not None and devices:
            meant = any(rule in _deciders(policy, each, _facts(node, each, shared=True)) for each in devices)
        else:
            meant = on_record.meet(ResourceId.parse(resource))
        if meant and resource not in told:
            sentence = f"{resource} was in use on two nodes at once at {time}"
            remedy = f"{_CONFLICT_REMEDY}. Once it is over, --since leaves it out"
            found.append(Objection(Cause.CONFLICT, (resource,), (rule,), True, False, sentence, remedy))
    return Objections(tuple(found), now.doubts)


def _exemption(masks: Iterable[str]) -> str:
    """Say how to keep the gate off a device."""
    return f'keep a rule with mode = "off" for all requests on {json.dumps(list(masks))} before all other rules'


def _by_design(policy: Policy, node: ThisNode, disk: WrittenByAll) -> Objection:
    if disk.proof:
        remedy = (
            f"{disk.program} fails if it is refused, so {_exemption(disk.masks)}; enforcer policy generate prints it"
        )
        return _held_against(policy, node, disk.device, Cause.SETTINGS, disk.sentence, remedy)
    remedy = f"if several nodes or their guests write it, {_exemption(disk.masks)}"
    return _held_against(policy, node, disk.device, Cause.HEADER, disk.sentence, remedy)


def _held_against(
    policy: Policy, node: ThisNode, device: Device, cause: Cause, sentence: str, remedy: str
) -> Objection:
    facts = _facts(node, device, shared=cause is not Cause.HEADER)
    entry = guards(policy, device, facts)
    resources = tuple(map(str, device.resources))
    rules = _deciders(policy, device, facts)
    return Objection(cause, resources, rules, entry.guarded, entry.guarded and not entry.audit, sentence, remedy)


def _deciders(policy: Policy, device: Device, facts: Facts) -> tuple[str, ...]:
    """Name the rules that fit a device, up to one that leaves nothing to later ones, and the default that guards it."""
    names = []
    for rule in rules_about_device(policy, device):
        if fits := match_device(rule, device):
            names.append(rule.id)
        if fits is Answer.YES and rule.decides_all:
            return tuple(names)
    entry = guards(policy, device, facts)
    return (*names, entry.default) if entry.guarded and entry.default else tuple(names)


def _facts(node: ThisNode, device: Device, *, shared: bool) -> Facts:
    """``shared``: other nodes see the device, even if they have not published that yet."""
    seen = frozenset(name for resource in device.resources for name in (node.seen or {}).get(resource.lun, ()))
    if shared and not (seen or node.alone or device.unidentified):
        seen = frozenset({"another node"})
    return Facts(seen, alone=node.alone)


def _devices_of(node: ThisNode, resource: ResourceId) -> list[Device]:
    """List the devices that are this resource. If there is none, list those that it lies in or that lie in it."""
    exactly = [each for each in node.devices if resource in each.resources]
    return exactly or [each for each in node.devices if any(map(resource.meets, each.resources))]
