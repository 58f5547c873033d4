# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the findings. They are made of the status sections of all features, and stand in front of two verbs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from enforcer.boot.fstab.check import SiteSettings
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.control.server import Answer, Verb
from enforcer.daemon.health.coverage import PolicyCoverage
from enforcer.daemon.health.forecast import Forecast
from enforcer.daemon.health.report import HealthReport
from enforcer.daemon.health.store_space import StoreSpaceWatch
from enforcer.daemon.health.unreserved import UnreservedLuns
from enforcer.daemon.health.verbs import HealthVerbs, _Blockers, _Places
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.findings import Finding
from enforcer.settings import StoreKind, StoreSettings, membership
from enforcer.stores.http.certificates import expiry_findings
from enforcer.stores.interface import CanBeFull, LeaseStore, TakesNearbySnapshots

_ENDPOINTS_S = 27.0
_SHUTDOWN_S = 2.0  # the shutdown waits for this


@dataclass(frozen=True, kw_only=True)
class WarningsFeature(Feature):
    """The findings about coming failures. ``refresh`` updates those that come from files."""

    refresh: Callable[[], Awaitable[None]]


def wire_warnings(base: Base, core: Core, store: Callable[[], StoreSettings]) -> WarningsFeature:
    """Wire the findings about coming failures.

    ``store()``: that section of the settings, as the last reload has taken it.
    """
    forecast = Forecast(
        base.start.root,
        SiteSettings.from_settings(base.settings),
        core.devices.catalogue,
        base.policy,
        lambda: expiry_findings(store()),
    )
    if base.settings.store.kind is StoreKind.SANLOCK:
        unreserved = UnreservedLuns(core.devices, base.reserved).findings
        return WarningsFeature(
            refresh=forecast.refresh, findings=(lambda: forecast.found, unreserved), loops=(forecast.run,)
        )
    if base.settings.store.kind is not StoreKind.ETCD or membership.obstacle(base.settings):
        return WarningsFeature(refresh=forecast.refresh, findings=(lambda: forecast.found,), loops=(forecast.run,))
    from enforcer.stores.etcd.connection.endpoints import EndpointWatch

    endpoints = EndpointWatch(store)

    async def watch() -> None:
        while True:
            await endpoints.refresh()
            await tick(_ENDPOINTS_S)

    return WarningsFeature(
        refresh=forecast.refresh, findings=(lambda: forecast.found, endpoints.findings), loops=(forecast.run, watch)
    )


def wire_store_space(store: LeaseStore) -> Feature:
    """Watch a store that can be full."""
    if not isinstance(store, CanBeFull):
        return Feature()
    space = StoreSpaceWatch(store, store.name)
    return Feature(findings=(space.findings,), on_verdict=(space.on_verdict,), loops=(space.run,))


def make_report(
    base: Base,
    core: Core,
    sections: Callable[[], Answer],
    accept: Callable[[], Sequence[str]],
    warnings: Callable[[], list[Finding]],
) -> HealthReport:
    knows_all = not isinstance(base.store, TakesNearbySnapshots)
    coverage = PolicyCoverage(core.devices, base.policy, knows_all=knows_all)
    cluster = base.settings.store.cluster if knows_all and not core.devices.other_nodes.alone else ""
    return HealthReport(
        base.me, base.policy, coverage, sections, accept, cluster, warnings, base.settings.fencing.nodes.keys()
    )


def wire(
    base: Base,
    report: HealthReport,
    accept: Callable[[], Sequence[str]],
    *,
    status: Verb,
    reload: Verb,
    blockers: _Blockers,
    places: _Places,
) -> Feature:
    verbs = HealthVerbs(report, base.store, accept, status, reload, blockers, places)

    async def shutdown(_request: Mapping[str, object]) -> Answer:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_SHUTDOWN_S):
                await report.publish_shutdown(base.store_health.request_round)
        return {}

    return Feature(
        reading={"status": verbs.status, "cluster-status": verbs.cluster},
        acting={"policy-reload": verbs.reload, "shutdown-notice": shutdown},
    )
