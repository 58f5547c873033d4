# SPDX-License-Identifier: GPL-2.0-or-later
"""Holds the policy against the disks: how each is guarded, which shared LUN has no rule, and which rule has no disk."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from shlex import quote

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import Known
from enforcer.daemon.devices.peers.other_names import GIVEN, VIRTIO
from enforcer.model.disks import disk_content
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import lies_on_volumes
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.findings import Finding, finding, some
from enforcer.model.node_state import Guard, LunGuard, guards_of
from enforcer.policy.checks import spellings
from enforcer.policy.checks.nearest import nearest_lun
from enforcer.policy.match import has_rule, names_of
from enforcer.policy.rules import MultiAttached, Policy
from enforcer.storage.identity.names import is_node_only

_OF_HARDWARE = tuple(kind for kind in spellings.LUNS if kind not in ("node-", GIVEN, disk_content.NAME))
_MOST_GUESSES = 5  # each compares a name with all LUNs


@dataclass(frozen=True, slots=True)
class Covered:
    guards: Mapping[str, LunGuard] = field(default_factory=dict)
    findings: Sequence[Finding] = ()
    for_a_cluster: bool = False  # it guards a disk that its rule does not call local


class Coverage:
    """Looks again only after a change. ``knows_all``: the rounds tell the LUNs of every node."""

    def __init__(self, devices: Devices, policy: CurrentPolicy, *, knows_all: bool) -> None:
        self._devices = devices
        self._policy = policy
        self._knows_all = knows_all
        self._covered = Covered()
        self._made_of: tuple[object, ...] = ()

    async def now(self, listed: frozenset[ResourceId]) -> Covered:
        """``listed``: the parts and system disks that other nodes name in their states."""
        devices = self._devices
        policy = self._policy.now
        seen = None if devices.other_nodes.seen_unknown() else devices.other_nodes.seen()
        made_of = (devices.catalogue.changes, devices.catalogue.judgements, policy.generation, seen or seen is None)
        if (made_of, listed) == self._made_of:
            return self._covered
        covered = await asyncio.to_thread(self._look, policy, tuple(devices.known.values()), seen, listed)
        self._covered = covered
        self._made_of = made_of, listed
        return covered

    def _look(
        self, policy: Policy, known: Sequence[Known], seen: Collection[str] | None, listed: frozenset[ResourceId]
    ) -> Covered:
        found = [*_luns_without_rule(policy, known)] if seen is not None else []
        if seen is not None and self._knows_all:
            found += _rules_without_disk(policy, known, {*seen, *(each.lun for each in listed)})
        resources = (  # a node with virtio-blk knows a disk only by that name
            (resource, _guard(each))
            for each in known
            for resource in (*each.own.resources, *(r for r in each.also if r.lun.startswith(VIRTIO)))
            if not is_node_only(resource.lun)
        )
        return Covered(guards_of(resources, listed), found, any(_is_for_a_cluster(policy, each) for each in known))


def _is_for_a_cluster(policy: Policy, known: Known) -> bool:
    if rule := policy.rule(known.guarding.rule):
        return known.guarding.guarded and rule.multi_attached is not False
    # A LUN that this node has claimed is leased only once another node sees it.
    remote = bool(known.device.resources) and known.device.attached_by != "local" and not known.device.system
    return remote and policy.defaults.multi_attached is MultiAttached.LEASE


def _guard(known: Known) -> Guard:
    return Guard.OFF if not known.guarding.guarded else Guard.AUDIT if known.guarding.audit else Guard.ENFORCE


def _luns_without_rule(policy: Policy, known: Sequence[Known]) -> Iterator[Finding]:
    """A default that leases or permits such LUNs is a choice, and lets no mount fail."""
    if policy.defaults.multi_attached in (MultiAttached.LEASE, MultiAttached.PERMIT):
        return
    disks: dict[str, list[Known]] = {}
    for each in known:
        luns = {resource.lun for resource in each.own.resources} - {hardware for _, hardware in each.device.twins}
        refuses = each.facts.seen_by and not isinstance(each.facts.seen_by, FencedNodes)
        if refuses and len(luns) == 1 and not lies_on_volumes(each.device):
            disks.setdefault(luns.pop(), []).append(each)
    for lun, there in sorted(disks.items()):
        if disk_content.is_content_name(lun):
            continue  # every default leases it
        if all(each.guarding.default == "multi_attached" and not has_rule(policy, each.device) for each in there):
            fate = "would be" if there[0].guarding.audit else "are"
            said = f"{lun} has no rule, and {some(sorted(there[0].facts.seen_by))} can see it too: uses {fate} refused"
            yield finding("lun-without-rule", lun, said)


def _rules_without_disk(policy: Policy, known: Sequence[Known], elsewhere: Collection[str]) -> Iterator[Finding]:
    """Only a whole name of a LUN counts. A mask may wait for later LUNs, and a rule with steps attaches its own."""
    here = {resource.lun for each in known for resource in each.device.resources}
    names = {name for each in known for name in names_of(each.device)}
    names.update(elsewhere, (resource.lun for each in known for resource in each.device.former))
    guesses = 0
    for rule in policy.rules:
        for index, mask in enumerate(() if rule.prepare else rule.match.device):
            meant = spellings.around(mask)
            luns = [name for name in meant if name.startswith(_OF_HARDWARE)]
            if not luns or spellings.WILDCARD.search(mask) or not names.isdisjoint(meant):
                continue
            place = f"{rule.file}:{policy.line_of(rule, 'match', 'device', index)}"
            guesses += 1
            near = nearest_lun(luns, here) if guesses <= _MOST_GUESSES else ""
            hint = f"; did you mean {near}?" if near else ""
            said = f"{place}: rule {rule.id} names {quote(mask)}, which no node sees{hint}"
            yield finding("rule-without-disk", rule.id, said)
