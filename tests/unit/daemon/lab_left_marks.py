# SPDX-License-Identifier: GPL-2.0-or-later
"""A node whose second LUN has a mark, and the records of its peers."""

from __future__ import annotations

import time
from dataclasses import replace
from types import SimpleNamespace

from lab_marks import PV
from lab_node import OTHER, SECOND, A, B
from lab_waiting import LONG_S

from enforcer.daemon.checks import marks
from enforcer.daemon.checks.mark_exemptions import ORDINARY_CALLER, MarkCaller
from enforcer.daemon.checks.veto_verb import VetoVerb
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.model import manager_names, node_state, request_clock
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import DevNum
from enforcer.model.disks.volumes import METADATA, child_resource
from enforcer.model.lease import NodeRecord
from enforcer.model.node_state import GuardLevel, LunGuard, NodeState
from tools.rig.disks import Does

ID, HOST = "ha1", "db2.example.org"  # the system ID in PV
ENFORCES = LunGuard(GuardLevel.ENFORCE)


def peer(
    holder=OTHER, *, live=True, guard=ENFORCES, luns=(A.lun, B.lun), unleased=(), names=(HOST, ID), called="", **state
):
    """Make the record of a node, as its daemon would publish it."""
    state = NodeState(**{"boot_id": holder.boot_id, "guards": dict.fromkeys(luns, guard), **state})
    told = PublishedFacts(frozenset(luns), host=names[0], system_id=names[1])
    told = replace(told, manager_name=called and manager_names.entry(holder.boot_id, called))
    told = told if unleased is None else replace(told, unleased=frozenset(unleased))
    told = replace(told, state=node_state.write(state, luns) if guard else "")
    return NodeRecord(holder, "digest", tuple(told.entries()), live)


class Site:
    """The second LUN has ``content(now_s)``. A look at its marks takes a second, and so does a read of its leases."""

    def __init__(self, node, monkeypatch):
        self.node, self.store = node, node.store
        self.now_s = 0
        self.content = lambda _: PV
        self.notices = []
        self.store.seen = (peer(),)
        self.store.during = self._call
        node.disks.first[Does.MARKS, SECOND] = self._look
        monkeypatch.setattr(marks, "time", SimpleNamespace(time=time.time, monotonic=lambda: self.now_s))
        monkeypatch.setattr(marks, "WATCH_S", 0.001)
        monkeypatch.setattr(marks, "_RELEASE_POLL_S", 0.001)

    def _look(self):
        self.now_s += 1
        self.node.disks.write(SECOND, 0, self.content(self.now_s))

    async def _call(self, call):
        self.now_s += call == "leases"

    async def asks(self, device=SECOND, asker=ORDINARY_CALLER, deadline_s=200):
        device = self.node.there[device] if isinstance(device, DevNum) else device
        with request_clock.running(deadline_s):
            outcome = await self.node.leases.acquire(device, 1, {}, budget_s=LONG_S, want=LeaseTerms(asker=asker))
        self.node.leases.acquirer.end_permit(1)
        await self.node.leases.releaser.release_unused()
        return outcome

    async def lvm_asks(self, **more):
        """LVM needs only the lease of the metadata, which no lease of a volume is in the way of."""
        return await self.asks(replace(self.node.there[SECOND], resources=(child_resource(B, METADATA),)), **more)

    async def qemu_asks(self, dev=SECOND, **more):
        return await self.asks(dev, MarkCaller(guest_disk=self.node.there[dev]), **more)

    async def clear(self, resource=B):
        verb = VetoVerb(
            self.node.leases.mark_checker.clean_releases,
            lambda *said: self.notices.append(said),
            self.node.leases.mark_checker,
        )
        return await verb.clear({"resources": [str(resource)]})
