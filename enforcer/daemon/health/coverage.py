# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare the policy with the disks.

It finds how each disk is guarded, which shared LUN has no rule, and which rule has no disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from shlex import quote

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.peers.other_names import GIVEN, VIRTIO
from enforcer.model.disks import disk_content
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import has_volume_extents
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.model.findings import Finding, finding, format_names
from enforcer.model.node_state import GuardLevel, LunGuard, summarize_guards
from enforcer.policy.checks import spellings
from enforcer.policy.checks.nearest import nearest_lun
from enforcer.policy.match import has_rule, matchable_names
from enforcer.policy.rules import MultiAttached, Policy
from enforcer.storage.identity.names import is_node_only

_HARDWARE_PREFIXES = tuple(kind for kind in spellings.LUNS if kind not in ("node-", GIVEN, disk_content.NAME))
_MAX_GUESSES = 5  # each compares a name with all LUNs


@dataclass(frozen=True, slots=True)
class CoverageResult:
    guards: Mapping[str, LunGuard] = field(default_factory=dict)
    findings: Sequence[Finding] = ()
    for_a_cluster: bool = False  # it guards a disk that its rule does not call local


class PolicyCoverage:
    """Computes the policy's coverage of the disks, again only after a change.

    With ``knows_all``, the rounds show the LUNs of every node.
    """

    def __init__(self, devices: Devices, policy: CurrentPolicy, *, knows_all: bool) -> None:
        self._devices = devices
        self._policy = policy
        self._knows_all = knows_all
        self._covered = CoverageResult()
        self._cache_key: tuple[object, ...] = ()

    async def current(self, listed: frozenset[ResourceId]) -> CoverageResult:
        """Return the current coverage.

        ``listed``: the parts and system disks that other nodes name in their states.
        """
        devices = self._devices
        policy = self._policy.now
        seen = None if devices.other_nodes.is_visibility_unknown() else devices.other_nodes.nodes_by_lun()
        cache_key = (
            devices.catalogue.changes,
            devices.catalogue.guarding_changes,
            policy.generation,
            seen or seen is None,
        )
        if (cache_key, listed) == self._cache_key:
            return self._covered
        covered = await asyncio.to_thread(self._compute, policy, tuple(devices.known.values()), seen, listed)
        self._covered = covered
        self._cache_key = cache_key, listed
        return covered

    def _compute(
        self, policy: Policy, known: Sequence[KnownDevice], seen: Collection[str] | None, listed: frozenset[ResourceId]
    ) -> CoverageResult:
        found = [*_luns_without_rule(policy, known)] if seen is not None else []
        if seen is not None and self._knows_all:
            found += _rules_without_disk(policy, known, {*seen, *(each.lun for each in listed)})
        resources = (  # a node with virtio-blk knows a disk only by that name
            (resource, _guard_level(each))
            for each in known
            for resource in (*each.own.resources, *(r for r in each.alias_resources if r.lun.startswith(VIRTIO)))
            if not is_node_only(resource.lun)
        )
        return CoverageResult(
            summarize_guards(resources, listed), found, any(_is_for_a_cluster(policy, each) for each in known)
        )


def _is_for_a_cluster(policy: Policy, known: KnownDevice) -> bool:
    if rule := policy.rule(known.guarding.rule):
        return known.guarding.guarded and rule.multi_attached is not False
    # A LUN that this node has claimed is leased only once another node sees it.
    remote = bool(known.device.resources) and known.device.attached_by != "local" and not known.device.system
    return remote and policy.defaults.multi_attached is MultiAttached.LEASE


def _guard_level(known: KnownDevice) -> GuardLevel:
    return (
        GuardLevel.OFF
        if not known.guarding.guarded
        else GuardLevel.AUDIT
        if known.guarding.audit
        else GuardLevel.ENFORCE
    )


def _luns_without_rule(policy: Policy, known: Sequence[KnownDevice]) -> Iterator[Finding]:
    """Yield a finding for each shared LUN that is refused for lack of a rule.

    A default that leases or permits such LUNs is a choice, and lets no mount fail.
    """
    if policy.defaults.multi_attached in (MultiAttached.LEASE, MultiAttached.PERMIT):
        return
    disks: dict[str, list[KnownDevice]] = {}
    for each in known:
        luns = {resource.lun for resource in each.own.resources} - {hardware for _, hardware in each.device.twins}
        refuses = each.facts.seen_by and not isinstance(each.facts.seen_by, FencedNodes)
        if refuses and len(luns) == 1 and not has_volume_extents(each.device):
            disks.setdefault(luns.pop(), []).append(each)
    for lun, devices in sorted(disks.items()):
        if disk_content.is_content_name(lun):
            continue  # every default leases it
        if all(each.guarding.default == "multi_attached" and not has_rule(policy, each.device) for each in devices):
            fate = "would be" if devices[0].guarding.audit else "are"
            message = (
                f"{lun} has no rule, and {format_names(sorted(devices[0].facts.seen_by))} can see it too: "
                f"uses {fate} refused"
            )
            yield finding("lun-without-rule", lun, message)


def _rules_without_disk(policy: Policy, known: Sequence[KnownDevice], elsewhere: Collection[str]) -> Iterator[Finding]:
    """Yield a finding for each rule that names a LUN which no node sees.

    Only a whole name of a LUN counts. A mask may wait for later LUNs, and a rule with steps attaches its own.
    """
    here = {resource.lun for each in known for resource in each.device.resources}
    names = {name for each in known for name in matchable_names(each.device)}
    names.update(elsewhere, (resource.lun for each in known for resource in each.device.former))
    guesses = 0
    for rule in policy.rules:
        for index, mask in enumerate(() if rule.prepare else rule.match.device):
            meant = spellings.implied_names(mask)
            luns = [name for name in meant if name.startswith(_HARDWARE_PREFIXES)]
            if not luns or spellings.WILDCARD.search(mask) or not names.isdisjoint(meant):
                continue
            place = f"{rule.file}:{policy.line_of(rule, 'match', 'device', index)}"
            guesses += 1
            near = nearest_lun(luns, here) if guesses <= _MAX_GUESSES else ""
            hint = f"; did you mean {near}?" if near else ""
            message = f"{place}: rule {rule.id} names {quote(mask)}, which no node sees{hint}"
            yield finding("rule-without-disk", rule.id, message)
