# SPDX-License-Identifier: GPL-2.0-or-later
"""Notify the other nodes that this node's gate is detached.

Its session may go on, so they would not notice.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.daemon.offline.temporary_store import open_temporarily
from enforcer.health import peers
from enforcer.linux.files import atomic_file
from enforcer.model import node_state, request_clock
from enforcer.model.default_paths import DETACHED
from enforcer.model.disks import disk_facts
from enforcer.model.lease import NodeRecord
from enforcer.node.identity import holder, node_name
from enforcer.node.machine import Machine
from enforcer.node.session import NO_SESSION
from enforcer.node.single_instance import is_locked
from enforcer.settings import Settings, StoreKind, membership
from enforcer.stores.interface import LeaseStore, read_snapshot
from enforcer.util.errors import EnforcerError, StoreUnavailable

_LIMIT_S = 10.0  # a way out must not hang


def notify_peers(settings: Settings) -> str:
    """Notify the other nodes, and return a message for the administrator, or "".

    The caller holds the daemon's lock.
    """
    try:
        return _publish(settings)
    except (EnforcerError, OSError) as error:
        reason = str(error) or "the store did not answer"
    if _is_keeper_running(settings):
        return f"the other nodes were not notified ({reason}); enforcer-keeper tells them as soon as the store answers"
    if not _may_stay_live(_effective_settings(settings)):
        return ""  # the session ends by itself, and the others then call this node silent
    return f"the other nodes were not notified ({reason}), and may count on this gate; try again: enforcerd --detach"


def _effective_settings(settings: Settings) -> Settings:
    # Defaults stand in for a file with a mistake.
    return settings if settings.file else membership.apply_membership(settings)


def _publish(settings: Settings) -> str:
    """Publish the detach, and return the message that names the exposed disks.

    The message is kept for ``status``. Raises EnforcerError, OSError.
    """
    settings, run_dir = _effective_settings(settings), Path(settings.paths.run_dir)
    if settings.store.kind is StoreKind.SQLITE or not (run_dir / "session-id").exists():
        return ""  # sqlite has no peers, and without that file nothing was published in this boot
    message = asyncio.run(publish_gate_off(settings))
    with contextlib.suppress(OSError):
        atomic_file.write(run_dir / DETACHED, f"{message}\n", mode=0o644)
    return message


async def publish_gate_off(settings: Settings, root: Path = Path("/"), *, removed: bool = False) -> str:
    """Mark the gate as off in the state that this boot has published. Raises EnforcerError, OSError."""
    paths = settings.paths
    me = Machine(holder(node_name(settings.node.name), Path(paths.run_dir)), Path(paths.state_dir), root).holder
    async with asyncio.timeout(_LIMIT_S):
        with request_clock.running(_LIMIT_S):  # one slow answer may take all the time
            async with open_temporarily(settings, me) as store:
                records = await (await read_snapshot(store)).nodes() if store else ()
                is_live = any(record.live for record in records if record.holder.node == me.node)
                if not is_live and (removed or (store and _may_stay_live(settings))):
                    raise StoreUnavailable(NO_SESSION)  # its old state would count again with the next session
                return await _change_state(store, me.node, records, removed=removed) if store else ""


def _may_stay_live(settings: Settings) -> bool:
    """Return True if this node's session may go on without the daemon.

    sanlock and an external program decide that by themselves. Any other session needs the keeper.
    """
    by_itself = settings.store.kind in (StoreKind.SANLOCK, StoreKind.EXTERNAL)
    return by_itself or _is_keeper_running(settings)


def _is_keeper_running(settings: Settings) -> bool:
    return is_locked(Path(settings.paths.run_dir) / "keeper.lock")


async def _change_state(store: LeaseStore, node: str, records: Sequence[NodeRecord], *, removed: bool) -> str:
    nodes = peers.peers_from_records(records)
    me = next((each for each in nodes if each.node == node), None)
    if me is None or me.state is None or me.luns is None:
        return ""  # the others know nothing of its gate
    state = replace(me.state, gate=node_state.GateState.OFF, findings=(), obstacles=(), removed=removed)
    if me.live:
        entries = next(each.luns for each in records if each.holder.node == node and each.live)
        kept = {entry for entry in entries if not entry.startswith(disk_facts.STATE)}
        await store.publish(frozenset({*kept, disk_facts.STATE + node_state.write(state, me.luns)}), me.policy_digest)
    found = peers.findings_for_node(replace(me, state=state), (each for each in nodes if each is not me))
    return next((each.message for each in found if each.code == "unguarded-here"), "")
