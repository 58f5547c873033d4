# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares this node's disks with those of the others, in the rounds, and gives the results to the devices."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from enforcer.daemon.contents.compared_disk import ComparedDisk, Leased, Peer, Record
from enforcer.daemon.contents.lifetimes import Lifetimes
from enforcer.daemon.contents.own_disks import OwnDisks
from enforcer.daemon.contents.stored import RecordFile
from enforcer.daemon.contents.tracked_disks import SELDOM_S, Tracked, TrackedDisks
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_nodes import Compared
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.requests.stages.compared_disks import Doubt
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.deadlines import ROUND_S, SECOND_NS
from enforcer.model.disks.disk_content import Content, contents_in
from enforcer.model.disks.disk_facts import ANY_LUN, Published
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.findings import Finding, finding, some
from enforcer.model.lease import TAKEN_OVER, NodeRecord
from enforcer.storage.identity.names import is_node_only
from enforcer.stores.interface import Telling
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
_RECENT_S = 2 * ROUND_S  # shorter than any session, so no other node has taken this one for silent since
_QUICK_S = 0.3  # between two rounds, while questions and answers go to and fro
_PERMIT_S = 0.1  # a caller that was permitted has passed the guard by then
_WRITE_S = 0.5  # then the round goes on beside the write


class Comparer:
    """A round calls :meth:`choose`, publishes what :meth:`added_to` returns, looks again, and calls :meth:`settle`."""

    def __init__(
        self,
        here: str,
        devices: Devices,
        own: OwnDisks,
        tracked: TrackedDisks,
        file: RecordFile,
        store: StoreState,
        *,
        lifetimes: Lifetimes,
        nearby: bool,
    ) -> None:
        """``nearby``: the store tells only of the nodes that list a name of this one."""
        self._here, self._devices, self._own, self._tracked = here, devices, own, tracked
        self._file, self._store, self._lifetimes, self._nearby = file, store, lifetimes, nearby
        self._turn = asyncio.Lock()
        self._told: dict[str, tuple[tuple[str, ...], list[Content]]] = {}  # by node: its entries, and those read
        self._peers: list[Peer] = []
        self._leased: Leased = ()
        self._guarded: dict[str, str] = {}  # the names under which an earlier round has guarded the disks
        self._looked_s: dict[str, float] = {}  # by name: when the last look with it began
        self._quick_until_s = self._kept_until_s = -math.inf
        self._renamed: set[str] = set()  # the disks whose names are changing
        self._noticed: dict[str, object] = {}  # ``OtherNodes.unnoticed``, when the last look at the disks began
        self._dialogue: object = None
        self._on_disk: list[Record] | None = None
        self._may_have = {*tracked.records()}  # what a later start may find, also after a write that has failed
        self._writing: asyncio.Task[None] | None = None
        self._trouble = ""

    async def refresh(self) -> None:
        """Read the disks that are new, and guard those that must wait. It needs no store."""
        await self._look()
        await self._tracked.read([each for each in self._tracked.all.values() if not each.is_read])
        await self._apply()

    async def _look(self) -> None:
        unnoticed = {**self._devices.other_nodes.unnoticed}
        await self._tracked.look()
        self._noticed = unnoticed

    async def has_lost_a_disk(self) -> bool:
        """Tell whether a disk has left since the last round, and take it out of the file."""
        before = {*self._tracked.all}
        await self._tracked.look()
        await self._write_soon()
        return not before.issubset(self._tracked.all)

    def hear(self, event: KernelEvent) -> None:
        """Note the uses of this node. After one, a disk may have other UUIDs."""
        each = self._tracked.note_use(event.dev) if event.kind in (EventKind.USE_BEGIN, EventKind.USE_END) else None
        if each and event.kind is EventKind.USE_END and (not each.own.world_wide or not each.told or self._is_mixed()):
            each.is_due = True
            if not (each.told or each.left_out or each.own.is_apart or each.own.world_wide):
                self._store.hurry()  # a new filesystem is open on the other nodes until they hear of it

    def _is_mixed(self) -> bool:
        """Tell whether a disk with a WWN may have to be compared. On a plain SAN, none is."""
        return self._nearby or not all(each.content.world_wide for each in self._peers)

    async def choose(self, look: Telling) -> None:
        """Read what the other nodes ask for, or have answered. Raises StoreUnavailable."""
        await self._look()
        if self._tracked.all or self._tracked.absent():
            await self._hear(look, [each for each in await look.nodes() if each.holder.node != self._here])
            if due := [each for each in self._tracked.all.values() if self._is_due(each)]:
                await self._tracked.read(due)
                self._tell_disks()
            await self._lifetimes.look(self._peers)
        await self._apply()

    def _is_due(self, each: Tracked) -> bool:
        disk, is_old = each.told, _now_s() >= each.read_s + SELDOM_S
        if each.own.is_apart:
            return each.is_due
        if each.has_failed:
            return is_old and (not each.own.world_wide or self._is_mixed())
        if each.is_due or (is_old and self._nearby and is_node_only(each.own.lun) and not (disk and disk.peers)):
            return True  # there no node tells of the UUIDs that it has written
        if disk is None:
            return False
        return disk.wants_reading(also_if_stuck=is_old) or (disk.is_alike and self._tracked.is_written(each))

    def listed(self, mine: Published) -> Published:
        """Add the names by which a node with the same UUIDs finds this one."""
        names = {each.uuid_name for each in self._contents() if each.uuids} if self._nearby else ()
        return replace(mine, former=mine.former.union(names)) if names else mine

    def added_to(self, mine: Published) -> Published:
        """Add the entries. ``mine`` must have the LUNs that are used without a lease."""
        unleased, kept = mine.unleased or frozenset(), {(x.id, x.name) for x in self._on_disk or ()}
        for each, disk in self._disks():
            record = disk.record
            is_guarded = self._guarded.get(each.own.lun) == record.name and (record.id, record.name) in kept
            if record.claimed and is_guarded and unleased.isdisjoint((ANY_LUN, record.name)):
                disk.record = replace(record, claimed=False)
        entries = frozenset(each.entry() for each in self._contents())
        return replace(mine, contents=entries) if entries else mine

    def _contents(self) -> list[Content]:
        """The claim on an absent disk stays published until the file has lost it. An unread one may be in use."""
        here = {each.compared.record.id for each in self._tracked.all.values() if each.compared}
        absent = (x for x in (*self._tracked.absent(), *self._may_have) if x.is_nameless_claim and x.id not in here)
        return [
            *(
                x.content()._replace(of_boot=self._lifetimes.is_of_boot(x.record, self._may_have))
                for _, x in self._disks()
            ),
            *(each.while_absent(self._here) for each in (*absent, *self._tracked.unread_with_names())),
        ]

    async def settle(
        self, look: Telling, own: Sequence[NodeRecord], others: Sequence[NodeRecord], asked_ns: int
    ) -> None:
        """Decide by a look after the publication, which began at ``asked_ns``. Raises StoreUnavailable."""
        self._guarded = {**self._devices.content_names}
        await self._hear(look, others)  # also without a disk, because one may come from another node
        if self._tracked.all:
            published = {x.disk: x for record in own if record.live for x in contents_in(record.luns)}
            members = {each.holder.node for each in others}
            for _, disk in self._disks():
                if (content := published.get(disk.content().disk)) and content.name == disk.record.name:
                    disk.settle(content, members, self._leased)
                    disk.record = self._lifetimes.settled(disk.record, content, members)
                    self._looked_s[content.name] = asked_ns / SECOND_NS
        self._tracked.end_absent_claims()
        await self._apply()
        self._keep_pace()

    async def _hear(self, look: Telling, others: Sequence[NodeRecord]) -> None:
        before, self._told = self._told, {}
        for record in sorted(others, key=lambda each: each.live):  # what a live session says is newer
            node, last = record.holder.node, before.get(record.holder.node)
            if last and (record.luns_unknown or record.luns is last[0]):
                self._told[node] = last
            elif record.luns:
                self._told[node] = record.luns, contents_in(record.luns)
        live = {each.holder.node for each in others if each.live and each.luns}
        known = {each.content.uuids for each in self._peers}
        peers = [Peer(node, node in live, x) for node, (_, contents) in self._told.items() for x in contents]
        self._peers = await self._lifetimes.hear(self._peers, peers, others)
        new = [each.content for each in self._peers if each.content.uuids not in known]
        for each in self._tracked.all.values() if new else ():
            is_late = not each.own.world_wide or not all(content.world_wide for content in new)
            each.is_due |= is_late and not (each.left_out or each.own.is_apart)  # that node may have formatted it
        leased: Leased = ()
        is_named_alone = not {*self._devices.content_names.values()} <= {each.content.name for each in self._peers}
        if self._tracked.all and (is_named_alone or any(x.content.name and not x.live for x in self._peers)):
            leases = (each for each in await look.leases() if each.liveness not in TAKEN_OVER)
            leased = {(x.lease.holder.node, x.lease.resource.lun) for x in leases if x.lease.holder.node != self._here}
        self._leased = leased
        self._tell_disks()

    def _tell_disks(self) -> None:
        for each, disk in self._disks():
            is_needed = bool(self._peers) or not disk.is_private
            disk.hear(self._peers, self._leased, is_used=is_needed and self._own.is_used(each.own))

    def _disks(self) -> Iterator[tuple[Tracked, ComparedDisk]]:
        return ((each, each.told) for each in self._tracked.all.values() if each.told)

    def _keep_pace(self) -> None:
        """Have the next round soon, while a comparison gets on."""
        talking = [x for _, x in self._disks() if x.is_asking or x.in_the_way or x.content().answers or _withdraws(x)]
        dialogue = [(disk.content(), disk.peers) for disk in talking]
        if dialogue != self._dialogue:
            self._dialogue, self._quick_until_s = dialogue, _now_s() + ROUND_S + 1
        if talking and _now_s() < self._quick_until_s:
            asyncio.get_running_loop().call_later(_QUICK_S, self._store.hurry)

    async def _apply(self) -> None:
        """Guard the disks that must wait, and give them their names. A disk waits while its name changes."""
        async with self._turn:
            devices, names = self._devices, self._tracked.names()
            waiting = frozenset(lun for lun, each in self._tracked.all.items() if _must_wait(each))
            contested = frozenset(x.own.lun for x, disk in self._disks() if disk.record.contested) & waiting
            nameless, noticed = self._own.nameless, self._noticed
            self._renamed = {lun for lun, _ in names.items() ^ devices.content_names.items()}
            try:
                if self._renamed:
                    await self._rename(names, Compared(nameless, waiting | self._renamed, contested))
                await self._guard(Compared(nameless, waiting, contested))
            finally:
                self._renamed = set()
            await self._end_waits(noticed)
            await devices.classifier.judge_again(self._with_old_names())
        await self._write_soon()

    async def _rename(self, names: dict[str, str], meanwhile: Compared) -> None:
        if (left_s := self._kept_until_s - _now_s()) > 0:
            await asyncio.sleep(left_s)  # the guard would refuse a caller whose permit is for the old name
        await self._guard(meanwhile)
        self._devices.content_names = names
        for lun in sorted(self._renamed):
            log.info("%s has %s", lun, f"the name {names[lun]}" if lun in names else "no content name any more")
            await self._devices.scanner.look_at(self._numbers_on(lun))

    def _numbers_on(self, lun: str) -> list[DevNum]:
        """A copy in use has only the content name that it has lost, so the catalogue does not find it by its LUN."""
        each = self._tracked.all.get(lun)
        return sorted({*self._devices.catalogue.numbers_on(lun), *(each.own.devices if each else ())})

    async def _guard(self, now: Compared) -> None:
        devices = self._devices
        before, devices.other_nodes.compared = devices.other_nodes.compared, now
        changed = now.differences(before) if before else now.waiting
        await devices.classifier.judge_again(
            {dev: None for lun in changed for dev in devices.catalogue.numbers_on(lun)}
        )

    async def _end_waits(self, noticed: dict[str, object]) -> None:
        devices, unnoticed = self._devices, self._devices.other_nodes.unnoticed
        over = [lun for lun, token in noticed.items() if unnoticed.get(lun) is token]
        for lun in over:
            del unnoticed[lun]
        await devices.classifier.judge_again({dev: None for lun in over for dev in devices.catalogue.numbers_on(lun)})

    def _with_old_names(self) -> list[DevNum]:
        """A device keeps the resources with which a use began, and nothing else tells of the end of that use."""
        disks = (each for each in self._tracked.all.values() if not each.own.world_wide or self._is_mixed())
        known = filter(None, (self._devices.known.get(dev) for each in disks for dev in each.own.devices))
        old = (x.device.dev for x in known if x.found and not {*x.own.resources} <= {*x.found.resources})
        return [dev for dev in old if not self._devices.uses.in_use(dev)]

    async def _write_soon(self) -> None:
        """Write in a thread, one write at a time. A slow disk delays neither verdicts nor rounds."""
        if (self._writing is None or self._writing.done()) and (records := self._tracked.records()) != self._on_disk:
            self._may_have.update(records)
            self._writing = asyncio.create_task(self._write(records))
            await asyncio.wait({self._writing}, timeout=_WRITE_S)

    async def _write(self, records: list[Record]) -> None:
        try:
            await asyncio.to_thread(self._file.write, records)
            self._on_disk, self._may_have, self._trouble = records, {*records}, ""
        except OSError as error:
            if str(error) != self._trouble:
                log.error("the next enforcerd will not know which disks without an identity are shared: %s", error)
            self._trouble = str(error)

    async def doubt(self, device: Device) -> Doubt | None:
        """See :class:`Doubts`."""
        if self._devices.other_nodes.facts(device, "").uncompared:
            await self.refresh()
        for each in self._below(device):
            if not self._store.adopted and await self._lifetimes.inherit(each):  # the boot cannot wait for the store
                await self._apply()
            if doubt := self._doubt_of(each):
                return doubt
        return None

    def keep_name(self, device: Device) -> bool:
        """See :class:`Doubts`."""
        if self._renamed and any(each.own.lun in self._renamed for each in self._below(device)):
            return False
        self._kept_until_s = _now_s() + _PERMIT_S
        return True

    def compare_again(self, device: Device) -> bool:
        """See :class:`Doubts`. A disk that has followed another node's writes is compared too, but nobody waits."""
        named = [(each, each.told) for each in self._below(device) if each.told and each.told.record.name]
        for each, disk in named:
            if not disk.record.followed or _now_s() >= each.read_s + SELDOM_S:
                disk.doubt()
        return any(not disk.record.followed for _, disk in named)

    def is_comparing(self, device: Device) -> bool:
        """See :class:`Doubts`."""
        is_renaming = self._turn.locked() or self._tracked.names() != self._devices.content_names
        return is_renaming or any(each.told and each.told.is_asking for each in self._below(device))

    def _below(self, device: Device) -> list[Tracked]:
        bottom = {device.dev, *device.below}
        return [each for each in self._tracked.all.values() if not bottom.isdisjoint(each.own.devices)]

    def _doubt_of(self, each: Tracked) -> Doubt | None:
        disk, name = each.told, each.own.name
        if disk and disk.in_the_way:
            peer = min(disk.in_the_way, key=lambda x: x.live)
            is_of_boot = peer.content.claimed and peer.content.of_boot
            fencing = self._lifetimes.fence_remedies.get(peer.node, "") if is_of_boot else ""
            return Doubt(name, node=peer.node, is_silent=not peer.live, fence_remedy=fencing)
        if _must_wait(each):
            return Doubt(name, is_unread=not each.is_read)
        if disk and disk.record.name and _now_s() > self._looked_s.get(disk.record.name, -math.inf) + _RECENT_S:
            return Doubt(name, has_name=True)
        return None

    def findings(self) -> list[Finding]:
        """Name the disks that no comparison can protect."""
        tracked = self._tracked
        blank = [x for x in tracked.all.values() if x.is_read and not (x.told or x.left_out or x.own.is_apart)]
        found = [
            finding("disk-nameless", x.name, f"{x.name} has {what}, so it is open, even if another node has it too")
            for disks, what in (
                ([x.own for x in blank if not x.has_failed], "neither an identity nor a UUID"),
                ([x.own for x in blank if x.has_failed], "no identity, and cannot be read"),
                (tracked.without_room, "no room in the store"),
            )
            for x in disks
            if is_node_only(x.lun)
        ]
        for each, disk in self._disks():
            if nodes := disk.used_twice:
                said = f"{each.own.name} is in use here, and so is a disk with the same content on {some(nodes)}"
                found.append(finding("disks-alike", each.own.name, said))
        return found


def _must_wait(each: Tracked) -> bool:
    """The claim of its hardware's name makes a new disk wait for a round. One without such a name has only this."""
    disk = each.told
    if disk is None:
        return is_node_only(each.own.lun) and not (each.is_read or each.own.is_apart)
    record = disk.record
    return not (record.name or record.claimed) and (record.contested or is_node_only(each.own.lun))


def _withdraws(disk: ComparedDisk) -> bool:
    return disk.record.claimed and bool(disk.record.name)


def _now_s() -> float:
    return boot_ns() / SECOND_NS
