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
class Leftovers(Feature):
    is_shut_down: Callable[[DevNum], bool]


def wire(base: Base, core: Core, stopper: UseStopper) -> Leftovers:
    view, devices, uses = core.view, core.devices, core.leases.uses
    if not devices.other_nodes.alone or base.settings.cluster.view is not ViewKind.PACEMAKER:
        return Leftovers(is_shut_down=lambda _: False)
    from enforcer.cluster.pacemaker import leftover_notes, leftovers
    from enforcer.cluster.pacemaker.node_uses import Attribute
    from enforcer.cluster.pacemaker.pacemaker import PacemakerView
    from enforcer.daemon.leftovers.watch import LeftoverWatch, Surroundings

    assert isinstance(view, PacemakerView)

    async def unmounted() -> set[DevNum]:
        claimed = {dev for dev, processes in uses.writers().items() if 0 in processes}
        claimed.update(dev for dev in devices.uses.all_noted() if dev in devices.known)
        tops = {dev for dev in claimed if devices.table.guards(dev) and not devices.catalogue.above(dev)}
        return tops - (await asyncio.to_thread(mount_points, base.disks.root, tops)).keys() if tops else tops

    around = Surroundings(
        look=view.filesystems,
        last_look=view.last_filesystems,
        controller_runs=partial(leftovers.controller_runs, _PACEMAKER),
        was_left_alone=partial(leftovers.was_left_alone, _PACEMAKER),
        unmounted=unmounted,
        sync=partial(sync_mounts, base.disks.root),
        notes=Attribute(name=leftover_notes.NAME),
    )
    watch = LeftoverWatch(around, devices, stopper, base.recorder.notice)
    return Leftovers(
        is_shut_down=watch.is_shut_down, findings=(watch.findings,), on_kernel_event=(watch.hear,), loops=(watch.run,)
    )
