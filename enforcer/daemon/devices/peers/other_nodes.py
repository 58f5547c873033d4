# SPDX-License-Identifier: GPL-2.0-or-later
"""The LUNs that other nodes see, and the names that they give them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from enforcer.daemon.devices.peers.other_names import DRBD, OtherNames
from enforcer.model.disks.disk_claims import Claim, Claims
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device
from enforcer.model.fenced_nodes import FencedNodes
from enforcer.policy.engine import Facts
from enforcer.storage.identity.names import is_node_only


def can_be_claimed(lun: str) -> bool:
    """Tell whether a name is that of a disk which other nodes may have. A volume of DRBD follows its disk."""
    return not (is_node_only(lun) or lun.startswith(DRBD) or is_content_name(lun))


class Compared(NamedTuple):
    """How far the disks of this node have been compared with those of the others, by their content."""

    nameless: frozenset[str]  # the disks without an identity that have been noticed; a further one must wait
    waiting: frozenset[str]
    contested: frozenset[str]  # of those, the ones that another node may have

    def waits(self, lun: str) -> bool:
        return lun in self.waiting or (is_node_only(lun) and lun not in self.nameless)

    def differences(self, before: Compared) -> frozenset[str]:
        """Name the LUNs that must be judged again."""
        return (self.nameless ^ before.nameless) | (self.waiting ^ before.waiting) | (self.contested ^ before.contested)


class OtherNodes:
    """Keeps what the other nodes have published of their disks."""

    def __init__(self, *, unknown: bool, alone: bool) -> None:
        """``unknown``: nothing is known until :meth:`learn`. ``alone``: the lease store is for this node only."""
        self._seen_by: Mapping[str, frozenset[str]] | None = None if unknown else {}
        self._fenced: Mapping[str, frozenset[str]] = {}
        self.ended_claims: Mapping[str, frozenset[str]] = {}  # LUN -> the nodes whose claims a fencing has ended
        self.fence_checks_wanted = 0  # so many of the next rounds must ask for fencings, because a caller waits
        self.names = OtherNames()
        self.alone = alone
        self.claims: Claims | None = None  # None where no disk needs a claim, as on a node that is alone
        self.compared: Compared | None = None  # likewise
        self.unnoticed: dict[str, object] = {}  # the LUNs of :meth:`compare_anew`, each with a token of that call

    def compare_anew(self, disk: Device) -> None:
        """Let a disk without an identity wait for the next look of the comparison, whatever ``compared`` says."""
        if self.compared is not None:
            self.unnoticed.update({r.lun: object() for r in disk.resources if is_node_only(r.lun)})

    def learn(self, seen: Mapping[str, frozenset[str]], names: OtherNames) -> None:
        """Replace what is known. The caller judges the devices again."""
        self._seen_by, self.names = dict(seen), names

    def seen_by(self, device: Device) -> frozenset[str]:
        """The other nodes that see any LUN of the device."""
        if self._seen_by is None:  # never told: any LUN that has a name of its own may be somebody else's too
            return frozenset({"?"} if any(not is_node_only(r.lun) for r in device.resources) else ())
        seen = [self._seen_by.get(r.lun, ()) for r in device.resources]
        older = self.names.older_users(device)
        nodes = frozenset(older).union(*seen)
        return FencedNodes(nodes) if self._fenced and nodes and not older and self._are_fenced(device) else nodes

    def _are_fenced(self, device: Device) -> bool:
        return all(self.seen().get(r.lun) in (None, self._fenced.get(r.lun)) for r in device.resources)

    def seen_unknown(self) -> bool:
        """True until it is known, from the store or from before, what the other nodes see."""
        return self._seen_by is None

    def seen(self) -> Mapping[str, frozenset[str]]:
        """LUN -> the other nodes that see it."""
        return self._seen_by or {}

    def facts(self, device: Device, unresolved: str) -> Facts:
        """What the policy has to know of a device. ``unresolved``: why part of its use cannot be told."""
        facts = self._with_claims(device, unresolved)
        luns = (r.lun for r in device.resources)
        if self.compared is None or not any(self.compared.waits(lun) or lun in self.unnoticed for lun in luns):
            return facts
        return replace(
            facts, uncompared=True, contested=any(r.lun in self.compared.contested for r in device.resources)
        )

    def _with_claims(self, device: Device, unresolved: str) -> Facts:
        seen_by, claims = self.seen_by(device), self.claims
        own = [r for r in device.resources if r not in device.former] or device.resources
        luns = [r.lun for r in own if r.lun not in claims.private and can_be_claimed(r.lun)] if claims else []
        if claims is None or not luns:
            return Facts(seen_by, unresolved, alone=self.alone)
        claimed_by = (
            node
            for lun in luns
            for node, kind in claims.others.get(lun, {}).items()
            if kind is Claim.LASTING or not (isinstance(seen_by, FencedNodes) or node in self.ended_claims.get(lun, ()))
        )
        pending = not claims.settled.issuperset(luns)
        return Facts(seen_by, unresolved, self.alone, True, pending, frozenset(claimed_by))


def note_fenced(nodes: OtherNodes, fenced: Mapping[str, frozenset[str]]) -> None:
    """Name the LUNs that only fenced nodes see, each with these nodes. The caller judges the devices again."""
    nodes._fenced = fenced
