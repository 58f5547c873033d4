# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the list of mounts, and the commands that rules name for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from enforcer.audit.failures import FailureLog
from enforcer.daemon.config.backends import make_mount_board
from enforcer.daemon.mounts.cluster_mounts import ClusterMounts
from enforcer.daemon.mounts.lease_mount_points import with_mount_points
from enforcer.daemon.mounts.mount_memory import MountMemory
from enforcer.daemon.mounts.mount_notes import MountNotes
from enforcer.daemon.mounts.mounts import MountTracker
from enforcer.daemon.mounts.rule_commands import RuleCommands
from enforcer.daemon.wiring.core import Base, Core
from enforcer.daemon.wiring.feature import Feature
from enforcer.model.lease import HeldLease


@dataclass(frozen=True, kw_only=True)
class MountsFeature(Feature):
    add_mount_points: Callable[[Sequence[HeldLease]], Awaitable[tuple[HeldLease, ...]]]


def wire(base: Base, core: Core) -> MountsFeature:
    memory = MountMemory(base.run_dir / "mounts.json", base.me.boot_id)
    commands = RuleCommands(base.me.node, base.policy, base.recorder.notice, FailureLog(base.run_dir))
    root = base.start.root
    notes = MountNotes(core.devices.catalogue, root, base.me.boot_id, base.recorder.notice)
    own = MountTracker(
        core.devices,
        core.tables,
        base.policy,
        base.event_publisher,
        memory,
        root,
        changed=commands.on_mount_event,
        found=notes.on_found,
    )
    cluster = ClusterMounts(base.me, base.store, own, base.store_health)
    return MountsFeature(
        add_mount_points=partial(with_mount_points, base.me.boot_id, own.current, make_mount_board(base.store)),
        reading={"cluster-mounts": cluster.answer},
        on_kernel_event=(own.on_kernel_event, notes.on_kernel_event),
        on_verdict=(own.on_verdict, notes.on_verdict),
        on_start=(own.start,),  # so a subscriber is notified of all mounts
        loops=(cluster.run, notes.run),
    )
