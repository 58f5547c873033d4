# SPDX-License-Identifier: GPL-2.0-or-later
"""Track this node's mounts of guarded devices: where, since when, and by whom.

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
from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.mounts.mount_memory import MountMemory
from enforcer.daemon.mounts.superblocks import Mounter, Superblock, SuperblockTracker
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
EVERY_S = 3.0  # how often to ask for changes that no event reports
SOON_S = 0.1  # after an event
MAX_SCANS = 10  # for the mount point of a filesystem whose caller has not said where to
MAX_PERMITS = 1024  # that are remembered until their mounts are done


class MountEnd(StrEnum):
    """The reason that a mount is reported as gone."""

    UNMOUNTED = "unmounted"
    UNGUARDED = "unguarded"


@dataclass(frozen=True, slots=True)
class _ChangeCounters:
    """Counters that reveal a change for which no event came."""

    devices: int = -1
    policy: int = -1
    lost: int = -1


class MountTracker:
    """Tracks the mounts, and emits events for them. All methods run on the daemon's loop."""

    def __init__(
        self,
        devices: Devices,
        tables: Tables,
        policy: CurrentPolicy,
        event_publisher: EventPublisher,
        memory: MountMemory,
        root: Path,
        *,
        changed: Callable[[str, GuardedMount], None],
        found: Callable[[Device, GuardedMount], None],
    ) -> None:
        """Start without known mounts.

        ``root`` is where /proc and /sys are. ``changed(event, mount)`` is called for mounts and umounts, and ``found``
        for each filesystem that was mounted without a daemon.
        """
        self._found = found
        self._devices, self._tables, self._policy, self._event_publisher = devices, tables, policy, event_publisher
        self._memory, self._root = memory, root
        self.changed = changed
        self._before: dict[str, GuardedMount] | None = None  # by device: what the daemon before this one knew
        self._saved: tuple[GuardedMount, ...] = ()
        self._save_at = 0.0
        self._superblocks = SuperblockTracker(tables)
        self._reported: dict[str, GuardedMount] = {}
        self._permits: dict[int, tuple[Intent, str]] = {}  # and the rule that has decided
        self._counters = _ChangeCounters()
        self._wake = asyncio.Event()

    def current(self) -> Collection[GuardedMount]:
        """Return all mounts, as they were reported."""
        return self._reported.values()

    def on_verdict(self, intent: Intent, verdict: Verdict) -> None:
        """Remember the caller of a permitted mount until the mount is done."""
        if intent.kind is UseKind.MOUNT and verdict.effect is not Effect.REFUSE:
            self._permits[intent.id] = intent, verdict.rule
            while len(self._permits) > MAX_PERMITS:
                self._permits.pop(next(iter(self._permits)))

    def on_kernel_event(self, event: KernelEvent) -> None:
        """Handle a kernel event if it is about a mount."""
        match event.kind:
            case EventKind.MOUNT_DONE:
                intent, rule = self._permits.pop(event.intent, (None, ""))
                if event.error or not event.object:
                    return
                self._superblocks.on_mounted(event, _mounter(event, intent, rule))
            case EventKind.SB_GONE:
                block = self._superblocks.on_gone(event)
                if block is not None and block.id in self._reported:
                    # Report it now, before the end of the lease.
                    self._report_end(block, MountEnd.UNMOUNTED)
            case EventKind.UMOUNT:
                self._superblocks.on_unmounted(event.dev)
            case _:
                return
        self._wake.set()

    async def start(self) -> None:
        """Report all mounts. If a daemon of this boot ran before, also report what has changed since."""
        remembered = await asyncio.to_thread(self._memory.load)
        self._before = None if remembered is None else {mount.dev: mount for mount in remembered.values()}
        await self.refresh()
        self._before = self._before or {}
        present = {str(block.dev): block for block in self._superblocks.all()}
        for dev, mount in list(self._before.items()):
            if not self._devices.uses.first_scan_pending and (
                dev not in present or not _is_same_mount(mount, present[dev])
            ):
                del self._before[dev]
                self.changed(GONE, mount)

    async def run(self) -> None:
        """Report and save the changes, in an endless loop."""
        try:
            while True:
                until = self._save_at if self._save_at > time.monotonic() else next_tick(EVERY_S)
                await wait_until(until, self._wake)
                if time.monotonic() < until:  # an event has come
                    await asyncio.sleep(SOON_S)
                self._wake.clear()
                try:
                    await self.refresh()
                    if tuple(self._reported.values()) != self._saved:
                        await asyncio.to_thread(self._save)
                except Exception:
                    log.exception("cannot report the mounts; retrying")
        finally:
            self._save_at = 0.0
            self._save()

    def _save(self) -> None:
        """Write down what is mounted, if that has changed, and not too often."""
        now = tuple(self._reported.values())
        if now != self._saved and time.monotonic() >= self._save_at:
            self._save_at = time.monotonic() + EVERY_S
            try:
                self._memory.save(now)
                self._saved = now
            except OSError as error:
                log.error("the next enforcerd will not know what was mounted: %s", error)

    async def refresh(self) -> None:
        """Report all changes up to now."""
        await self._find_silent_changes()
        changed = self._superblocks.take_changed()
        guarded = {block: known for block in changed if (known := self._guarded(block.dev)) is not None}
        where: Mapping[DevNum, tuple[Mount, ...]] = {}
        if guarded:
            where = await asyncio.to_thread(_find_mount_points, self._root, tuple(guarded))
        async for block in in_batches(changed):
            if block.end_reported:
                continue
            if block in guarded:
                self._report_mount(block, guarded[block], where.get(block.dev, ()))
            elif not block.gone and block.dev in self._devices.known:  # a mount may outlast its disk
                self._report_end(block, MountEnd.UNGUARDED)
            if block.gone:
                self._report_end(block, MountEnd.UNMOUNTED)

    async def _find_silent_changes(self) -> None:
        """Find the changes without an event: of the policy, of a device, or after lost events."""
        stats, before = self._tables.stats.get(0), self._counters
        lost = int(stats.events_lost) if stats is not None else 0
        self._counters = _ChangeCounters(self._devices.catalogue.changes, self._policy.now.generation, lost)
        if lost != before.lost:
            await self._superblocks.resync()
        if (before.devices, before.policy) == (self._counters.devices, self._counters.policy):
            return
        older = [dev async for dev in in_batches(self._devices.known) if self._is_older(dev)]
        self._superblocks.set_older(older)
        async for block in in_batches(self._superblocks.all()):
            known, reported = self._guarded(block.dev), self._reported.get(block.id)
            if (known is None) != (reported is None) or (
                known and reported and reported.resources != _resources(known)
            ):
                self._superblocks.mark_changed(block)

    def _is_older(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return known is not None and known.device.used_by_mount

    def _guarded(self, dev: DevNum) -> KnownDevice | None:
        known = self._devices.known.get(dev)
        return known if known is not None and known.guarding.guarded else None

    def _report_mount(self, block: Superblock, known: KnownDevice, mounts: Sequence[Mount]) -> None:
        before, mounter = self._reported.get(block.id), block.mounter
        if block.gone and before is not None:
            return
        if block.gone and not mounter.target:  # it was unmounted before the first scan
            mounter = replace(mounter, target=block.former_target)
        if not mounts and not block.gone and not mounter.target and block.failed_scans < MAX_SCANS:
            block.failed_scans += 1
            self._superblocks.mark_changed(block)
            self._wake.set()
            return
        old = (self._before or {}).get(str(block.dev))
        if before is None and old is not None and _is_same_mount(old, block):
            mounter = replace(mounter, by=old.by, rule=old.rule)
        dated = before or (old if old is not None and old.id == block.id else None)  # the two clocks drift apart
        now = GuardedMount(
            block.id,
            str(block.dev),
            known.device.name,
            _resources(known),
            mounter.fstype or next((mount.fstype for mount in mounts), ""),
            any(mount.options.split(b",")[0] == b"ro" for mount in mounts) if mounts else mounter.read_only,
            tuple(dict.fromkeys(mount.shown_target for mount in mounts)) or tuple(filter(None, [mounter.target])),
            dated.since if dated is not None else _format_time(block.since_ns),
            mounter.by,
            mounter.rule or known.guarding.rule or known.guarding.default,
        )
        if now == before:
            return
        self._reported[block.id] = now
        self._event_publisher.emit_begin(MOUNTED, block.id, now.as_json())
        if before is None and not mounter.pid and not (dated and block.since_ns):
            self._found(known.device, now)
        if before is None and self._before is not None:
            self._before.pop(str(block.dev), None)
            if old is None or not _is_same_mount(old, block):
                self.changed(MOUNTED, now)

    def _report_end(self, block: Superblock, why: MountEnd) -> None:
        reported = self._reported.pop(block.id, None)
        if reported is None:
            return
        self._event_publisher.emit_end(MOUNTED, block.id, GONE, why=why.value)
        if why is MountEnd.UNMOUNTED:
            block.end_reported = True
            self.changed(GONE, reported)


def _is_same_mount(mount: GuardedMount, block: Superblock) -> bool:
    """Return True if the previous daemon has reported this superblock.

    One without a time was mounted before the gate was loaded again.
    """
    return mount.id == block.id or not block.since_ns


def _mounter(event: KernelEvent, intent: Intent | None, rule: str) -> Mounter:
    """Describe the caller of a mount, as it was read while it waited at the gate.

    For a mount without a request, use what is still known of the caller.
    """
    fstype = from_bytes(event.fstype)
    if intent is not None:
        caller = intent.caller
        by = MountedBy(caller.unit, caller.comm, caller.uid)
        return Mounter(by, caller.pid, intent.target, fstype, intent.read_only, rule)
    caller = callers.read_caller(
        event.tid, event.tgid, event.uid, event.comm, mount_ns=event.mount_ns, syscall_nr=event.syscall_nr
    )
    return Mounter(MountedBy(caller.unit, caller.comm, caller.uid), caller.pid, "", fstype)


def _find_mount_points(root: Path, blocks: Collection[Superblock]) -> Mapping[DevNum, tuple[Mount, ...]]:
    """Return the mount points as process 1 sees them, or else as the mounting process does."""
    found = dict(mount_points(root, {block.dev for block in blocks}))
    for block in blocks:
        if block.dev not in found and block.mounter.pid and not block.gone:
            found |= mount_points(root, {block.dev}, block.mounter.pid)
    return found


def _resources(known: KnownDevice) -> tuple[str, ...]:
    return tuple(map(str, known.device.resources))


def _format_time(since_ns: int) -> str:
    """Format a moment on the boot clock as RFC 3339."""
    if not since_ns:
        return ""
    return stamp(datetime.now(UTC) - timedelta(microseconds=(boot_ns() - since_ns) // 1000))
