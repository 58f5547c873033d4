# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells the other nodes which leases this node is letting go, so that their callers wait instead of being refused.

A lease outlives its use: by the grace after a close, or by a slow release. Most releases are over before anything is
told. For the others, this node writes a *note*, which is a wish that lists them. A note frees nothing. If it is wrong
or lost, a caller only waits in vain, or is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import zlib
from collections.abc import Collection, Iterable

from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.clock import boot_ns
from enforcer.model.errors import EnforcerError
from enforcer.model.lease import CLAIM, POD, Lease
from enforcer.model.pools import is_pool, pools_in
from enforcer.model.resource import ResourceId
from enforcer.model.volumes import is_change
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.leasing.leases import Leases
from enforcer.workflow.portions import in_portions
from enforcer.workflow.volumes.wishes import Wishes

log = logging.getLogger(__name__)
_LEAVING = "leaving"  # begins the name of a note, and of each fact that lists leases
_LOOK_S = 0.2
_LOOK_AT_ONE_S = 0.001  # so a thousand leases are looked at once a second
_MOST_NS = 15_000_000_000  # a lease that outlives its use for longer is stuck, or mdadm is still at work
_END_S = 1.0  # for the last notes, when the daemon ends
_IN_A_FACT = 28  # marks; a store keeps 16 facts of 256 characters
_IN_A_NOTE = 8 * _IN_A_FACT
_ENDS = (EventKind.USE_END, EventKind.SB_GONE, EventKind.UMOUNT)


def _mark(lease: Lease) -> str:
    """Name a lease in eight characters. With the token, a mark cannot outlive its lease."""
    return f"{zlib.crc32(ascii((lease.token, str(lease.resource))).encode()):08x}"


def are_leaving(leases: Iterable[Lease], wishes: Iterable[Lease]) -> bool:
    """Tell whether the notes among these wishes list all the leases."""
    told = {
        (wish.holder.node, mark)
        for wish in wishes
        for name, fact in wish.facts.items()
        if name.startswith(_LEAVING)
        for mark in fact.split()
    }
    return all((lease.holder.node, _mark(lease)) in told for lease in leases)


class LettingGo:
    """Keeps this node's notes. It sleeps until a use ends."""

    def __init__(self, devices: Devices, leases: Leases, wishes: Wishes) -> None:
        self._devices = devices
        self._leases = leases
        self._wishes = wishes
        self._wake = asyncio.Event()
        self._ended_ns: dict[ResourceId, int] = {}  # the leases of which a use has just ended, on the boot clock
        self._notes: dict[str, dict[str, ResourceId]] = {}  # by name, and by mark
        self._numbers = itertools.count(boot_ns())  # an earlier daemon may have left a note

    def hear(self, event: KernelEvent) -> None:
        """Watch the leases of a device whose use ends. Of a mount from before the gate, only the umount tells."""
        known = self._devices.known.get(event.dev) if event.kind in _ENDS else None
        if known is None or self._devices.alone:
            return
        for held in filter(None, (self._leases.of(r) for own in known.device.resources for r in own.wholes())):
            lease = held.lease
            # Callers wait for an LVM command anyway. A kubelet tries again, and its cluster has one object for wishes.
            if not (is_change(lease.resource) or lease.facts.get(POD) or lease.facts.get(CLAIM)):
                ended = (lease.resource, *(pool.resource for pool in pools_in(lease.facts)))
                self._ended_ns.update(dict.fromkeys(ended, boot_ns()))
                self._wake.set()

    async def run(self) -> None:
        """Run until it is cancelled."""
        try:
            while True:
                await self._wake.wait()
                await asyncio.sleep(max(_LOOK_S, _LOOK_AT_ONE_S * len(self._ended_ns)))
                try:
                    await self._tell(await self._leaving())
                except (EnforcerError, OSError) as error:
                    log.info("other nodes cannot be told which leases are about to go: %s", error)
                if not self._ended_ns and not self._notes:
                    self._wake.clear()
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_END_S):
                    await self._end(list(self._notes))

    async def _leaving(self) -> dict[str, ResourceId]:
        """Find the watched leases that nothing uses, by their marks. Stop watching those that need it no more."""
        found = {}
        async for resource in in_portions(list(self._ended_ns)):
            held = self._leases.of(resource)
            if held is None or boot_ns() - self._ended_ns[resource] > _MOST_NS:
                del self._ended_ns[resource]
            elif self._is_unused(resource):
                found[_mark(held.lease)] = resource
            elif not (held.uncounted or is_pool(resource.lun)):
                del self._ended_ns[resource]  # an event tells when that use ends
        return found

    def _is_unused(self, resource: ResourceId) -> bool:
        if is_pool(resource.lun):
            return all(map(self._is_unused, self._leases.members_of_lease(resource)))
        held = self._leases.of(resource)
        devices = self._devices.counted_for(resource)
        if any(map(self._leases.uses.seems_used, devices)):
            return False
        return not (held and held.uncounted and any(map(self._devices.uses.older.is_open_for_itself, devices)))

    async def _tell(self, leaving: dict[str, ResourceId]) -> None:
        """Write the new notes before the old ones go, so that a lease in both is listed all the time."""
        outdated = [name for name, marks in self._notes.items() if self._is_outdated(marks, leaving)]
        told = {mark for name, marks in self._notes.items() if name not in outdated for mark in marks}
        new = sorted(leaving.keys() - told)
        self._leases.look_soon(leaving[mark] for mark in new)  # an older use has ended without an event
        for first in range(0, len(new), _IN_A_NOTE):
            marks = {mark: leaving[mark] for mark in new[first : first + _IN_A_NOTE]}
            self._notes[f"{_LEAVING}-{next(self._numbers)}"] = marks
        for name in [name for name in self._notes if name not in outdated]:
            await self._wishes.make(name, "", more=_facts(list(self._notes[name])))  # only an unwritten one is sent
        await self._end(outdated)

    def _is_outdated(self, marks: dict[str, ResourceId], leaving: Collection[str]) -> bool:
        """True if all leases of a note have gone, or if one of them stays."""
        held = filter(None, map(self._leases.of, marks.values()))
        left = [mark for each in held if (mark := _mark(each.lease)) in marks]
        return not left or not all(mark in leaving for mark in left)

    async def _end(self, names: Iterable[str]) -> None:
        for name in names:
            del self._notes[name]
            await self._wishes.end(name)


def _facts(marks: list[str]) -> dict[str, str]:
    firsts = range(0, len(marks), _IN_A_FACT)
    return {f"{_LEAVING}{first}": " ".join(marks[first : first + _IN_A_FACT]) for first in firsts}
