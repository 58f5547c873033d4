# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the finding about the disks of the CIB."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from enforcer.boot.hold.members import MemberKind
from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon.boot_hold.labels import LabelCache
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.health.cib_disks import CibWatch
from enforcer.daemon.requests.stages.manager_stage import locate
from enforcer.daemon.wiring.core import Base
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.disks.resource import Device, DevNum


def make_watch(base: Base, devices: Devices) -> CibWatch:
    """Create the CIB watch. Call it before creating the view, which notifies it of each read."""
    labels = LabelCache(base.disks)

    async def groups(some: Sequence[Device]) -> dict[DevNum, str]:
        read = await labels.read(some, force=False)
        return {dev: f"vg:{each.name}" for dev, each in read.items() if each and each.kind is MemberKind.LVM}

    return CibWatch(devices, base.policy, partial(locate, resolve=devices.scanner.resolve), groups)


def wire(watch: CibWatch, view: ClusterView) -> Feature:
    if isinstance(view, NoCluster):
        return Feature()
    return Feature(loops=(partial(watch.run, view.health),), on_stop=(watch.stop,))
