# SPDX-License-Identifier: GPL-2.0-or-later
"""Marks this node as leaving in its record in the store.

Its LUNs stay listed, so that they still count as shared, and the nodes that stay grant nothing new on them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from shlex import quote

from enforcer.daemon.offline.temporary_store import open_temporarily
from enforcer.model import request_clock
from enforcer.model.disks.disk_facts import LEFT, MOVED, STATE
from enforcer.model.lease import Holder
from enforcer.node.identity import holder
from enforcer.node.machine import Machine
from enforcer.settings import Settings, StoreKind
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.connection.api import Etcd, get, if_modified_at, put
from enforcer.stores.etcd.records import KeyLayout, read_holder, read_seen, write_seen
from enforcer.util.errors import EnforcerError, StoreUnavailable

_TIMEOUT_S = 10.0


async def notify_old_cluster(before: Settings, root: Path = Path("/"), *, leaves: bool = True) -> str:
    """Set or remove the mark, and return a note for the administrator, or "".

    Keeper and daemon must not run.
    """
    run_dir, change = Path(before.paths.run_dir), before.change
    if change is None or change.remembered is None or before.store.kind is StoreKind.SQLITE:
        return ""
    if before.store.kind is StoreKind.KUBERNETES:
        return "Nodes that stay with Kubernetes can still lease this node's disks."
    name = before.node.name or os.uname().nodename
    try:
        if change.obstacle or not (run_dir / "session-id").exists():  # the record may be that of a clone's original
            raise StoreUnavailable("this node has not been there since it booted")
        me = Machine(holder(name, run_dir), Path(before.paths.state_dir), root).holder
        async with asyncio.timeout(_TIMEOUT_S):
            with request_clock.running(_TIMEOUT_S):
                if before.store.kind is StoreKind.ETCD:
                    await change_in_etcd(before, me.node, lambda _, entries: _marked(entries, leaves))
                else:
                    await _publish_mark(before, me, leaves)
    except (EnforcerError, OSError) as error:
        return (
            f"The old cluster was not notified: {str(error) or 'its store did not answer'}. Nodes that stay there"
            " can still lease this node's disks: move them too. If this machine was one of them, and has left those"
            f" disks, run on one: enforcer node retire {quote(name)}"
        )
    return ""


async def change_in_etcd(
    before: Settings, node: str, changed: Callable[[Holder, Collection[str]], frozenset[str]]
) -> None:
    """Change the entries of a node's record. It needs no session, because that may have run out."""
    access = EtcdAccess(before.store, node)
    etcd, layout = Etcd(access), KeyLayout(before.store.cluster)
    try:
        while found := (await etcd.read([get(layout.seen(node))], budget_s=_TIMEOUT_S)).ranges[0]:
            (record,) = found
            entries, policy = read_seen(record)
            writer = read_holder(layout, layout.seen_records, record)
            marked = put(record.key, write_seen(writer, changed(writer, entries), policy))
            unchanged = if_modified_at(record.key, record.mod_revision)
            if (await etcd.write([unchanged], [marked], budget_s=_TIMEOUT_S)).succeeded:
                return
    finally:
        await access.close()


async def _publish_mark(before: Settings, me: Holder, leaves: bool) -> None:
    async with open_temporarily(before, me) as store:
        if store is None:
            raise StoreUnavailable("this node is not in its lock space")
        for record in await store.nodes():
            if record.holder.node == me.node and record.luns:
                await store.publish(_marked(record.luns, leaves), record.policy_digest)


def _marked(entries: Iterable[str], leaves: bool) -> frozenset[str]:
    kept = frozenset(entry for entry in entries if not entry.startswith(STATE))
    return kept | {LEFT, MOVED} if leaves else kept - {LEFT, MOVED}
