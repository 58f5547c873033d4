# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the watch over pools."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from enforcer.daemon.leases.release.release_notices import is_being_released
from enforcer.daemon.pools.late_members import LateMembers
from enforcer.daemon.pools.older_pools import OlderPools
from enforcer.daemon.pools.watch import PoolWatch
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent


@dataclass(frozen=True, kw_only=True)
class PoolsFeature(Feature):
    watch: PoolWatch
    older: OlderPools


def wire(base: Base, core: Core) -> PoolsFeature:
    watch = PoolWatch(core.devices, core.leases, base.disks, base.policy, base.store_health)

    def on_kernel_event(event: KernelEvent) -> None:
        if event.kind is EventKind.USE_END:
            watch.on_use_ended(event.dev)

    is_releasing = partial(is_being_released, core.client)
    older = OlderPools(core.devices, core.leases, watch, base.recorder.notice, is_releasing, core.client.store.leases)
    late = LateMembers(core.devices, core.leases, watch.reader)
    return PoolsFeature(watch=watch, older=older, on_kernel_event=(on_kernel_event,), loops=(watch.run, late.run))
