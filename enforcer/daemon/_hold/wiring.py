# SPDX-License-Identifier: GPL-2.0-or-later
"""Wires the hold."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from enforcer._next_boot.check import Site
from enforcer.daemon._hold.labels import Labels
from enforcer.daemon._hold.looks import Node
from enforcer.daemon._hold.upkeep import Upkeep
from enforcer.daemon.core import Base, Core
from enforcer.daemon.feature import Feature
from enforcer.model.findings import Finding


@dataclass(frozen=True, kw_only=True)
class Hold(Feature):
    """``look`` brings the list and the findings up to date."""

    look: Callable[[], Awaitable[None]]
    findings: Callable[[], list[Finding]]


def wire(base: Base, core: Core) -> Hold:
    settings, start = base.settings, base.start
    node = Node(start.root, base.run_dir, Site.of(settings), base.volume_maps.whole_groups, settings.store.device)
    labels, notice = Labels(base.disks), base.recorder.notice
    upkeep = Upkeep(node, core.devices, base.policy, labels, core.view, notice, audit_only=start.audit_only)
    return Hold(
        look=upkeep.look,
        findings=lambda: upkeep.found,
        acting={"hold": upkeep.answer, "hold-layers": upkeep.layers},
        on_start=(upkeep.start,),
        on_stop=(upkeep.stop,),
        loops=(upkeep.run, upkeep.watch),
    )
