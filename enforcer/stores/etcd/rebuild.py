# SPDX-License-Identifier: GPL-2.0-or-later
"""Reports and the rebuild in etcd: the rules of ``rebuilding.py`` as transactions.

Both read, write what differs, and read again until nothing differs. So either may be interrupted and started again.
They bypass ``VerifyingClient``, which lets nothing else through, and need no session: a node that distrusts the store
renews none.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from enforcer.model.disks import disk_facts
from enforcer.model.lease import UNREPORTED, Holder, Lease
from enforcer.node.session import SLACK_S
from enforcer.stores import rebuilding
from enforcer.stores.etcd.boot_counts import drop_unproven_boots
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import (
    Etcd,
    KeyValue,
    delete,
    delete_prefix,
    if_modified_at,
    if_unwritten_since,
    put,
)
from enforcer.stores.etcd.epochs import Epoch, read_epoch
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import (
    KeyLayout,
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
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.rebuilding import RebuildReport, StoreRebuildResult
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, StoreUnavailable

CALL_S = 3.0
BATCH = 50
TRIES = 100  # only other writers make a loop go round again
TOKEN_GAP = 10**9  # tokens between two epochs, for grants that no reporter has seen
BAR_VALUE = json.dumps({"v": 0}).encode()

_WriteStep = tuple[Sequence[Json], Json]  # what a write compares, and the write


@dataclass(frozen=True, slots=True)
class _RebuildState:
    """The records of one revision."""

    revision: int
    epoch: Epoch
    leases: Sequence[Lease]
    seen: Mapping[str, KeyValue]  # by node, as are the next
    reports: Mapping[str, KeyValue]
    current_reports: Mapping[str, Mapping[str, object]]  # the reports for this epoch's stop
    fences: frozenset[str]  # their keys
    written_at: Mapping[str, int]  # the revision of each lease, by its key
    me: Holder  # with the earlier boots that the counts leave proven


class EtcdRebuild:
    """The Rebuilder of one node."""

    def __init__(self, verified: VerifyingClient, layout: KeyLayout, me: Holder, ttl_s: float) -> None:
        self._verified, self._layout, self._me, self._ttl_s = verified, layout, me, ttl_s
        self._reported: Epoch | None = None
        self._stop_seen = "", 0  # the id of a stop, and the boot clock when this process first saw it

    async def report(self, gather: Callable[[], Awaitable[RebuildReport]]) -> bool:
        if self._reported == self._verified.last_epoch and self._verified.last_epoch.stopped:
            return False
        etcd, read = self._make_reader()
        now, report = await read(), None
        if not (now.epoch.stopped or self._verified.trusted):
            return False  # the stop is not written yet, or the store is that of strangers
        for _ in range(TRIES):
            if report is None and self._owes_report(now):
                report = self._with_tokens(await gather())
            if report is None or not (steps := self._report_steps(now, report)):
                self._reported = now.epoch
                return self._verified.resume(now.epoch)
            await self._apply(etcd, now.epoch, steps)
            now = await read()
        raise StoreUnavailable("the lease store changes faster than this node can report")

    def _owes_report(self, now: _RebuildState) -> bool:
        own_report = now.current_reports.get(self._me.node)
        if own_report is None or (now.epoch.stopped and own_report.get("boot_id") != self._me.boot_id):
            return True
        return any(rebuilding.is_unheard(lease) and rebuilding.can_vouch_for(now.me, lease) for lease in now.leases)

    def _with_tokens(self, report: RebuildReport) -> RebuildReport:
        highest = max(1, self._verified.known.epoch + self._verified.known.revision)
        uses = (replace(use, token=use.token or highest, since=use.since or utc_now()) for use in report.uses)
        return replace(report, uses=tuple(uses))

    def _report_steps(self, now: _RebuildState, report: RebuildReport) -> list[_WriteStep]:
        layout, me, stopped = self._layout, now.me, bool(now.epoch.stopped)
        # A fencing of the node before it reported was one of this boot, if it still uses anything.
        # Others may have written since.
        fence, unheard = layout.fence(me.node, me.boot_id), layout.fence(me.node, UNREPORTED + now.epoch.id)
        fenced = bool(report.uses) and unheard in now.fences
        changes = rebuilding.changes_for_report(me, () if fenced else report.uses, now.leases, stopped=stopped)
        steps: list[_WriteStep] = (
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
            steps += filter(None, (self._restore_seen_step(now, node, luns) for node, luns in report.sees.items()))
            for node in sorted({*now.seen, *report.sees} - {me.node, *now.current_reports}):
                if (bar := layout.bar(node)) not in now.fences:
                    steps.append(([if_modified_at(bar, 0), self._if_report_unchanged(now, node)], put(bar, BAR_VALUE)))
        if steps or now.current_reports.get(me.node, {}).get("boot_id") == me.boot_id:
            return steps
        known = self._verified.known
        highest = max([known.epoch + known.revision, *(use.token for use in report.uses)])
        value = {"stop": now.epoch.id, "boot_id": me.boot_id, "cluster": known.id, "highest": highest}
        return [([], put(layout.report(me.node), write_value(value))), ([], delete(layout.bar(me.node)))]

    def _if_report_unchanged(self, now: _RebuildState, node: str) -> Json:
        pair = now.reports.get(node)
        return if_modified_at(self._layout.report(node), pair.mod_revision if pair else 0)

    def _restore_seen_step(self, now: _RebuildState, node: str, luns: frozenset[str]) -> _WriteStep | None:
        """Build the step that restores the LUNs that the store has forgotten of a node.

        Otherwise they would count as not shared.
        """
        key, pair = self._layout.seen(node), now.seen.get(node)
        holder = read_holder(self._layout, self._layout.seen_records, pair) if pair else Holder(node, "", "")
        entries, policy = read_seen(pair) if pair else (tuple(disk_facts.PublishedFacts(frozenset()).entries()), "")
        if luns.issubset(entries):
            return None
        unchanged = if_modified_at(key, pair.mod_revision if pair else 0)
        return [unchanged], put(key, write_seen(holder, luns.union(entries), policy))

    async def rebuild(self, *, force: bool) -> StoreRebuildResult:
        etcd, read = self._make_reader()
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
                stranded = tuple(lease for lease in now.leases if lease.holder.boot_id.startswith(UNREPORTED))
                return StoreRebuildResult(
                    now.epoch.base, {node: leases.count(node) for node in sorted(now.current_reports)}, stranded
                )
            await self._apply(etcd, now.epoch, await asyncio.to_thread(self._rebuild_steps, now))
        raise StoreUnavailable("the lease store changes faster than it can be rebuilt", hint="try again")

    def _rebuild_steps(self, now: _RebuildState) -> list[_WriteStep]:
        layout = self._layout
        highest = [
            reported for report in now.current_reports.values() if isinstance(reported := report.get("highest"), int)
        ]
        base = max(max([now.epoch.base + now.revision, *highest]) + TOKEN_GAP, time.time_ns() // 10**6)
        sees = {
            read_holder(layout, layout.seen_records, pair): disk_facts.read(read_seen(pair)[0])
            for pair in now.seen.values()
        }
        luns = {holder: reported.luns | reported.former for holder, reported in sees.items()}
        changes = rebuilding.changes_for_rebuild(now.leases, now.current_reports, luns, now.epoch.id)

        def unheard_still(lease: Lease) -> list[Json]:
            return [self._if_report_unchanged(now, lease.holder.node)]

        since = utc_now()
        steps = [(unheard_still(x), put(self._key(x), write_lease(replace(x, since=since), base))) for x in changes.put]
        steps += [(unheard_still(lease), delete(self._key(lease))) for lease in changes.drop]
        if steps:
            return [*steps]
        clusters = {*now.epoch.clusters, *(str(report.get("cluster")) for report in now.current_reports.values())}
        begun = Epoch(base, now.epoch.id, clusters=tuple(sorted(clusters)))
        kinds = layout.resources, layout.seen_records, layout.reports
        unchanged = [if_unwritten_since(kind, now.revision) for kind in kinds]
        return [([], delete_prefix(layout.clean_releases)), (unchanged, put(layout.epoch, begun.value()))]

    def _key(self, lease: Lease) -> str:
        return self._layout.resource(lease.resource, lease.holder.node)

    async def _apply(self, etcd: Etcd, epoch: Epoch, steps: Sequence[_WriteStep]) -> None:
        """Write the steps in order, and stop at the first failed compare."""
        for at in range(0, len(steps), BATCH):
            compares = [if_modified_at(self._layout.epoch, epoch.revision)]
            compares += [compare for each, _ in steps[at : at + BATCH] for compare in each]
            if not (await etcd.write(compares, [op for _, op in steps[at : at + BATCH]], budget_s=CALL_S)).succeeded:
                return

    def _make_reader(self) -> tuple[Etcd, Callable[[], Awaitable[_RebuildState]]]:
        """Return a client that knows no history, and a function that reads the records with it."""
        layout, etcd = self._layout, Etcd(self._verified.inner)
        kinds = layout.epoch, layout.resources, layout.seen_records, layout.reports, layout.fences, layout.counts
        copy = RecordCache(etcd, layout, kinds)

        async def read() -> _RebuildState:
            records = await copy.read(budget_s=CALL_S)
            epoch = read_epoch(records.below[layout.epoch])
            if epoch.stopped and self._stop_seen[0] != epoch.id:
                self._stop_seen = epoch.id, boot_ns()
            seen, reports = (
                {layout.split_key(pair.key, kind, 1)[0]: pair for pair in records.below[kind]}
                for kind in (layout.seen_records, layout.reports)
            )
            parsed = {node: read_value(pair) for node, pair in reports.items()}
            return _RebuildState(
                records.revision,
                epoch,
                [read_lease(layout, pair).lease for pair in records.below[layout.resources]],
                seen,
                reports,
                {node: each for node, each in parsed.items() if each.get("stop") == epoch.id},
                frozenset(pair.key for pair in records.below[layout.fences]),
                {pair.key: pair.mod_revision for pair in records.below[layout.resources]},
                drop_unproven_boots(layout, self._me, records.below[layout.counts]),
            )

        return etcd, read
