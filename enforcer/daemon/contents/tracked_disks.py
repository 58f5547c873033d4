# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps each compared disk together with its record and its last reading, and reads it when that is due."""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from enforcer.daemon.contents.compared_disk import ComparedDisk, DiskRecord, PeerDisk
from enforcer.daemon.contents.own_disks import OwnDisk, OwnDisks
from enforcer.model.deadlines import SECOND_NS
from enforcer.model.disks.disk_content import short_hash
from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity.fingerprints import Fingerprint
from enforcer.storage.identity.names import is_node_only, node_name
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
REREAD_S = 30.0  # between two readings that may well yield nothing
MAX_DISKS = 64  # the store has little room for each node
_MAX_WORLD_WIDE = 32
_READ_S = 1.0  # then the round goes on beside the reading


def random_id() -> str:
    return os.urandom(6).hex()


@dataclass(slots=True)
class TrackedDisk:
    """A disk with its comparison and the state of its last read.

    ``compared`` is None until a disk without an identity has been read, because only that finds its record.
    """

    own: OwnDisk
    compared: ComparedDisk | None = None
    is_read: bool = False  # or it cannot be
    is_due: bool = True
    has_failed: bool = False
    left_out: bool = False
    has_stack: bool = False  # as in ``Fingerprint``
    touched: bool = False  # this node has used it since the last reading began
    written: int | None = None  # sectors, when the last reading began
    read_s: float = -math.inf
    reading: asyncio.Task[None] | None = None

    @property
    def publishable(self) -> ComparedDisk | None:
        """The disk's comparison, if it is to be published to other nodes."""
        disk = None if self.own.is_apart else self.compared
        return disk if disk and (disk.record.uuids or disk.record.name) else None


class TrackedDisks:
    """The compared disks of this node, and the records of absent ones.

    ``records``: those of the file. ``all_private``: the disks that are there now count as private.
    """

    def __init__(self, here: str, own: OwnDisks, records: Iterable[DiskRecord], *, all_private: bool) -> None:
        self._here, self._own, self._all_private = here, own, all_private
        self._spare = [*records]  # of disks that are absent or unread
        self._left = set[str]()  # the ids of those that are private, and whose disks were here since the start
        self._presumed_private = set[str]()  # the LUNs that count as private
        self.all: dict[str, TrackedDisk] = {}
        self.over_limit: list[OwnDisk] = []

    def records(self) -> list[DiskRecord]:
        present = [x.compared.record for x in self.all.values() if x.compared]
        return [*(x for x in present if x.uuids or x.name or x.below_drbd), *self._spare[-MAX_DISKS:]]

    @property
    def knows_all(self) -> bool:
        """True if each disk has been matched with its record."""
        return all(each.compared for each in self.all.values())

    def absent(self) -> list[DiskRecord]:
        """List the private disks without an identity that are gone or unread."""
        return [each for each in self._spare if each.is_nameless_claim]

    def unread_with_names(self) -> list[DiskRecord]:
        """List the records with a content name that may be those of an unread disk."""
        return [] if self.knows_all else [each for each in self._spare if each.name and is_node_only(each.lun)]

    def names(self) -> dict[str, str]:
        """Give the content names by the LUNs of the hardware. An unread disk has the name that it had last."""
        unread = {lun for lun, each in self.all.items() if not each.compared}
        last = (x for x in self._spare if x.lun in unread or not is_node_only(x.lun))
        present = (each.compared.record for each in self.all.values() if each.compared)
        return {each.lun: each.name for each in (*last, *present) if each.name}

    async def refresh(self) -> None:
        """Follow the disks that have come or gone."""
        await self._own.refresh({x.lun for x in self.records() if x.name})
        own = sorted(self._own.all.values(), key=lambda x: (x.lun not in self.all, x.lun))
        wide, others = [x for x in own if x.world_wide], [x for x in own if not x.world_wide]
        wanted = {x.lun: x for x in (*others, *wide[:_MAX_WORLD_WIDE])[:MAX_DISKS]}
        self.over_limit = others[MAX_DISKS:]
        for lun, each in [*self.all.items()]:
            if lun not in wanted or wanted[lun].generation != each.own.generation:
                self._drop(lun, is_left_out=lun in self._own.present and lun not in wanted)
        left_out = self._own.present - wanted.keys()
        self._spare = [x for x in self._spare if x.lun not in left_out or x.below_drbd or is_node_only(x.lun)]
        if self._all_private:
            self._presumed_private, self._all_private = set(wanted), False
        for lun, disk in wanted.items():
            each = self.all.setdefault(lun, TrackedDisk(disk))
            each.is_due |= disk.is_apart != each.own.is_apart
            each.own = disk
            if each.compared is None and not is_node_only(lun):
                self._start_comparison(each, next((x for x in self._spare if x.lun == lun), None))
            if each.compared and disk.below_drbd:
                each.compared.record = DiskRecord(each.compared.record.id, lun, disk.place, below_drbd=True)

    def end_absent_claims(self) -> None:
        """End the claims on absent disks that are no longer published.

        Call it when the store has this node's entries. Of absent disks, only those of :meth:`absent` have one.
        """
        if self.knows_all:
            self.end_claims([x for x in self._spare if x.claimed and not x.is_nameless_claim])

    def end_claims(self, absent: Collection[DiskRecord]) -> None:
        """End these claims. The record of a disk that this daemon has seen leave ends too."""
        ended = {each.id for each in absent}
        kept = (x for x in self._spare if not (x.id in ended and x.id in self._left))
        self._spare = [replace(each, claimed=False) if each.id in ended else each for each in kept]
        self._left -= ended

    def note_former(self, peer: PeerDisk) -> None:
        """Note that a disk has left another node. If it has not come here yet, a spare record waits for it."""

        def noted(record: DiskRecord) -> DiskRecord:
            is_another = record.claimed or record.name or peer.content.disk in record.copies
            if is_another or record.uuids != peer.content.uuids:
                return record
            return replace(record, former=tuple(sorted({*record.former, peer.node})))

        if all(each.uuids != peer.content.uuids for each in self.records()):
            self._spare.append(DiskRecord(random_id(), node_name(peer.node, ""), uuids=peer.content.uuids))
        spare = [*map(noted, self._spare)]
        hints = [x for x in spare if not (x.claimed or x.name or x.below_drbd)]  # they make room first
        self._spare = [x for x in spare if x not in hints[: max(0, len(spare) - MAX_DISKS)]]
        for disk in filter(None, (each.compared for each in self.all.values())):
            disk.record = noted(disk.record)

    def note_use(self, dev: DevNum) -> TrackedDisk | None:
        """Note that this node may have written to a device, and return its disk."""
        found = next((each for each in self.all.values() if dev in each.own.devices), None)
        if found is not None:
            found.touched = True
        return found

    def is_written(self, each: TrackedDisk) -> bool:
        """Return True if a use here may have changed the disk since the last read began."""
        written = self._own.sectors_written(each.own)
        return self._own.is_used(each.own) and (written is None or written != each.written)

    async def read(self, due: Iterable[TrackedDisk]) -> None:
        """Begin to read these disks, and wait a moment for that."""
        begun = []
        for each in due:
            if each.reading is None or each.reading.done():
                each.reading = asyncio.create_task(self._read(each))
                begun.append(each.reading)
        if begun:
            await asyncio.wait(begun, timeout=_READ_S)

    async def _read(self, each: TrackedDisk) -> None:
        peers = each.compared.peers if each.compared else ()
        touched, each.touched, each.is_due = each.touched or self._own.is_used(each.own), False, False
        each.written = self._own.sectors_written(each.own)
        try:
            found: Fingerprint | None = await self._own.read(each.own)
        except OSError as error:
            if isinstance(error, TimeoutError) and not each.is_read:
                each.is_due = True  # a disk that is only slow may be another node's
                return
            if not each.has_failed:
                log.info("%s cannot be read, so it is not compared with other nodes' disks: %r", each.own.name, error)
            found, each.touched = None, each.touched or touched
        each.has_failed, each.read_s = found is None, boot_ns() / SECOND_NS
        if self.all.get(each.own.lun) is not each:
            return
        disk = each.compared or self._start_comparison(each, self._record_of(each, found))
        each.is_read = True
        if found is None:
            return
        each.left_out, each.has_stack = found.left_out or disk.record.below_drbd, found.has_stack
        if each.left_out:
            disk.record = DiskRecord(disk.record.id, each.own.lun, each.own.place, below_drbd=disk.record.below_drbd)
            return
        if each.own.is_apart and not disk.record.name:
            claimed = bool(found.uuids) and not each.own.has_enforced_part
            disk.record = replace(disk.record, uuids=found.uuids, claimed=claimed, contested=False)
            return
        untouched = not (
            touched or each.touched or self._own.is_used(each.own) or each.own.lun in self._presumed_private
        )
        self._presumed_private.discard(each.own.lun)
        disk.add_reading(found.uuids, found.digest, peers, untouched=untouched)

    def _record_of(self, each: TrackedDisk, found: Fingerprint | None) -> DiskRecord | None:
        """Find it by its UUIDs, or else by its place: another node may have formatted the disk."""
        uuids, place = found and found.uuids, each.own.place
        spare = (x for x in self._spare if is_node_only(x.lun) and (x.place == place or (uuids and x.uuids == uuids)))
        record = max(spare, key=lambda x: (x.uuids == uuids, x.place == place, bool(x.name)), default=None)
        is_of_another = found and record and record.uuids != uuids and not (record.name or record.below_drbd)
        return None if is_of_another else record  # that disk may only have moved

    def _start_comparison(self, each: TrackedDisk, record: DiskRecord | None) -> ComparedDisk:
        own = each.own
        self._spare = [other for other in self._spare if other is not record]
        if record and record.id in self._left:
            self._left.remove(record.id)
            record = _as_new(record) if record.copies else record
        record = replace(record or DiskRecord(random_id(), own.lun), lun=own.lun, place=own.place)
        hardware = "" if is_node_only(own.lun) else short_hash(own.lun)
        each.compared = ComparedDisk(self._here, record, random_id, hardware=hardware, world_wide=own.world_wide)
        return each.compared

    def _drop(self, lun: str, *, is_left_out: bool) -> None:
        """Stop tracking a disk.

        Only the claim on a disk of the boot may outlast its disk.
        """
        disk = self.all.pop(lun).compared
        self._presumed_private.discard(lun)
        if disk and (disk.record.below_drbd or (disk.record.name and not is_left_out)):
            self._spare.append(_as_new(disk.record))
        elif disk and disk.is_private and disk.record.lines and not is_left_out:
            self._spare.append(disk.record)
            self._left.add(disk.record.id)
        elif disk and disk.record.former and not is_left_out:
            self._spare.append(_as_new(disk.record))


def _as_new(record: DiskRecord) -> DiskRecord:
    """Return the record with a new id and without its claim.

    Whatever comes in the place of a disk that has left may be one of its copies.
    """
    return replace(record, claimed=False, id=random_id(), copies=())
