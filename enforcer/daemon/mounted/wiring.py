# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the list of mounts, and the commands that rules name for them."""

from __future__ import annotations

from enforcer.audit.failures import Failures
from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.daemon.mounted.cluster_mounts import ClusterMounts
from enforcer.daemon.mounted.mount_memory import MountMemory
from enforcer.daemon.mounted.mounts import Mounts
from enforcer.daemon.mounted.rule_commands import RuleCommands


def wire(base: Base, core: Core) -> Feature:
    memory = MountMemory(base.run_dir / "mounts.json", base.me.boot_id)
    commands = RuleCommands(base.me.node, base.policy, base.recorder.notice, Failures(base.run_dir))
    own = Mounts(core.devices, core.tables, base.policy, base.news, memory, base.start.root, changed=commands.hear)
    cluster = ClusterMounts(base.me, base.store, own, base.store_state)
    return Feature(
        reading={"cluster-mounts": cluster.answer},
        on_kernel_event=(own.hear,),
        on_verdict=(own.judged,),
        on_start=(own.begin,),  # so a subscriber is told of all mounts
        loops=(cluster.run,),
    )
