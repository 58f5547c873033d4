# SPDX-License-Identifier: GPL-2.0-or-later
"""Publish this node's mounts of guarded devices, and list those of all nodes.

Nodes publish them on the mount board of the lease store. For a node that does not, or if the store has no such board,
the leases show what each was taken for, and by which program. No verdict waits for any of this.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.config.backends import make_mount_board
from enforcer.daemon.control.server import Answer
from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.mounts.mounts import MountTracker
from enforcer.model.disks.resource import UseKind
from enforcer.model.lease import HeldLease, Holder, Lease, NodeRecord
from enforcer.model.mounted import UNKNOWN_UID, GuardedMount, MountedBy
from enforcer.stores.interface import LeaseStore, read_snapshot
from enforcer.stores.mount_board import NodeMounts
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
EVERY_S = 3.0  # at most one write in each such period
FINAL_PUBLISH_S = 2.0  # for the last word of a daemon that ends


class ClusterMounts:
    """The mounts of all nodes. ``own`` tracks those of this node."""

    def __init__(self, me: Holder, store: LeaseStore, own: MountTracker, state: StoreHealth) -> None:
        self.own = own
        self._me, self._store, self._state = me, store, state
        self._board = make_mount_board(store)
        self._published: tuple[GuardedMount, ...] | None = None  # None: perhaps nothing of it is there

    async def run(self) -> None:
        """Track this node's mounts, and publish them periodically."""
        async with asyncio.TaskGroup() as both:
            both.create_task(self.own.run())
            try:
                while True:
                    await self.publish()
                    await tick(EVERY_S)
            finally:  # after a planned end, the others do not see mounts that were over before
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(FINAL_PUBLISH_S):
                        await self.publish()

    async def publish(self) -> None:
        """Publish the mounts if they have changed. Raises nothing: after a failure, the next call retries."""
        if self._board is None or self._state.error:
            self._published = None  # a store that comes back may have lost something
            return
        now = tuple(self.own.current())
        if now == self._published:
            return
        try:
            if self._published is None:
                self._board.mark_uncertain()
            await self._board.publish_mounts({mount.id: mount for mount in now})
            self._published = now
        except EnforcerError as error:
            log.info("cannot report this node's mounts to the other nodes: %s", error)
            self._published = None

    async def answer(self, _request: Mapping[str, object]) -> Answer:
        """Answer the verb ``cluster-mounts``. If the store does not answer, list only this node's."""
        mine = NodeMounts(self._me.boot_id, tuple(self.own.current()))
        try:
            now = await read_snapshot(self._store)
            leases, records = await now.leases(), await now.nodes()
            published = dict(await self._board.read_mounts()) if self._board is not None else {}
            problem = ""
        except EnforcerError as error:
            leases, records, published, problem = (), (), {}, str(error)
        nodes = {record.holder.node: record for record in sorted(records, key=lambda record: record.live)}
        nodes[self._me.node] = NodeRecord(self._me, "", (), live=True)
        published[self._me.node] = mine
        return {
            "node": self._me.node,
            "nodes": [
                self._describe_node(record, published.get(name), leases) for name, record in sorted(nodes.items())
            ],
            "trouble": problem,
        }

    def _describe_node(self, record: NodeRecord, published: NodeMounts | None, leases: Sequence[HeldLease]) -> Answer:
        holder = record.holder
        itself = published is not None and published.boot_id == holder.boot_id
        mounts = published.mounts if published is not None and itself else _mounts_from_leases(holder, leases)
        return {
            "node": holder.node,
            "boot_id": holder.boot_id,
            "live": record.live,
            "told_by": "node" if itself else "leases",
            "older": self._board is not None and not itself,
            "mounts": [mount.as_json() for mount in mounts],
        }


def _mounts_from_leases(holder: Holder, leases: Sequence[HeldLease]) -> tuple[GuardedMount, ...]:
    ours = (held.lease for held in leases if held.lease.holder.node == holder.node and not held.namesake)
    return tuple(_mount_from_lease(lease) for lease in ours if lease.facts.get("kind") == UseKind.MOUNT)


def _mount_from_lease(lease: Lease) -> GuardedMount:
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
        MountedBy(facts.get("unit", ""), facts.get("comm", ""), int(uid) if uid.isdecimal() else UNKNOWN_UID),
    )
