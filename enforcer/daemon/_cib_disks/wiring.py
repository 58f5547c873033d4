# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the finding about the disks of the CIB."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from enforcer._hold.members import Kind
from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon._cib_disks.watch import CibWatch
from enforcer.daemon._hold.labels import Labels
from enforcer.daemon.core import Base
from enforcer.daemon.feature import Feature
from enforcer.model.resource import Device, DevNum
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.requests.consent import locate


def make_watch(base: Base, devices: Devices) -> CibWatch:
    """Call it before the view is made, which tells it of each read."""
    labels = Labels(base.disks)

    async def groups(some: Sequence[Device]) -> dict[DevNum, str]:
        read = await labels.of(some, anew=False)
        return {dev: f"vg:{each.name}" for dev, each in read.items() if each and each.kind is Kind.LVM}

    return CibWatch(devices, base.policy, partial(locate, resolve=devices.resolve), groups)


def wire(watch: CibWatch, view: ClusterView) -> Feature:
    if isinstance(view, NoCluster):
        return Feature()
    return Feature(loops=(partial(watch.run, view.health),), on_stop=(watch.stop,))
