# SPDX-License-Identifier: GPL-2.0-or-later
"""Query the lease store about the owners of marks. A failed query exempts no mark."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime

from enforcer.daemon.checks.mark_peers import MarkPeer, peers_in
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import TAKEN_OVER, HeldLease
from enforcer.model.request_clock import during
from enforcer.model.reservations.roster import RosterRole
from enforcer.model.steps import STORE
from enforcer.storage.marks.marks import SilenceFact
from enforcer.stores.interface import LeaseStore
from enforcer.stores.retired_names import nodes_with_retired
from enforcer.stores.rosters import HasRosters, RosterStore
from enforcer.util.errors import EnforcerError

EVICTED = "it was evicted"

#: Names, each with a fact about its node.
NamedSilences = list[tuple[str, SilenceFact]]


def latest_by_name(known: Iterable[tuple[str, SilenceFact]]) -> dict[str, SilenceFact]:
    """Keep the newest fact for each name."""
    found: dict[str, SilenceFact] = {}
    for name, fact in known:
        found[name] = max(fact, found.get(name, fact))
    return found


class OwnerFacts:
    """Reads facts about the owners of marks from the store. It raises no error of the store."""

    def __init__(self, store: LeaseStore, node: str) -> None:
        self._store = store
        self._node = node

    async def peers(self) -> list[MarkPeer]:
        """List the other nodes."""
        try:
            return peers_in(await during(STORE, nodes_with_retired(self._store)), self._node)
        except EnforcerError:
            return []

    async def leases(self, luns: Iterable[str]) -> list[HeldLease] | None:
        """List the leases on these LUNs. None without an answer."""
        try:
            return [held for lun in sorted(luns) for held in await during(STORE, self._store.leases(lun))]
        except EnforcerError:
            return None

    async def silences(
        self,
        wanted: Collection[ResourceId],
        disks: Collection[ResourceId],
        peers: Sequence[MarkPeer],
        released: NamedSilences,
        evicting: NamedSilences,
    ) -> dict[str, SilenceFact]:
        """Add fencings and evictions to the known facts, and give each fact to the other names of its node.

        A fencing passes to these names if it is of the node's last boot. A release passes if the node has left
        enforcing, and has no lease on the marked ``disks`` under which it may still write.
        """
        fenced = await self._fenced()
        evicted = [*evicting, *await self._evicted(wanted)]
        all_facts = [*released, *evicted, *((node, fact) for (node, _), fact in fenced.items())]
        for peer in peers:
            facts = [fact for name, fact in evicted if name == peer.node]
            if not peer.live and (fact := fenced.get((peer.node, peer.boot_id))):
                facts.append(fact)
            releases = [fact for name, fact in released if name == peer.node]
            if (
                releases
                and not peer.live
                and not peer.may_write_unguarded(wanted)
                and await self._has_left(peer, disks)
            ):
                facts += releases
            all_facts += [(name, fact) for name in peer.names for fact in facts]
        return latest_by_name(all_facts)

    async def _has_left(self, peer: MarkPeer, disks: Collection[ResourceId]) -> bool:
        """True if all its leases on these disks may be taken over. It may have leased a volume after a release."""
        leases = await self.leases({disk.lun for disk in disks})
        return leases is not None and all(each.liveness in TAKEN_OVER for each in peer.leases_on(leases, disks))

    async def _fenced(self) -> Mapping[tuple[str, str], SilenceFact]:
        found = {}
        with contextlib.suppress(EnforcerError):
            for boot, text in (await during(STORE, self._store.fences())).items():
                with contextlib.suppress(ValueError):  # a time that is none
                    at = datetime.fromisoformat(text)
                    found[boot] = SilenceFact(at.replace(tzinfo=at.tzinfo or UTC).timestamp(), "it was fenced")
        return found

    async def _evicted(self, wanted: Collection[ResourceId]) -> NamedSilences:
        """List the nodes that the storage refuses now."""
        if self._rosters is None:
            return []
        try:
            rosters = await during(STORE, self._rosters.read_all())
        except EnforcerError:
            return []
        members = [member for lun in {r.lun for r in wanted} for member in rosters.get(lun, ())]
        names = {name for each in members if each.role is RosterRole.EVICTED for name in (each.node, each.host) if name}
        return [(name, SilenceFact(time.time(), EVICTED)) for name in names]

    @functools.cached_property
    def _rosters(self) -> RosterStore | None:
        return self._store.rosters() if isinstance(self._store, HasRosters) else None
