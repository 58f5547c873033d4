# SPDX-License-Identifier: GPL-2.0-or-later
"""Announce the leases that this node is about to release, so that callers elsewhere wait for them.

Otherwise those callers would be refused. A lease outlives its use: by the grace after a close, or by a slow release.
Most releases are over before anything is published. For the others, this node writes a *note*, which is a wish that
lists them. A note frees nothing. If it is wrong or lost, a caller only times out, or is refused.

A program may open and close its disk all the time. So each end of a use gives the lease another entry, and a caller
that sees its entry change knows that the disk is in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import zlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.wishes import Wishes
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.pools import is_pool, pools_in
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import WISHES, is_change
from enforcer.model.lease import CLAIM, POD, Denied, Lease
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_LEAVING = "leaving"  # begins the name of a note, and of each fact that lists leases
_CHECK_S = 0.2
_CHECK_ONE_S = 0.001  # so a thousand leases are checked once a second
_POLL_S = 0.5  # with _LOOK_S, this must fit into the moment that a caller gives the holder
_POLL_ONE_S = 0.005  # so more than a hundred older uses cost no more CPU
_MAX_WATCH_NS = 15_000_000_000  # a lease that outlives its use for longer is stuck, or mdadm is still at work
_END_S = 1.0  # for the last notes, when the daemon ends
# So often a lease is listed at once. After that it must be quiet first, or its notes would never end.
_MAX_PROMPT_LISTINGS = 3
_QUIET_NS = 700_000_000
_ENTRIES_PER_FACT = 21  # entries; a store keeps 16 facts of 256 characters
_ENTRIES_PER_NOTE = 10 * _ENTRIES_PER_FACT
_END_EVENTS = (EventKind.USE_END, EventKind.SB_GONE, EventKind.UMOUNT)


def _lease_tag(lease: Lease) -> str:
    """Name a lease in eight characters. The tag includes the token, so it cannot outlive its lease."""
    return f"{zlib.crc32(ascii((lease.token, str(lease.resource))).encode()):08x}"


def entry_in_notes(lease: Lease, wishes: Iterable[Lease]) -> str:
    """Find the newest entry by which its holder announces the release of this lease, or ""."""
    notes = sorted((wish for wish in wishes if wish.holder.node == lease.holder.node), key=lambda wish: -wish.token)
    facts = (fact for note in notes for name, fact in note.facts.items() if name.startswith(_LEAVING))
    tag = _lease_tag(lease)
    return next((entry for fact in facts for entry in fact.split() if entry.startswith(tag)), "")


async def is_being_released(client: LeaseClient, denied: Denied) -> bool:
    """Return True if a note of a live node lists each blocking lease. False if the store does not answer."""
    try:
        wishes = client.wishes_of_others(await client.store.leases(WISHES))
    except EnforcerError:
        return False
    return bool(denied.blocking) and all(entry_in_notes(held.lease, wishes) for held in denied.blocking)


@dataclass(slots=True)
class _EndedUse:
    """A lease of which a use has just ended."""

    at_ns: int = 0  # boot clock
    listed: int = 0  # how often it has got an entry
    entry: str = ""  # since the last use


class ReleaseNotices:
    """Keeps this node's notes. It sleeps until a use ends."""

    def __init__(self, devices: Devices, leases: Leases, wishes: Wishes) -> None:
        self._devices = devices
        self._leases = leases
        self._wishes = wishes
        self._wake = asyncio.Event()
        self._ended: dict[ResourceId, _EndedUse] = {}
        self._notes: dict[str, dict[str, ResourceId]] = {}  # by name, and by entry
        self._numbers = itertools.count(boot_ns())  # an earlier daemon may have left a note
        devices.classifier.removal_listeners.append(self._on_removed)

    def on_event(self, event: KernelEvent) -> None:
        """Watch the leases of a device whose use ends.

        For a mount from before the gate, only the umount shows that.
        """
        if event.kind in _END_EVENTS and (known := self._devices.known.get(event.dev)):
            self._on_use_ended(known.device)

    async def watch_older_uses(self) -> None:
        """Poll the guarded devices whose use is older than the gate, because their last close has no event."""
        uses = self._devices.uses
        ended: dict[DevNum, Device] = {}
        while True:
            known = filter(None, map(self._devices.known.get, uses.with_older_uses()))
            older = [each.device for each in known if each.guarding.guarded and not self._devices.other_nodes.alone]
            await tick(max(_POLL_S, _POLL_ONE_S * len(older)) if older else ROUND_S)
            before = ended
            ended = {each.dev: each async for each in in_batches(older) if uses.older.is_closed(each.dev)}
            for dev in ended.keys() - before.keys():
                self._on_use_ended(ended[dev], again=False)

    def _on_removed(self, device: Device) -> None:
        """Watch the leases of a map or an md array that has gone. Unlike a disk, it must have been closed for that.

        The parts of a thin pool go right after their last close, so a poll or the event of the close may come too late.
        """
        if device.name.startswith(("dm-", "md")):
            self._on_use_ended(device, again=False)

    def _on_use_ended(self, device: Device, *, again: bool = True) -> None:
        """Start watching the leases of a device whose use has ended.

        Without ``again``, a lease that a note lists keeps its entry: the same end was reported before.
        """
        if self._devices.other_nodes.alone:
            return
        for held in filter(None, (self._leases.get(r) for own in device.resources for r in own.with_ancestors())):
            lease = held.lease
            # Callers wait for an LVM command anyway. A kubelet tries again, and its cluster has one object for wishes.
            if not (is_change(lease.resource) or lease.facts.get(POD) or lease.facts.get(CLAIM)):
                for resource in (lease.resource, *(pool.resource for pool in pools_in(lease.facts))):
                    before = self._ended.get(resource, _EndedUse())
                    if again or not before.entry:
                        self._ended[resource] = _EndedUse(boot_ns(), before.listed)
                self._wake.set()

    async def run(self) -> None:
        """Publish notes until it is cancelled."""
        try:
            while True:
                await self._wake.wait()
                await asyncio.sleep(max(_CHECK_S, _CHECK_ONE_S * len(self._ended)))
                try:
                    await self._publish(await self._find_unused())
                except (EnforcerError, OSError) as error:
                    log.info("cannot notify other nodes of upcoming releases: %s", error)
                if not self._ended and not self._notes:
                    self._wake.clear()
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_END_S):
                    await self._withdraw(list(self._notes))

    async def _find_unused(self) -> dict[str, ResourceId]:
        """Find the watched leases that nothing uses, by their entries. Stop watching those that need it no more."""
        found = {}
        async for resource in in_batches(list(self._ended)):
            held = self._leases.get(resource)
            ended = self._ended[resource]
            quiet_ns = boot_ns() - ended.at_ns
            if held is None or quiet_ns > _MAX_WATCH_NS:
                del self._ended[resource]
            elif self._is_unused(resource) and (
                ended.entry or ended.listed < _MAX_PROMPT_LISTINGS or quiet_ns > _QUIET_NS
            ):
                if not ended.listed:
                    held.scanned_ns = 0  # the pause between scans for an older use would outlast a mount of btrfs
                ended.listed += not ended.entry
                ended.entry = f"{_lease_tag(held.lease)}.{ended.listed % 256:02x}"
                found[ended.entry] = resource
        return found

    def _is_unused(self, resource: ResourceId) -> bool:
        if is_pool(resource.lun):
            return all(map(self._is_unused, self._leases.members_of_lease(resource)))
        held = self._leases.get(resource)
        if held and held.mapped is False and min(held.permits, default=0) < 0:
            return False  # a process keeps it for the tables of a start: see Request.permit_number
        devices = self._devices.entries.devices_keeping(resource)
        if any(map(self._leases.uses.seems_used, devices)):
            return False
        return not (held and held.uncounted and any(map(self._devices.uses.older.is_open_directly, devices)))

    async def _publish(self, leaving: dict[str, ResourceId]) -> None:
        """Write the new notes before the old ones go, so that a lease in both is listed all the time."""
        outdated = [name for name, entries in self._notes.items() if self._is_outdated(entries, leaving)]
        published = {entry for name, entries in self._notes.items() if name not in outdated for entry in entries}
        new = sorted(leaving.keys() - published)
        self._leases.releaser.schedule_check(leaving[entry] for entry in new)  # an older use has ended without an event
        for first in range(0, len(new), _ENTRIES_PER_NOTE):
            entries = {entry: leaving[entry] for entry in new[first : first + _ENTRIES_PER_NOTE]}
            self._notes[f"{_LEAVING}-{next(self._numbers)}"] = entries
        for name in [name for name in self._notes if name not in outdated]:
            # Only an unwritten one is sent.
            await self._wishes.publish(name, "", extra_facts=_facts(list(self._notes[name])))
        await self._withdraw(outdated)

    def _is_outdated(self, entries: dict[str, ResourceId], leaving: Collection[str]) -> bool:
        """True if all leases of a note have gone, or if one of them has been used since."""
        left = [entry for entry, resource in entries.items() if self._leases.get(resource)]
        return not left or not all(entry in leaving for entry in left)

    async def _withdraw(self, names: Iterable[str]) -> None:
        for name in names:
            del self._notes[name]
            await self._wishes.withdraw(name)


def _facts(entries: list[str]) -> dict[str, str]:
    firsts = range(0, len(entries), _ENTRIES_PER_FACT)
    return {f"{_LEAVING}{first}": " ".join(entries[first : first + _ENTRIES_PER_FACT]) for first in firsts}
