# SPDX-License-Identifier: GPL-2.0-or-later
"""Exchange with the other nodes, through the lease store, which LUNs each one sees.

Each also publishes what it knows of them (``model/disks/disk_facts.py``).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from enforcer import __version__
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_names import VIRTIO, Neighbour, OtherNames, find_mismatches
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.reconcile.former_names import FormerNames
from enforcer.daemon.reconcile.mark_names import MarkNames
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.linux.files import atomic_file
from enforcer.model.disks import disk_content
from enforcer.model.disks.disk_facts import CLAIMS, HOME, STATE, USE, PublishedFacts, UnleasedUse, read, uses_in
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, ResourceId
from enforcer.model.lease import TAKEN_OVER, HeldLease, NodeRecord
from enforcer.node.session import SessionFacts
from enforcer.stores.interface import EstimatesAbsences, LeaseStore, ObservesUses, StoreReader, read_nearby_snapshot
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_WITHDRAW_S = 2.0
_WRITE_S = 0.5  # then the round goes on beside the write


class ClaimsDisks(Protocol):
    """The part that claims the disks which only this node has."""

    async def drop_lost_disks(self) -> bool: ...

    def add_absent_luns(self, mine: PublishedFacts) -> PublishedFacts: ...

    def add_claims(self, mine: PublishedFacts) -> PublishedFacts: ...

    def on_published(self, mine: PublishedFacts) -> None: ...

    async def settle(self, reader: StoreReader, own: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None: ...


class ReportsHealth(Protocol):
    """The part that makes this node's state, and findings of the others'."""

    async def state(self, names: PublishedFacts) -> str: ...

    def on_records(self, mine: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None: ...


class ComparesDisks(Protocol):
    """The part that compares disks by their content."""

    async def refresh(self) -> None: ...

    async def drop_lost_disks(self) -> bool: ...

    def add_uuid_names(self, mine: PublishedFacts) -> PublishedFacts: ...

    def add_entries(self, mine: PublishedFacts) -> PublishedFacts: ...

    async def settle(
        self, reader: StoreReader, own: Sequence[NodeRecord], others: Sequence[NodeRecord], asked_ns: int
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class _SortedRecords:
    """The records of one read. A store gives the same objects again for all that has not changed."""

    nodes: tuple[NodeRecord, ...] = ()
    mine: Sequence[NodeRecord] = ()
    others: Sequence[NodeRecord] = ()
    stateless: Sequence[NodeRecord] = ()  # the others without what does not concern the names of disks
    all_live: bool = True

    def updated(self, nodes: tuple[NodeRecord, ...], here: str) -> _SortedRecords:
        if nodes is self.nodes:
            return self
        others = [each for each in nodes if each.holder.node != here]
        known = {id(old.luns): new.luns for old, new in zip(self.others, self.stateless, strict=True)}
        stateless = [
            NodeRecord(
                x.holder, x.policy_digest, known.get(id(x.luns)) or _without_state(x.luns), x.live, "", x.luns_unknown
            )
            for x in others
        ]
        mine = [each for each in nodes if each.holder.node == here]
        is_same = stateless == self.stateless
        return _SortedRecords(
            nodes, mine, others, self.stateless if is_same else stateless, all(x.live for x in others)
        )


def _without_state(entries: tuple[str, ...]) -> tuple[str, ...]:
    return tuple([entry for entry in entries if not entry.startswith((STATE, USE, HOME, CLAIMS, disk_content.ENTRY))])


class NeighbourExchange:
    """Publishes what this node sees, and passes on to ``Devices`` what the others see."""

    def __init__(
        self,
        store: LeaseStore,
        devices: Devices,
        policy: CurrentPolicy,
        *,
        here: str,
        session: Callable[[], SessionFacts | None],
        cache: Path,
        manager_name: Callable[[], str],
        old_maps: Callable[[], frozenset[str]],
        kept: KeptLeases,
        former: FormerNames,
        initiators: Callable[[], frozenset[str]] | None,
        report: ReportsHealth,
        mark_names: MarkNames,
        own_uses: OwnUses,
        peer_uses: PeerUses,
        homes: Callable[[], frozenset[str]],
        claimant: ClaimsDisks | None,
        comparer: ComparesDisks | None,
    ) -> None:
        """Store the collaborators.

        ``here``: this node's name. ``session()``: its session now, None for a store without sessions.

        ``cache``: a file that keeps what the others see, for a daemon that starts while the store is out of reach.
        ``manager_name()``: the entry with this boot's name in the cluster manager, or "". ``old_maps()`` of logical
        volumes and ``kept`` leases are published for people on other nodes. ``initiators``: None on a node that
        reserves nothing.
        """
        self._store, self._devices, self._policy = store, devices, policy
        self._here, self._session, self._cache = here, session, cache
        self._published: tuple[object, ...] | None = None
        self._learnt_from: tuple[object, ...] | None = None  # from what the others were learnt last
        self._needs_save = False
        self._saving: asyncio.Task[None] | None = None
        self.old_maps = old_maps
        self._kept = kept
        self._former, self._initiators = former, initiators
        self._report = report
        self._mark_names = mark_names
        self._own_uses = None if devices.other_nodes.alone else own_uses
        self._peer_uses = peer_uses
        self._homes = homes
        self._manager_name = manager_name
        self._claimant = claimant
        self._comparer = comparer
        self._absences = store if isinstance(store, EstimatesAbsences) else None
        self._sorted = _SortedRecords()
        self._asked_ns = 0  # boot clock before the last read; its answer may have waited for this process
        self._published_uses = frozenset[UnleasedUse]()
        self._wrong_uses = frozenset[UnleasedUse]()  # in this node's record, at the last read

    async def take_snapshot(self) -> StoreReader:
        """Read the store once, for all that a round needs. Raises StoreUnavailable."""
        asked_ns = boot_ns()
        reader = await read_nearby_snapshot(self._store)
        self._asked_ns = asked_ns
        return reader

    async def publish(self, *, same_round: bool = False) -> bool:
        """Publish what this node sees. False if nothing has changed.

        Raises StoreUnavailable, LeaseLost.
        """
        mine, digest = await self._devices.publication.published_async(), self._policy.now.digest
        mine = self._claimant.add_absent_luns(mine) if self._claimant else mine
        mine = self._comparer.add_uuid_names(mine) if self._comparer else mine
        state = await self._report.state(mine)
        mine = await self._mark_names.add_names(mine)
        if self._own_uses is not None:
            mine = replace(mine, uses=await self._own_uses.scan(same_round=same_round))
        if self._initiators is not None:
            mine = replace(mine, initiators=self._initiators(), reserves=True)
        if homes := self._homes():
            mine = replace(mine, homes=homes)
        if entry := self._manager_name():
            mine = replace(mine, manager_name=entry)
        mine = self._claimant.add_claims(mine) if self._claimant else mine
        mine = self._comparer.add_entries(mine) if self._comparer else mine
        old, kept = self.old_maps(), self._kept.to_publish()
        wanted = (mine, old, kept, state, digest, self._session())  # the record hangs on the session
        if wanted == self._published:
            return False
        full_record = replace(mine, version=__version__, old_maps=old, kept=kept, state=state)
        self._published = None  # a write without an answer may have been carried out
        await self._store.publish(full_record.entries(), digest)
        self._published = wanted
        self._published_uses = full_record.uses
        if self._claimant:
            self._claimant.on_published(mine)
        return True

    async def withdraw_uses(self) -> None:
        """Publish at once that uses have ended or got a lease.

        They would refuse a failover if no round followed.
        """
        if self._own_uses is not None and self._own_uses.has_data_uses():
            with contextlib.suppress(EnforcerError, OSError):
                async with asyncio.timeout(_WITHDRAW_S):
                    await self.publish(same_round=True)

    async def withdraw_claims(self) -> None:
        """Withdraw, at the stop, the claim on a disk that has just left.

        No fencing follows a shutdown, so its claim would stay.
        """
        with contextlib.suppress(EnforcerError, OSError):
            async with asyncio.timeout(_WITHDRAW_S):
                lost = [await each.drop_lost_disks() for each in (self._comparer, self._claimant) if each]
                if any(lost):
                    await self.publish(same_round=True)

    def publish_again(self) -> None:
        """Make the next round publish again, because the store may have lost the record."""
        self._published = None

    async def read_new_disks(self) -> None:
        """Read new disks without an identity, and open those that no comparison concerns.

        It needs no store.
        """
        if self._comparer:
            await self._comparer.refresh()

    async def learn(self, reader: StoreReader) -> bool:
        """Learn from the last read what the others see and claim. True if what they see has changed.

        Raises StoreUnavailable.
        """
        changed = await self._learn_seen(reader)
        if self._comparer:  # first, or a claim would open a disk that another node has under another name
            await self._comparer.settle(reader, self._sorted.mine, self._sorted.others, self._asked_ns)
        if self._claimant:
            await self._claimant.settle(reader, self._sorted.mine, self._sorted.others)
        return changed

    async def _learn_seen(self, reader: StoreReader) -> bool:
        mine = await self._devices.publication.published_async()
        nodes = await reader.nodes()
        self._peer_uses.update(nodes, self._asked_ns)
        found = self._sorted.updated(nodes, self._here)
        if found is not self._sorted:
            self._check_own_uses(found.mine)
        self._sorted = found
        peers = await self._former.others(found.others, reader)
        if peers is not found.others:
            found = _SortedRecords(nodes, found.mine, peers, peers, all(each.live for each in peers))
        records = found.stateless
        leases: tuple[HeldLease, ...] = ()
        older = any(not lun.startswith(VIRTIO) for lun in mine.former)
        if older or not found.all_live:
            # only now: a node that was upgraded a moment ago may hold leases by former names alone
            leases = await reader.leases()
        inputs = (mine, records, leases)
        self._report.on_records(found.mine, await self._absences.as_peers(peers) if self._absences else peers)
        if inputs == self._learnt_from:
            return False  # with a thousand nodes, the rest takes a while
        held = [each for each in leases if each.lease.holder.node != self._here]
        assumed = {x.holder.node: self._assumed(x.holder.node, mine) for x in records if x.luns_unknown}
        others, seen = await asyncio.to_thread(_other_names_and_seen, self._here, mine, records, held, assumed)
        self._kept.published_by = {each.node: each.published.kept for each in others.neighbours or ()}
        new = self._devices.other_nodes.is_visibility_unknown() or seen != self._devices.other_nodes.nodes_by_lun()
        try:
            changed = await self._devices.classifier.set_seen_by(seen, others)
        finally:
            if new:  # only now, because a thread may be about to write what was known before
                self._needs_save = True
        self._learnt_from = inputs
        return changed

    def _assumed(self, node: str, mine: PublishedFacts) -> PublishedFacts:
        """Stand in for an unreadable record: the node sees what it saw, and each disk here that does not look local.

        To count local disks too would let one record refuse them on all nodes.
        """
        devices = self._devices
        here = (known.device for known in devices.known.values())
        luns = {
            r.lun
            for x in here
            if devices.other_nodes.is_visibility_unknown() or x.attached_by not in LOCAL_TRANSPORTS
            for r in x.resources
        }
        saw = {lun for lun, nodes in devices.other_nodes.nodes_by_lun().items() if node in nodes}
        before = (each.published for each in devices.other_nodes.names.neighbours or () if each.node == node)
        last = next(before, PublishedFacts(mine.former, version=__version__))
        return replace(last, luns=last.luns | saw | (luns & mine.luns))

    def _check_own_uses(self, records: Sequence[NodeRecord]) -> None:
        """Repair the record after a late write, as of a killed daemon. Try once, because a store may drop entries."""
        wrong = self._published_uses ^ uses_in([entry for record in records if record.live for entry in record.luns])
        if (wrong and wrong != self._wrong_uses) or any(record.luns_unknown for record in records):
            self.publish_again()
        self._wrong_uses = wrong

    def have_all_published(self) -> bool:
        """Return True if every other node runs and has listed its disks.

        A silent one may have more disks by now.
        """
        return all(each.live and each.policy_digest and not each.damaged for each in self._sorted.others)

    async def report_uses(self, used: Callable[[], frozenset[ResourceId]]) -> None:
        """Report which leases are used, if the store wants that. Raises StoreUnavailable, LeaseLost."""
        if isinstance(self._store, ObservesUses):
            await self._store.notify_in_use(used())

    async def save_soon(self) -> None:
        """Call :meth:`save` in a thread, one at a time. A slow disk delays neither verdicts nor rounds."""
        if self._needs_save and (self._saving is None or self._saving.done()):
            self._saving = asyncio.create_task(asyncio.to_thread(self.save))
            await asyncio.wait({self._saving}, timeout=_WRITE_S)

    def save(self) -> None:
        """Write down what was learnt, if it is new. A failure is logged, and the next round tries again."""
        if not self._needs_save:
            return
        self._needs_save = False  # first, because the loop may learn more during the write
        seen = {lun: sorted(nodes) for lun, nodes in dict(self._devices.other_nodes.nodes_by_lun()).items()}
        try:
            atomic_file.write(self._cache, json.dumps(seen) + "\n")
        except OSError as error:
            self._needs_save = True
            log.error("the next enforcerd will not know which LUNs other nodes see: %s", error)

    async def load(self) -> None:
        """Call :func:`load_seen_luns`.

        The file may appear late: /var can be mounted after the daemon has started.
        """
        await load_seen_luns(self._devices, self._cache)


async def load_seen_luns(devices: Devices, cache: Path) -> None:
    """Load which LUNs the other nodes saw when the store was last read.

    Without that, every LUN may be another node's.
    """
    try:
        body = json.loads(await asyncio.to_thread(cache.read_text))
        await devices.classifier.set_seen_by({str(lun): frozenset(map(str, nodes)) for lun, nodes in body.items()})
    except FileNotFoundError:
        return
    except (OSError, ValueError, AttributeError, TypeError) as error:
        log.error("%s cannot be read (%s); LUNs without a rule are guarded until the store answers", cache, error)


def _other_names_and_seen(
    here: str,
    mine: PublishedFacts,
    records: Iterable[NodeRecord],
    held: Collection[HeldLease],
    assumed: Mapping[str, PublishedFacts],
) -> tuple[OtherNames, dict[str, frozenset[str]]]:
    """Return the other nodes' names for the disks, and which nodes see each LUN."""
    neighbours = _neighbours(records, held, assumed)
    odd = list(find_mismatches(here, mine.disks, neighbours))
    others = OtherNames(
        neighbours,
        frozenset(each.lease.resource.lun for each in held),
        {lun: message for lun, message, two in odd if two},
        tuple(message for _, message, _ in odd),
        tuple((lun, message) for lun, message, _ in odd),
    )
    return others, _seen(neighbours)


def _neighbours(
    records: Iterable[NodeRecord], held: Iterable[HeldLease], assumed: Mapping[str, PublishedFacts]
) -> tuple[Neighbour, ...]:
    """Return a neighbour for each node that has published anything, in any of its sessions."""
    holding = {each.lease.holder.node for each in held if each.liveness not in TAKEN_OVER}
    active = holding | {record.holder.node for record in records if record.live}
    newest = {
        record.holder.node: record
        for record in sorted(records, key=lambda record: record.live)  # what a live session says is newer
        if record.luns or record.policy_digest
    }
    published = {**assumed, **{node: read(record.luns) for node, record in newest.items()}}
    return tuple(Neighbour(node, published[node], node in active) for node in sorted(published))


def _seen(neighbours: Iterable[Neighbour]) -> dict[str, frozenset[str]]:
    seen: dict[str, set[str]] = {}
    for each in neighbours:
        as_virtio = (lun for lun in each.published.former if lun.startswith(VIRTIO))  # we may have it as virtio-blk
        for lun in (*each.published.luns, *as_virtio):
            seen.setdefault(lun, set()).add(each.node)
    return {lun: frozenset(names) for lun, names in seen.items()}
