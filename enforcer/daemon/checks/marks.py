# SPDX-License-Identifier: GPL-2.0-or-later
"""Check the marks on a LUN that another node may have used, before it is used here.

The store knows only nodes that ask it. One without mount-enforcer, one with ``enforcer=off``, one that mounted before
its daemon ran: none of them holds a lease, and all of them leave marks. So the marks are read after the lease was
granted, not instead of it: nothing here permits anything.

The mark of another node is exempt if its lease on the same storage went away: the store deletes one only for a clean
release, or upon proof that its holder is silent. That is remembered here as long as the daemon runs. The store is asked
for more only when a mark objects (``OwnerFacts``), and ``MarkExemptions`` decides.

Some marks must stand still for two of their owner's intervals: that of an owner who is only known by name, and that on
a LUN which a rule calls a copy. That may be longer than a caller can wait. So the daemon remembers when it first saw
the mark. No owner writes the same pulse twice, so the time between two tries counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import product, starmap
from shlex import quote
from typing import Any

from enforcer.daemon.checks.clean_releases import CleanReleases
from enforcer.daemon.checks.mark_exemptions import ORDINARY_CALLER, MarkCaller, MarkExemptions, MarkKey, mark_key
from enforcer.daemon.checks.mark_owners import EVICTED, NamedSilences, OwnerFacts, latest_by_name
from enforcer.daemon.checks.mark_scan import (
    UNREADABLE,
    MarkRefusal,
    MarksByDevice,
    MarkScan,
    collect_marks,
    each_mark,
    remedy_for,
    too_early_objection,
)
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.gone_luns import GoneLuns
from enforcer.daemon.devices.peers.copies import with_copy_remedy
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.disks.volumes import is_change, is_on_volumes, is_volume
from enforcer.model.lease import HOST, Denied, HeldLease, LeaseStatus, Liveness
from enforcer.model.request_clock import during, own_timeouts, remaining_s
from enforcer.storage.commands.access import require_access
from enforcer.storage.commands.transient_errors import is_transient, retry_until_ready
from enforcer.storage.disk_access import DiskAccess, DiskQuery, WaitPolicy
from enforcer.storage.marks import local_names, lvm, marks, medium, ocfs2, recovery, reservation
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.marks import Mark, MarkObjection, MarkOwners, SilenceFact
from enforcer.storage.marks.reader import read_all_marks
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError

MARKS_WAIT = WaitPolicy(4.0, step="the marks of {}")  # each time that a disk is read
WATCH_S = 2.0  # between two reads, where there are two
_FRESH_S = 8.0  # marks that have waited longer for other answers are read again
_LAST_READ_S = 0.5  # of the caller's time, for the read that ends a watch
_MAX_WATCHED = 4096  # a lock space of sanlock has up to 2,000 marks
_RELEASE_S = 6.0  # a lease may outlive the close of its device for 5 s
_RELEASE_POLL_S = 0.25
_ANSWER_RESERVE_S = 2.0  # of the caller's time, when it waits for that
_CLEARED_S = 600.0  # the owner of a cleared mark may come back
_AFTER_THE_SCAN = "if a program on this node uses the disk, try again when the scan of all processes has ended"

_UNOPENABLE = frozenset({errno.ENOENT, errno.ENXIO, errno.ENODEV, errno.ENOMEDIUM})  # whoever opens it fails as well

#: What others hold of one LUN.
OthersLeasesOnLun = Mapping[ResourceId, HeldLease]


class MarkChecker:
    """Checks disks for marks before they are used, and remembers which node has released what."""

    def __init__(self, store: LeaseStore, devices: Devices, uses: UseCounts, node: str, disks: DiskAccess) -> None:
        self._devices, self._uses, self._node, self._disks = devices, uses, node, disks
        self._owner_facts = OwnerFacts(store, node)
        self._scans = UsageScanner(devices.uses.older, uses, devices.uses.describe_use)
        self._released_by_lun: dict[str, dict[ResourceId, dict[str, SilenceFact]]] = {}  # by LUN
        self._gone_luns = GoneLuns(devices)
        self._first_seen_s: dict[MarkKey, float] = {}  # of the marks that must stand still
        self._cleared_until_s: dict[MarkKey, float] = {}
        self.grants = 0  # counts them
        self.clean_releases = CleanReleases(store, devices, disks)

    def forget_gone(self) -> None:
        """Forget the releases of the LUNs that no node has any more."""
        for lun in self._gone_luns.select_gone(self._released_by_lun):
            del self._released_by_lun[lun]

    def on_leases_changed(self, lun: str, before: OthersLeasesOnLun, now: OthersLeasesOnLun) -> None:
        """Record a change of other nodes' leases on a LUN.

        A node whose lease is gone has released it, or is proven silent.
        """
        for resource, held in before.items():
            after = now.get(resource)
            if after is None or after.lease.holder.node != held.lease.holder.node:
                self._record_release(resource, held)
        for resource, held in now.items():
            if before.get(resource) == held and is_volume(resource):
                continue  # a group may have hundreds
            for known, silent in self._released_by_lun.get(lun, {}).items():
                if known.overlaps(resource):
                    for name in _holder_names(held):
                        silent.pop(name, None)

    def on_grant(self, resources: Collection[ResourceId], others: Callable[[str], OthersLeasesOnLun]) -> None:
        """Record a grant to this node.

        The leases that others had on these resources at the last read of the store have ended.
        """
        self.grants += 1
        for lun in {r.lun for r in resources}:
            for resource, held in others(lun).items():
                if any(resource.overlaps(mine) for mine in resources):
                    self._record_release(resource, held)

    def _record_release(self, resource: ResourceId, held: HeldLease) -> None:
        if held.lease.mode is Mode.PR:
            return  # a reader leaves no mark, and its lease goes without any proof of silence
        how = "it released its lease" if held.liveness is Liveness.LIVE else "its lease was taken over"
        released = self._released_by_lun.setdefault(resource.lun, {})
        released.setdefault(resource, {}).update(dict.fromkeys(_holder_names(held), SilenceFact(time.time(), how)))

    def plan_scan(self, wanted: Collection[ResourceId], is_unreserved: Callable[[], bool] = lambda: False) -> MarkScan:
        """Plan the reads of the disks of ``wanted``.

        ``is_unreserved()`` is true if their reservations need not be read now.
        """
        local_identity = functools.cache(lambda: local_names.read_local_names(self._node, root=self._disks.root))
        media = self._media(wanted)
        read_s, starts = dict[DevNum, float](), dict[DevNum, bytes]()
        # A reservation is of the whole LUN, so the disk below a volume shows it.
        below = {r.lun for paths in media if not is_on_volumes(paths[0]) for r in paths[0].resources}

        def read(paths: list[Device]) -> tuple[Device, tuple[Mark, ...]]:
            is_covered = is_on_volumes(paths[0]) and all(r.lun in below for r in paths[0].resources)
            found = self._read(paths, local_identity, starts, with_reservation=not (is_covered or is_unreserved()))
            if found is None:
                read_s.pop(paths[0].dev, None)
                return paths[0], ()
            read_s[paths[0].dev] = time.monotonic()
            return found

        questions = [DiskQuery(MARKS_WAIT, paths[0].dev, functools.partial(read, paths)) for paths in media]
        return MarkScan(media, local_identity, questions, read_s, starts)

    async def check(
        self,
        wanted: Collection[ResourceId],
        scan: MarkScan,
        answers: Sequence[Any],
        *,
        shared: bool = False,
        joined: bool = False,
        caller: MarkCaller = ORDINARY_CALLER,
        beside_own: bool = False,
    ) -> Denied | None:
        """Return a denial if marks forbid the use of ``wanted``, whose leases are ours. Raises nothing.

        ``answers`` are the results of the reads of ``scan``, made since the leases are ours. A second read follows
        WATCH_S later only if there is a mark that moves when its owner lives, and that would be no objection otherwise.
        A mark that must stand still needs more reads.

        ``shared`` is for a cluster filesystem, whose slot map is left to its stack. ``joined`` means that the storage
        has just accepted this node as a writer, whether it names its initiators or not. With ``beside_own``, this
        node's own mark may move, if a use here is seen to write there.
        """
        ignored_layers = frozenset({ocfs2.LAYER}) if shared else frozenset[str]()
        ignored_layers |= {reservation.LAYER} if joined else set()
        try:
            if not answers or scan.media != self._media(wanted):  # another partition table was on the disk
                scan = self.plan_scan(wanted)
                answers = await self._disks.ask_batch(scan.questions, in_order=0)
            before = collect_marks(
                scan, await self._reread_stale(scan, await self._retry_until_ready(scan, answers)), ignored_layers
            )
            if denied := self._deny_if_gone(wanted, scan):
                return denied
            if not any(before.values()):
                return None
            for device, mark in each_mark(before):
                self._still_at_s(device, mark)  # the time for the store's answers counts too
            facts = await self._wait_for_releases(before, await self._gather_exemptions(wanted, scan, before, caller))
            self._raise_unless_exempt(before, facts)
            if any(mark.pulse for found in before.values() for mark in found):
                await self._watch(scan, before, facts, ignored_layers, facts.owners.own if beside_own else ())
        except MarkRefusal as refused:
            return refused.denied()
        return self._deny_if_gone(wanted, scan)

    def _deny_if_gone(self, wanted: Collection[ResourceId], scan: MarkScan) -> Denied | None:
        """Refuse a LUN of which the last scan could read nothing.

        It must not return unchecked under a usable lease.
        """
        tried = {r.lun for paths in scan.media for r in paths[0].resources}
        read = {r.lun for paths in scan.media if paths[0].dev in scan.read_s for r in paths[0].resources}
        for lun in sorted({r.lun for r in wanted} - read):
            if lun in tried or not self._devices.catalogue.on_lun(lun):
                return Denied(
                    LeaseStatus.UNKNOWN, f"the disk of {lun} has gone before its marks were read", remedy="try again"
                )
        return None

    async def _watch(
        self,
        scan: MarkScan,
        before: MarksByDevice,
        facts: MarkExemptions,
        ignored_layers: Collection[str],
        own: Collection[str],
    ) -> None:
        """Reread until no mark can have a live owner, except a use on this node. Raises MarkRefusal."""
        pause_s = WATCH_S
        while pause_s > 0:
            await asyncio.sleep(pause_s)
            asked_s = time.monotonic()
            answers = await self._disks.ask_batch(scan.questions, in_order=0)
            after = collect_marks(scan, await self._retry_until_ready(scan, answers), ignored_layers)
            self._raise_unless_exempt(after, facts)
            read_s = time.monotonic()
            for device, found in after.items():
                for objection in marks.objections_for_changes(before.get(device, ()), found):
                    if objection.owner not in own:
                        raise MarkRefusal(device, objection)
                    await self._require_local_writer(device, objection)
            pause_s = min(
                WATCH_S, self._remaining_watch_s(after, facts, asked_s, within_s=remaining_s() - _LAST_READ_S)
            )
            if time.monotonic() - read_s > _FRESH_S:
                pause_s = max(pause_s, _LAST_READ_S)  # the other marks have grown old during a scan

    async def _require_local_writer(self, device: Device, objection: MarkObjection) -> None:
        """Raise MarkRefusal unless a use on this node explains a mark with its name.

        A clone may have that name too.
        """
        met = {dev for resource in device.resources for dev in self._devices.catalogue.overlapping(resource)}
        finds = self._scans.has_writer(self._disks, met, remaining_s() - _ANSWER_RESERVE_S)
        if await during(("a scan of all processes for the use of {}", device.dev), finds):
            return
        if self._devices.uses.first_scan_pending and self._devices.uses.has_uncounted_use(met):
            objection = replace(objection, remedy=_AFTER_THE_SCAN)
        raise MarkRefusal(device, objection)

    def _remaining_watch_s(
        self, device_marks: MarksByDevice, facts: MarkExemptions, asked_s: float, *, within_s: float
    ) -> float:
        """Record the marks that no fact exempts, and return how much longer they must stand still.

        ``asked_s`` is when the scan started. Raises MarkRefusal if they need more than ``within_s``.
        """
        max_s = 0.0
        for device, mark in each_mark(device_marks):
            if mark.still_s and not facts.is_exempt(device, mark):
                missing_s = self._still_at_s(device, mark) - asked_s
                if missing_s > max(0.0, within_s):
                    raise MarkRefusal(device, too_early_objection(mark, missing_s))
                max_s = max(max_s, missing_s)
        return max_s

    def _still_at_s(self, device: Device, mark: Mark) -> float:
        """Record the mark, and return when it will have stood still for long enough."""
        first_s = self._first_seen_s.setdefault(mark_key(device, mark), time.monotonic())
        if len(self._first_seen_s) > _MAX_WATCHED:
            del self._first_seen_s[next(iter(self._first_seen_s))]
        return first_s + mark.still_s

    async def _retry_until_ready(self, scan: MarkScan, answers: Sequence[Any]) -> Sequence[Any]:
        """Reread all disks while one has a transient error, until the caller's deadline."""

        async def again() -> None:
            nonlocal answers
            answers = await self._disks.ask_batch(scan.questions, in_order=0)
            for error in filter(is_transient, answers):
                raise error

        if any(map(is_transient, answers)):
            with contextlib.suppress(OSError):
                await retry_until_ready(again)
        return answers

    async def _reread_stale(self, scan: MarkScan, answers: Sequence[Any]) -> Sequence[Any]:
        """Reread the disks whose results have grown old while a slow one was read."""
        if any(isinstance(answer, Exception) for answer in answers):
            return answers
        now_s = time.monotonic()
        old = [each for each in scan.questions if now_s - scan.read_s.get(each.about, now_s) > _FRESH_S]
        new = dict(zip(old, await self._disks.ask_batch(old, in_order=0), strict=True))
        return [new.get(each, answer) for each, answer in zip(scan.questions, answers, strict=True)]

    async def check_before_eviction(
        self,
        wanted: Collection[ResourceId],
        holders: Iterable[HeldLease],
        *,
        shared: bool,
        caller: MarkCaller = ORDINARY_CALLER,
    ) -> Denied | None:
        """Find a mark that would refuse the use even after these holders were evicted. Raises nothing.

        A disk that does not answer shows nothing: a write of a holder may be in the way.
        """
        scan = self.plan_scan(wanted)
        ignored_layers = {reservation.LAYER, ocfs2.LAYER} if shared else {reservation.LAYER}
        asked_s = time.monotonic()
        try:
            with own_timeouts():  # the eviction goes on without an answer
                seen = collect_marks(scan, await self._disks.ask_batch(scan.questions, in_order=0), ignored_layers)
            if any(seen.values()):
                evicted = [
                    (name, SilenceFact(time.time(), EVICTED)) for held in holders for name in _holder_names(held)
                ]
                facts = await self._gather_exemptions(wanted, scan, seen, caller, evicted)
                self._raise_unless_exempt(seen, facts)
                # A guest of a holder writes its mark until the eviction, so only the marks of copies are watched now.
                copied = {
                    x: tuple(m for m in found if not facts.is_exempt_when_still(x, m)) for x, found in seen.items()
                }
                self._remaining_watch_s(copied, facts, asked_s, within_s=0.0)  # the eviction needs the caller's time
        except MarkRefusal as refused:
            return None if refused.objection.layer == UNREADABLE else refused.denied()
        return None

    async def clear(self, resources: Collection[ResourceId]) -> tuple[list[Mark], float]:
        """Exempt the marks of other machines for a while, because the administrator says that they are off.

        Returns the marks, and how much longer they must stand still first. Unless that is 0, nothing is excused. Raises
        EnforcerError if a disk cannot be read.
        """
        scan, asked_s = self.plan_scan(resources), time.monotonic()
        try:
            answers = await self._disks.ask_batch(scan.questions, in_order=0)
            seen = collect_marks(scan, answers, {reservation.LAYER, recovery.LAYER})
        except MarkRefusal as refused:
            raise EnforcerError(refused.denied().reason, hint=refused.objection.remedy) from None
        own = MarkOwners((await asyncio.to_thread(scan.local_identity)).names)
        found = [(device, mark) for device, mark in each_mark(seen) if not own.excuses(mark)]
        missing_s = max([0.0, *(self._still_at_s(device, mark) - asked_s for device, mark in found if mark.still_s)])
        if not missing_s:
            self._cleared_until_s |= {mark_key(device, mark): asked_s + _CLEARED_S for device, mark in found}
        return [mark for _, mark in found], missing_s

    async def _gather_exemptions(
        self,
        wanted: Collection[ResourceId],
        scan: MarkScan,
        seen: MarksByDevice,
        caller: MarkCaller,
        evicting: NamedSilences | None = None,
    ) -> MarkExemptions:
        """Gather the facts that can exempt these marks.

        The store is asked only if something objects without it, or would need the long watch.
        """
        now_s = time.monotonic()
        self._cleared_until_s = {each: end_s for each, end_s in self._cleared_until_s.items() if now_s < end_s}
        own, released, evicting = (
            (await asyncio.to_thread(scan.local_identity)).names,
            self._releases_on(wanted),
            evicting or [],
        )
        facts = MarkExemptions(
            MarkOwners(own, latest_by_name([*released, *evicting])), caller, scan.media, set(self._cleared_until_s)
        )
        if all(facts.is_exempt(device, mark) for device, mark in each_mark(seen)):
            return facts
        peers = await self._owner_facts.peers()
        disks = {resource for device, _ in each_mark(seen) for resource in device.resources}
        silent = await self._owner_facts.silences(wanted, disks, peers, released, evicting)
        return await self._with_leases(seen, replace(facts, owners=MarkOwners(own, silent), peers=peers, marked=seen))

    async def _with_leases(self, seen: MarksByDevice, facts: MarkExemptions) -> MarkExemptions:
        """Read the leases on the disks that have a system ID."""
        luns = {r.lun for device, mark in each_mark(seen) if mark.layer == lvm.LAYER for r in device.resources}
        return replace(facts, leases=await self._owner_facts.leases(luns))

    async def _wait_for_releases(self, seen: MarksByDevice, facts: MarkExemptions) -> MarkExemptions:
        """Wait a moment for the owner of a system ID. It may have stopped the group just now."""
        end_s = time.monotonic() + _RELEASE_S
        while time.monotonic() < end_s and remaining_s() > _ANSWER_RESERVE_S:
            if not any(facts.is_exempt_after_release(device, mark) for device, mark in each_mark(seen)):
                break
            await during(("the release of the volume group by its owner", None), asyncio.sleep(_RELEASE_POLL_S))
            if any(peer.unleased for peer in facts.peers):
                facts = replace(facts, peers=await self._owner_facts.peers())
            facts = await self._with_leases(seen, facts)
        return facts

    def _raise_unless_exempt(self, device_marks: MarksByDevice, facts: MarkExemptions) -> None:
        for device, mark in each_mark(device_marks):
            if facts.is_exempt(device, mark) or facts.is_exempt_when_still(device, mark):
                continue
            (objection,) = marks.objections((mark,), facts.owners)
            if not mark.excusable:  # a reservation belongs to the LUN itself, and is not copied
                raise MarkRefusal(device, objection)
            if not self.are_copies(device.resources):
                reason = facts.reason_not_exempt(device, mark)
                message = f"{mark.description}, and {reason}" if reason else objection.sentence
                raise MarkRefusal(
                    device, replace(objection, sentence=message, remedy=with_copy_remedy(remedy_for(device, mark)))
                )

    def are_copies(self, resources: Collection[ResourceId]) -> bool:
        """Return True if a rule calls the LUNs of all these resources copies."""
        return self._devices.copies.are_copies(resources)

    def _releases_on(self, wanted: Collection[ResourceId]) -> list[tuple[str, SilenceFact]]:
        near = [each for lun in {r.lun for r in wanted} for each in self._released_by_lun.get(lun, {}).items()]
        known = [silent for r, silent in near if any(r.overlaps(mine) for mine in wanted)]
        return [each for silent in known for each in silent.items()]

    def _media(self, wanted: Collection[ResourceId]) -> list[list[Device]]:
        """List the media to read, each by all its paths.

        Those in use here are left out, because they have marks of our own.
        """
        media: dict[object, list[Device]] = {}
        met = {dev: self._devices.known[dev].device for r in wanted for dev in self._devices.catalogue.overlapping(r)}
        for device in sorted(met.values(), key=lambda d: (len(d.below), d.dev), reverse=True):
            # An error table shows no marks. It must not refuse the refresh of LVM that replaces it.
            if not device.error_table and any(starmap(ResourceId.overlaps, product(device.resources, wanted))):
                known = self._devices.known
                on_same = any(b in known and known[b].device.resources == device.resources for b in device.below)
                media.setdefault(device.dev if on_same and not device.carrier else device.resources, []).append(device)
        return [paths for paths in media.values() if not any(self._in_use(each, wanted) for each in paths)]

    def _in_use(self, device: Device, wanted: Collection[ResourceId]) -> bool:
        """True for another part of the LUN that we use. A caller that waits for its verdict has left no mark."""
        if device.start is not None and all(is_volume(r) or is_change(r) for r in wanted):
            return False  # a disk of their group, which only LVM has open
        return self._uses.seems_used(device.dev) and not all(r in wanted for r in device.resources)

    def _read(
        self,
        paths: list[Device],
        local_identity: Callable[[], LocalNames],
        starts: dict[DevNum, bytes],
        *,
        with_reservation: bool,
    ) -> tuple[Device, tuple[Mark, ...]] | None:
        """Read the marks by the first readable path. None if no path can be opened. Raises OSError."""

        def since_release(device: Device, start: bytes) -> tuple[Mark, ...]:
            starts[device.dev] = start
            return self.clean_releases.marks(device, start)

        errors: list[OSError] = []
        # A path that was found while its port was unavailable has no size, and would show no mark.
        for device in [each for each in paths if each.size_bytes] or paths:
            try:
                if len(paths) > 1 and not device.name.startswith("dm-"):
                    require_access(self._disks, device.dev)
                with medium.open_medium(self._disks, device.dev) as disk:
                    on_head, lun = functools.partial(since_release, device), quote(device.resources[0].lun)
                    return device, read_all_marks(
                        disk, local_identity, on_head, device.path, lun, with_reservation=with_reservation
                    )
            except OSError as error:
                if error.errno not in _UNOPENABLE:
                    errors.append(error)
        if errors:
            raise max(reversed(errors), key=is_transient)
        return None


def _holder_names(held: HeldLease) -> set[str]:
    """The names that a holder may have in a mark. ext4 writes the host name."""
    return {held.lease.holder.node, held.lease.facts.get(HOST, held.lease.holder.node)}
