# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the findings. They are made of the status sections of all features, and stand in front of two verbs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from enforcer.boot.fstab.check import Site
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.control.server import Answer, Verb
from enforcer.daemon.health.coverage import Coverage
from enforcer.daemon.health.forecast import Forecast
from enforcer.daemon.health.report import Report
from enforcer.daemon.health.store_room import StoreRoom
from enforcer.daemon.health.unreserved import Unreserved
from enforcer.daemon.health.verbs import HealthVerbs, _Blockers, _Places
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.findings import Finding
from enforcer.settings import Store, StoreKind, membership
from enforcer.stores.http.certificates import of_files
from enforcer.stores.interface import CanBeFull, LeaseStore, TellsNearby

_ENDPOINTS_S = 27.0
_SHUTDOWN_S = 2.0  # the shutdown waits for this


@dataclass(frozen=True, kw_only=True)
class Warnings(Feature):
    """The findings of what is about to fail. ``look`` brings those of the files up to date."""

    look: Callable[[], Awaitable[None]]


def wire_warnings(base: Base, core: Core, store: Callable[[], Store]) -> Warnings:
    """``store()``: that section of the settings, as the last reload has taken it."""
    forecast = Forecast(base.start.root, Site.of(base.settings), core.devices, base.policy, lambda: of_files(store()))
    if base.settings.store.kind is StoreKind.SANLOCK:
        unreserved = Unreserved(core.devices, base.reserved).findings
        return Warnings(look=forecast.look, findings=(lambda: forecast.found, unreserved), loops=(forecast.run,))
    if base.settings.store.kind is not StoreKind.ETCD or membership.obstacle(base.settings):
        return Warnings(look=forecast.look, findings=(lambda: forecast.found,), loops=(forecast.run,))
    from enforcer.stores.etcd.connection.endpoints import EndpointWatch

    endpoints = EndpointWatch(store)

    async def watch() -> None:
        while True:
            await endpoints.look()
            await tick(_ENDPOINTS_S)

    return Warnings(
        look=forecast.look, findings=(lambda: forecast.found, endpoints.findings), loops=(forecast.run, watch)
    )


def wire_store_room(store: LeaseStore) -> Feature:
    """Watch a store that can be full."""
    if not isinstance(store, CanBeFull):
        return Feature()
    room = StoreRoom(store, store.name)
    return Feature(findings=(room.findings,), on_verdict=(room.hear,), loops=(room.run,))


def make_report(
    base: Base,
    core: Core,
    sections: Callable[[], Answer],
    accept: Callable[[], Sequence[str]],
    warnings: Callable[[], list[Finding]],
) -> Report:
    knows_all = not isinstance(base.store, TellsNearby)
    coverage = Coverage(core.devices, base.policy, knows_all=knows_all)
    cluster = base.settings.store.cluster if knows_all and not core.devices.other_nodes.alone else ""
    return Report(
        base.me, base.policy, coverage, sections, accept, cluster, warnings, base.settings.fencing.nodes.keys()
    )


def wire(
    base: Base,
    report: Report,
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
                await report.tell_shutdown(base.store_state.hurry)
        return {}

    return Feature(
        reading={"status": verbs.status, "cluster-status": verbs.cluster},
        acting={"policy-reload": verbs.reload, "shutdown-notice": shutdown},
    )
