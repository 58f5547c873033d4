# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the LUNs without a rule that only fenced nodes see besides this one. The policy leases those, and refuses none.

Where the default leases each shared LUN, it also finds the claims that a fencing has ended, whoever else sees the LUN.

It only turns a refusal into a question to the store. The lease, and the uses that nodes publish, decide as ever.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.mark_peers import peers_in
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import set_fenced
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import HeldLease, NodeRecord
from enforcer.model.reservations.roster import boot_of
from enforcer.policy.engine import is_left_to_multi_attached
from enforcer.policy.rules import MultiAttached
from enforcer.stores.interface import LeaseStore
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
#: LUN -> the other nodes that see it.
NodesByLun = Mapping[str, frozenset[str]]


class FencedPeers:
    """Finds the LUNs whose other nodes are all fenced.

    Asks the store only while the default refuses a LUN here.
    """

    def __init__(
        self,
        devices: Devices,
        policy: CurrentPolicy,
        records: Callable[[], Sequence[NodeRecord]],
        only_fenced: Callable[[NodesByLun], Awaitable[NodesByLun]],
        claims_ended: Callable[[NodesByLun], Awaitable[NodesByLun]],
        pause_s: float,
    ) -> None:
        """Store the collaborators.

        ``only_fenced`` selects LUNs by the nodes that see them, ``claims_ended`` by those that claim them.

        They are asked when the LUNs or their nodes change, when a caller waits, and after each pause.
        """
        self._devices = devices
        self._policy = policy
        self._records = records
        self._only_fenced = only_fenced
        self._claims_ended = claims_ended
        self._pause_ns = int(pause_s * SECOND_NS)
        self._judged: object = None
        self._without_rule: NodesByLun = {}
        self._asked: object = None
        self._next_ns = 0
        self._fenced: NodesByLun = {}
        self._last_error = ""

    async def on_leases(self, _leases: tuple[HeldLease, ...]) -> None:
        """Check for fenced peers, after a round has learnt what the other nodes see.

        A failure must not stop the grants.
        """
        others = self._devices.other_nodes
        is_wanted = others.fence_checks_wanted > 0
        await self._check(is_wanted=is_wanted)
        others.fence_checks_wanted -= is_wanted

    async def _check(self, *, is_wanted: bool) -> None:
        others, seen = self._devices.other_nodes, self._seen_without_rule()
        if not (seen or self._fenced or others.ended_claims):
            return
        claims = others.claims if self._policy.now.defaults.multi_attached is MultiAttached.LEASE else None
        claimed = {lun: nodes for lun in seen if (nodes := claims.boot_claimants(lun))} if claims else {}
        question = seen, claimed, {each.holder for each in self._records() if not each.live}
        if question == self._asked and boot_ns() < self._next_ns and not is_wanted:
            return
        self._asked = question
        self._next_ns = boot_ns() + self._pause_ns
        try:
            fenced = await self._only_fenced(seen)
            ended = await self._claims_ended({lun: nodes for lun, nodes in claimed.items() if lun not in fenced})
        except EnforcerError as error:
            if not self._last_error:
                log.info("it is unknown whether the nodes that see a LUN without a rule are fenced: %s", error)
            self._last_error = str(error)
            return
        self._last_error = ""
        changed = {
            lun for lun, _ in (fenced.items() ^ self._fenced.items()) | (ended.items() ^ others.ended_claims.items())
        }
        self._fenced, others.ended_claims = fenced, ended
        set_fenced(others, fenced)
        numbers = self._devices.catalogue.numbers_on
        await self._devices.classifier.reclassify({dev for lun in changed for dev in numbers(lun)})

    def _seen_without_rule(self) -> NodesByLun:
        default, claims = self._policy.now.defaults.multi_attached, self._devices.other_nodes.claims
        catalogue, seen = self._devices.catalogue, self._devices.other_nodes.nodes_by_lun()
        if default is MultiAttached.LEASE and claims and claims.others:  # only a claim refuses
            seen = {lun: seen[lun] for lun in claims.others.keys() & seen.keys()}
        elif default in (MultiAttached.LEASE, MultiAttached.PERMIT):
            return {}
        if self._judged != (now := (catalogue.changes, catalogue.guarding_changes, seen)):
            shared = (x for x in catalogue.known.values() if x.facts.seen_by)
            by_default = (x.device for x in shared if is_left_to_multi_attached(self._policy.now, x.device, x.facts))
            self._without_rule = {r.lun: seen[r.lun] for x in by_default for r in x.resources if r.lun in seen}
            self._judged = now
        return self._without_rule


async def guarded_and_fenced(
    store: LeaseStore, records: Callable[[], Sequence[NodeRecord]], seen: NodesByLun
) -> NodesByLun:
    """Select such LUNs in a store whose rounds show all nodes. Raises StoreUnavailable.

    Outside Kubernetes, a fenced node is usually switched on again, and mounts its disks before it reaches the store. So
    it must have guarded the LUN, or claimed it only for that boot: then its next boot does not use it unasked.
    """
    all_records = records()
    live = {each.holder.node for each in all_records if each.live}
    if not (silent := {lun: nodes for lun, nodes in seen.items() if live.isdisjoint(nodes)}):
        return {}
    fences = await store.fences()
    unfenced = {each.holder.node for each in all_records if boot_of(each.holder) not in fences}
    peers = {x.node: x for x in peers_in(all_records, "") if x.node not in unfenced}

    def has_guarded(node: str, lun: str) -> bool:
        peer = peers.get(node)
        if peer is None or peer.state is None or peer.damaged:
            return False
        if lun in peer.state.guards and not peer.may_write_unguarded([ResourceId(lun)]):
            return True
        return peer.claims.get(lun) is ClaimKind.OF_BOOT and not peer.may_write_unguarded(())

    return {lun: nodes for lun, nodes in silent.items() if all(has_guarded(node, lun) for node in nodes)}
