# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the watch over leftover filesystems."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from enforcer.daemon.devices.shutdowns import sync_mounts
from enforcer.daemon.takeovers.use_stopper import UseStopper
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.disks.resource import DevNum
from enforcer.settings import ViewKind
from enforcer.storage.usage.mount_points import mount_points

_PACEMAKER = Path("/")  # the root of its programs


@dataclass(frozen=True, kw_only=True)
class LeftoversFeature(Feature):
    is_shut_down: Callable[[DevNum], bool]


def wire(base: Base, core: Core, stopper: UseStopper) -> LeftoversFeature:
    view, devices, uses = core.view, core.devices, core.leases.uses
    if not devices.other_nodes.alone or base.settings.cluster.view is not ViewKind.PACEMAKER:
        return LeftoversFeature(is_shut_down=lambda _: False)
    from enforcer.cluster.pacemaker import leftover_notes, leftovers
    from enforcer.cluster.pacemaker.node_uses import NodeAttribute
    from enforcer.cluster.pacemaker.pacemaker import PacemakerView
    from enforcer.daemon.leftovers.watch import LeftoverIo, LeftoverWatch

    assert isinstance(view, PacemakerView)

    async def unmounted() -> set[DevNum]:
        claimed = {dev for dev, processes in uses.writers().items() if 0 in processes}
        claimed.update(dev for dev in devices.uses.with_older_uses() if dev in devices.known)
        tops = {dev for dev in claimed if devices.table.is_guarded(dev) and not devices.catalogue.above(dev)}
        return tops - (await asyncio.to_thread(mount_points, base.disks.root, tops)).keys() if tops else tops

    io = LeftoverIo(
        read=view.filesystems,
        last_read=view.last_filesystems,
        controller_runs=partial(leftovers.is_controller_running, _PACEMAKER),
        left_alone=partial(leftovers.unmanaged, _PACEMAKER),
        unmounted=unmounted,
        sync=partial(sync_mounts, base.disks.root),
        notes=NodeAttribute(name=leftover_notes.NAME),
    )
    watch = LeftoverWatch(io, devices, stopper, base.recorder.notice)
    return LeftoversFeature(
        is_shut_down=watch.is_shut_down,
        findings=(watch.findings,),
        on_kernel_event=(watch.on_kernel_event,),
        loops=(watch.run,),
    )
