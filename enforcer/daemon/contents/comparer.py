# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares this node's disks with those of the others, in the rounds, and gives the results to the devices."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from enforcer.daemon.checks.claim_drops import ClaimDrops
from enforcer.daemon.contents.compared_disk import ComparedDisk, DiskRecord, Leased, PeerDisk, PeerDisks
from enforcer.daemon.contents.lifetimes import ClaimLifetimes
from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.daemon.contents.record_file import ComparisonFile
from enforcer.daemon.contents.tracked_disks import REREAD_S, TrackedDisk, TrackedDisks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import ComparisonProgress
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.requests.stages.compared_disk_stage import DiskUncertainty
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.disk_content import DiskContent, contents_in
from enforcer.model.disks.disk_facts import ANY_LUN, PublishedFacts
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.findings import Finding, finding, format_names
from enforcer.model.lease import TAKEN_OVER, NodeRecord
from enforcer.storage.identity.names import is_node_only
from enforcer.stores.interface import StoreReader
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_RECENT_S = 2 * ROUND_S  # shorter than any session, so no other node has taken this one for silent since
_AGREEMENT_S = 2 * ROUND_S  # after an equal reading, the other node has taken the name by then
_QUICK_S = 0.3  # between two rounds, while questions and answers go to and fro
_PERMIT_S = 0.1  # a caller that was permitted has passed the guard by then
_WRITE_S = 0.5  # then the round goes on beside the write


class DiskComparer:
    """Compares this node's disks with those of other nodes by their content.

    A round calls :meth:`choose`, publishes what :meth:`add_entries` returns, reads the store again, and calls
    :meth:`settle`.
    """

    def __init__(
        self,
        here: str,
        devices: Devices,
        own: OwnDisks,
        tracked: TrackedDisks,
        file: ComparisonFile,
        store: StoreHealth,
        *,
        lifetimes: ClaimLifetimes,
        drops: ClaimDrops,
        nearby: bool,
    ) -> None:
        """Start without results. With ``nearby``, the store shows only nodes that list a name of this one."""
        self._here, self._devices, self._own, self._tracked = here, devices, own, tracked
        self._file, self._store, self._lifetimes, self._nearby = file, store, lifetimes, nearby
        self._drops, self._lock = drops, asyncio.Lock()
        # By node: its entries, and those read.
        self._peer_entries: dict[str, tuple[tuple[str, ...], list[DiskContent]]] = {}
        self._peers: list[PeerDisk] = []
        self._are_peers_world_wide = True
        self._leased: Leased = ()
        self._guarded: dict[str, str] = {}  # the names under which an earlier round has guarded the disks
        self._checked_s: dict[str, float] = {}  # by name: when the last check with it began
        self._quick_until_s = self._kept_until_s = -math.inf
        self._renamed: set[str] = set()  # the disks whose names are changing
        # ``OtherNodes.awaiting_comparison``, when the last check of the disks began.
        self._noticed: dict[str, object] = {}
        self._last_exchange: object = None
        self._on_disk: list[DiskRecord] | None = None
        self._maybe_on_disk = {*tracked.records()}  # what a later start may find, also after a write that has failed
        self._writing: asyncio.Task[None] | None = None
        self._last_error = ""

    async def refresh(self) -> None:
        """Read the disks that are new, and guard those that must wait. It needs no store."""
        await self._refresh_disks()
        await self._tracked.read([each for each in self._tracked.all.values() if not each.is_read])
        await self._apply()

    async def _refresh_disks(self) -> None:
        unnoticed = {**self._devices.other_nodes.awaiting_comparison}
        await self._tracked.refresh()
        self._noticed = unnoticed

    async def drop_lost_disks(self) -> bool:
        """Drop the disks that have left since the last round from the file; return True if any has."""
        before = {*self._tracked.all}
        await self._tracked.refresh()
        await self._write_soon()
        return not before.issubset(self._tracked.all)

    def on_kernel_event(self, event: KernelEvent) -> None:
        """Note the uses of this node. After one, a disk may have other UUIDs."""
        each = self._tracked.note_use(event.dev) if event.kind in (EventKind.USE_BEGIN, EventKind.USE_END) else None
        if (
            each
            and event.kind is EventKind.USE_END
            and (not each.own.world_wide or not each.publishable or self._is_mixed())
        ):
            each.is_due = True
            if not (each.publishable or each.left_out or each.own.is_apart or each.own.world_wide):
                self._store.request_round()  # a new filesystem is open on the other nodes until they learn of it

    def _is_mixed(self) -> bool:
        """Return True if a disk with a WWN may have to be compared. On a plain SAN, none is."""
        return self._nearby or not self._are_peers_world_wide

    async def choose(self, reader: StoreReader) -> None:
        """Read what the other nodes ask for, or have answered. Raises StoreUnavailable."""
        await self._refresh_disks()
        if self._tracked.all or self._tracked.absent():
            await self._read_peers(reader, [each for each in await reader.nodes() if each.holder.node != self._here])
            if due := [each for each in self._tracked.all.values() if self._is_due(each)]:
                await self._tracked.read(due)
                self._notify_disks()
            await self._lifetimes.refresh(self._peers)
        await self._apply()

    def _is_due(self, each: TrackedDisk) -> bool:
        disk, is_old = each.publishable, _now_s() >= each.read_s + REREAD_S
        if each.own.is_apart:
            return each.is_due
        if each.has_failed:
            return is_old and (not each.own.world_wide or self._is_mixed())
        if each.is_due or (is_old and self._nearby and is_node_only(each.own.lun) and not (disk and disk.peers)):
            return True  # there no node publishes the UUIDs that it has written
        if disk is None:
            return False
        return disk.needs_reading(also_if_stuck=is_old) or (
            disk.matches_possible_copy and self._tracked.is_written(each)
        )

    def add_uuid_names(self, mine: PublishedFacts) -> PublishedFacts:
        """Add the names by which a node with the same UUIDs finds this one."""
        names = {each.uuid_name for each in self._contents() if each.uuids} if self._nearby else ()
        return replace(mine, former=mine.former.union(names)) if names else mine

    def add_entries(self, mine: PublishedFacts) -> PublishedFacts:
        """Add the entries. ``mine`` must have the LUNs that are used without a lease."""
        unleased, kept = mine.unleased or frozenset(), {(x.id, x.name) for x in self._on_disk or ()}
        for each, disk in self._disks():
            record = disk.record
            is_guarded = self._guarded.get(each.own.lun) == record.name and (record.id, record.name) in kept
            if record.claimed and is_guarded and unleased.isdisjoint((ANY_LUN, record.name)):
                disk.record = replace(record, claimed=False)
        entries = frozenset(each.entry() for each in self._contents())
        return replace(mine, contents=entries) if entries else mine

    def _contents(self) -> list[DiskContent]:
        """List the entries to publish.

        The claim on an absent disk stays published until the file has lost it. An unread one may be in use.
        """
        here = {each.compared.record.id for each in self._tracked.all.values() if each.compared}
        absent = (
            x for x in (*self._tracked.absent(), *self._maybe_on_disk) if x.is_nameless_claim and x.id not in here
        )
        return [
            *(
                x.content()._replace(of_boot=self._lifetimes.is_of_boot(x.record, self._maybe_on_disk))
                for _, x in self._disks()
            ),
            *(each.absent_entry(self._here) for each in (*absent, *self._tracked.unread_with_names())),
        ]

    async def settle(
        self, reader: StoreReader, own: Sequence[NodeRecord], others: Sequence[NodeRecord], asked_ns: int
    ) -> None:
        """Decide from a read of the store after the publication.

        That read began at ``asked_ns``. Raises StoreUnavailable.
        """
        self._guarded = {**self._devices.content_names}
        await self._read_peers(reader, others)  # also without a disk, because one may come from another node
        if self._tracked.all:
            published = {x.disk: x for record in own if record.live for x in contents_in(record.luns)}
            members = {each.holder.node for each in others}
            await self._drop_caches(members, claimed={x.disk for x in published.values() if x.claimed})
            for each, disk in [*self._disks()]:
                if (content := published.get(disk.content().disk)) and content.name == disk.record.name:
                    disk.settle(content, members, self._leased, is_stale=bool(self._drops.problem(each.own.lun)))
                    disk.record = self._lifetimes.settled(disk.record, content, members)
                    self._checked_s[content.name] = asked_ns / SECOND_NS
        self._tracked.end_absent_claims()
        await self._apply()
        self._schedule_next_round()

    async def _drop_caches(self, members: set[str], claimed: set[str]) -> None:
        """Drop the cached blocks of the disks that are about to lose their names, or whose claims are about to hold."""
        opening = [
            (each.own, disk.record)
            for each, disk in self._disks()
            if disk.is_last_with_name(members, self._leased)
            or (_must_wait(each) and not disk.blockers and disk.content().disk in claimed)
        ]
        shared = {own.lun for own, record in opening if record.name or {*record.blocked_by} - {*record.copies}}
        await self._drops.run({own.lun: own.devices for own, _ in opening}, shared)

    async def _read_peers(self, reader: StoreReader, others: Sequence[NodeRecord]) -> None:
        before, self._peer_entries = self._peer_entries, {}
        for record in sorted(others, key=lambda each: each.live):  # what a live session says is newer
            node, last = record.holder.node, before.get(record.holder.node)
            if last and (record.luns_unknown or record.luns is last[0]):
                self._peer_entries[node] = last
            elif record.luns:
                self._peer_entries[node] = record.luns, contents_in(record.luns)
        live = {each.holder.node for each in others if each.live and each.luns}
        known = {each.content.uuids for each in self._peers}
        peers = [
            PeerDisk(node, node in live, x) for node, (_, contents) in self._peer_entries.items() for x in contents
        ]
        self._peers = await self._lifetimes.update_peers(self._peers, peers, others)
        self._are_peers_world_wide = all(each.content.world_wide for each in self._peers)
        new = [each.content for each in self._peers if each.content.uuids not in known]
        for each in self._tracked.all.values() if new else ():
            is_late = not each.own.world_wide or not all(content.world_wide for content in new)
            each.is_due |= is_late and not (each.left_out or each.own.is_apart)  # that node may have formatted it
        leased: Leased = ()
        is_named_alone = not {*self._devices.content_names.values()} <= {each.content.name for each in self._peers}
        if self._tracked.all and (is_named_alone or any(x.content.name and not x.live for x in self._peers)):
            leases = (each for each in await reader.leases() if each.liveness not in TAKEN_OVER)
            leased = {(x.lease.holder.node, x.lease.resource.lun) for x in leases if x.lease.holder.node != self._here}
        self._leased = leased
        self._notify_disks()

    def _notify_disks(self) -> None:
        peers = PeerDisks(self._peers)
        for each, disk in self._disks():
            is_needed = bool(self._peers) or not disk.is_private
            disk.on_snapshot(peers, self._leased, is_used=is_needed and self._own.is_used(each.own))
            if disk.blockers or disk.record.sharers:  # another node may write again
                self._drops.forget(each.own.lun)

    def _disks(self) -> Iterator[tuple[TrackedDisk, ComparedDisk]]:
        return ((each, each.publishable) for each in self._tracked.all.values() if each.publishable)

    def _schedule_next_round(self) -> None:
        """Start the next round soon, while a comparison makes progress."""
        exchanging = [
            x for _, x in self._disks() if x.is_asking or x.blockers or x.content().answers or _is_withdrawing_claim(x)
        ]
        exchange = [(disk.content(), disk.peers) for disk in exchanging]
        if exchange != self._last_exchange:
            self._last_exchange, self._quick_until_s = exchange, _now_s() + ROUND_S + 1
        if exchanging and _now_s() < self._quick_until_s:
            asyncio.get_running_loop().call_later(_QUICK_S, self._store.request_round)

    async def _apply(self) -> None:
        """Guard the disks that must wait, and give them their names. A disk waits while its name changes."""
        async with self._lock:
            devices, names = self._devices, self._tracked.names()
            waiting = frozenset(lun for lun, each in self._tracked.all.items() if _must_wait(each))
            contested = frozenset(x.own.lun for x, disk in self._disks() if disk.record.contested) & waiting
            nameless, noticed = self._own.nameless, self._noticed
            self._renamed = {lun for lun, _ in names.items() ^ devices.content_names.items()}
            try:
                if self._renamed:
                    await self._rename(names, ComparisonProgress(nameless, waiting | self._renamed, contested))
                await self._guard(ComparisonProgress(nameless, waiting, contested))
            finally:
                self._renamed = set()
            await self._end_waits(noticed)
            await devices.classifier.reclassify(self._with_old_names())
        await self._write_soon()

    async def _rename(self, names: dict[str, str], interim: ComparisonProgress) -> None:
        if (left_s := self._kept_until_s - _now_s()) > 0:
            await asyncio.sleep(left_s)  # the guard would refuse a caller whose permit is for the old name
        await self._guard(interim)
        self._devices.content_names = names
        for lun in sorted(self._renamed):
            log.info("%s has %s", lun, f"the name {names[lun]}" if lun in names else "no content name any more")
            await self._devices.scanner.scan(self._numbers_on(lun))

    def _numbers_on(self, lun: str) -> list[DevNum]:
        """List the device numbers on a LUN.

        A copy in use has only the content name that it has lost, so the catalogue does not find it by its LUN.
        """
        each = self._tracked.all.get(lun)
        return sorted({*self._devices.catalogue.numbers_on(lun), *(each.own.devices if each else ())})

    async def _guard(self, now: ComparisonProgress) -> None:
        devices = self._devices
        before, devices.other_nodes.comparison = devices.other_nodes.comparison, now
        changed = now.differences(before) if before else now.waiting
        await devices.classifier.reclassify({dev: None for lun in changed for dev in devices.catalogue.numbers_on(lun)})

    async def _end_waits(self, noticed: dict[str, object]) -> None:
        devices, unnoticed = self._devices, self._devices.other_nodes.awaiting_comparison
        over = [lun for lun, token in noticed.items() if unnoticed.get(lun) is token]
        for lun in over:
            del unnoticed[lun]
        await devices.classifier.reclassify({dev: None for lun in over for dev in devices.catalogue.numbers_on(lun)})

    def _with_old_names(self) -> list[DevNum]:
        """List the unused devices that still have an old name.

        A device keeps the resources with which a use began, and nothing else reports the end of that use.
        """
        disks = (each for each in self._tracked.all.values() if not each.own.world_wide or self._is_mixed())
        known = filter(None, (self._devices.known.get(dev) for each in disks for dev in each.own.devices))
        old = (x.device.dev for x in known if x.scanned and not {*x.own.resources} <= {*x.scanned.resources})
        return [dev for dev in old if not self._devices.uses.in_use(dev)]

    async def _write_soon(self) -> None:
        """Write in a thread, one write at a time. A slow disk delays neither verdicts nor rounds."""
        if (self._writing is None or self._writing.done()) and (records := self._tracked.records()) != self._on_disk:
            self._maybe_on_disk.update(records)
            self._writing = asyncio.create_task(self._write(records))
            await asyncio.wait({self._writing}, timeout=_WRITE_S)

    async def _write(self, records: list[DiskRecord]) -> None:
        try:
            await asyncio.to_thread(self._file.write, records)
            self._on_disk, self._maybe_on_disk, self._last_error = records, {*records}, ""
        except OSError as error:
            if str(error) != self._last_error:
                log.error("the next enforcerd will not know which disks without an identity are shared: %s", error)
            self._last_error = str(error)

    async def uncertainty(self, device: Device) -> DiskUncertainty | None:
        """Return the reason why a device may not be used yet, or None."""
        if self._devices.other_nodes.facts(device, "").uncompared:
            await self.refresh()
        for each in self._disks_below(device):
            if not self._store.adopted and await self._lifetimes.inherit(each):  # the boot cannot wait for the store
                await self._apply()
            if reason := self._uncertainty_of(each):
                if each.publishable and _now_s() >= each.read_s + _AGREEMENT_S:
                    each.publishable.doubt_blockers()
                return reason
        return None

    def keep_name(self, device: Device) -> bool:
        """Keep a device's name until a permitted caller has passed the guard.

        It returns False if the name is changing.
        """
        if self._renamed and any(each.own.lun in self._renamed for each in self._disks_below(device)):
            return False
        self._kept_until_s = _now_s() + _PERMIT_S
        return True

    def compare_again(self, device: Device) -> bool:
        """Compare the named disks below a device again; return True if the caller must wait.

        A disk that has followed another node's writes is compared too, but nobody waits for that.
        """
        named = [
            (each, each.publishable)
            for each in self._disks_below(device)
            if each.publishable and each.publishable.record.name
        ]
        for each, disk in named:
            if not disk.record.followed or _now_s() >= each.read_s + REREAD_S:
                disk.restart_comparison()
        return any(not disk.record.followed for _, disk in named)

    def is_comparing(self, device: Device) -> bool:
        """Return True while a comparison of the device's disks, or any renaming, is under way."""
        is_renaming = self._lock.locked() or self._tracked.names() != self._devices.content_names
        return is_renaming or any(each.publishable and each.publishable.is_asking for each in self._disks_below(device))

    def _disks_below(self, device: Device) -> list[TrackedDisk]:
        bottom = {device.dev, *device.below}
        return [each for each in self._tracked.all.values() if not bottom.isdisjoint(each.own.devices)]

    def _uncertainty_of(self, each: TrackedDisk) -> DiskUncertainty | None:
        disk, name = each.publishable, each.own.name
        if disk and disk.blockers:
            peer = min(disk.blockers, key=lambda x: x.live)
            is_of_boot = peer.content.claimed and peer.content.of_boot
            fencing = self._lifetimes.fence_remedies.get(peer.node, "") if is_of_boot else ""
            return DiskUncertainty(name, node=peer.node, is_silent=not peer.live, fence_remedy=fencing)
        if _must_wait(each):
            return DiskUncertainty(name, is_unread=not each.is_read, drop_problem=self._drops.problem(each.own.lun))
        if disk and disk.record.name and _now_s() > self._checked_s.get(disk.record.name, -math.inf) + _RECENT_S:
            return DiskUncertainty(name, has_name=True)
        return None

    def findings(self) -> list[Finding]:
        """Name the disks that no comparison can protect."""
        tracked = self._tracked
        blank = [x for x in tracked.all.values() if x.is_read and not (x.publishable or x.left_out or x.own.is_apart)]
        found = [
            finding("disk-nameless", x.name, f"{x.name} has {what}, so it is open, even if another node has it too")
            for disks, what in (
                ([x.own for x in blank if not x.has_failed], "neither an identity nor a UUID"),
                ([x.own for x in blank if x.has_failed], "no identity, and cannot be read"),
                (tracked.over_limit, "no room in the store"),
            )
            for x in disks
            if is_node_only(x.lun)
        ]
        for each, disk in self._disks():
            if nodes := disk.concurrent_users:
                message = (
                    f"{each.own.name} is in use here, and so is a disk with the same content on {format_names(nodes)}"
                )
                found.append(finding("disks-alike", each.own.name, message))
        return found


def _must_wait(each: TrackedDisk) -> bool:
    """Return True if a disk must wait for its comparison.

    The claim of its hardware's name makes a new disk wait for a round. One without such a name has only this check.
    """
    disk = each.publishable
    if disk is None:
        return is_node_only(each.own.lun) and not (each.is_read or each.own.is_apart)
    record = disk.record
    return not (record.name or record.claimed) and (record.contested or is_node_only(each.own.lun))


def _is_withdrawing_claim(disk: ComparedDisk) -> bool:
    return disk.record.claimed and bool(disk.record.name)


def _now_s() -> float:
    return boot_ns() / SECOND_NS
