# SPDX-License-Identifier: GPL-2.0-or-later
"""The verb ``reservation-test``. A trial goes on if its peer goes away, so that it always removes its keys."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict
from typing import Any, TypeVar

from enforcer.daemon.control.server import Answer
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.release.idle_luns import IdleLuns
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.trial import ReservationTrial, TrialResult
from enforcer.model.disks.resource import Device
from enforcer.stores.interface import LeaseStore
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import BadConfiguration, EnforcerError, UsageError

T = TypeVar("T")
CLOSE_TIMEOUT_S = 5.0  # for a trial when the daemon ends; the next daemon removes what is left
FACTS = {"comm": "enforcer reservation test"}


class TrialVerb:
    """Handler of the verb ``reservation-test``.

    ``notice(kind, sentence)`` writes to the audit log.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        idle: IdleLuns,
        reservations: Reservations,
        store: LeaseStore,
        notice: Callable[[str, str], None],
    ) -> None:
        self._catalogue, self._idle, self._reservations = catalogue, idle, reservations
        self._store, self._notice = store, notice
        self._running: set[asyncio.Task[Any]] = set()

    async def answer(self, request: Mapping[str, object]) -> Answer:
        """Try the ``lun`` that the request names."""
        lun = request.get("lun")
        if not isinstance(lun, str) or not lun:
            raise UsageError("a LUN is needed", hint="enforcer reservation test DEVICE")
        if not isinstance(self._store, HasRosters):
            hint = 'set [store] kind to "etcd" or "sanlock"'
            raise BadConfiguration(f"the lease store {self._store.name} cannot keep reservations", hint=hint)
        found = await asyncio.shield(self._start(self._run_trial(self._disk(lun))))
        setting = f"[lost]\nreservation = [{json.dumps(lun)}]\n"
        setting += "" if found.persists else "reservation_volatile = true\n"
        return {
            "lun": lun,
            "type": found.kind.name,
            "fit": found.fit,
            "shared": found.shared,
            "persists": found.persists,
            "refuses": found.refuses,
            "eviction": found.eviction,
            "eviction_reason": found.eviction_reason,
            "evicts_beside_others": found.evicts_beside_others,
            "checks": [asdict(check) for check in found.checks],
            "setting": setting if found.fit else "",
        }

    async def close(self) -> None:
        """Wait briefly for running trials, then cancel them."""
        if self._running:
            await asyncio.wait(self._running, timeout=CLOSE_TIMEOUT_S)
        for task in self._running:
            task.cancel()

    def _disk(self, lun: str) -> Device:
        """Return the LUN's map, or else a path. Raises EnforcerError."""
        ports = self._reservations.member(lun).ports if self._catalogue.on_lun(lun) else None
        if ports is None or not ports.paths():
            raise EnforcerError(f"this node has no path to {lun}", hint="enforcer who -v lists its LUNs")
        disk = (*ports.maps(), *ports.paths())[0]
        if names := [str(r) for r in disk.resources if str(r) != lun]:
            why = f"{lun} cannot be reserved: it is leased as {' and '.join(names)} too"
            raise EnforcerError(why, hint=f"enforcer who {disk.path} says where its names come from")
        if disk.problem:
            raise EnforcerError(f"{disk.name} cannot be leased: {disk.problem}", hint=f"enforcer who {disk.path}")
        return disk

    async def _run_trial(self, disk: Device) -> TrialResult:
        async with self._idle.borrow(disk, FACTS) as granted:
            trial = ReservationTrial(self._reservations, granted.leases[0])
            try:
                found = await trial.run()
            finally:
                self._start(trial.remove_leftovers())
        self._notice("reservation-test", f"{disk.resources[0]} has {'passed' if found.fit else 'failed'} the test")
        return found

    def _start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task
