# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports and the rebuild in Kubernetes: the rules of ``rebuilding.py``, one DiskLease at a time.

Each write judges its DiskLease as it was just read. So both may be cut short and begun again, and need no session.

Volumes are attached on demand, so a node that has not reported may use any LUN, not only those that it had published.
Therefore no rebuild ends before each such node is confirmed to be off. That fact names the boot id ``unheard-STOP``,
because nobody knows in which boot the node is.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

from enforcer.model.lease import UNREPORTED, Holder, Lease
from enforcer.node.session import SLACK_S
from enforcer.stores import rebuilding
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.records import StoreState, oldest_leases
from enforcer.stores.rebuilding import LeaseChanges, RebuildReport, StoreRebuildResult
from enforcer.stores.refusals import fence_command
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, FencingHint

MAX_NAMED = 5
TOKEN_GAP = 10**9  # tokens between two rebuilds, for grants that no reporter has seen


class KubernetesRebuild:
    """One node's part in a rebuild.

    ``on_reported()`` is called when this node's leases have changed.
    """

    def __init__(self, parts: StoreParts, ttl_s: float, on_reported: Callable[[], None]) -> None:
        self._parts, self._ttl_s, self._on_reported = parts, ttl_s, on_reported
        self._stop_seen = "", 0  # the id of a stop, and the boot clock when this process first saw it

    async def _state(self) -> StoreState:
        state = await self._parts.stops.read()
        if state.stopped and self._stop_seen[0] != state.stop:
            self._stop_seen = state.stop, boot_ns()
        return state

    async def report(self, gather: Callable[[], Awaitable[RebuildReport]]) -> bool:
        parts, me = self._parts, self._parts.me
        state, record = await self._state(), await parts.own.read(anew=True)
        if record.report.stop == state.stop and not (state.stopped and record.report.boot_id != me.boot_id):
            return False  # it has reported, or the keeper has not stopped the store yet
        if not state.stop:
            return False
        luns = {
            *record.copies,
            *parts.disk_leases.known,
            *(x.stored.of for x in await parts.disk_leases.read_all(me.node)),
        }
        async with parts.disk_leases.locked(luns):  # a grant that the stop has overtaken ends first
            report = await gather()
        highest = max([1, *(lease.token for lease in (*report.uses, *parts.confirmed.values()))])
        uses = [replace(use, token=use.token or highest, since=use.since or utc_now()) for use in report.uses]
        if await self._is_fenced(in_use=bool(uses)):
            uses = []
        luns |= {use.resource.lun for use in uses}
        async with parts.disk_leases.locked(luns):
            parts.confirmed.clear()
            await parts.own.drop_copies(partial(rebuilding.can_vouch_for, me))
            for lun in luns:
                await parts.disk_leases.change(lun, partial(self._as_reported, lun, uses, state), force_write=True)
            known = parts.disk_leases.known
            await parts.own.write_copies({lun: known[lun].leases for lun in luns if lun in known})
            ours = (x for lun in luns if lun in known for x in known[lun].leases if parts.own.is_mine(x))
            parts.confirmed.update((lease.resource, lease) for lease in ours)
        value = {"stop": state.stop, "boot": me.boot_id, "highest": highest, "knows": sorted(report.sees)}
        await parts.own.change(lambda _: {"report": value})
        self._on_reported()
        return not state.stopped

    async def _is_fenced(self, *, in_use: bool) -> bool:
        """Return True if this boot is fenced, after resolving the facts about the unreported node.

        A fencing of that node was one of this boot, if that still uses anything. Others may have written.
        """
        sessions, me = self._parts.sessions, self._parts.me
        while (session := await sessions.get(me.node)) and any(boot.startswith(UNREPORTED) for boot in session.fenced):
            facts = session.stored.spec["fenced"].items()
            ours = {me.boot_id: next(fact for boot, fact in facts if boot.startswith(UNREPORTED))} if in_use else {}
            await sessions.change(session, fenced=ours | {b: fact for b, fact in facts if not b.startswith(UNREPORTED)})
        return session is not None and me.boot_id in session.fenced

    def _as_reported(self, lun: str, uses: Collection[Lease], state: StoreState, now: Sequence[Lease]) -> list[Lease]:
        here = [use for use in uses if use.resource.lun == lun]
        return _apply_changes(
            now, rebuilding.changes_for_report(self._parts.me, here, oldest_leases(now), stopped=bool(state.stopped))
        )

    async def rebuild(self, *, force: bool) -> StoreRebuildResult:
        parts = self._parts
        if not (await self._state()).stopped:
            if not force:
                raise EnforcerError(
                    "the lease store is not stopped: no node has found that it went back in time",
                    hint="if you know that it was restored, repeat with --force",
                )
            await parts.stops.stop("an administrator wants it rebuilt")
            await self._state()
        stop, since_ns = self._stop_seen
        await parts.sessions.read_all()  # so that those who are off count as gone after the wait
        await asyncio.sleep(self._ttl_s + SLACK_S - (boot_ns() - since_ns) / 1e9)
        while (state := await self._state()).stop == stop and state.stopped:
            await self._finish(state)
        if state.stop != stop:
            raise EnforcerError("the lease store was restored or stopped again meanwhile", hint="try again")
        nodes = [lease.holder.node for disk in await parts.disk_leases.read_all() for lease in disk.leases]
        counts = {node: nodes.count(node) for node in sorted(await self._reporters(stop))}
        return StoreRebuildResult(state.base, counts, ())

    async def _reporters(self, stop: str) -> set[str]:
        return {record.holder.node for record in await self._parts.own.list_records() if record.report.stop == stop}

    async def _finish(self, state: StoreState) -> None:
        """End the stop, unless a node has reported meanwhile.

        Raises EnforcerError if a node has not reported and may run.
        """
        parts, records = self._parts, await self._parts.own.list_records()
        reports = {record.holder.node: record.report for record in records if record.report.stop == state.stop}
        stored = [lease for disk in await parts.disk_leases.read_all() for lease in disk.leases]
        nodes = {session.holder.node for session in await parts.sessions.read_all() if not session.retired}
        nodes.update((record.holder.node for record in records), (lease.holder.node for lease in stored))
        nodes.update(*(report.knows for report in reports.values()))
        if running := [node for node in sorted(nodes - reports.keys()) if not await self._is_off(node, state)]:
            more = f" and {len(running) - MAX_NAMED} more" if running[MAX_NAMED:] else ""
            confirm = "; ".join(
                fence_command(Holder(node, UNREPORTED + state.stop, "")) for node in running[:MAX_NAMED]
            )
            raise EnforcerError(
                f"the lease store stays stopped: no report from {', '.join(running[:MAX_NAMED])}{more}, "
                "and a node without a report may use any volume",
                hint=FencingHint(
                    f"bring each back, or switch it off and run: {confirm}; then repeat this",
                    " and ".join(running[:MAX_NAMED]),
                ),
            )
        on_luns: dict[str, list[Lease]] = {}
        for lease in stored:
            on_luns.setdefault(lease.resource.lun, []).append(lease)
        for lun in (lun for lun, leases in on_luns.items() if _as_rebuilt(reports, leases) != leases):
            async with parts.disk_leases.locked([lun]):
                await parts.disk_leases.change(lun, partial(_as_rebuilt, reports))
        if await self._reporters(state.stop) == reports.keys():
            highest = max([state.base, *(x.highest for x in reports.values()), *(lease.token for lease in stored)])
            await parts.stops.resume(state.stop, max(highest + TOKEN_GAP, time.time_ns() // 10**6))

    async def _is_off(self, node: str, state: StoreState) -> bool:
        """Return True if a node that has not reported is confirmed to be off.

        It also notes in the node's session that its keeper need not stop the store again.
        """
        while (session := await self._parts.sessions.ensure(node)).unheard != state.stop:
            if await self._parts.sessions.change(session, unheard=state.stop):
                break
        return UNREPORTED + state.stop in session.fenced


def _as_rebuilt(reporters: Collection[str], now: Sequence[Lease]) -> list[Lease]:
    """Return the leases after the rebuild. Nodes that have not reported are off, so theirs go."""
    reported = [lease for lease in now if lease.holder.node in reporters]
    return _apply_changes(reported, rebuilding.changes_for_rebuild(reported, reporters, {}, ""))


def _apply_changes(leases: Sequence[Lease], changes: LeaseChanges) -> list[Lease]:
    over = {(lease.resource, lease.holder.node) for lease in (*changes.put, *changes.drop)}
    return [lease for lease in leases if (lease.resource, lease.holder.node) not in over] + changes.put
