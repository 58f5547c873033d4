# SPDX-License-Identifier: GPL-2.0-or-later
"""Classify this node's LUNs as shared or local, and find the disks that each rule matches."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from enforcer.cli.planning import cib
from enforcer.cli.planning.this_node import NodeSnapshot
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, UNKNOWN_TRANSPORT, Device, ResourceId
from enforcer.policy.engine import DeviceGuard, decide_guard
from enforcer.policy.match import MatchResult, match_device, rules_for_device
from enforcer.policy.rules import Policy, Rule, RuleMode
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.storage.disk_access import DiskAccess


class LunSharing:
    """This node's LUNs, divided into shared and local ones.

    ``shared`` has those that another node reports, or that come over a network. ``local`` has the other LUNs here.

    A LUN that is not attached, or has lost its paths, is in neither unless another node reports it.
    """

    def __init__(self, node: NodeSnapshot, disks: DiskAccess | None = None) -> None:
        self.node = node
        self.devices = [each for each in node.devices if not each.system]
        self._given_names = {hardware: given for each in node.devices for given, hardware in each.twins}
        self.seen = {self.cluster_name(lun) for lun in node.seen or ()}
        self._groups = cib.groups_in_labels(node, disks)
        if node.alone and node.pacemaker:
            self.seen |= self._pacemaker_luns()
        transports: dict[str, set[str]] = {}
        for device in node.devices:
            if len(luns := self.luns(device)) == 1:
                transports.setdefault(min(luns), set()).update(device.all_transports - {UNKNOWN_TRANSPORT})
                self.seen |= luns if node.judged.get(str(device.dev)) else set()  # perhaps by another name
        self.shared = self.seen | {lun for lun, kinds in transports.items() if kinds - LOCAL_TRANSPORTS}
        self.local = {lun for lun, kinds in transports.items() if kinds} - self.shared
        self.below_drbd = {below for each in node.devices for _, below in each.backing}

    def _pacemaker_luns(self) -> set[str]:
        """Return the LUNs that Pacemaker's resources use, according to the CIB.

        With the store sqlite, no other node reports a disk.
        """
        try:
            resources = cib.resources(self.node)
        except EnforcerError:
            return set()  # the promotion warns of that, and removes no rule
        found = [self.luns_of_groups([f"vg:{name}"]) for each in resources for name in each.volume_groups]
        for path in (path for each in resources for path in each.devices):
            if device := next(cib.devices(self.node, [path]), None):
                found.append(self.luns(device))
            elif path.startswith("/dev/") and not any(each.creates(path) for each in resources):
                return set()  # any disk may lie below the missing device
        return set[str]().union(*found) if all(found) and not any(each.is_pool for each in resources) else set()

    def cluster_name(self, lun: str) -> str:
        """Return the name that all nodes have for a LUN."""
        return self._given_names.get(lun, lun)

    def luns(self, device: Device) -> set[str]:
        """Return the LUNs that a rule must name for a device."""
        backing = {below for _, below in device.backing}
        return {self.cluster_name(each.lun) for each in device.resources if each.lun not in backing}

    def guarding(self, policy: Policy, device: Device) -> DeviceGuard:
        """Return how the daemon would guard a device."""
        seen_by = frozenset({"another node"} if self.luns(device) & self.seen else ())
        return decide_guard(policy, device, self.node.facts(device, seen_by))

    def devices_by_rule(self, policy: Policy) -> dict[str, list[Device]]:
        """List the devices that each rule matches and no earlier one exempts.

        A volume group counts even if it is not active.
        """
        found: dict[str, list[Device]] = {}
        for device in self.devices:
            named = replace(device, aliases=(*device.aliases, *filter(None, [self._groups.get(device.dev)])))
            for rule in rules_for_device(policy, named):
                if fits := match_device(rule, named):
                    found.setdefault(rule.id, []).append(device)
                if fits is MatchResult.YES and rule.mode is RuleMode.OFF and rule.decides_all:
                    break
        return found

    def luns_of_groups(self, names: Iterable[str]) -> set[str]:
        """Find the LUNs of volume groups, each given as "vg:NAME"."""
        wanted = set(names)
        members = (x for x in self.node.devices if wanted.intersection((*x.aliases, self._groups.get(x.dev, ""))))
        return {lun for each in members for lun in self.luns(each)} if wanted else set()

    def luns_without_rule(self, policy: Policy) -> set[str]:
        """Find the LUNs that could be leased, and that no rule fits as a whole."""
        own = {lun for each in self.node.devices if each.system for lun in self.luns(each)}
        found: dict[str, bool] = {}
        for device in (each for each in self.devices if not (each.problem or each.unidentified)):
            if len(luns := self.luns(device)) == 1 and ResourceId(lun := min(luns)) in device.resources:
                found[lun] = found.get(lun, False) or has_rule(policy, device)
        return {lun for lun, is_named in found.items() if not is_named} - own


def has_rule(policy: Policy, device: Device) -> bool:
    """Return True if a rule certainly matches a device, in any mode."""
    return any(match_device(rule, device) is MatchResult.YES for rule in rules_for_device(policy, device))


def may_be_shared(rule: Rule | None, device: Device) -> bool:
    """Return True if other nodes may see a device, as the daemon's ``is_multi_attached`` does.

    ``rule`` is the one that guards the device.
    """
    stated = rule.multi_attached if rule else None
    return device.attached_by != "local" if stated is None else stated
