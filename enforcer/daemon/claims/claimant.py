# SPDX-License-Identifier: GPL-2.0-or-later
"""Claims the disks that only this node has, in the rounds. Four orders keep two nodes from using one disk:

- A claim holds only if a read of the store after its publication shows no other node that lists the disk or has a lease
  on it.
- A node leases a disk without a rule only if a read of the store after it has listed the disk shows no claim. No later
  one can hold.
- A claim stays published until the disk is guarded, the file has lost it, and each use that began under it has a lease.
- The file has a claim as a lasting one only while the store has it so.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.checks.claim_drops import ClaimDrops
from enforcer.daemon.checks.mark_peers import silent_enforcing_peers
from enforcer.daemon.claims import peers
from enforcer.daemon.claims.claim_file import ClaimFile, Sets, StoredClaims
from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import can_be_claimed
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.disk_claims import ClaimKind, DiskClaims
from enforcer.model.disks.disk_facts import ANY_LUN, PublishedFacts
from enforcer.model.lease import TAKEN_OVER, NodeRecord
from enforcer.policy.rules import MultiAttached
from enforcer.stores.interface import StoreReader
from enforcer.util.clock import boot_ns

_BOOT_NS = 600 * SECOND_NS  # by then a node has the disks that it had before its boot
_ABSENCE_NS = 5 * ROUND_S * SECOND_NS  # without a round for so long, another node may have come and gone unseen
_MEMBERS_INTERVAL_NS = 600 * SECOND_NS  # between two lists of all nodes, which are costly on Kubernetes


class OwnLuns:
    """Sums up the devices of this node by their LUNs, as far as claims depend on them. No I/O."""

    def __init__(self, devices: Devices) -> None:
        self._devices = devices
        self._cache_key: object = None
        self.system = frozenset[str]()  # they need no proof
        self.enforced = frozenset[str]()  # rules enforce on all that lies on them
        self.seen: Mapping[str, frozenset[str]] = {}  # the other nodes that list a LUN, by any of its names
        self.other_names: Mapping[str, set[str]] = {}

    async def refresh(self) -> None:
        """Update the summary if a device or another node's list has changed."""
        devices = self._devices
        if (
            cache_key := (
                devices.catalogue.changes,
                devices.catalogue.guarding_changes,
                devices.other_nodes.nodes_by_lun(),
            )
        ) == self._cache_key:
            return
        system, enforced, others = set[str](), set[str](), set[str]()
        seen, other_names = {**devices.other_nodes.nodes_by_lun()}, dict[str, set[str]]()
        async for known in in_batches(devices.known.values()):
            luns = [each.lun for each in known.device.resources if each not in known.alias_resources]
            (enforced if known.guarding.rule and known.guarding.enforced_by else others).update(luns)
            system.update(luns if known.device.system else ())
            if known.alias_resources and len({*luns}) == 1 and (nodes := known.facts.seen_by - {"?"}):
                seen[luns[0]] = nodes
                other_names.setdefault(luns[0], set()).update(each.lun for each in known.alias_resources)
        self.system, self.enforced = frozenset(filter(can_be_claimed, system)), frozenset(enforced - others)
        self.seen, self.other_names, self._cache_key = seen, other_names, cache_key


class DiskClaimer:
    """Claims the disks that only this node has.

    A round calls :meth:`choose`, publishes what :meth:`add_claims` returns, reads the store again, and calls
    :meth:`settle`.
    """

    def __init__(
        self,
        here: str,
        devices: Devices,
        policy: CurrentPolicy,
        mobility: MobilityScanner,
        file: ClaimFile,
        members: Callable[[], Awaitable[Sequence[NodeRecord]]],
        *,
        drops: ClaimDrops,
        has_pods: bool,
    ) -> None:
        """Start without claims.

        ``members()`` lists all nodes, also those that a round does not show. With ``has_pods``, any disk that the boot
        does not use may be a pod's, and must be free after a fencing.
        """
        self._members, self._members_due_ns = members, 0
        self._here, self._devices, self._policy = here, devices, policy
        self._mobility, self._file, self._has_pods = mobility, file, has_pods
        self._luns, self._drops = OwnLuns(devices), drops
        self._unwatched = frozenset[str]()  # they were here, and not private, while this node missed the store
        self._last_round_ns: float = boot_ns()
        self._claims = StoredClaims()
        self._is_upgrade = False  # 0.6.0 ran last, and the store has not answered since
        self._awaited = frozenset[str]()  # claimed before the start, and not seen since
        self._wanted = frozenset[str]()
        self._lasting = frozenset[str]()  # of those, the ones that are to outlast a fencing
        self._movable = frozenset[str]()  # no other node lists them, and they are not claimed all the same
        self._ending = frozenset[str]()  # published, and no longer private
        self._ended_before = frozenset[str]()  # of those, the ones that an earlier round has guarded
        self._published = PublishedFacts(frozenset())
        # Listed here ever since a read of the store that showed no claim of another node.
        self._cleared = frozenset[str]()
        self._settled_for: object = None
        self._listed_for: object = None

    async def restore(self, *, after_0_6: bool) -> None:
        """Restore the claims from the last run.

        Without a file, a node of 0.6.0 has claims on all its unguarded disks.
        """
        stored = await self._file.read()
        if stored is not None:
            self._last_round_ns = -math.inf
        self._is_upgrade, stored = stored is None and after_0_6, stored or StoredClaims()
        await self._luns.refresh()
        seen, self._awaited = self._luns.seen, stored.private.union(stored.contents)
        self._claims = stored.without(seen)
        self._wanted, self._lasting = self._claims.private, self._claims.lasting
        had = (
            (await self._devices.publication.published_async()).luns - self._pending_luns() if self._is_upgrade else ()
        )
        await self._make_private({*self._luns.system, *filter(can_be_claimed, had)}.difference(seen))

    def _pending_luns(self) -> set[str]:
        """Name the LUNs that have waited for a round under the last daemon. They have come since the upgrade."""
        disks = (x.device for x in self._devices.known.values() if not (x.guarding.guarded or x.device.below))
        return {each.lun for disk in disks if self._devices.table.is_pending(disk.dev) for each in disk.resources}

    async def inherit(self, lun: str) -> None:
        """Claim a new disk without the store, if this node had it before under a claim. The boot cannot wait."""
        if not can_be_claimed(lun) or lun in self._devices.other_nodes.nodes_by_lun():
            return
        if self._is_upgrade and boot_ns() < _BOOT_NS:
            await self._make_private({lun})
        elif lun not in self._claims.listed and (old := await self._replaced_by(lun)):
            contents = {lun if each == old else each: ids for each, ids in self._claims.contents.items()}
            self._claims = self._claims._replace(contents=contents)
            await self._make_private({lun})

    async def _replaced_by(self, lun: str) -> str:
        """Name the claimed disk whose place a local one has taken, as after a restore or in a clone."""
        absent = (
            self._awaited.intersection(self._claims.contents) - (await self._devices.publication.published_async()).luns
        )
        ids = await self._mobility.content_of(lun) if absent else ()
        return min((x for x in absent if not self._claims.contents[x].isdisjoint(ids)), default="")

    async def _make_private(self, luns: Iterable[str]) -> None:
        """Make LUNs private without a round."""
        now, new = self._claims, frozenset(luns)
        upgraded = now.upgraded | new if self._is_upgrade else now.upgraded
        self._claims = now._replace(lasting=now.lasting | new, of_boot=now.of_boot - new, upgraded=upgraded)
        self._wanted, self._lasting = self._wanted | new, self._lasting | new
        await self._apply_claims(
            replace(self._devices.other_nodes.claims or DiskClaims(), private=self._claims.private)
        )
        if not (self._is_upgrade or self._file.is_foreign):  # the next start must know that; a clone may be renamed yet
            await self._file.write_soon(self._claims)

    async def choose(self, reader: StoreReader) -> None:
        """Choose the claims to publish. Raises StoreUnavailable."""
        await self._forget_retired()
        luns, private = self._luns, self._claims.private
        listed = (await self._devices.publication.published_async()).luns
        await luns.refresh()
        free = {*filter(can_be_claimed, listed - luns.seen.keys())} - luns.system
        if new := free - private - self._movable:  # a claim that cannot succeed would refuse the others for a round
            others = (each for each in await reader.nodes() if each.holder.node != self._here)
            free -= {lun for record in others for lun in new.intersection(record.luns)}
        if free or self._claims.contents:
            await self._mobility.refresh()
        mobility, self._awaited = self._mobility.found, self._awaited - listed
        # A line whose disk has fallen off, or whose volume is not active, still needs that disk at the next boot.
        missed = self._missing_boot_luns()
        absent, booted = self._claims.lasting - listed - luns.system, mobility.booted | missed
        stay = self._expected_back(absent) | (absent & missed)
        default = self._policy.now.defaults.multi_attached
        if default is not MultiAttached.LEASE:
            self._claims = self._claims._replace(upgraded=frozenset())
        halves = self._note_shared_pools(free) if default is MultiAttached.LEASE else frozenset()
        moving = (
            halves
            | ((free & self._claims.listed.keys()) - private)
            | (mobility.remote - booted - self._claims.upgraded)
        )
        self._movable = frozenset(free & (moving | mobility.managed) if default is MultiAttached.LEASE else ())
        self._wanted = (stay | free | luns.system) - self._movable
        guarded_next = mobility.managed if default is MultiAttached.REFUSE else frozenset()  # if the claim has ended
        may_move = free - mobility.stacked if self._has_pods else guarded_next
        self._lasting = self._wanted - ((may_move - booted) | luns.enforced) | luns.system
        self._ended_before = self._ending
        if left := private - listed - self._wanted:  # another node may wait for them, so this round withdraws them
            await self._drop_claims(left)

    async def _forget_retired(self) -> None:
        """Forget retired nodes.

        On Kubernetes a round shows only neighbours, so list all nodes now and then, while some are noted.
        """
        if self._has_pods and self._claims.listed and boot_ns() >= self._members_due_ns:
            self._members_due_ns = boot_ns() + _MEMBERS_INTERVAL_NS
            members = {each.holder.node for each in await self._members()}
            self._claims = self._claims._replace(
                listed=peers.ever_listed(self._claims.listed, {}, members, self._published.luns)
            )

    def _note_shared_pools(self, free: set[str]) -> frozenset[str]:
        """Select the LUNs that form a pool with a shared one, or two nodes could each run a half.

        They count as listed by those nodes, so they stay leased while the shared one is absent.
        """
        listed, found = self._claims.listed, dict[str, frozenset[str]]()
        for pool in self._mobility.found.pools:
            nodes = frozenset(x for lun in pool for x in (*listed.get(lun, ()), *self._luns.seen.get(lun, ())))
            found |= {lun: nodes | found.get(lun, nodes) for lun in pool & free if nodes}
        if any(listed.get(lun) != nodes for lun, nodes in found.items()):
            self._claims = self._claims._replace(listed={**listed, **found})
        return frozenset(found)

    async def drop_lost_disks(self) -> bool:
        """Drop the claims on local disks without a line that have left since the last round.

        It takes them out of the file, and returns True if there was one.
        """
        mobility, listed = self._mobility.found, (await self._devices.publication.published_async()).luns
        needed = self._awaited | self._luns.system | mobility.booted | mobility.remote | self._missing_boot_luns()
        if self._is_upgrade or not (left := (self._claims.private & self._published.luns) - listed - needed):
            return False
        await self._drop_claims(left)
        return True

    async def _drop_claims(self, luns: frozenset[str]) -> None:
        self._claims = self._claims.without(luns)
        await self._apply_claims(
            replace(self._devices.other_nodes.claims or DiskClaims(), private=self._claims.private)
        )
        await self._file.write_soon(self._claims)

    def _missing_boot_luns(self) -> set[str]:
        return {lun for lun, ids in self._claims.contents.items() if ids & self._mobility.found.missing}

    def _expected_back(self, absent: frozenset[str]) -> frozenset[str]:
        """Select the absent LUNs that a boot has yet to bring, or from which a shutdown has logged out."""
        if not (absent and self._mobility.is_between_boots()):
            return frozenset()
        mobility = self._mobility.found
        return absent & (self._awaited | mobility.booted | mobility.remote.difference(self._claims.listed))

    def add_absent_luns(self, mine: PublishedFacts) -> PublishedFacts:
        """Add the claimed LUNs that are absent. A node that gets one of them finds this one only by its list."""
        absent = (self._claims.private | self._file.maybe_on_disk.private) - self._luns.system - mine.luns
        return replace(mine, luns=mine.luns | absent) if absent else mine

    def add_claims(self, mine: PublishedFacts) -> PublishedFacts:
        """Add the claims. ``mine`` must have the LUNs that are used without a lease."""
        unleased, on_disk = mine.unleased or frozenset(), self._file.maybe_on_disk
        if ANY_LUN not in unleased:
            self._ending -= self._ended_before - unleased
        claimed = (self._wanted | self._ending | self._claims.private | on_disk.private) & mine.luns
        lasting = self._lasting | self._claims.lasting | on_disk.lasting
        return replace(
            mine, claims={lun: ClaimKind.LASTING if lun in lasting else ClaimKind.OF_BOOT for lun in claimed}
        )

    def on_published(self, mine: PublishedFacts) -> None:
        self._published = mine
        self._cleared &= mine.luns

    async def settle(self, reader: StoreReader, own: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None:
        """Decide the claims from a read of the store after the publication.

        The devices must have learnt that read's lists. Raises StoreUnavailable.
        """
        await self._luns.refresh()
        published, seen, before = self._published, self._luns.seen, self._claims.private
        once_shared = self._claims.once_shared | self._drops.unfinished_shared()
        if boot_ns() > self._last_round_ns + _ABSENCE_NS:
            self._unwatched = published.luns - before
            for lun in self._unwatched:
                self._drops.forget(lun)
        self._last_round_ns = boot_ns()
        state = (published, self._wanted, self._lasting, self._movable, self._mobility.found, before, seen, own, others)
        if state != self._settled_for:
            read_back = published.luns.intersection(lun for record in own for lun in record.luns)
            wanted, claims = self._wanted.difference(seen), published.claims or {}
            new = (wanted & read_back).intersection(claims) - before
            leased = new & await self._leased_by_others(reader) if new else frozenset()
            shared = published.luns.intersection({*once_shared, *seen, *self._claims.listed}) - before
            undropped = await self._drop_caches(new - leased, shared)
            settled = read_back & (seen.keys() | self._movable | leased | undropped)
            claimed = await self._claims_of(others, settled - self._cleared)
            listed = await self._ever_listed(others)
            inherited = self._claims.private - before  # while this has waited
            private = (wanted & (before | self._luns.system)) | (new - leased - undropped) | inherited
            known = self._claims.lasting | {lun for lun, kind in claims.items() if kind is ClaimKind.LASTING}
            lasting = private & self._lasting & known
            self._ending |= before - private
            self._cleared |= settled.difference(claimed)
            self._unwatched = (self._unwatched & published.luns) - private
            upgraded, once_shared = self._claims.upgraded & private, shared.difference(private, listed)
            contents = self._content_ids(lasting)
            self._claims = StoredClaims(lasting, private - lasting, contents, listed, upgraded, once_shared)
            await self._apply_claims(DiskClaims(private, settled, claimed, self._fence_remedies(others, claimed)))
            self._settled_for, self._is_upgrade = None if leased or undropped else state, False
        await self._file.write_soon(self._claims)

    async def _drop_caches(self, opening: frozenset[str], shared: frozenset[str]) -> set[str]:
        """Drop the cached blocks of those LUNs that another node may have had. Return the ones that still have them."""
        due = opening & (shared | self._unwatched)
        await self._drops.run({lun: self._devices.catalogue.numbers_on(lun) for lun in due}, shared)
        return {lun for lun in due if self._drops.problem(lun)}

    async def _leased_by_others(self, reader: StoreReader) -> set[str]:
        leases = (each for each in await reader.leases() if each.liveness not in TAKEN_OVER)
        return {each.lease.resource.lun for each in leases if each.lease.holder.node != self._here}

    async def _claims_of(
        self, others: Sequence[NodeRecord], luns: frozenset[str]
    ) -> dict[str, Mapping[str, ClaimKind]]:
        nodes = {node for lun in luns for node in self._luns.seen.get(lun, ())}
        if not (records := [each for each in others if each.holder.node in nodes]):
            return {}
        names = {name: lun for lun in luns for name in (lun, *self._luns.other_names.get(lun, ()))}
        default_kind = ClaimKind.OF_BOOT if self._has_pods else ClaimKind.LASTING
        return {**await asyncio.to_thread(peers.claims_on, names, records, default_kind)}

    def _fence_remedies(self, others: Sequence[NodeRecord], claimed: Mapping[str, Iterable[str]]) -> dict[str, str]:
        nodes = {node for some in claimed.values() for node in some}
        asking = silent_enforcing_peers((x for x in others if x.holder.node in nodes), has_pods=self._has_pods)
        return {node: each.fence_remedy() for node, each in asking.items()}

    async def _ever_listed(self, others: Sequence[NodeRecord]) -> Sets:
        """Return the nodes that have ever listed each LUN.

        Kubernetes shows only neighbours, so there their lists are not kept.
        """
        made_of = (self._luns.seen, {each.holder.node for each in others}, self._published.luns)
        if self._has_pods or made_of == self._listed_for:
            return self._claims.listed
        listed = await asyncio.to_thread(peers.ever_listed, self._claims.listed, *made_of)
        self._listed_for = made_of
        return listed

    def _content_ids(self, luns: frozenset[str]) -> Sets:
        """Return the UUIDs and line paths that identify each LUN.

        The old ones stay during a shutdown, which takes disks away, and while a line misses its device.
        """
        mobility, old, none = self._mobility.found, self._claims.contents, frozenset[str]()
        keeps = self._mobility.is_between_boots()
        kept = {lun: ids for lun, ids in old.items() if keeps or ids & mobility.missing}
        return {x: mobility.uuids.get(x, none) | mobility.lines.get(x, none) | kept.get(x, none) for x in luns}

    async def _apply_claims(self, claims: DiskClaims) -> None:
        devices = self._devices
        before, devices.other_nodes.claims = devices.other_nodes.claims, claims
        if before is None:
            await devices.classifier.reclassify([dev for dev, x in devices.known.items() if not x.device.system])
        else:
            await devices.classifier.reclassify(
                {x: None for lun in claims.changed_luns(before) for x in devices.catalogue.numbers_on(lun)}
            )
