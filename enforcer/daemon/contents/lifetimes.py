# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides how long the claim on a disk without an identity lasts, by the signs that decide it for a named disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence, Set
from dataclasses import replace
from typing import Protocol

from enforcer.daemon.checks.mark_peers import silent_enforcing_peers
from enforcer.daemon.contents.compared_disk import DiskRecord, PeerDisk
from enforcer.daemon.contents.tracked_disks import TrackedDisk, TrackedDisks
from enforcer.model.disks.disk_content import DiskContent
from enforcer.model.lease import NodeRecord
from enforcer.model.reservations.roster import Boot, boot_of
from enforcer.storage.identity.names import is_node_only


class DiskSigns(Protocol):
    @property
    def uuids(self) -> Mapping[str, frozenset[str]]: ...

    @property
    def lines(self) -> Mapping[str, frozenset[str]]: ...

    @property
    def missing(self) -> frozenset[str]: ...

    @property
    def booted(self) -> frozenset[str]: ...

    @property
    def stacked(self) -> frozenset[str]: ...

    @property
    def managed(self) -> frozenset[str]: ...

    @property
    def pools(self) -> frozenset[frozenset[str]]: ...


class DiskSignSource(Protocol):
    """Source of the signs that a disk stays or moves; the claims' mobility scanner implements it."""

    @property
    def found(self) -> DiskSigns: ...

    async def refresh(self) -> None: ...

    async def content_of(self, lun: str) -> frozenset[str]: ...

    def is_between_boots(self) -> bool: ...


class ClaimLifetimes:
    """Decides whether the claim on a disk without an identity outlasts a fencing.

    ``fences()`` lists the fenced boots, and ``sharers(lun)`` the other nodes that have an enforced LUN.

    ``has_pods``: any disk that the boot does not use may be a pod's.
    """

    def __init__(
        self,
        boot_id: str,
        tracked: TrackedDisks,
        signs: DiskSignSource,
        fences: Callable[[], Awaitable[Collection[Boot]]],
        sharers: Callable[[str], Set[str]],
        *,
        has_pods: bool,
    ) -> None:
        self._boot_id, self._tracked, self._signs, self._fences = boot_id, tracked, signs, fences
        self._sharers, self._has_pods = sharers, has_pods
        self._of_boot = set[str]()  # the ids of the records whose claims are to end with the boot
        self.fence_remedies: Mapping[str, str] = {}  # by silent node, if a fencing ends its claims of the boot

    async def refresh(self, peers: Sequence[PeerDisk]) -> None:
        """Note the signs of each disk in its record, and end the claims on absent disks that the boot does not need."""
        tracked = self._tracked
        disks = [(x, x.compared) for x in tracked.all.values() if x.compared and x.own.is_nameless]
        if disks or tracked.absent():
            await self._signs.refresh()
        self._of_boot = set()
        for each, disk in disks:
            disk.record = record = self._with_signs(disk.record)
            if each.own.is_apart:  # no other node learns of its claim
                disk.record = replace(record, boot="")
            elif self._may_move(record, has_stack=each.has_stack):
                disk.record = replace(record, boot=self._boot_id)
                self._of_boot.add(record.id)
        tracked.end_claims([each for each in tracked.absent() if not self._keeps_claim(each, peers)])
        self._name_pool_members()

    def _name_pool_members(self) -> None:
        """Give a content name to each disk that forms a pool with a shared one."""
        for pool in self._signs.found.pools:
            for each in filter(None, map(self._tracked.all.get, pool)):
                if each.publishable and is_node_only(each.own.lun):
                    each.publishable.share_pool({node for lun in pool for node in self._sharers(lun)})

    def is_of_boot(self, record: DiskRecord, in_file: Collection[DiskRecord]) -> bool:
        """Return True to publish a claim as one that a fencing ends.

        ``in_file`` has all records that the file may have.
        """
        return record.id in self._of_boot and not any(x.id == record.id and x.claimed and not x.boot for x in in_file)

    def settled(self, record: DiskRecord, published: DiskContent, members: Set[str]) -> DiskRecord:
        """Let a claim last once the store has it so, and forget retired nodes."""
        boot = record.boot if published.of_boot or record.id in self._of_boot else ""
        return replace(record, boot=boot, former=tuple(each for each in record.former if each in members))

    async def update_peers(
        self, before: Sequence[PeerDisk], now: Sequence[PeerDisk], others: Sequence[NodeRecord]
    ) -> list[PeerDisk]:
        """Note the disks that have left other nodes, and take the claims off that a fencing has ended.

        Raises StoreUnavailable.
        """
        waiting = {
            x.publishable.record.uuids
            for x in self._tracked.all.values()
            if x.publishable and not x.publishable.is_private
        }
        ended = [
            x for x in now if not x.live and x.content.claimed and x.content.of_boot and x.content.uuids in waiting
        ]
        nodes = {each.node for each in ended}
        asking = silent_enforcing_peers((x for x in others if x.holder.node in nodes), has_pods=self._has_pods)
        ended = [each for each in ended if each.node in asking]
        self.fence_remedies = {node: each.fence_remedy() for node, each in asking.items()}
        fences = await self._fences() if ended else ()
        unfenced = {x.holder.node for x in others if x.live or x.luns_unknown or boot_of(x.holder) not in fences}
        ended = [each for each in ended if each.node not in unfenced]
        present, members = {(x.node, x.content.uuids) for x in now}, {each.holder.node for each in others}
        for peer in (*ended, *(x for x in before if x.node in members and (x.node, x.content.uuids) not in present)):
            if peer.content.uuids and not peer.content.world_wide:
                self._tracked.note_former(peer)
        return [x._replace(content=x.content._replace(claimed=False)) if x in ended else x for x in now]

    def _may_move(self, record: DiskRecord, *, has_stack: bool) -> bool:
        """Return True if a disk may move to another node.

        The boot cannot wait for the store, so the claim on a disk that it uses always lasts.

        The hold leaves a private disk alone, so the boot starts its stack unless a manager does that.
        """
        signs, lun = self._signs.found, record.lun
        has_moved = bool(record.former) and not has_stack
        may_move = has_moved or lun in signs.managed or (self._has_pods and lun not in signs.stacked)
        return may_move and not (record.lines or lun in signs.booted)

    def _with_signs(self, record: DiskRecord) -> DiskRecord:
        """Return the record with the disk's current labels and lines.

        Keep the old ones during a shutdown, which takes disks away, and while a line misses its device.
        """
        signs = self._signs.found
        keeps = self._signs.is_between_boots() or not signs.missing.isdisjoint(record.lines)
        labels = {*signs.uuids.get(record.lun, ()), *(record.labels if keeps else ())}
        lines = {*signs.lines.get(record.lun, ()), *(record.lines if keeps else ())}
        return replace(record, labels=tuple(sorted(labels)), lines=tuple(sorted(lines)))

    def _keeps_claim(self, absent: DiskRecord, peers: Sequence[PeerDisk]) -> bool:
        """Return True if the claim on an absent disk stays.

        An absent disk cannot be compared, so its claim yields to each live node that may have it.
        """
        if not self._tracked.knows_all:
            return True  # it may only be unread, and in use
        if any(x.live and x.content.uuids == absent.uuids and x.content.disk not in absent.copies for x in peers):
            return False
        return not self._signs.found.missing.isdisjoint(absent.lines)

    async def inherit(self, each: TrackedDisk) -> bool:
        """Claim a new disk without the store, if it has a UUID of a private one that is gone. A blank one is open."""
        disk, tracked = each.publishable, self._tracked
        if not (disk and is_node_only(each.own.lun) and tracked.absent() and tracked.knows_all):
            return False
        ids, record = await self._signs.content_of(each.own.lun), disk.record
        if record.name or record.claimed or record.contested or record.former or record.boot:
            return False
        disk.record = replace(record, claimed=any(ids.intersection(x.labels) for x in tracked.absent() if not x.boot))
        return disk.record.claimed
