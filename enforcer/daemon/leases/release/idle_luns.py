# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps an idle LUN idle for a moment, so that the daemon itself can send it commands that would disturb a use.

Its lease keeps the other nodes off. The guard never hears of that lease, so callers on this node ask, and wait for the
LUN's turn. A lease that could not be given back is picked up like any late grant.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from enforcer.daemon.checks.caches import Freshness
from enforcer.daemon.checks.marks import Vetoes
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.grant_checks import GrantChecks
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.usage.idle_check import Vacancy
from enforcer.model.disks.resource import Device, Mode
from enforcer.model.lease import Claim, Denied, Granted
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
ASK_S = 8.0


class IdleLuns:
    """One node's."""

    def __init__(
        self,
        ledger: Ledger,
        paths: PathChecks,
        vacancy: Vacancy,
        vetoes: Vetoes,
        freshness: Freshness,
        checks: GrantChecks,
    ) -> None:
        self._checks = checks
        self._ledger, self._devices, self._paths = ledger, ledger.devices, paths
        self._vacancy, self._vetoes, self._freshness = vacancy, vetoes, freshness

    @asynccontextmanager
    async def borrowed(self, disk: Device, facts: Mapping[str, str]) -> AsyncIterator[Granted]:
        """Hold the lease of a whole disk. Raises EnforcerError if anybody may use it. It evicts nobody."""
        self._must_be_guarded(disk)
        luns = {r.lun for r in disk.resources}
        async with self._ledger.turns.of(disk.resources, "a command that has borrowed the disk"):
            await self._must_be_unused(disk)
            await self._must_pass_checks(disk, granted=False)
            outcome = await self._paths.against(disk, ASK_S) or await self._ledger.store.acquire(
                frozenset(map(Claim, disk.resources)), facts, budget_s=ASK_S
            )
            if isinstance(outcome, Denied):
                raise _not_idle(disk, outcome.reason, outcome.remedy)
            self._vetoes.cleans.granted(outcome)
            try:
                await self._must_pass_checks(disk, granted=True)
                self._vetoes.granted(disk.resources, self._ledger.others.on)
                self._freshness.outdated(luns)  # this grant hides the one before from the next look at the store
                # The caller reads the reservation itself. Other marks tell of users that ask no store, such as sanlock.
                look = self._vetoes.look(disk.resources)
                denied = await self._vetoes.against(disk.resources, look, (), joined=True)
                if denied := await self._vetoes.cleans.confirm(outcome.leases) or denied:
                    raise _not_idle(disk, denied.reason, denied.remedy)
                yield outcome
            finally:
                await self._give_back(outcome)

    async def _must_pass_checks(self, disk: Device, *, granted: bool) -> None:
        if denied := await self._checks.against(disk, disk.resources, Mode.EX, ASK_S, granted=granted):
            raise _not_idle(disk, denied.reason, denied.remedy)

    def _must_be_guarded(self, disk: Device) -> None:
        """Without a rule that refuses, a free lease says nothing about other nodes."""
        devices = self._devices
        for lun in {r.lun for r in disk.resources}:
            if system := next((each for each in devices.catalogue.on_lun(lun) if each.system), None):
                raise _not_idle(disk, f"{system.name} {system.system}", "name a shared LUN that nothing uses")
            tops = (each for each in devices.catalogue.on_lun(lun) if each.dev not in disk.below)
            if devices.catalogue.watched(lun) or not all(devices.known[each.dev].guarding.guarded for each in tops):
                why = "no rule enforces leases on all of it, so another node may use it"
                raise _not_idle(disk, why, f"guard it by a rule in mode enforce; enforcer policy which {disk.path}")
        if objection := devices.other_nodes.names.objection(disk):
            raise _not_idle(disk, *objection)

    async def _must_be_unused(self, disk: Device) -> None:
        held, reservations = self._ledger.held, self._ledger.reservations
        for resource in disk.resources:
            if held.on(resource.lun) or reservations.member(resource.lun).in_use():
                raise _not_idle(disk, "this node uses it, or has not released its lease yet")
            devices = [each.dev for each in self._devices.catalogue.on_lun(resource.lun)]
            if doubt := await self._vacancy.doubt(resource, devices, held, wrote=False):
                raise _not_idle(disk, doubt.why)

    async def _give_back(self, outcome: Granted) -> None:
        for lease in outcome.leases:
            try:
                await self._vetoes.cleans.release(lease, unused=True)
            except EnforcerError as error:
                log.warning("%s cannot be released yet: %s", lease.resource, error)


def _not_idle(disk: Device, why: str, remedy: str = "") -> EnforcerError:
    hint = remedy or f"end its uses on all nodes; enforcer who {disk.path} shows them"
    return EnforcerError(f"{disk.name} is not known to be idle: {why}", hint=hint)
