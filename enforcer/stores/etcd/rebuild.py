# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports and the rebuild in etcd: the rules of ``stores/rebuilding.py`` as transactions.

Both read, write what differs, and read again until nothing differs. So either may be cut short and begun again. They go
past ``SameCluster``, which lets nothing else through, and need no session: a node that distrusts the store renews none.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from enforcer.model.disks import disk_facts
from enforcer.model.lease import UNHEARD, Holder, Lease
from enforcer.node.session import SLACK_S
from enforcer.stores import rebuilding
from enforcer.stores.etcd.boot_counts import narrowed
from enforcer.stores.etcd.connection.api import (
    Etcd,
    KeyValue,
    delete,
    delete_prefix,
    if_modified_at,
    if_unwritten_since,
    put,
)
from enforcer.stores.etcd.connection.client import Json
from enforcer.stores.etcd.epochs import Epoch, read_epoch
from enforcer.stores.etcd.record_copy import RecordCopy
from enforcer.stores.etcd.records import (
    Layout,
    read_holder,
    read_lease,
    read_seen,
    read_value,
    utc_now,
    write_fence,
    write_lease,
    write_seen,
    write_value,
)
from enforcer.stores.etcd.same_cluster import SameCluster
from enforcer.stores.rebuilding import Rebuilt, Report
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, StoreUnavailable

CALL_S = 3.0
BATCH = 50
TRIES = 100  # only other writers make a loop go round again
GAP = 10**9  # tokens between two epochs, for grants that no reporter has seen
BAR_VALUE = json.dumps({"v": 0}).encode()

Step = tuple[Sequence[Json], Json]  # what a write compares, and the write


@dataclass(frozen=True, slots=True)
class _Records:
    """The records of one revision."""

    revision: int
    epoch: Epoch
    leases: Sequence[Lease]
    seen: Mapping[str, KeyValue]  # by node, as are the next
    reports: Mapping[str, KeyValue]
    heard: Mapping[str, Mapping[str, object]]  # the reports for this epoch's stop
    fences: frozenset[str]  # their keys
    written_at: Mapping[str, int]  # the revision of each lease, by its key
    me: Holder  # with the earlier boots that the counts leave proven


class EtcdRebuild:
    """The Rebuilder of one node."""

    def __init__(self, same: SameCluster, layout: Layout, me: Holder, ttl_s: float) -> None:
        self._same, self._layout, self._me, self._ttl_s = same, layout, me, ttl_s
        self._reported: Epoch | None = None
        self._stop_seen = "", 0  # the id of a stop, and the boot clock when this process first saw it

    async def report(self, gather: Callable[[], Awaitable[Report]]) -> bool:
        if self._reported == self._same.seen and self._same.seen.stopped:
            return False
        etcd, read = self._reader()
        now, report = await read(), None
        if not (now.epoch.stopped or self._same.believed):
            return False  # the stop is not written yet, or the store is that of strangers
        for _ in range(TRIES):
            if report is None and self._owes(now):
                report = self._with_tokens(await gather())
            if report is None or not (steps := self._report_steps(now, report)):
                self._reported = now.epoch
                return self._same.resume(now.epoch)
            await self._apply(etcd, now.epoch, steps)
            now = await read()
        raise StoreUnavailable("the lease store changes faster than this node can report")

    def _owes(self, now: _Records) -> bool:
        said = now.heard.get(self._me.node)
        if said is None or (now.epoch.stopped and said.get("boot_id") != self._me.boot_id):
            return True
        return any(rebuilding.is_unheard(lease) and rebuilding.speaks_for(now.me, lease) for lease in now.leases)

    def _with_tokens(self, report: Report) -> Report:
        highest = max(1, self._same.known.epoch + self._same.known.revision)
        uses = (replace(use, token=use.token or highest, since=use.since or utc_now()) for use in report.uses)
        return replace(report, uses=tuple(uses))

    def _report_steps(self, now: _Records, report: Report) -> list[Step]:
        layout, me, stopped = self._layout, now.me, bool(now.epoch.stopped)
        # A fencing of the unheard node was one of this boot, if it still uses anything. Others may have written since.
        fence, unheard = layout.fence(me.node, me.boot_id), layout.fence(me.node, UNHEARD + now.epoch.id)
        fenced = bool(report.uses) and unheard in now.fences
        changes = rebuilding.reported(me, () if fenced else report.uses, now.leases, stopped=stopped)
        steps: list[Step] = (
            [([], put(fence, write_fence("as an unheard node")))] if fenced and fence not in now.fences else []
        )
        steps += [
            (
                [] if stopped else [if_unwritten_since(layout.subtree(lease.resource.lun), now.revision)],
                put(self._key(lease), write_lease(lease, carried=True)),
            )
            for lease in changes.put
        ]
        # Carried out late, a deletion must miss the lease that this node has been granted since.
        steps += [([if_modified_at(key, now.written_at[key])], delete(key)) for key in map(self._key, changes.drop)]
        if stopped:
            steps += filter(None, (self._seen_again(now, node, luns) for node, luns in report.sees.items()))
            for node in sorted({*now.seen, *report.sees} - {me.node, *now.heard}):
                if (bar := layout.bar(node)) not in now.fences:
                    steps.append(([if_modified_at(bar, 0), self._not_heard_since(now, node)], put(bar, BAR_VALUE)))
        if steps or now.heard.get(me.node, {}).get("boot_id") == me.boot_id:
            return steps
        known = self._same.known
        highest = max([known.epoch + known.revision, *(use.token for use in report.uses)])
        said = {"stop": now.epoch.id, "boot_id": me.boot_id, "cluster": known.id, "highest": highest}
        return [([], put(layout.report(me.node), write_value(said))), ([], delete(layout.bar(me.node)))]

    def _not_heard_since(self, now: _Records, node: str) -> Json:
        pair = now.reports.get(node)
        return if_modified_at(self._layout.report(node), pair.mod_revision if pair else 0)

    def _seen_again(self, now: _Records, node: str, luns: frozenset[str]) -> Step | None:
        """Put back the LUNs that the store has forgotten of a node. Otherwise they would count as not shared."""
        key, pair = self._layout.seen(node), now.seen.get(node)
        holder = read_holder(self._layout, self._layout.seens, pair) if pair else Holder(node, "", "")
        entries, policy = read_seen(pair) if pair else (tuple(disk_facts.Published(frozenset()).entries()), "")
        if luns.issubset(entries):
            return None
        unchanged = if_modified_at(key, pair.mod_revision if pair else 0)
        return [unchanged], put(key, write_seen(holder, luns.union(entries), policy))

    async def rebuild(self, *, force: bool) -> Rebuilt:
        etcd, read = self._reader()
        now = await read()
        if not now.epoch.stopped and not force:
            raise EnforcerError(
                "the lease store is not stopped: no node has found that it went back in time",
                hint="if you know that it was restored, repeat with --force",
            )
        if not now.epoch.stopped:
            stop = now.epoch.stop(self._me.node, "an administrator wants it rebuilt")
            await self._apply(etcd, now.epoch, [([], put(self._layout.epoch, stop.value()))])
            now = await read()
        # After this time every node that reaches the store has reported, and no session of the store before is left.
        stop_id, since_ns = self._stop_seen
        await asyncio.sleep(self._ttl_s + SLACK_S - (boot_ns() - since_ns) / 1e9)
        for _ in range(TRIES):
            now = await read()
            if now.epoch.id != stop_id:
                raise EnforcerError("the lease store was restored or stopped again meanwhile", hint="try again")
            if not now.epoch.stopped:
                leases = [lease.holder.node for lease in now.leases]
                stranded = tuple(lease for lease in now.leases if lease.holder.boot_id.startswith(UNHEARD))
                return Rebuilt(now.epoch.base, {node: leases.count(node) for node in sorted(now.heard)}, stranded)
            await self._apply(etcd, now.epoch, await asyncio.to_thread(self._rebuild_steps, now))
        raise StoreUnavailable("the lease store changes faster than it can be rebuilt", hint="try again")

    def _rebuild_steps(self, now: _Records) -> list[Step]:
        layout = self._layout
        highest = [told for said in now.heard.values() if isinstance(told := said.get("highest"), int)]
        base = max(max([now.epoch.base + now.revision, *highest]) + GAP, time.time_ns() // 10**6)
        sees = {
            read_holder(layout, layout.seens, pair): disk_facts.read(read_seen(pair)[0]) for pair in now.seen.values()
        }
        luns = {holder: told.luns | told.former for holder, told in sees.items()}
        changes = rebuilding.rebuilt(now.leases, now.heard, luns, now.epoch.id)

        def unheard_still(lease: Lease) -> list[Json]:
            return [self._not_heard_since(now, lease.holder.node)]

        since = utc_now()
        steps = [(unheard_still(x), put(self._key(x), write_lease(replace(x, since=since), base))) for x in changes.put]
        steps += [(unheard_still(lease), delete(self._key(lease))) for lease in changes.drop]
        if steps:
            return [*steps]
        clusters = {*now.epoch.clusters, *(str(said.get("cluster")) for said in now.heard.values())}
        begun = Epoch(base, now.epoch.id, clusters=tuple(sorted(clusters)))
        kinds = layout.resources, layout.seens, layout.reports
        unchanged = [if_unwritten_since(kind, now.revision) for kind in kinds]
        return [([], delete_prefix(layout.cleans)), (unchanged, put(layout.epoch, begun.value()))]

    def _key(self, lease: Lease) -> str:
        return self._layout.resource(lease.resource, lease.holder.node)

    async def _apply(self, etcd: Etcd, epoch: Epoch, steps: Sequence[Step]) -> None:
        """Write in this order, until something has changed."""
        for at in range(0, len(steps), BATCH):
            compares = [if_modified_at(self._layout.epoch, epoch.revision)]
            compares += [compare for each, _ in steps[at : at + BATCH] for compare in each]
            if not (await etcd.write(compares, [op for _, op in steps[at : at + BATCH]], budget_s=CALL_S)).succeeded:
                return

    def _reader(self) -> tuple[Etcd, Callable[[], Awaitable[_Records]]]:
        """A client without a past, and its way to read."""
        layout, etcd = self._layout, Etcd(self._same.inner)
        kinds = layout.epoch, layout.resources, layout.seens, layout.reports, layout.fences, layout.counts
        copy = RecordCopy(etcd, layout, kinds)

        async def read() -> _Records:
            records = await copy.read(budget_s=CALL_S)
            epoch = read_epoch(records.below[layout.epoch])
            if epoch.stopped and self._stop_seen[0] != epoch.id:
                self._stop_seen = epoch.id, boot_ns()
            seen, reports = (
                {layout.parts(pair.key, kind, 1)[0]: pair for pair in records.below[kind]}
                for kind in (layout.seens, layout.reports)
            )
            said = {node: read_value(pair) for node, pair in reports.items()}
            return _Records(
                records.revision,
                epoch,
                [read_lease(layout, pair).lease for pair in records.below[layout.resources]],
                seen,
                reports,
                {node: each for node, each in said.items() if each.get("stop") == epoch.id},
                frozenset(pair.key for pair in records.below[layout.fences]),
                {pair.key: pair.mod_revision for pair in records.below[layout.resources]},
                narrowed(layout, self._me, records.below[layout.counts]),
            )

        return etcd, read
