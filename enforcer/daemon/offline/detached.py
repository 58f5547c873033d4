# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells the other nodes that this node's gate is detached. Its session may go on, so they would not notice."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.daemon.offline.store_visit import visited
from enforcer.health import peers
from enforcer.linux.files import atomic_file
from enforcer.model import node_state, request_clock
from enforcer.model.disks import disk_facts
from enforcer.model.lease import NodeRecord
from enforcer.model.places import DETACHED
from enforcer.node.identity import holder, node_name
from enforcer.node.machine import Machine
from enforcer.node.session import NO_SESSION
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings, StoreKind, membership
from enforcer.stores.interface import LeaseStore, look
from enforcer.util.errors import EnforcerError, StoreUnavailable

_LIMIT_S = 10.0  # a way out must not hang


def tell_peers(settings: Settings) -> str:
    """Return a sentence for the administrator, or "". The caller holds the daemon's lock."""
    try:
        return _publish(settings)
    except (EnforcerError, OSError) as error:
        why = str(error) or "the store did not answer"
    if _keeper_runs(settings):
        return f"the other nodes were not notified ({why}); enforcer-keeper tells them as soon as the store answers"
    if not _may_stay_live(_in_force(settings)):
        return ""  # the session ends by itself, and the others then call this node silent
    return f"the other nodes were not notified ({why}), and may count on this gate; try again: enforcerd --detach"


def _in_force(settings: Settings) -> Settings:
    return settings if settings.file else membership.in_force(settings)  # defaults stand in for a file with a mistake


def _publish(settings: Settings) -> str:
    """Return the sentence that names the exposed disks, and keep it for ``status``. Raises EnforcerError, OSError."""
    settings, run_dir = _in_force(settings), Path(settings.paths.run_dir)
    if settings.store.kind is StoreKind.SQLITE or not (run_dir / "session-id").exists():
        return ""  # sqlite has no peers, and without that file nothing was published in this boot
    said = asyncio.run(tell(settings))
    with contextlib.suppress(OSError):
        atomic_file.write(run_dir / DETACHED, f"{said}\n", mode=0o644)
    return said


async def tell(settings: Settings, root: Path = Path("/"), *, removed: bool = False) -> str:
    """Change the state that this boot has published. Raises EnforcerError, OSError."""
    paths = settings.paths
    me = Machine(holder(node_name(settings.node.name), Path(paths.run_dir)), Path(paths.state_dir), root).holder
    async with asyncio.timeout(_LIMIT_S):
        with request_clock.running(_LIMIT_S):  # one slow answer may take all the time
            async with visited(settings, me) as store:
                records = await (await look(store)).nodes() if store else ()
                is_live = any(record.live for record in records if record.holder.node == me.node)
                if not is_live and (removed or (store and _may_stay_live(settings))):
                    raise StoreUnavailable(NO_SESSION)  # its old state would count again with the next session
                return await _change_state(store, me.node, records, removed=removed) if store else ""


def _may_stay_live(settings: Settings) -> bool:
    """sanlock and an external program decide that by themselves. Any other session needs the keeper."""
    by_itself = settings.store.kind in (StoreKind.SANLOCK, StoreKind.EXTERNAL)
    return by_itself or _keeper_runs(settings)


def _keeper_runs(settings: Settings) -> bool:
    return is_locked(Path(settings.paths.run_dir) / "keeper.lock")


async def _change_state(store: LeaseStore, node: str, records: Sequence[NodeRecord], *, removed: bool) -> str:
    nodes = peers.peers_of(records)
    me = next((each for each in nodes if each.node == node), None)
    if me is None or me.state is None or me.luns is None:
        return ""  # the others know nothing of its gate
    state = replace(me.state, gate=node_state.Gate.OFF, findings=(), obstacles=(), removed=removed)
    if me.live:
        entries = next(each.luns for each in records if each.holder.node == node and each.live)
        kept = {entry for entry in entries if not entry.startswith(disk_facts.STATE)}
        await store.publish(frozenset({*kept, disk_facts.STATE + node_state.write(state, me.luns)}), me.policy_digest)
    found = peers.around(replace(me, state=state), (each for each in nodes if each is not me))
    return next((each.message for each in found if each.code == "unguarded-here"), "")
