# SPDX-License-Identifier: GPL-2.0-or-later
"""Background work for volumes after a verdict: ending permits, and shrinking leases."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.usage.counts import PROGRAM_NS, process_name
from enforcer.model.disks.extents import union, within
from enforcer.model.disks.resource import Device
from enforcer.model.disks.volumes import is_volume
from enforcer.model.lease import Claim
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
EVERY_S = 0.5
POLL_S = 0.05


class VolumeUpkeep:
    """Runs the background work for volumes. It ends when :meth:`run` is cancelled."""

    def __init__(self, devices: Devices, leases: Leases) -> None:
        self._devices, self._leases = devices, leases
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[object, object, None]) -> None:
        """Run a coroutine in the background, beside the requests."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def keep_permit(self, permit: int, pid: int) -> None:
        """End a permit with its process, or after some seconds. From then on, only what is open keeps the leases."""
        until_ns = boot_ns() + PROGRAM_NS
        while process_name(pid) is not None and boot_ns() < until_ns:  # noqa: ASYNC110, it is no child of ours
            await asyncio.sleep(POLL_S)
        self._leases.acquirer.end_permit(permit)

    async def await_table(self, permit: int, pid: int, expected: Device) -> None:
        """End the permit of a table when its map has it, or when its caller has ended without loading it."""
        pause_s, is_loaded = POLL_S, False
        while not is_loaded:
            await asyncio.sleep(pause_s)
            pause_s, ended = min(2 * pause_s, 5.0), process_name(pid) is None
            await self._devices.scanner.scan([expected.dev])
            known = self._devices.known.get(expected.dev)
            now = dict(known.scanned.extents) if known is not None and known.scanned is not None else {}
            is_loaded = ended or all(within(extents, now.get(r, ())) for r, extents in expected.extents)
        self._devices.classifier.end_expectation(permit, expected.dev)
        self._leases.acquirer.end_permit(permit)

    async def run(self) -> None:
        """Fit leases to their devices, forever.

        A volume that has shrunk or moved in use must not keep other nodes from its old sectors.
        """
        done, changed = (-1, -1), asyncio.Event()
        self._devices.catalogue.on_change = changed.set
        self._leases.on_terms_changed(changed.set)
        try:
            while True:
                if (
                    done == (self._devices.catalogue.changes, self._leases.terms_changes)
                    and not self._devices.catalogue.needs_rescan
                ):
                    changed.clear()
                    await changed.wait()
                await tick(EVERY_S)
                try:
                    unsettled, self._devices.catalogue.needs_rescan = self._devices.catalogue.needs_rescan, set()
                    await self._devices.scanner.scan(unsettled)
                    changes = self._devices.catalogue.changes, self._leases.terms_changes
                    if changes != done and await self._fit_all():
                        done = changes
                except Exception:
                    log.exception("fitting leases to their devices failed; retrying")
        finally:
            for task in self._tasks:
                task.cancel()

    async def _fit_all(self) -> bool:
        """Fit each lease to its devices. False if something is left to do."""
        done = True
        async for lease, _ in in_batches(self._leases.held()):
            held = self._leases.get(lease.resource)
            if held is None or not lease.extents:
                continue
            if held.permits or (
                self._fitted_claim(held) and await self._leases.change_terms([lease.resource], self._fitted_claim)
            ):
                done = False
        return done

    def _fitted_claim(self, held: OwnLease) -> Claim | None:
        """Return a claim for the sectors that the lease's devices have now; None if it stays as it is.

        The lease of a volume grows only by a request, which compares the table with the group.
        """
        lease = held.lease
        if is_volume(lease.resource) and not held.unconfirmed:
            for dev in self._devices.catalogue.numbers_of(lease.resource):
                if (lease.resource, lease.extents) in self._devices.known[dev].device.extents:
                    return None  # its map still has all its sectors
        devices = [self._devices.known[dev].device for dev in self._devices.catalogue.overlapping(lease.resource)]
        needed = union(*(extents for d in devices for r, extents in d.extents if lease.resource in r.with_ancestors()))
        if not needed or held.permits or lease.handover or any(device.problem for device in devices):
            return None
        if needed == lease.extents and not held.unconfirmed:
            return None
        grows = is_volume(lease.resource) and not within(needed, lease.extents)
        return None if grows else Claim(lease.resource, lease.mode, needed)
