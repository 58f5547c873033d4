# SPDX-License-Identifier: GPL-2.0-or-later
"""What is done for volumes after their callers have had their answers: permits end, and leases give up sectors."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.holdings import Held
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.usage.counts import PROGRAM_NS, running
from enforcer.model.disks.extents import union, within
from enforcer.model.disks.resource import Device
from enforcer.model.disks.volumes import is_volume
from enforcer.model.lease import Claim
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
EVERY_S = 0.5
POLL_S = 0.05


class Upkeep:
    """Its work ends when :meth:`run` is cancelled."""

    def __init__(self, devices: Devices, leases: Leases) -> None:
        self._devices, self._leases = devices, leases
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[object, object, None]) -> None:
        """Do this beside the requests."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def keep_permit(self, permit: int, pid: int) -> None:
        """End a permit with its process, or after some seconds. From then on, only what is open keeps the leases."""
        until_ns = boot_ns() + PROGRAM_NS
        while running(pid) is not None and boot_ns() < until_ns:  # noqa: ASYNC110, it is no child of ours
            await asyncio.sleep(POLL_S)
        self._leases.taking.permit_over(permit)

    async def await_table(self, permit: int, pid: int, coming: Device) -> None:
        """End the permit of a table when its map has it, or when its caller has ended without loading it."""
        pause_s, there = POLL_S, False
        while not there:
            await asyncio.sleep(pause_s)
            pause_s, ended = min(2 * pause_s, 5.0), running(pid) is None
            await self._devices.scanner.look_at([coming.dev])
            known = self._devices.known.get(coming.dev)
            now = dict(known.found.extents) if known is not None and known.found is not None else {}
            there = ended or all(within(extents, now.get(r, ())) for r, extents in coming.extents)
        self._devices.classifier.arrived(permit, coming.dev)
        self._leases.taking.permit_over(permit)

    async def run(self) -> None:
        """For ever: a volume that has shrunk or moved in use shall not keep other nodes from its old sectors."""
        done, changed = (-1, -1), asyncio.Event()
        self._devices.catalogue.on_change = changed.set
        self._leases.on_restated(changed.set)
        try:
            while True:
                if (
                    done == (self._devices.catalogue.changes, self._leases.restated)
                    and not self._devices.catalogue.unsettled
                ):
                    changed.clear()
                    await changed.wait()
                await tick(EVERY_S)
                try:
                    unsettled, self._devices.catalogue.unsettled = self._devices.catalogue.unsettled, set()
                    await self._devices.scanner.look_at(unsettled)
                    changes = self._devices.catalogue.changes, self._leases.restated
                    if changes != done and await self._fit_all():
                        done = changes
                except Exception:
                    log.exception("fitting leases to their devices failed; retrying")
        finally:
            for task in self._tasks:
                task.cancel()

    async def _fit_all(self) -> bool:
        """False if something is left to do."""
        done = True
        async for lease, _ in in_portions(self._leases.held()):
            held = self._leases.of(lease.resource)
            if held is None or not lease.extents:
                continue
            if held.permits or (self._fitted(held) and await self._leases.restate([lease.resource], self._fitted)):
                done = False
        return done

    def _fitted(self, held: Held) -> Claim | None:
        """The lease with the sectors that its devices have now; None if it stays as it is.

        The lease of a volume grows only by a request, which compares the table with the group.
        """
        lease = held.lease
        if is_volume(lease.resource) and not held.unsaid:
            for dev in self._devices.catalogue.numbers_of(lease.resource):
                if (lease.resource, lease.extents) in self._devices.known[dev].device.extents:
                    return None  # its map still has all its sectors
        devices = [self._devices.known[dev].device for dev in self._devices.catalogue.meeting(lease.resource)]
        needed = union(*(there for d in devices for r, there in d.extents if lease.resource in r.wholes()))
        if not needed or held.permits or lease.handover or any(device.problem for device in devices):
            return None
        if needed == lease.extents and not held.unsaid:
            return None
        grows = is_volume(lease.resource) and not within(needed, lease.extents)
        return None if grows else Claim(lease.resource, lease.mode, needed)
