# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps a node in its lease store while another node holds one of its LUNs there."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Container, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from enforcer.daemon.offline.temporary_store import open_temporarily
from enforcer.install.leaving import notify_old_cluster
from enforcer.install.removal import enforced_luns
from enforcer.model import request_clock, store_moves
from enforcer.model.disks import disk_facts
from enforcer.model.findings import format_names
from enforcer.model.lease import TAKEN_OVER, Holder, Lease, NodeRecord
from enforcer.model.reservations.roster import Boot, boot_of
from enforcer.node.identity import boot_id, holder, node_name
from enforcer.node.machine import Machine
from enforcer.settings import Settings, StoreKind, membership
from enforcer.settings.sections import CONFIRM
from enforcer.storage import mounts
from enforcer.storage.identity.all_devices import all_devices
from enforcer.storage.timed_calls import TimedCalls
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.interface import read_snapshot
from enforcer.stores.refusals import fence_command
from enforcer.stores.sanlock import records
from enforcer.stores.sanlock.area import RecordArea
from enforcer.util.errors import EnforcerError
from enforcer.util.manual import manual_page

_TIMEOUT_S = 10.0
_FORCE = f"or, if no moved node can use these disks, write the new [store], and run {CONFIRM} --force"


class _OldStoreUses(NamedTuple):
    held: Sequence[str] = ()  # clauses
    silent: Sequence[Holder] = ()  # among their holders
    may_grant: bool = False  # a node that stays shares a LUN with this one
    systems: Sequence[str] = ()  # clauses; no drain ends such a use, so it refuses nothing
    unreadable: Sequence[str] = ()  # nodes
    answered: bool = True


class _OldStoreContents(NamedTuple):
    leases: Sequence[Lease] = ()
    nodes: Sequence[NodeRecord] = ()
    fenced: Container[Boot] = ()
    proven: Holder | None = None  # this node, if the store knows more of its earlier boots than its disk


class OldStore:
    """The store that this node is about to leave.

    ``before`` are the settings in force. A store that does not answer refuses nothing: it may be gone for good.
    """

    def __init__(self, before: Settings, written: Settings, root: Path = Path("/")) -> None:
        self._before, self._root = before, root
        devices = all_devices(root, before)
        self._luns = {resource.lun for device in devices if not device.system for resource in device.resources}
        old, new = before.store, written.store
        disks = [
            {x.resources for x in devices if x.dev in found and not x.unidentified}
            for found in ({*mounts.device_at(root, os.fsencode(store.device))} for store in (old, new))
        ]
        is_new_path = membership.is_same_store(old, replace(new, device=old.device)) and any(disks[0] & disks[1])
        was_shared = before.change is not None and before.change.remembered and old.kind is not StoreKind.SQLITE
        self._is_leaving = bool(was_shared) and not is_new_path

    async def check(self) -> None:
        """Raise EnforcerError if another node holds a LUN of this one.

        The daemon may run, so an external program is not started a second time.
        """
        if self._is_leaving and self._before.store.kind is not StoreKind.EXTERNAL:
            _refuse_if_held(await self._check_uses())

    async def leave(self, *, force: bool) -> list[str]:
        """Mark this node as moved, and return notes. Keeper and daemon must not run. Raises EnforcerError."""
        if not self._is_leaving:
            return []
        try:
            notify_error = await notify_old_cluster(self._before, self._root)
            found = await self._check_uses()
            if found.may_grant and not (found.held or notify_error or force):
                await asyncio.sleep(store_moves.VIEW_VALID_S * 4 / 3)  # so long, a grant may miss the mark
                found = await self._check_uses()
            if not force:
                _refuse_if_held(found)
                if not (found.answered or notify_error):  # it has just taken the mark, so it is not gone
                    raise EnforcerError("the old store did not say who holds these disks", hint=f"try again; {_FORCE}")
        except BaseException:
            await self.stay()
            raise
        notes = [notify_error] if notify_error else []
        if not found.answered:
            notes.append("The old store did not say whether another node holds this node's disks.")
        if unknown := [*found.held, *found.systems]:
            notes.append(
                f"The new store does not know that {format_names(unknown)}. Keep all moved nodes from those disks."
            )
        return notes

    async def stay(self) -> None:
        """Remove the mark."""
        if self._is_leaving:
            await notify_old_cluster(self._before, self._root, leaves=False)

    async def _check_uses(self) -> _OldStoreUses:
        paths, name = self._before.paths, node_name(self._before.node.name)
        with contextlib.suppress(EnforcerError, OSError):
            has_session = Path(paths.run_dir, "session-id").exists()  # none may be made here
            me = holder(name, Path(paths.run_dir)) if has_session else Holder(name, boot_id(), "")
            me = Machine(me, Path(paths.state_dir), self._root).holder
            async with asyncio.timeout(_TIMEOUT_S):
                with request_clock.running(_TIMEOUT_S):
                    return self._judge(me, await self._read(me))
        return _OldStoreUses(answered=False)

    async def _read(self, me: Holder) -> _OldStoreContents:
        old = self._before.store
        if old.kind is StoreKind.EXTERNAL and (membership.obstacle(self._before) or not me.session):
            return _OldStoreContents()  # its program would take the greeting for this node's return
        async with open_temporarily(replace(self._before, change=None), me) as store:
            if store is not None:
                now = await read_snapshot(store)
                leases = [x.lease for x in await now.leases() if x.liveness not in TAKEN_OVER]
                nodes = await now.nodes()
                boots = [boot_of(x.holder) for x in leases] + [boot_of(x.holder) for x in nodes]
                proven = await store.counts.with_proof(me, boots) if isinstance(store, EtcdStore) else None
                return _OldStoreContents(leases, nodes, await store.fences(), proven)
        stored = TimedCalls(_TIMEOUT_S).call(
            old.device, lambda: records.load(RecordArea(old.device, old.cluster, timed_access=nullcontext).read().body)
        )
        return _OldStoreContents(stored.leases, (), stored.fenced)

    def _judge(self, me: Holder, stored: _OldStoreContents) -> _OldStoreUses:
        me = stored.proven or me

        def is_me(other: Holder) -> bool:
            return other.node == me.node and (other.boot_id == me.boot_id or me.follows(other.boot_id))

        luns = self._luns.union(*(disk_facts.read(x.luns).luns for x in stored.nodes if is_me(x.holder)))
        staying = [x for x in stored.nodes if not is_me(x.holder) and disk_facts.LEFT not in x.luns]
        published = [(x.holder, use) for x in staying for use in disk_facts.uses_in(x.luns) if use.resource.lun in luns]
        systems = sorted(f"the system of {user.node} lives on {use.resource}" for user, use in published if use.system)
        uses = [(user, use.resource) for user, use in published if not use.system]
        with contextlib.suppress(EnforcerError, OSError):  # all nodes use a disk such as SBD's
            guarded = {*enforced_luns(self._before, self._root)} if uses else set()
            uses = [(user, resource) for user, resource in uses if resource.lun in guarded]
        held = {
            f"{user.node} holds {resource}": user
            for user, resource in (*uses, *((lease.holder, lease.resource) for lease in stored.leases))
            if resource.lun in luns and not is_me(user) and boot_of(user) not in stored.fenced
        }
        live = {boot_of(x.holder) for x in stored.nodes if x.live}
        silent = [user for user in held.values() if stored.nodes and boot_of(user) not in live]
        may_grant = any(x.live and not luns.isdisjoint(x.luns) for x in staying)
        unreadable = [x.holder.node for x in staying if x.luns_unknown and x.holder.node != me.node]
        return _OldStoreUses(sorted(held), silent, may_grant, systems, unreadable)


def _refuse_if_held(found: _OldStoreUses) -> None:
    if found.held:
        message = f"{format_names(found.held)} in the old store, and the new one would grant that a second time"
        commands = "; ".join(dict.fromkeys(map(fence_command, found.silent)))
        raise EnforcerError(message, hint=commands or f"drain all nodes first ({manual_page('runbook')}); {_FORCE}")
    for node in found.unreadable:
        hint = f"restart enforcerd on {node}; if that node is off: enforcer node retire {quote(node)}; {_FORCE}"
        raise EnforcerError(f"the record of {node} in the old store cannot be read, so it may use any disk", hint=hint)
