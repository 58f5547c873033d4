# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports and the rebuild in Kubernetes: the rules of ``stores/rebuilding.py``, one DiskLease after the other.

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

from enforcer.model.lease import UNHEARD, Holder, Lease
from enforcer.node.session import SLACK_S
from enforcer.stores import rebuilding
from enforcer.stores.claims import fence_command
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.kubernetes.parts import Parts
from enforcer.stores.kubernetes.records import StoreState, oldest
from enforcer.stores.rebuilding import Changes, Rebuilt, Report
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

MOST_NAMED = 5
GAP = 10**9  # tokens between two rebuilds, for grants that no reporter has seen


class KubernetesRebuild:
    """The Rebuilder of one node. ``reported()`` is called when this node's leases have changed."""

    def __init__(self, parts: Parts, ttl_s: float, reported: Callable[[], None]) -> None:
        self._parts, self._ttl_s, self._reported = parts, ttl_s, reported
        self._stop_seen = "", 0  # the id of a stop, and the boot clock when this process first saw it

    async def _state(self) -> StoreState:
        state = await self._parts.stops.read()
        if state.stopped and self._stop_seen[0] != state.stop:
            self._stop_seen = state.stop, boot_ns()
        return state

    async def report(self, gather: Callable[[], Awaitable[Report]]) -> bool:
        parts, me = self._parts, self._parts.me
        state, record = await self._state(), await parts.own.read(anew=True)
        if record.report.stop == state.stop and not (state.stopped and record.report.boot_id != me.boot_id):
            return False  # it has reported, or the keeper has not stopped the store yet
        if not state.stop:
            return False
        luns = {*record.copies, *parts.disk_leases.known, *(x.stored.of for x in await parts.disk_leases.all(me.node))}
        async with parts.disk_leases.turn(luns):  # a grant that the stop has overtaken ends first
            report = await gather()
        highest = max([1, *(lease.token for lease in (*report.uses, *parts.sure.values()))])
        uses = [replace(use, token=use.token or highest, since=use.since or utc_now()) for use in report.uses]
        if await self._is_fenced(in_use=bool(uses)):
            uses = []
        luns |= {use.resource.lun for use in uses}
        async with parts.disk_leases.turn(luns):
            parts.sure.clear()
            await parts.own.drop(partial(rebuilding.speaks_for, me))
            for lun in luns:
                await parts.disk_leases.change(lun, partial(self._as_reported, lun, uses, state), anew=True)
            known = parts.disk_leases.known
            await parts.own.copy({lun: known[lun].leases for lun in luns if lun in known})
            ours = (x for lun in luns if lun in known for x in known[lun].leases if parts.own.is_mine(x))
            parts.sure.update((lease.resource, lease) for lease in ours)
        said = {"stop": state.stop, "boot": me.boot_id, "highest": highest, "knows": sorted(report.sees)}
        await parts.own.change(lambda _: {"report": said})
        self._reported()
        return not state.stopped

    async def _is_fenced(self, *, in_use: bool) -> bool:
        """A fencing of the unheard node was one of this boot, if that still uses anything. Others may have written."""
        sessions, me = self._parts.sessions, self._parts.me
        while (session := await sessions.get(me.node)) and any(boot.startswith(UNHEARD) for boot in session.fenced):
            facts = session.stored.spec["fenced"].items()
            ours = {me.boot_id: next(fact for boot, fact in facts if boot.startswith(UNHEARD))} if in_use else {}
            await sessions.change(session, fenced=ours | {b: fact for b, fact in facts if not b.startswith(UNHEARD)})
        return session is not None and me.boot_id in session.fenced

    def _as_reported(self, lun: str, uses: Collection[Lease], state: StoreState, now: Sequence[Lease]) -> list[Lease]:
        here = [use for use in uses if use.resource.lun == lun]
        return _changed(now, rebuilding.reported(self._parts.me, here, oldest(now), stopped=bool(state.stopped)))

    async def rebuild(self, *, force: bool) -> Rebuilt:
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
        await parts.sessions.all()  # so that those who are off count as gone after the wait
        await asyncio.sleep(self._ttl_s + SLACK_S - (boot_ns() - since_ns) / 1e9)
        while (state := await self._state()).stop == stop and state.stopped:
            await self._finish(state)
        if state.stop != stop:
            raise EnforcerError("the lease store was restored or stopped again meanwhile", hint="try again")
        nodes = [lease.holder.node for disk in await parts.disk_leases.all() for lease in disk.leases]
        counts = {node: nodes.count(node) for node in sorted(await self._heard(stop))}
        return Rebuilt(state.base, counts, ())

    async def _heard(self, stop: str) -> set[str]:
        return {record.holder.node for record in await self._parts.own.others() if record.report.stop == stop}

    async def _finish(self, state: StoreState) -> None:
        """End the stop, unless a node has reported meanwhile. Raises EnforcerError if one is unheard and may run."""
        parts, records = self._parts, await self._parts.own.others()
        reports = {record.holder.node: record.report for record in records if record.report.stop == state.stop}
        stored = [lease for disk in await parts.disk_leases.all() for lease in disk.leases]
        nodes = {session.holder.node for session in await parts.sessions.all() if not session.retired}
        nodes.update((record.holder.node for record in records), (lease.holder.node for lease in stored))
        nodes.update(*(report.knows for report in reports.values()))
        if running := [node for node in sorted(nodes - reports.keys()) if not await self._is_off(node, state)]:
            more = f" and {len(running) - MOST_NAMED} more" if running[MOST_NAMED:] else ""
            confirm = "; ".join(fence_command(Holder(node, UNHEARD + state.stop, "")) for node in running[:MOST_NAMED])
            raise EnforcerError(
                f"the lease store stays stopped: no report from {', '.join(running[:MOST_NAMED])}{more}, "
                "and a node without a report may use any volume",
                hint=f"bring each back, or switch it off and run: {confirm}; then repeat this",
            )
        on_luns: dict[str, list[Lease]] = {}
        for lease in stored:
            on_luns.setdefault(lease.resource.lun, []).append(lease)
        for lun in (lun for lun, leases in on_luns.items() if _as_rebuilt(reports, leases) != leases):
            async with parts.disk_leases.turn([lun]):
                await parts.disk_leases.change(lun, partial(_as_rebuilt, reports))
        if await self._heard(state.stop) == reports.keys():
            highest = max([state.base, *(x.highest for x in reports.values()), *(lease.token for lease in stored)])
            await parts.stops.resume(state.stop, max(highest + GAP, time.time_ns() // 10**6))

    async def _is_off(self, node: str, state: StoreState) -> bool:
        """Note in the session of an unheard node that its keeper need not stop the store again."""
        while (session := await self._parts.sessions.ensure(node)).unheard != state.stop:
            if await self._parts.sessions.change(session, unheard=state.stop):
                break
        return UNHEARD + state.stop in session.fenced


def _as_rebuilt(heard: Collection[str], now: Sequence[Lease]) -> list[Lease]:
    """The nodes that have not reported are off, so their leases go."""
    reported = [lease for lease in now if lease.holder.node in heard]
    return _changed(reported, rebuilding.rebuilt(reported, heard, {}, ""))


def _changed(leases: Sequence[Lease], changes: Changes) -> list[Lease]:
    over = {(lease.resource, lease.holder.node) for lease in (*changes.put, *changes.drop)}
    return [lease for lease in leases if (lease.resource, lease.holder.node) not in over] + changes.put
