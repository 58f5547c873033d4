# SPDX-License-Identifier: GPL-2.0-or-later
"""Which filesystems on guarded devices are mounted on this node, where, since when, and by whom.

A new filesystem has no mount point at first: its caller attaches it after the kernel's event. So mount points are read
a moment later, and in one go for all that were mounted meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from pathlib import Path

from enforcer.audit.record import stamp
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.control.events import News
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import Known
from enforcer.daemon.mounts.mount_memory import MountMemory
from enforcer.daemon.mounts.superblocks import Mounter, Superblock, Superblocks
from enforcer.daemon.requests import callers
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.model.events import GONE, MOUNTED
from enforcer.model.intent import Effect, Intent, Verdict
from enforcer.model.mounted import GuardedMount, MountedBy
from enforcer.storage.mounts import Mount
from enforcer.storage.usage.mount_points import mount_points
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
EVERY_S = 3.0  # how often to ask for changes of which no event tells
SOON_S = 0.1  # after an event
LOOKS = 10  # for the mount point of a filesystem whose caller has not said where to
MOST_PERMITS = 1024  # that are remembered until their mounts are done


class MountEnd(StrEnum):
    """The reason that a mount is reported as gone."""

    UNMOUNTED = "unmounted"
    UNGUARDED = "unguarded"


@dataclass(frozen=True, slots=True)
class _Seen:
    """By what is noticed that something has changed without an event."""

    devices: int = -1
    policy: int = -1
    lost: int = -1


class Mounts:
    """Tells ``news`` of them. All methods run on the daemon's loop."""

    def __init__(
        self,
        devices: Devices,
        tables: Tables,
        policy: CurrentPolicy,
        news: News,
        memory: MountMemory,
        root: Path,
        *,
        changed: Callable[[str, GuardedMount], None],
        found: Callable[[Device, GuardedMount], None],
    ) -> None:
        """``root``: where /proc and /sys are. ``changed(event, mount)`` hears of mounts and umounts.

        ``found`` hears of each filesystem that was mounted without a daemon.
        """
        self._found = found
        self._devices, self._tables, self._policy, self._news = devices, tables, policy, news
        self._memory, self._root = memory, root
        self.changed = changed
        self._before: dict[str, GuardedMount] | None = None  # by device: what the daemon before this one knew
        self._kept: tuple[GuardedMount, ...] = ()
        self._keep_at = 0.0
        self._blocks = Superblocks(tables)
        self._told: dict[str, GuardedMount] = {}
        self._permits: dict[int, tuple[Intent, str]] = {}  # and the rule that has decided
        self._seen = _Seen()
        self._wake = asyncio.Event()

    def now(self) -> Collection[GuardedMount]:
        """All of them, as they were told."""
        return self._told.values()

    def judged(self, intent: Intent, verdict: Verdict) -> None:
        """A request has its verdict. Who may mount is remembered until the mount is done."""
        if intent.kind is UseKind.MOUNT and verdict.effect is not Effect.REFUSE:
            self._permits[intent.id] = intent, verdict.rule
            while len(self._permits) > MOST_PERMITS:
                self._permits.pop(next(iter(self._permits)))

    def hear(self, event: KernelEvent) -> None:
        """An event of the kernel. Only some of them are about mounts."""
        match event.kind:
            case EventKind.MOUNT_DONE:
                intent, rule = self._permits.pop(event.intent, (None, ""))
                if event.error or not event.object:
                    return
                self._blocks.mounted(event, _mounter(event, intent, rule))
            case EventKind.SB_GONE:
                block = self._blocks.gone(event)
                if block is not None and block.id in self._told:
                    self._over(block, MountEnd.UNMOUNTED)  # now, so that it is told before the end of the lease
            case EventKind.UMOUNT:
                self._blocks.unmounted(event.dev)
            case _:
                return
        self._wake.set()

    async def begin(self) -> None:
        """Tell all that is mounted. If a daemon of this boot ran before, hear what has changed since."""
        remembered = await asyncio.to_thread(self._memory.recall)
        self._before = None if remembered is None else {mount.dev: mount for mount in remembered.values()}
        await self.look()
        self._before = self._before or {}
        there = {str(block.dev): block for block in self._blocks.all()}
        for dev, mount in list(self._before.items()):
            if not self._devices.uses.unseen and (dev not in there or not _is(mount, there[dev])):
                del self._before[dev]
                self.changed(GONE, mount)

    async def run(self) -> None:
        """For ever: tell what has changed."""
        try:
            while True:
                until = self._keep_at if self._keep_at > time.monotonic() else next_tick(EVERY_S)
                await wait_until(until, self._wake)
                if time.monotonic() < until:  # an event has come
                    await asyncio.sleep(SOON_S)
                self._wake.clear()
                try:
                    await self.look()
                    if tuple(self._told.values()) != self._kept:
                        await asyncio.to_thread(self._keep)
                except Exception:
                    log.exception("cannot report the mounts; retrying")
        finally:
            self._keep_at = 0.0
            self._keep()

    def _keep(self) -> None:
        """Write down what is mounted, if that has changed, and not too often."""
        now = tuple(self._told.values())
        if now != self._kept and time.monotonic() >= self._keep_at:
            self._keep_at = time.monotonic() + EVERY_S
            try:
                self._memory.keep(now)
                self._kept = now
            except OSError as error:
                log.error("the next enforcerd will not know what was mounted: %s", error)

    async def look(self) -> None:
        """Tell all that has changed until now."""
        await self._without_an_event()
        changed = self._blocks.take_changed()
        guarded = {block: known for block in changed if (known := self._guarded(block.dev)) is not None}
        where: Mapping[DevNum, tuple[Mount, ...]] = {}
        if guarded:
            where = await asyncio.to_thread(_where, self._root, tuple(guarded))
        async for block in in_portions(changed):
            if block.over:
                continue
            if block in guarded:
                self._tell(block, guarded[block], where.get(block.dev, ()))
            elif not block.gone and block.dev in self._devices.known:  # a mount may outlast its disk
                self._over(block, MountEnd.UNGUARDED)
            if block.gone:
                self._over(block, MountEnd.UNMOUNTED)

    async def _without_an_event(self) -> None:
        """The policy may have changed, or a device, or an event was lost."""
        stats, before = self._tables.stats.get(0), self._seen
        lost = int(stats.events_lost) if stats is not None else 0
        self._seen = _Seen(self._devices.catalogue.changes, self._policy.now.generation, lost)
        if lost != before.lost:
            await self._blocks.compare()
        if (before.devices, before.policy) == (self._seen.devices, self._seen.policy):
            return
        older = [dev async for dev in in_portions(self._devices.known) if self._is_older(dev)]
        self._blocks.are_older(older)
        async for block in in_portions(self._blocks.all()):
            known, told = self._guarded(block.dev), self._told.get(block.id)
            if (known is None) != (told is None) or (known and told and told.resources != _resources(known)):
                self._blocks.look_at(block)

    def _is_older(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return known is not None and known.device.used_by_mount

    def _guarded(self, dev: DevNum) -> Known | None:
        known = self._devices.known.get(dev)
        return known if known is not None and known.guarding.guarded else None

    def _tell(self, block: Superblock, known: Known, there: Sequence[Mount]) -> None:
        before, mounter = self._told.get(block.id), block.mounter
        if block.gone and before is not None:
            return
        if block.gone and not mounter.target:  # it was unmounted before the first look
            mounter = replace(mounter, target=block.former_target)
        if not there and not block.gone and not mounter.target and block.looks < LOOKS:
            block.looks += 1
            self._blocks.look_at(block)
            self._wake.set()
            return
        old = (self._before or {}).get(str(block.dev))
        if before is None and old is not None and _is(old, block):
            mounter = replace(mounter, by=old.by, rule=old.rule)
        dated = before or (old if old is not None and old.id == block.id else None)  # the two clocks drift apart
        now = GuardedMount(
            block.id,
            str(block.dev),
            known.device.name,
            _resources(known),
            mounter.fstype or next((mount.fstype for mount in there), ""),
            any(mount.options.split(b",")[0] == b"ro" for mount in there) if there else mounter.read_only,
            tuple(dict.fromkeys(mount.shown_target for mount in there)) or tuple(filter(None, [mounter.target])),
            dated.since if dated is not None else _time(block.since_ns),
            mounter.by,
            mounter.rule or known.guarding.rule or known.guarding.default,
        )
        if now == before:
            return
        self._told[block.id] = now
        self._news.begins(MOUNTED, block.id, now.facts())
        if before is None and not mounter.pid and not (dated and block.since_ns):
            self._found(known.device, now)
        if before is None and self._before is not None:
            self._before.pop(str(block.dev), None)
            if old is None or not _is(old, block):
                self.changed(MOUNTED, now)

    def _over(self, block: Superblock, why: MountEnd) -> None:
        told = self._told.pop(block.id, None)
        if told is None:
            return
        self._news.ends(MOUNTED, block.id, GONE, why=why.value)
        if why is MountEnd.UNMOUNTED:
            block.over = True
            self.changed(GONE, told)


def _is(mount: GuardedMount, block: Superblock) -> bool:
    """True if the daemon before this one has told this superblock. One without a time was mounted before the gate began
    anew."""
    return mount.id == block.id or not block.since_ns


def _mounter(event: KernelEvent, intent: Intent | None, rule: str) -> Mounter:
    """As it was read while the caller waited at the gate. Of one that was not asked for, what is left of it."""
    fstype = from_bytes(event.fstype)
    if intent is not None:
        caller = intent.caller
        by = MountedBy(caller.unit, caller.comm, caller.uid)
        return Mounter(by, caller.pid, intent.target, fstype, intent.read_only, rule)
    caller = callers.describe(
        event.tid, event.tgid, event.uid, event.comm, mount_ns=event.mount_ns, syscall_nr=event.syscall_nr
    )
    return Mounter(MountedBy(caller.unit, caller.comm, caller.uid), caller.pid, "", fstype)


def _where(root: Path, blocks: Collection[Superblock]) -> Mapping[DevNum, tuple[Mount, ...]]:
    """Mount points as process 1 sees them, or else as who has mounted it does."""
    found = dict(mount_points(root, {block.dev for block in blocks}))
    for block in blocks:
        if block.dev not in found and block.mounter.pid and not block.gone:
            found |= mount_points(root, {block.dev}, block.mounter.pid)
    return found


def _resources(known: Known) -> tuple[str, ...]:
    return tuple(map(str, known.device.resources))


def _time(since_ns: int) -> str:
    """RFC 3339 of a moment on the boot clock."""
    if not since_ns:
        return ""
    return stamp(datetime.now(UTC) - timedelta(microseconds=(boot_ns() - since_ns) // 1000))
