# SPDX-License-Identifier: GPL-2.0-or-later
"""The LUNs that other nodes see, and the names that they give them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from enforcer.daemon.devices.peers.other_names import DRBD, OtherNames
from enforcer.model.disks.disk_claims import ClaimKind, DiskClaims
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.policy.engine import PolicyFacts
from enforcer.storage.identity.names import is_node_only


def can_be_claimed(lun: str) -> bool:
    """Return True for the name of a disk that other nodes may have. A DRBD volume follows its disk."""
    return not (is_node_only(lun) or lun.startswith(DRBD) or is_content_name(lun))


class ComparisonProgress(NamedTuple):
    """Progress of the comparison of this node's disks with those of the others, by content."""

    nameless: frozenset[str]  # the disks without an identity that have been noticed; a further one must wait
    waiting: frozenset[str]
    contested: frozenset[str]  # of those, the ones that another node may have

    def is_waiting(self, lun: str) -> bool:
        return lun in self.waiting or (is_node_only(lun) and lun not in self.nameless)

    def differences(self, before: ComparisonProgress) -> frozenset[str]:
        """Name the LUNs that must be judged again."""
        return (self.nameless ^ before.nameless) | (self.waiting ^ before.waiting) | (self.contested ^ before.contested)


class OtherNodes:
    """Keeps what the other nodes have published of their disks."""

    def __init__(self, *, unknown: bool, alone: bool) -> None:
        """Set up the record.

        With ``unknown``, nothing is known until :meth:`update`. ``alone`` means that the lease store is for this node
        only.
        """
        self._seen_by: Mapping[str, frozenset[str]] | None = None if unknown else {}
        self._fenced: Mapping[str, frozenset[str]] = {}
        self.ended_claims: Mapping[str, frozenset[str]] = {}  # LUN -> the nodes whose claims a fencing has ended
        self.fence_checks_wanted = 0  # so many of the next rounds must ask for fencings, because a caller waits
        self.names = OtherNames()
        self.alone = alone
        self.claims: DiskClaims | None = None  # None where no disk needs a claim, as on a node that is alone
        self.comparison: ComparisonProgress | None = None  # likewise
        # The LUNs of :meth:`request_comparison`, each with a token of that call.
        self.awaiting_comparison: dict[str, object] = {}

    def request_comparison(self, disk: Device) -> None:
        """Make an unidentified disk wait for the next round of the comparison, whatever its progress."""
        if self.comparison is not None:
            self.awaiting_comparison.update({r.lun: object() for r in disk.resources if is_node_only(r.lun)})

    def update(self, seen: Mapping[str, frozenset[str]], names: OtherNames) -> None:
        """Replace what is known. The caller reclassifies the devices."""
        self._seen_by, self.names = dict(seen), names

    def seen_by(self, device: Device) -> frozenset[str]:
        """The other nodes that see any LUN of the device."""
        if self._seen_by is None:  # not known yet: any LUN that has a name of its own may be somebody else's too
            return frozenset({"?"} if any(not is_node_only(r.lun) for r in device.resources) else ())
        seen = [self._seen_by.get(r.lun, ()) for r in device.resources]
        older = self.names.older_users(device)
        nodes = frozenset(older).union(*seen)
        return FencedNodes(nodes) if self._fenced and nodes and not older and self._are_fenced(device) else nodes

    def _are_fenced(self, device: Device) -> bool:
        return all(self.nodes_by_lun().get(r.lun) in (None, self._fenced.get(r.lun)) for r in device.resources)

    def is_visibility_unknown(self) -> bool:
        """True until it is known, from the store or from before, what the other nodes see."""
        return self._seen_by is None

    def nodes_by_lun(self) -> Mapping[str, frozenset[str]]:
        """Return the other nodes that see each LUN."""
        return self._seen_by or {}

    def facts(self, device: Device, unresolved: str) -> PolicyFacts:
        """Return the facts that the policy needs about a device.

        ``unresolved`` is the reason why part of its use is unknown.
        """
        facts = self._with_claims(device, unresolved)
        luns = (r.lun for r in device.resources)
        if self.comparison is None or not any(
            self.comparison.is_waiting(lun) or lun in self.awaiting_comparison for lun in luns
        ):
            return facts
        return replace(
            facts, uncompared=True, contested=any(r.lun in self.comparison.contested for r in device.resources)
        )

    def _with_claims(self, device: Device, unresolved: str) -> PolicyFacts:
        seen_by, claims = self.seen_by(device), self.claims
        own = [r for r in device.resources if r not in device.former] or device.resources
        luns = [r.lun for r in own if r.lun not in claims.private and can_be_claimed(r.lun)] if claims else []
        if claims is None or not luns:
            return PolicyFacts(seen_by, unresolved, alone=self.alone)
        claimed_by = (
            node
            for lun in luns
            for node, kind in claims.others.get(lun, {}).items()
            if kind is ClaimKind.LASTING
            or not (isinstance(seen_by, FencedNodes) or node in self.ended_claims.get(lun, ()))
        )
        pending = not claims.settled.issuperset(luns)
        return PolicyFacts(seen_by, unresolved, self.alone, True, pending, frozenset(claimed_by))


def set_fenced(nodes: OtherNodes, fenced: Mapping[str, frozenset[str]]) -> None:
    """Record the LUNs that only fenced nodes see, each with these nodes.

    The caller reclassifies the devices.
    """
    nodes._fenced = fenced
