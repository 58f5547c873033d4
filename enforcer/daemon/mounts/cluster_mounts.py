# SPDX-License-Identifier: GPL-2.0-or-later
"""What every node has mounted from guarded devices: this node's is told to the others, and theirs to who asks here.

Nodes tell it on the mount board of the lease store. Of one that does not, or if the store has no such board, the leases
tell something: what each was taken for, and by which program. No verdict waits for any of this.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.config.backends import make_mount_board
from enforcer.daemon.control.server import Answer
from enforcer.daemon.leases.store_state import StoreState
from enforcer.daemon.mounts.mounts import Mounts
from enforcer.model.disks.resource import UseKind
from enforcer.model.lease import HeldLease, Holder, Lease, NodeRecord
from enforcer.model.mounted import NOBODY, GuardedMount, MountedBy
from enforcer.stores.interface import LeaseStore, look
from enforcer.stores.mount_board import NodeMounts
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
EVERY_S = 3.0  # at most one write in each such period
LAST_S = 2.0  # for the last word of a daemon that ends


class ClusterMounts:
    """``own``: what is mounted on this node."""

    def __init__(self, me: Holder, store: LeaseStore, own: Mounts, state: StoreState) -> None:
        self.own = own
        self._me, self._store, self._state = me, store, state
        self._board = make_mount_board(store)
        self._told: tuple[GuardedMount, ...] | None = None  # None: perhaps nothing of it is there

    async def run(self) -> None:
        """For ever: find out what is mounted here, and tell the others."""
        async with asyncio.TaskGroup() as both:
            both.create_task(self.own.run())
            try:
                while True:
                    await self.tell()
                    await tick(EVERY_S)
            finally:  # after a planned end, the others do not see mounts that were over before
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LAST_S):
                        await self.tell()

    async def tell(self) -> None:
        """Write what has changed. Raises nothing: what could not be told is told next time."""
        if self._board is None or self._state.trouble:
            self._told = None  # a store that comes back may have lost something
            return
        now = tuple(self.own.now())
        if now == self._told:
            return
        try:
            if self._told is None:
                self._board.doubt()
            await self._board.post({mount.id: mount for mount in now})
            self._told = now
        except EnforcerError as error:
            log.info("cannot report this node's mounts to the other nodes: %s", error)
            self._told = None

    async def answer(self, _request: Mapping[str, object]) -> Answer:
        """The verb ``cluster-mounts``. If the store is silent, only what is mounted here."""
        mine = NodeMounts(self._me.boot_id, tuple(self.own.now()))
        try:
            now = await look(self._store)
            leases, records = await now.leases(), await now.nodes()
            told = dict(await self._board.read()) if self._board is not None else {}
            trouble = ""
        except EnforcerError as error:
            leases, records, told, trouble = (), (), {}, str(error)
        nodes = {record.holder.node: record for record in sorted(records, key=lambda record: record.live)}
        nodes[self._me.node] = NodeRecord(self._me, "", (), live=True)
        told[self._me.node] = mine
        return {
            "node": self._me.node,
            "nodes": [self._node(record, told.get(name), leases) for name, record in sorted(nodes.items())],
            "trouble": trouble,
        }

    def _node(self, record: NodeRecord, told: NodeMounts | None, leases: Sequence[HeldLease]) -> Answer:
        holder = record.holder
        itself = told is not None and told.boot_id == holder.boot_id
        mounts = told.mounts if told is not None and itself else _by_leases(holder, leases)
        return {
            "node": holder.node,
            "boot_id": holder.boot_id,
            "live": record.live,
            "told_by": "node" if itself else "leases",
            "older": self._board is not None and not itself,
            "mounts": [mount.facts() for mount in mounts],
        }


def _by_leases(holder: Holder, leases: Sequence[HeldLease]) -> tuple[GuardedMount, ...]:
    ours = (held.lease for held in leases if held.lease.holder.node == holder.node and not held.namesake)
    return tuple(_by_lease(lease) for lease in ours if lease.facts.get("kind") == UseKind.MOUNT)


def _by_lease(lease: Lease) -> GuardedMount:
    facts = {name: for_terminal(fact) for name, fact in lease.facts.items()}
    resource, target, uid = str(lease.resource), facts.get("target", ""), facts.get("uid", "")
    return GuardedMount(
        resource,
        "",
        "",
        (resource,),
        facts.get("fstype", ""),
        "read_only" in facts,
        (target,) if target else (),
        for_terminal(lease.since),
        MountedBy(facts.get("unit", ""), facts.get("comm", ""), int(uid) if uid.isdecimal() else NOBODY),
    )
