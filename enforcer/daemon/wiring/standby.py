# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the check of whether this node could take over the disks of the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from enforcer.daemon.checks.outdated_watch import OutdatedWatch
from enforcer.daemon.config.backends import make_mount_board
from enforcer.daemon.lvm.volumes import VolumeService
from enforcer.daemon.requests.stages.outdated_stage import refuse_outdated
from enforcer.daemon.standby.disks import StackDisks
from enforcer.daemon.standby.dry_run import DryRun
from enforcer.daemon.standby.holder_mounts import HolderMounts
from enforcer.daemon.standby.readiness import StandbyReadiness
from enforcer.daemon.standby.stuck_maps import StuckMaps
from enforcer.daemon.standby.takeover_check import TakeoverCheck
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature


def wire(
    base: Base, core: Core, outdated: OutdatedWatch, volumes: VolumeService, accept: Callable[[], Sequence[str]]
) -> Feature:
    node, devices, policy = base.me.node, core.devices, base.policy
    if devices.other_nodes.alone:
        return Feature()

    def cache_key() -> object:
        catalogue = devices.catalogue
        stacks = [*outdated.forget_stopped()], volumes.idle_maps.stuck()
        return catalogue.changes, catalogue.guarding_changes, policy.now.generation, devices.other_nodes.names, stacks

    mounts = HolderMounts(make_mount_board(base.store))
    readiness = StandbyReadiness(
        node,
        devices,
        cache_key,
        StackDisks(node, devices, policy, base.disks),
        StuckMaps(node, devices.catalogue, volumes.idle_maps.stuck, volumes.groups.are_copies),
        DryRun(node, devices, policy, partial(refuse_outdated, outdated, devices.table), mounts.mounts_of),
        TakeoverCheck(base.settings, accept, devices, base.disks, base.reserved, core.reservations),
        mounts,
    )
    return Feature(status=(readiness.status,), on_leases=(readiness.on_leases,), loops=(readiness.run,))
