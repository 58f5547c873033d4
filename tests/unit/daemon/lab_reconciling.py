# SPDX-License-Identifier: GPL-2.0-or-later
"""The reconciler of a node without a kernel, with everything that it works with."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lab_node import ME, Node

from enforcer.cluster.view import ClusterView, NoCluster
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.reconcile.covered_uses import CoveredUses
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.node.session import SessionFacts
from enforcer.policy.rules import Defaults, Policy
from enforcer.stores.conflict_board import ConflictBoard, LocalConflictBoard


@dataclass
class Round:
    """A daemon whose rounds the test counts."""

    node: Node
    cache: Path
    board: ConflictBoard = field(default_factory=LocalConflictBoard)
    view: ClusterView = field(default_factory=NoCluster)
    notices: list[tuple[str, str]] = field(default_factory=list)
    facts: dict[str, object] = field(default_factory=dict)  # of the last notice of each kind
    session: SessionFacts | None = None
    started: bool = False

    def start(self) -> None:
        """A daemon that begins, perhaps after another."""
        node, self.started = self.node, True
        node.build()
        self.state = StoreHealth()
        self.uncounted = UncountedUses(node.devices, node.leases.uses, node.disks)
        self.conflicts = ConflictTracker(self.board, node.devices.entries, ME, self.notice, in_handovers=dict)
        consent = ManagerStage(self.view, node.leases, lvm_programs=())
        (node.sysfs / "proc").mkdir(exist_ok=True)
        (node.sysfs / "proc/diskstats").touch()
        writers = UnleasedWriters(node.devices, self.uncounted, node.disks)
        node.tell = writers.on_leases_changed
        parts = node.round_parts()
        pools, self.report = parts.older_pools(self.state, self.notice), parts.health_report()
        covered = CoveredUses(node.devices, node.leases, consent, self.conflicts, self.notice, pools, writers)
        neighbours = parts.neighbours(
            lambda: self.session, self.cache, self.report, uncovered=lambda: covered.uncovered
        )
        self.reconciler = Reconciler(
            node.devices,
            node.leases,
            neighbours,
            self.uncounted,
            covered,
            self.state,
            on_store_read=(),
            on_leases=(),
            report=parts.store_rebuild().report,
            pause=asyncio.sleep,
        )

    def notice(self, kind: str, sentence: str, facts: object = None) -> None:
        self.notices.append((kind, sentence))
        self.facts[kind] = facts

    async def go(self, times: int = 1) -> None:
        """So many rounds, of a daemon that starts now if none has started."""
        if not self.started:
            self.start()
        for _ in range(times):
            await self.reconciler.run_once()

    def guard(self, *rules: Any, **defaults: Any) -> None:
        """A reload."""
        self.node.policy = Policy(rules=rules, defaults=Defaults(**defaults), generation=8)
        self.node.devices.scanner.scan_all_blocking()
        self.uncounted.request_scan()
