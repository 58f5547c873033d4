# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps an idle LUN idle for a moment, so the daemon can send commands that would disturb a use.

Its lease keeps the other nodes off. That lease never reaches the guard, so callers on this node ask, and wait for the
LUN's lock. A lease that could not be released is picked up like any late grant.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from enforcer.daemon.checks.caches import CacheInvalidator
from enforcer.daemon.checks.marks import MarkChecker
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.usage.idle_check import IdleCheck
from enforcer.model.disks.resource import Device, Mode
from enforcer.model.lease import Claim, Denied, Granted
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
TIMEOUT_S = 8.0


class IdleLuns:
    """Leases idle LUNs briefly, for the daemon's own commands."""

    def __init__(
        self,
        ledger: LeaseLedger,
        paths: PathChecks,
        idle_check: IdleCheck,
        mark_checker: MarkChecker,
        invalidator: CacheInvalidator,
        checks: GrantChecks,
    ) -> None:
        self._checks = checks
        self._ledger, self._devices, self._paths = ledger, ledger.devices, paths
        self._idle_check, self._mark_checker, self._invalidator = idle_check, mark_checker, invalidator

    @asynccontextmanager
    async def borrow(self, disk: Device, facts: Mapping[str, str]) -> AsyncIterator[Granted]:
        """Hold the lease of a whole disk. Raises EnforcerError if anybody may use it. It evicts nobody."""
        self._ensure_guarded(disk)
        luns = {r.lun for r in disk.resources}
        async with self._ledger.locks.lock(disk.resources, "a command that has borrowed the disk"):
            await self._ensure_unused(disk)
            await self._ensure_checks_pass(disk, granted=False)
            outcome = await self._paths.check(disk, TIMEOUT_S) or await self._ledger.store.acquire(
                frozenset(map(Claim, disk.resources)), facts, budget_s=TIMEOUT_S
            )
            if isinstance(outcome, Denied):
                raise _not_idle_error(disk, outcome.reason, outcome.remedy)
            self._mark_checker.clean_releases.on_grant(outcome)
            try:
                await self._ensure_checks_pass(disk, granted=True)
                self._mark_checker.on_grant(disk.resources, self._ledger.others.on_lun)
                # This grant hides the one before from the next read of the store.
                self._invalidator.invalidate_for_readers(luns)
                # The caller reads the reservation itself. Other marks reveal users that ask no store, such as sanlock.
                mark_read = self._mark_checker.plan_scan(disk.resources)
                denied = await self._mark_checker.check(disk.resources, mark_read, (), joined=True)
                if denied := await self._mark_checker.clean_releases.confirm(outcome.leases) or denied:
                    raise _not_idle_error(disk, denied.reason, denied.remedy)
                yield outcome
            finally:
                await self._release(outcome)

    async def _ensure_checks_pass(self, disk: Device, *, granted: bool) -> None:
        if denied := await self._checks.check(disk, disk.resources, Mode.EX, TIMEOUT_S, granted=granted):
            raise _not_idle_error(disk, denied.reason, denied.remedy)

    def _ensure_guarded(self, disk: Device) -> None:
        """Raise EnforcerError unless a rule enforces leases on the whole disk.

        Without such a rule, a free lease proves nothing about other nodes.
        """
        devices = self._devices
        for lun in {r.lun for r in disk.resources}:
            if system := next((each for each in devices.catalogue.on_lun(lun) if each.system), None):
                raise _not_idle_error(disk, f"{system.name} {system.system}", "name a shared LUN that nothing uses")
            tops = (each for each in devices.catalogue.on_lun(lun) if each.dev not in disk.below)
            if devices.catalogue.is_audited(lun) or not all(devices.known[each.dev].guarding.guarded for each in tops):
                reason = "no rule enforces leases on all of it, so another node may use it"
                raise _not_idle_error(
                    disk, reason, f"guard it by a rule in mode enforce; enforcer policy which {disk.path}"
                )
        if objection := devices.other_nodes.names.objection(disk):
            raise _not_idle_error(disk, *objection)

    async def _ensure_unused(self, disk: Device) -> None:
        held, reservations = self._ledger.held, self._ledger.reservations
        for resource in disk.resources:
            if held.on_luns(resource.lun) or reservations.member(resource.lun).in_use():
                raise _not_idle_error(disk, "this node uses it, or has not released its lease yet")
            devices = [each.dev for each in self._devices.catalogue.on_lun(resource.lun)]
            if blocker := await self._idle_check.reason_to_keep(resource, devices, held, wrote=False):
                raise _not_idle_error(disk, blocker.why)

    async def _release(self, outcome: Granted) -> None:
        for lease in outcome.leases:
            try:
                await self._mark_checker.clean_releases.release(lease, unused=True)
            except EnforcerError as error:
                log.warning("%s cannot be released yet: %s", lease.resource, error)


def _not_idle_error(disk: Device, reason: str, remedy: str = "") -> EnforcerError:
    hint = remedy or f"end its uses on all nodes; enforcer who {disk.path} shows them"
    return EnforcerError(f"{disk.name} is not known to be idle: {reason}", hint=hint)
