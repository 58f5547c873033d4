# SPDX-License-Identifier: GPL-2.0-or-later
"""What this node and the others tell each other through the lease store: which LUNs each of them sees, and what it
knows of them (``model/disks/disk_facts.py``).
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
from enforcer.daemon.devices.peers.other_names import VIRTIO, Neighbour, OtherNames, compared
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.daemon.leases.release.kept_leases import KeptLeases
from enforcer.daemon.reconcile.former_names import FormerNames
from enforcer.daemon.reconcile.mark_names import MarkNames
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.linux.files import atomic_file
from enforcer.model.disks import disk_content
from enforcer.model.disks.disk_facts import CLAIMS, HOME, STATE, USE, Published, UnleasedUse, read, uses_in
from enforcer.model.disks.resource import LOOK_LOCAL, ResourceId
from enforcer.model.lease import TAKEN_OVER, HeldLease, NodeRecord
from enforcer.node.session import SessionFacts
from enforcer.stores.interface import HearsOfUses, LeaseStore, Telling, TellsAbsences, look_nearby
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_WITHDRAW_S = 2.0
_WRITE_S = 0.5  # then the round goes on beside the write


class Claims(Protocol):
    """The part that claims the disks which only this node has."""

    async def has_lost_a_disk(self) -> bool: ...

    def listed(self, mine: Published) -> Published: ...

    def added_to(self, mine: Published) -> Published: ...

    def has_published(self, mine: Published) -> None: ...

    async def settle(self, look: Telling, own: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None: ...


class Reports(Protocol):
    """The part that makes this node's state, and findings of the others'."""

    async def state(self, names: Published) -> str: ...

    def hear(self, mine: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None: ...


class Compares(Protocol):
    """The part that compares disks by their content."""

    async def refresh(self) -> None: ...

    async def has_lost_a_disk(self) -> bool: ...

    def listed(self, mine: Published) -> Published: ...

    def added_to(self, mine: Published) -> Published: ...

    async def settle(
        self, look: Telling, own: Sequence[NodeRecord], others: Sequence[NodeRecord], asked_ns: int
    ) -> None: ...


@dataclass(frozen=True, slots=True)
class _Sorted:
    """The records of one look. A store gives the same objects again for all that has not changed."""

    nodes: tuple[NodeRecord, ...] = ()
    mine: Sequence[NodeRecord] = ()
    others: Sequence[NodeRecord] = ()
    stateless: Sequence[NodeRecord] = ()  # the others without what does not concern the names of disks
    all_live: bool = True

    def after(self, nodes: tuple[NodeRecord, ...], here: str) -> _Sorted:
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
        return _Sorted(nodes, mine, others, self.stateless if is_same else stateless, all(x.live for x in others))


def _without_state(entries: tuple[str, ...]) -> tuple[str, ...]:
    return tuple([entry for entry in entries if not entry.startswith((STATE, USE, HOME, CLAIMS, disk_content.ENTRY))])


class Neighbours:
    """Publishes what this node sees, and tells ``Devices`` what the others see."""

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
        kept: KeptLeases | None,
        former: FormerNames | None,
        initiators: Callable[[], frozenset[str]] | None,
        report: Reports | None,
        mark_names: MarkNames | None,
        own_uses: OwnUses | None,
        peer_uses: PeerUses | None,
        homes: Callable[[], frozenset[str]],
        claimant: Claims | None,
        comparer: Compares | None,
    ) -> None:
        """``here``: this node's name. ``session()``: its session now, None for a store without sessions.

        ``cache``: a file that keeps what the others see, for a daemon that starts while the store is out of reach.
        ``manager_name()``: the entry with this boot's name in the cluster manager, or "".
        ``old_maps()`` of logical volumes and ``kept`` leases are published for people on other nodes.
        ``initiators``: None on a node that reserves nothing.
        """
        self._store, self._devices, self._policy = store, devices, policy
        self._here, self._session, self._cache = here, session, cache
        self._published: tuple[object, ...] | None = None
        self._heard: tuple[object, ...] | None = None  # from what the others were learnt last
        self._to_remember = False
        self._remembering: asyncio.Task[None] | None = None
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
        self._absences = store if isinstance(store, TellsAbsences) else None
        self._sorted = _Sorted()
        self._asked_ns = 0  # boot clock before the last look; its answer may have waited for this process
        self._told_uses = frozenset[UnleasedUse]()
        self._wrong_uses = frozenset[UnleasedUse]()  # in this node's record, at the last look

    async def look(self) -> Telling:
        """One look at the store, for all that a round asks it. Raises StoreUnavailable."""
        asked_ns = boot_ns()
        now = await look_nearby(self._store)
        self._asked_ns = asked_ns
        return now

    async def publish(self, *, same_round: bool = False) -> bool:
        """Tell the others what this node sees. False if they know it. Raises StoreUnavailable, LeaseLost."""
        mine, digest = await self._devices.publication.now(), self._policy.now.digest
        mine = self._claimant.listed(mine) if self._claimant else mine
        mine = self._comparer.listed(mine) if self._comparer else mine
        state = await self._report.state(mine) if self._report else ""
        if self._mark_names is not None:
            mine = await self._mark_names.added_to(mine)
        if self._own_uses is not None:
            mine = replace(mine, uses=await self._own_uses.now(same_round=same_round))
        if self._initiators is not None:
            mine = replace(mine, initiators=self._initiators(), reserves=True)
        if homes := self._homes():
            mine = replace(mine, homes=homes)
        if entry := self._manager_name():
            mine = replace(mine, manager_name=entry)
        mine = self._claimant.added_to(mine) if self._claimant else mine
        mine = self._comparer.added_to(mine) if self._comparer else mine
        old, kept = self.old_maps(), self._kept.to_publish() if self._kept else {}
        wanted = (mine, old, kept, state, digest, self._session())  # the record hangs on the session
        if wanted == self._published:
            return False
        told = replace(mine, version=__version__, old_maps=old, kept=kept, state=state)
        self._published = None  # a write without an answer may have been carried out
        await self._store.publish(told.entries(), digest)
        self._published = wanted
        self._told_uses = told.uses
        if self._claimant:
            self._claimant.has_published(mine)
        return True

    async def withdraw_uses(self) -> None:
        """Tell at once of uses that have ended or got a lease. They would refuse a failover if no round followed."""
        if self._own_uses is not None and self._own_uses.has_data():
            with contextlib.suppress(EnforcerError, OSError):
                async with asyncio.timeout(_WITHDRAW_S):
                    await self.publish(same_round=True)

    async def withdraw_claims(self) -> None:
        """Tell at the stop of a disk that has just left. No fencing follows a shutdown, so its claim would stay."""
        with contextlib.suppress(EnforcerError, OSError):
            async with asyncio.timeout(_WITHDRAW_S):
                lost = [await each.has_lost_a_disk() for each in (self._comparer, self._claimant) if each]
                if any(lost):
                    await self.publish(same_round=True)

    def publish_again(self) -> None:
        """The store may have lost what was published."""
        self._published = None

    async def read_new_disks(self) -> None:
        """Open those without an identity that no comparison concerns. It needs no store."""
        if self._comparer:
            await self._comparer.refresh()

    async def learn(self, now: Telling) -> bool:
        """Learn from the last look what the others see and claim. True if what they see has changed.

        Raises StoreUnavailable.
        """
        changed = await self._learn_seen(now)
        if self._comparer:  # first, or a claim would open a disk that another node has under another name
            await self._comparer.settle(now, self._sorted.mine, self._sorted.others, self._asked_ns)
        if self._claimant:
            await self._claimant.settle(now, self._sorted.mine, self._sorted.others)
        return changed

    async def _learn_seen(self, now: Telling) -> bool:
        mine = await self._devices.publication.now()
        nodes = await now.nodes()
        if self._peer_uses is not None:
            self._peer_uses.learn(nodes, self._asked_ns)
        found = self._sorted.after(nodes, self._here)
        if found is not self._sorted:
            self._check_own_uses(found.mine)
        self._sorted = found
        peers = found.others if self._former is None else await self._former.others(found.others, now)
        if peers is not found.others:
            found = _Sorted(nodes, found.mine, peers, peers, all(each.live for each in peers))
        records = found.stateless
        leases: tuple[HeldLease, ...] = ()
        older = any(not lun.startswith(VIRTIO) for lun in mine.former)
        if older or not found.all_live:
            # only now: a node that was upgraded a moment ago may hold leases by former names alone
            leases = await now.leases()
        heard = (mine, records, leases)
        if self._report is not None:
            self._report.hear(found.mine, await self._absences.as_peers(peers) if self._absences else peers)
        if heard == self._heard:
            return False  # with a thousand nodes, the rest takes a while
        held = [each for each in leases if each.lease.holder.node != self._here]
        assumed = {x.holder.node: self._assumed(x.holder.node, mine) for x in records if x.luns_unknown}
        others, seen = await asyncio.to_thread(_others, self._here, mine, records, held, assumed)
        if self._kept:
            self._kept.published_by = {each.node: each.published.kept for each in others.neighbours or ()}
        new = self._devices.other_nodes.seen_unknown() or seen != self._devices.other_nodes.seen()
        try:
            changed = await self._devices.classifier.set_seen_by(seen, others)
        finally:
            if new:  # only now, because a thread may be about to write what was known before
                self._to_remember = True
        self._heard = heard
        return changed

    def _assumed(self, node: str, mine: Published) -> Published:
        """Stand in for an unreadable record: the node sees what it saw, and each disk here that does not look local.

        To count local disks too would let one record refuse them on all nodes.
        """
        devices = self._devices
        here = (known.device for known in devices.known.values())
        luns = {
            r.lun
            for x in here
            if devices.other_nodes.seen_unknown() or x.attached_by not in LOOK_LOCAL
            for r in x.resources
        }
        saw = {lun for lun, nodes in devices.other_nodes.seen().items() if node in nodes}
        before = (each.published for each in devices.other_nodes.names.neighbours or () if each.node == node)
        last = next(before, Published(mine.former, version=__version__))
        return replace(last, luns=last.luns | saw | (luns & mine.luns))

    def _check_own_uses(self, records: Sequence[NodeRecord]) -> None:
        """Repair the record after a late write, as of a killed daemon. Try once, because a store may drop entries."""
        wrong = self._told_uses ^ uses_in([entry for record in records if record.live for entry in record.luns])
        if (wrong and wrong != self._wrong_uses) or any(record.luns_unknown for record in records):
            self.publish_again()
        self._wrong_uses = wrong

    def all_told(self) -> bool:
        """Tell whether every other node runs and has listed its disks. A silent one may have more disks by now."""
        return all(each.live and each.policy_digest and not each.damaged for each in self._sorted.others)

    async def tell_uses(self, used: Callable[[], frozenset[ResourceId]]) -> None:
        """Tell a store that wants to hear it which leases are used. Raises StoreUnavailable, LeaseLost."""
        if isinstance(self._store, HearsOfUses):
            await self._store.in_use(used())

    async def remember_soon(self) -> None:
        """Have a thread call :meth:`remember`, one at a time. A slow disk delays neither verdicts nor rounds."""
        if self._to_remember and (self._remembering is None or self._remembering.done()):
            self._remembering = asyncio.create_task(asyncio.to_thread(self.remember))
            await asyncio.wait({self._remembering}, timeout=_WRITE_S)

    def remember(self) -> None:
        """Write down what was learnt, if it is new. A failure is logged, and the next round tries again."""
        if not self._to_remember:
            return
        self._to_remember = False  # first, because the loop may learn more during the write
        seen = {lun: sorted(nodes) for lun, nodes in dict(self._devices.other_nodes.seen()).items()}
        try:
            atomic_file.write(self._cache, json.dumps(seen) + "\n")
        except OSError as error:
            self._to_remember = True
            log.error("the next enforcerd will not know which LUNs other nodes see: %s", error)

    async def recall(self) -> None:
        """See :func:`recall`. The file may appear late: /var can be mounted after the daemon has begun."""
        await recall(self._devices, self._cache)


async def recall(devices: Devices, cache: Path) -> None:
    """What other nodes saw when the store was last read. Without it every LUN may be somebody else's."""
    try:
        body = json.loads(await asyncio.to_thread(cache.read_text))
        await devices.classifier.set_seen_by({str(lun): frozenset(map(str, nodes)) for lun, nodes in body.items()})
    except FileNotFoundError:
        return
    except (OSError, ValueError, AttributeError, TypeError) as error:
        log.error("%s cannot be read (%s); LUNs without a rule are guarded until the store answers", cache, error)


def _others(
    here: str,
    mine: Published,
    records: Iterable[NodeRecord],
    held: Collection[HeldLease],
    assumed: Mapping[str, Published],
) -> tuple[OtherNames, dict[str, frozenset[str]]]:
    """What other nodes call the disks, and which of them see each LUN."""
    neighbours = _neighbours(records, held, assumed)
    odd = list(compared(here, mine.disks, neighbours))
    others = OtherNames(
        neighbours,
        frozenset(each.lease.resource.lun for each in held),
        {lun: said for lun, said, two in odd if two},
        tuple(said for _, said, _ in odd),
        tuple((lun, said) for lun, said, _ in odd),
    )
    return others, _seen(neighbours)


def _neighbours(
    records: Iterable[NodeRecord], held: Iterable[HeldLease], assumed: Mapping[str, Published]
) -> tuple[Neighbour, ...]:
    """One for each node that has published anything, whichever of its sessions it was."""
    holding = {each.lease.holder.node for each in held if each.liveness not in TAKEN_OVER}
    active = holding | {record.holder.node for record in records if record.live}
    told = {
        record.holder.node: record
        for record in sorted(records, key=lambda record: record.live)  # what a live session says is newer
        if record.luns or record.policy_digest
    }
    published = {**assumed, **{node: read(record.luns) for node, record in told.items()}}
    return tuple(Neighbour(node, published[node], node in active) for node in sorted(published))


def _seen(neighbours: Iterable[Neighbour]) -> dict[str, frozenset[str]]:
    seen: dict[str, set[str]] = {}
    for each in neighbours:
        as_virtio = (lun for lun in each.published.former if lun.startswith(VIRTIO))  # we may have it as virtio-blk
        for lun in (*each.published.luns, *as_virtio):
            seen.setdefault(lun, set()).add(each.node)
    return {lun: frozenset(names) for lun, names in seen.items()}
