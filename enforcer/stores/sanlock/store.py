# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store on a shared disk, without a network; sanlock provides liveness and the write lock.

**A step** takes sanlock's lease on the record area, reads all records, judges, writes all of them or nothing, makes
sure that the lease was still its own, and releases it. ``sanlock/area.py`` explains why a step that comes late can harm
nobody. Steps of one node come one after the other; one whose disk hangs keeps the lock, so that the next one
gets UNKNOWN in its time. Its write may still be carried out: then records of ours are there that no caller knows of,
and they are never simply kept but rewritten, under a new token. Changes of different LUNs that wait for the lock
share a step (``changes.py``).

**The token** of a set is the ``lver`` of the lease under which it was written, above a number that the area got when it
was made (the time, so that tokens go on growing if it is recreated). The highest ever seen is on this node's own disk
as well: an area that was set back, by a snapshot of the LUN, is not trusted.

**Reading** takes no lease: nobody held it before and after, under the same ``lver``, so nobody wrote in between.

**Liveness** is sanlock's. A node is gone if its host id has left the lock space, or was not renewed until its watchdog
must have fired (DEAD). Whether it did, nobody here can know, so no lease promises a time: gone is stranded, and a
takeover needs a fencing fact or the same machine in a later boot. The store never leaves the lock space, because what
was mounted stays mounted when enforcerd ends. ``install/lock_space.py`` leaves it at shutdown and at removal.

**A reservation** is the only guarantee. Such a lease is preemptible as soon as its host has stopped renewing
(``standstill.py``). The store never takes it over for that: the daemon evicts the holder, through the roster.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from enforcer.model.clean_release import Release
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, HeldLease, Holder, Lease, LeaseStatus, NodeRecord
from enforcer.model.lease_names import is_name
from enforcer.model.request_clock import wait_s
from enforcer.stores import state_space
from enforcer.stores.confirmed_tokens import ConfirmedTokens
from enforcer.stores.contact import TracksContact
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.exclusion import (
    NodeLiveness,
    check_fence,
    check_released,
    guarantee_for_modes,
    judge,
    matching_releases,
    nearby_records,
    stays_clean,
    touched_clean_releases,
    without,
)
from enforcer.stores.highest_tokens import HighestTokens
from enforcer.stores.interface import HasPaths, KeepsCleanReleases
from enforcer.stores.refusals import make_refusal
from enforcer.stores.retiring import RetiresNodes, check_retire
from enforcer.stores.rosters import HasRosters
from enforcer.stores.sanlock import records as sanlock_records
from enforcer.stores.sanlock import states as node_states
from enforcer.stores.sanlock.area import AreaImage, WrongLeader
from enforcer.stores.sanlock.changes import ChangeFunction, RecordChange, luns_of, with_step_position
from enforcer.stores.sanlock.client import SOCKET, HostState, LockSpace, SanlockDaemon
from enforcer.stores.sanlock.disk import LeaseDisk
from enforcer.stores.sanlock.joining import LockSpaceJoiner
from enforcer.stores.sanlock.lock import FIRST_PAUSE_S, STATUS_HINT, RecordLock, timeout_error
from enforcer.stores.sanlock.paths import MultipathLookup
from enforcer.stores.sanlock.queue import StepPlan, StepQueue
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.stores.sanlock.rosters import SanlockRosters
from enforcer.stores.sanlock.snapshot import SanlockSnapshot, is_gone, with_own_node
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, StoreUnavailable

log = logging.getLogger(__name__)
T = TypeVar("T")

CALL_S = 3.0  # budget of calls that bring none of their own, where no caller waits
HOSTS_S = 0.5  # for the daemon's word on which hosts are dead; without it nobody is, and the request goes on
RELEASE_S = 1.0


class SanlockStore(TracksContact, HasPaths, HasRosters, KeepsCleanReleases, RetiresNodes):
    """The LeaseStore on ``space``; ``socket`` is the daemon's."""

    name = "sanlock"

    def __init__(
        self,
        holder: Holder,
        space: LockSpace,
        state_dir: Path,
        *,
        socket: str = SOCKET,
        guarantee: Callable[[frozenset[ResourceId]], Guarantee],
        root: Path = Path("/"),
        former_names: tuple[str, ...],
    ) -> None:
        """Create the store.

        ``guarantee``: what a lease of these resources, granted now, may promise. Only a reservation counts.

        ``root``: where /sys, /proc and /run are. A fencing under ``former_names`` bars this boot too.
        """
        self.ttl_s: float | None = None  # nobody is taken over by time
        self.gone_after_s = float(space.dead_after_s)
        self.holder = holder
        self._space, self._guarantee, self._former_names = space, guarantee, former_names
        self._daemon = SanlockDaemon(socket)
        self._disk = LeaseDisk(space)
        self._area = self._disk.area
        self._joining = LockSpaceJoiner(self._daemon, space, MultipathLookup(root), self._has_leases)
        self._lock = RecordLock(self._daemon, space, self._disk, self._joining)
        self._tokens = HighestTokens(state_dir / "sanlock-tokens.json", space.name)
        self._known_tokens: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._confirmed = ConfirmedTokens()
        self._last_read = SanlockRecords()
        self._publication: node_states.NodePublication | None = None
        self._queue = StepQueue(self._try_step)
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def join_problem(self) -> str:
        """The reason why this host is not in the lock space; "" if it is."""
        return self._joining.problem

    @property
    def single_path(self) -> str:
        """The path on which sanlock renews, although multipath claims it; else ""."""
        return self._joining.single_path

    @property
    def join_failure(self) -> str:
        """The reason why this node cannot join the lock space, if waiting will not help; else ""."""
        return self._joining.lasting_failure

    def has_steady_contact(self) -> bool:
        """Return True if the disk has been reached without a stall for long enough to judge others."""
        return self._disk.has_steady_contact

    async def open(self) -> None:
        """Check the area, and start to join the lock space.

        Raises BadConfiguration for a host id or a name that another live node has, or an invalid area.

        A disk or a daemon that does not answer yet must not keep enforcerd from starting.
        """
        self._tokens.load()
        try:
            image, stalled = await self._run_with_timeout(lambda end: self._disk.run(self._disk.read), CALL_S)
            joined = await self._daemon.is_joined(self._space, budget_s=CALL_S)
            with_own_node(await self._make_snapshot(image, stalled), self.holder, self._space.host_id, joined=joined)
        except BadConfiguration:
            await self.close()
            raise
        except (StoreUnavailable, LeaseLost) as error:
            log.warning("%s; guarded devices are refused", error)
        self._spawn(self._joining.keep_joined(CALL_S))

    async def open_if_joined(self) -> bool:
        """Open the store for a short command, which must not join the lock space. Raises StoreUnavailable."""
        self._tokens.load()
        return self._daemon.may_run() and await self._daemon.is_joined(self._space, budget_s=CALL_S)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._disk.close()

    def rosters(self) -> SanlockRosters:
        """Return the rosters of the reserved LUNs."""
        return SanlockRosters(self.holder, self._read_snapshot, self._change)

    # -- acquiring and releasing -----------------------------------------------------------------------------------

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(LeaseStatus.UNKNOWN, "nothing was asked for")

        def work(snapshot: SanlockSnapshot) -> tuple[Granted | Denied, SanlockRecords]:
            ruling = judge(claims, self.holder, snapshot.held_near(claims))
            if ruling.blocking:
                return make_refusal(ruling.blocking), snapshot.records
            fresh = ruling.is_fresh(self._known_tokens)
            if token := ruling.reusable_token(self._confirmed.tokens):
                return Granted(token, tuple(ruling.mine[r] for r in ruling.wanted), fresh), snapshot.records
            for lease in ruling.mine.values():  # a write that has failed may still reach the disk
                self._confirmed.mark_uncertain(lease.resource, lease.token)
            promised = self._guarantee_for(claims, ruling.mine.values())
            new = with_step_position(ruling.leases(snapshot.token, utc_now(), promised, facts), snapshot)
            gone = [*(h.lease for h in ruling.taken_over), *ruling.mine.values()]
            kept = without(snapshot.records.leases, gone)
            luns = {r.lun for r in ruling.wanted if not is_name(r.lun)}  # see etcd/grants.py
            last_grants = dict.fromkeys(luns, (self.holder.node, snapshot.token))
            cleans = touched_clean_releases(snapshot.records.clean_releases, new)
            stay = without(snapshot.records.clean_releases, cleans)
            after = replace(
                snapshot.records,
                leases=kept + new,
                last_grants={**snapshot.records.last_grants, **last_grants},
                clean_releases=stay,
            )
            return Granted(snapshot.token, new, fresh, tuple(x for x in cleans if x.resource in ruling.wanted)), after

        async def decide(end: float) -> Granted | Denied:
            change = RecordChange(work, end, luns_of(claims))
            return await self._refuse_without_step(claims, end) or await self._queue.submit(change)

        try:
            answer = await self._run_call(decide, budget_s)
        except EnforcerError as error:
            return Denied(LeaseStatus.UNKNOWN, str(error), remedy=error.hint)
        if isinstance(answer, Granted):
            self._known_tokens.update((lease.resource, answer.token) for lease in answer.leases)
            self._confirmed.confirm(answer.leases)
        return answer

    async def _refuse_without_step(self, claims: frozenset[Claim], end: float) -> Denied | None:
        """Refuse without a step, if the last read suggests a refusal and a new read confirms it.

        A standby may ask every second, for years.
        """
        mine = self._last_read.nodes.get(self.holder.node)
        others = (
            lease for lease in nearby_records(self._last_read.leases, claims) if not self._is_own_boot(lease.holder)
        )
        if self.join_problem or mine is None or mine.holder != self.holder or not any(others):
            return None
        is_joined = await self._daemon.is_joined(self._space, budget_s=end - asyncio.get_running_loop().time())
        snapshot = await self._lockless_snapshot(end) if is_joined else None
        if snapshot is None or (self.holder.node, self.holder.boot_id) in snapshot.records.fenced:
            return None
        blocking = judge(claims, self.holder, snapshot.held_near(claims)).blocking
        return make_refusal(blocking) if blocking else None

    def _guarantee_for(self, claims: frozenset[Claim], mine: Collection[Lease]) -> Guarantee:
        """Return the guarantee of a grant.

        What is in use already never comes to promise more; a reader wrote nothing.
        """
        offered = guarantee_for_modes(claims, self._guarantee(frozenset(claim.resource for claim in claims)))
        before = {lease.guarantee for lease in mine if lease.mode is not Mode.PR}
        return Guarantee.RESERVATION if {offered, *before} == {Guarantee.RESERVATION} else Guarantee.NONE

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self.release_all([Release(resource, token) for resource in resources])

    async def clear_clean_releases(self, resources: Collection[ResourceId]) -> bool:
        """Delete the records of these resources' clean releases. Return False if there was none."""

        def work(snapshot: SanlockSnapshot) -> tuple[bool, SanlockRecords]:
            stay = tuple(record for record in snapshot.records.clean_releases if record.resource not in resources)
            return stay != snapshot.records.clean_releases, replace(snapshot.records, clean_releases=stay)

        return await self._change(work, CALL_S)

    async def release_all(self, releases: Sequence[Release]) -> None:
        """Release these leases in one step, and write the records of their clean releases."""
        for resource, token, _ in releases:
            if self._known_tokens.get(resource) == token:
                del self._known_tokens[resource]
            self._confirmed.mark_uncertain(resource, token)

        def work(snapshot: SanlockSnapshot) -> tuple[set[Release], SanlockRecords]:
            names = {(each.resource.lun, each.resource.path) for each in releases}
            named = (x for x in snapshot.records.leases if (x.resource.lun, x.resource.path) in names)
            ours = {lease.resource: lease for lease in named if self._is_own_boot(lease.holder)}
            mine = matching_releases(ours, releases)
            kept = without(snapshot.records.leases, [ours[each.resource] for each in mine])
            new = tuple(clean for _, _, clean in mine if clean and stays_clean(clean, nearby_records(kept, [clean])))
            return {*releases} - {*mine}, replace(
                snapshot.records, leases=kept, clean_releases=snapshot.records.clean_releases + new
            )

        lost = await self._change(work, CALL_S, frozenset(each.resource.lun for each in releases))
        for resource, token, _ in releases:
            self._confirmed.forget([resource], token)
        check_released(lost)

    # -- reading ---------------------------------------------------------------------------------------------------

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return (await self._read_snapshot(CALL_S)).held(lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return (await self._read_snapshot(CALL_S)).records.last_grants

    async def fences(self) -> Mapping[tuple[str, str], str]:
        snapshot = await self._read_snapshot(CALL_S)
        renewing = {(holder.node, holder.boot_id) for holder in snapshot.liveness.present.values()}
        return {boot: at for boot, (_, at) in snapshot.records.fenced.items() if boot not in renewing}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        snapshot = await self._read_snapshot(CALL_S)
        mine = snapshot.records.nodes.get(self.holder.node)
        if self._publication is not None and mine is not None and mine.holder == self.holder:
            with contextlib.suppress(EnforcerError):  # other nodes take space and release it; each round comes here
                if await self._publish(snapshot):
                    snapshot = await self._read_snapshot(CALL_S)
        return self._nodes(snapshot)

    def _nodes(self, snapshot: SanlockSnapshot) -> tuple[NodeRecord, ...]:
        entries = {entry.holder: entry for entry in snapshot.records.nodes.values()}
        live = frozenset(snapshot.liveness.present.values())
        known = entries.keys() | {
            x.holder for x in snapshot.records.leases if x.holder.node not in snapshot.records.nodes
        }
        return tuple(
            node_states.record_of(entries[h], snapshot, live=h in live)
            if h in entries
            else NodeRecord(h, "", (), h in live)
            for h in sorted(known, key=lambda h: (h.node, h.boot_id, h.session))
        )

    # -- what befalls nodes ----------------------------------------------------------------------------------------

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        self._publication = node_states.NodePublication(policy_digest, *state_space.split_state(luns))
        try:
            await self._publish(await self._read_snapshot(CALL_S))
        except EnforcerError:
            self._publication = None  # the caller tries again
            raise

    async def _publish(self, seen: SanlockSnapshot) -> bool:
        """Take a step if the records lack the last publication, or the states must be dropped.

        False if none was needed.
        """

        def work(snapshot: SanlockSnapshot) -> tuple[None, SanlockRecords]:
            mine = snapshot.records.nodes[self.holder.node]
            mine = self._publication.apply_to(mine, snapshot) if self._publication else mine
            return None, replace(snapshot.records, nodes={**snapshot.records.nodes, self.holder.node: mine})

        stored = seen.records.nodes.get(self.holder.node)
        is_known = stored is not None and (stored.holder, stored.host_id) == (self.holder, self._space.host_id)
        crowded = node_states.must_drop_states(seen.records, seen.used_bytes, seen.max_bytes)
        if is_known and not crowded and work(seen)[1].nodes == seen.records.nodes:
            return False  # as every few seconds
        await self._change(work, CALL_S)
        return True

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        def work(snapshot: SanlockSnapshot) -> tuple[None, SanlockRecords]:
            known = [lease.holder for lease in snapshot.records.leases] + [
                e.holder for e in snapshot.records.nodes.values()
            ]
            known += [Holder(*member.boot, "") for members in snapshot.records.rosters.values() for member in members]
            check_fence(snapshot.liveness, known, self.holder, node, boot_id, force=force)
            fenced = {(node, boot_id): (by[:256], utc_now()), **snapshot.records.fenced}
            nodes = dict(snapshot.records.nodes)
            if force and node in nodes and nodes[node].holder.boot_id == boot_id:
                del nodes[node]  # it is refused everything from now on, and learns of it so
            return None, replace(snapshot.records, fenced=fenced, nodes=nodes)

        await self._change(work, CALL_S)

    async def retire(self, node: str) -> None:
        """Delete the entry and the leases of a node."""

        def work(snapshot: SanlockSnapshot) -> tuple[None, SanlockRecords]:
            over = check_retire(node, self.holder, self._nodes(snapshot), snapshot.held())
            nodes = {name: entry for name, entry in snapshot.records.nodes.items() if name != node}
            return None, replace(
                snapshot.records, nodes=nodes, leases=tuple(x for x in snapshot.records.leases if x not in over)
            )

        await self._change(work, CALL_S)

    async def adopt(self) -> tuple[Lease, ...]:
        def work(snapshot: SanlockSnapshot) -> tuple[tuple[Lease, ...], SanlockRecords]:
            after = tuple(
                replace(x, holder=self.holder) if self._is_own_boot(x.holder) else x for x in snapshot.records.leases
            )
            mine = sorted((x for x in after if x.holder == self.holder), key=lambda lease: lease.resource)
            return tuple(mine), replace(snapshot.records, leases=after)

        # The higher sequence voids a write of the daemon before that is still on its way to the disk.
        mine = await self._run_call(lambda end: self._queue.submit(RecordChange(work, end, always_writes=True)), CALL_S)
        self._confirmed.confirm(mine)
        return mine

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        def work(snapshot: SanlockSnapshot) -> tuple[tuple[Lease, ...], SanlockRecords]:
            node, follows = self.holder.node, self.holder.follows
            old = tuple(x for x in snapshot.records.leases if x.holder.node == node and follows(x.holder.boot_id))
            kept = tuple(x for x in snapshot.records.leases if x not in old)
            fenced = {
                boot: fact for boot, fact in snapshot.records.fenced.items() if boot[0] != node or not follows(boot[1])
            }
            rosters = {  # other nodes cannot tell that these boots are over, least of all without the fencing facts
                lun: stay
                for lun, members in snapshot.records.rosters.items()
                if (stay := tuple(each for each in members if each.node != node or not follows(each.boot_id)))
            }
            return old, replace(snapshot.records, leases=kept, fenced=fenced, rosters=rosters)

        return await self._change(work, CALL_S)

    # -- steps -----------------------------------------------------------------------------------------------------

    async def _read_snapshot(self, budget_s: float) -> SanlockSnapshot:
        """Read all records at one moment, without the lease if nobody writes."""

        async def read(end: float) -> SanlockSnapshot:
            change: RecordChange[SanlockSnapshot] = RecordChange(lambda snapshot: (snapshot, snapshot.records), end)
            return await self._lockless_snapshot(end) or await self._queue.submit(change)

        return await self._run_call(read, budget_s)

    async def _lockless_snapshot(self, end: float) -> SanlockSnapshot | None:
        """Read all records without the lease. None if others write all the while."""
        return await self._queue.shared_read(self._read_lockless, end)

    async def _read_lockless(self) -> SanlockSnapshot | None:
        for attempt in range(5):
            if found := await self._disk.run(self._disk.read_if_quiet):
                return await self._make_snapshot(*found)
            await asyncio.sleep(random.uniform(0, FIRST_PAUSE_S * 2**attempt))
        return None

    async def _change(self, work: ChangeFunction[T], budget_s: float, luns: frozenset[str] = frozenset()) -> T:
        return await self._run_call(lambda end: self._queue.submit(RecordChange(work, end, luns)), budget_s)

    async def _run_call(self, work: Callable[[float], Coroutine[Any, Any, T]], budget_s: float) -> T:
        try:
            return await self._run_with_timeout(work, wait_s(budget_s))
        except BadConfiguration as error:  # what was well when we began
            raise StoreUnavailable(str(error), hint=error.hint) from None

    async def _try_step(self, plan: StepPlan, end: float, always_writes: bool) -> None:
        """Read the records under the lease, and write those that ``plan`` makes of them."""
        hold = await self._lock.acquire(end)
        try:
            lease, (image, stalled) = await self._lock.run_locked(
                hold, lambda: (self._area.leader(), self._disk.read())
            )
            if lease.host_id != self._space.host_id or not lease.held:
                raise WrongLeader("sanlock gave this node a lease that the disk gives to another one", hint=STATUS_HINT)
            token = image.geometry.first_token + lease.lver
            if token <= image.sequence:
                problem = f"sanlock gave its lease under number {token}, and {image.sequence} was written"
                raise WrongLeader(problem, hint=STATUS_HINT)
            snapshot = await self._make_snapshot(image, stalled, token)
            here = with_own_node(
                snapshot, self.holder, self._space.host_id, joined=True, former_names=self._former_names
            )
            present = {**snapshot.liveness.present, self.holder.node: self.holder}
            liveness = replace(snapshot.liveness, present=present, fenced=here.fenced.keys())
            after, end = plan(replace(snapshot, records=here, liveness=liveness))
            crowded = node_states.must_drop_states(after, snapshot.used_bytes, snapshot.max_bytes)
            if always_writes or after != snapshot.records or not image.is_intact or crowded:
                await self._lock.run_locked(
                    hold, lambda: self._area.write(lease, token, _encode_body(after, snapshot.max_bytes), end_s=end)
                )
                await self._tokens.raise_to({"": token})
        finally:
            await hold.release(budget_s=RELEASE_S)

    async def _make_snapshot(self, image: AreaImage, stalled: frozenset[int], token: int = 0) -> SanlockSnapshot:
        """Build the snapshot of one read. Raises StoreUnavailable for an area that was rolled back."""
        self._raise_if_rolled_back()
        known = self._tokens.known.get("", 0)
        if image.sequence < known:
            was = (
                f"{self._space.device} has forgotten grants: its records are of {image.sequence}, and {known} was seen"
            )
            await self._tokens.record_rollback(was)
            self._raise_if_rolled_back()
        await self._tokens.raise_to({"": image.sequence})
        joined = [d.io_timeout_s or self._space.io_timeout_s for d in image.deltas.values() if d.timestamp]
        if joined:  # each host is judged by its own
            self.gone_after_s = float(replace(self._space, io_timeout_s=max(joined)).dead_after_s)
        records = sanlock_records.load(image.body, self._last_read)
        self._last_read = records
        states: Mapping[tuple[int, int], HostState] = {}
        stopped = frozenset[int]()
        try:
            if stalled:
                self._disk.note_renewals(*await self._daemon.renewals(self._space, budget_s=2 * HOSTS_S))
                stopped = stalled
            states = await self._daemon.hosts(self._space, budget_s=HOSTS_S)
        except StoreUnavailable as error:
            log.debug("nobody counts as dead: %s", error)
        present = {name: e.holder for name, e in records.nodes.items() if not is_gone(e, image.deltas, states)}
        if self.join_problem:  # a stall that has put this host out of the lock space may have put out the others too
            self._disk.contact.record_failure()
        else:
            present[self.holder.node] = self.holder
        liveness = NodeLiveness(present, records.fenced.keys(), steady_contact=self.has_steady_contact())
        sizes = (len(image.body), image.geometry.body_bytes)
        return SanlockSnapshot(records, liveness, token, stopped, self.holder.boot_id, image.deltas, *sizes)

    async def _run_with_timeout(self, work: Callable[[float], Coroutine[Any, Any, T]], budget_s: float) -> T:
        """Run the work with a timeout.

        After a timeout it goes on in the background, because disk I/O cannot be cancelled.
        """
        task = self._spawn(work(asyncio.get_running_loop().time() + budget_s))
        done, _ = await asyncio.wait({task}, timeout=budget_s)
        if not done:
            raise timeout_error(f"no decision within {budget_s:.1f} s")
        return task.result()

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.debug("a step failed: %s", task.exception())

    def _raise_if_rolled_back(self) -> None:
        if problem := self._tokens.rollback_reason:
            raise StoreUnavailable(problem, hint=self._tokens.remedy)

    def _has_leases(self) -> bool:
        return any(self._is_own_boot(lease.holder) for lease in self._last_read.leases)

    def _is_own_boot(self, other: Holder) -> bool:
        return (other.node, other.boot_id) == (self.holder.node, self.holder.boot_id)


def _encode_body(records: SanlockRecords, max_bytes: int) -> bytes:
    """Encode the document. If it is nearly full, the states of all nodes are dropped."""
    body = records.dump()
    return (
        node_states.without_states(records).dump()
        if node_states.must_drop_states(records, len(body), max_bytes)
        else body
    )
