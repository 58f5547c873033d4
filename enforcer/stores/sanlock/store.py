# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases on a shared disk, without a network: sanlock tells who lives and who may write, the records lie beside it.

**A step** takes sanlock's lease on the record area, reads all records, judges, writes all of them or nothing, makes
sure that the lease was still its own, and gives it back. ``sanlock/area.py`` tells why a step that comes late can
harm nobody. Steps of one node come one after the other; one whose disk hangs keeps the turn, so that whoever comes
after it gets UNKNOWN in its time. Its write may still be carried out: then records of ours are there that nobody
was told of, and they are never simply kept but written anew, under a new token. Changes of different LUNs that wait
for their turn share a step (``changes.py``).

**The token** of a set is the ``lver`` of the lease under which it was written, above a number that the area got when it
was made (the time, so that tokens go on growing if it is made anew). The highest ever seen is on this node's own
disk as well: an area that was set back, by a snapshot of the LUN, is not believed.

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
from enforcer.model.lease import Claim, Denied, Granted, Guarantee, HeldLease, Holder, Lease, NodeRecord, Standing
from enforcer.model.lease_names import is_name
from enforcer.model.request_clock import wait_s
from enforcer.stores import state_room
from enforcer.stores.attendance import Attended
from enforcer.stores.claims import (
    Witness,
    check_fence,
    check_released,
    exclusive_only,
    judge,
    near,
    refusal,
    stays_clean,
    touched,
    under_token,
    without,
)
from enforcer.stores.etcd.records import utc_now
from enforcer.stores.highest_tokens import HighestTokens
from enforcer.stores.interface import HasPaths, KeepsCleanReleases
from enforcer.stores.retiring import Retires, check_retire
from enforcer.stores.rosters import HasRosters
from enforcer.stores.sanlock import records as sanlock_records
from enforcer.stores.sanlock import states as node_states
from enforcer.stores.sanlock.area import Image, WrongLeader
from enforcer.stores.sanlock.changes import Change, Work, luns_of, numbered
from enforcer.stores.sanlock.client import SOCKET, HostState, SanlockDaemon, Space
from enforcer.stores.sanlock.disk import Disk
from enforcer.stores.sanlock.joining import Joining
from enforcer.stores.sanlock.lock import FIRST_PAUSE_S, STATUS, Lock, late
from enforcer.stores.sanlock.paths import Paths
from enforcer.stores.sanlock.queue import Plan, Queue
from enforcer.stores.sanlock.records import Records
from enforcer.stores.sanlock.rosters import SanlockRosters
from enforcer.stores.sanlock.snapshot import Moment, gone, registered
from enforcer.stores.sure_tokens import SureTokens
from enforcer.util.errors import BadConfiguration, EnforcerError, LeaseLost, StoreUnavailable

log = logging.getLogger(__name__)
T = TypeVar("T")

CALL_S = 3.0  # budget of calls that bring none of their own, where no caller waits
HOSTS_S = 0.5  # for the daemon's word on which hosts are dead; without it nobody is, and the request goes on
GIVE_BACK_S = 1.0


class SanlockStore(Attended, HasPaths, HasRosters, KeepsCleanReleases, Retires):
    """The LeaseStore on ``space``; ``socket`` is the daemon's."""

    name = "sanlock"

    def __init__(
        self,
        holder: Holder,
        space: Space,
        state_dir: Path,
        *,
        socket: str = SOCKET,
        guarantee: Callable[[frozenset[ResourceId]], Guarantee],
        root: Path = Path("/"),
        former_names: tuple[str, ...],
    ) -> None:
        """``guarantee``: what a lease of these resources, granted now, may promise. Only a reservation counts.

        ``root``: where /sys, /proc and /run are. A fencing under ``former_names`` bars this boot too.
        """
        self.ttl_s: float | None = None  # nobody is taken over by time
        self.gone_after_s = float(space.dead_after_s)
        self.holder = holder
        self._space, self._guarantee, self._former_names = space, guarantee, former_names
        self._daemon = SanlockDaemon(socket)
        self._disk = Disk(space)
        self._area = self._disk.area
        self._joining = Joining(self._daemon, space, Paths(root), self._has_leases)
        self._lock = Lock(self._daemon, space, self._disk, self._joining)
        self._tokens = HighestTokens(state_dir / "sanlock-tokens.json", space.name)
        self._told: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._sure = SureTokens()
        self._last_read = Records()
        self._offered: node_states.Offer | None = None
        self._queue = Queue(self._try_step)
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def trouble(self) -> str:
        """The reason why this host is not in the lock space; "" if it is."""
        return self._joining.trouble

    @property
    def single_path(self) -> str:
        """See HasPaths."""
        return self._joining.single_path

    @property
    def join_failure(self) -> str:
        """See HasPaths."""
        return self._joining.lasting_failure

    def has_watched(self) -> bool:
        """See Attended."""
        return self._disk.has_watched

    async def open(self) -> None:
        """Raises BadConfiguration for a host id or a name that another live node has, or an area that is none.

        A disk or a daemon that does not answer yet must not keep enforcerd from starting.
        """
        self._tokens.load()
        try:
            image, still = await self._within(lambda end: self._disk.run(self._disk.read), CALL_S)
            joined = await self._daemon.joined(self._space, budget_s=CALL_S)
            registered(await self._moment(image, still), self.holder, self._space.host_id, joined=joined)
        except BadConfiguration:
            await self.close()
            raise
        except (StoreUnavailable, LeaseLost) as error:
            log.warning("%s; guarded devices are refused", error)
        self._spawn(self._joining.stay(CALL_S))

    async def open_if_joined(self) -> bool:
        """Open the store for a short command, which must not join the lock space. Raises StoreUnavailable."""
        self._tokens.load()
        return self._daemon.may_run() and await self._daemon.joined(self._space, budget_s=CALL_S)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._disk.close()

    def rosters(self) -> SanlockRosters:
        """See HasRosters."""
        return SanlockRosters(self.holder, self._look, self._change)

    # -- taking and giving back ------------------------------------------------------------------------------------

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(Standing.UNKNOWN, "nothing was asked for")

        def work(now: Moment) -> tuple[Granted | Denied, Records]:
            ruling = judge(claims, self.holder, now.held_near(claims))
            if ruling.blocking:
                return refusal(ruling.blocking), now.records
            fresh = ruling.fresh(self._told)
            if token := ruling.permit(self._sure.tokens):
                return Granted(token, tuple(ruling.mine[r] for r in ruling.wanted), fresh), now.records
            for lease in ruling.mine.values():  # a write that has failed may still reach the disk
                self._sure.doubt(lease.resource, lease.token)
            promised = self._promised(claims, ruling.mine.values())
            new = numbered(ruling.leases(now.token, utc_now(), promised, facts), now)
            gone = [*(h.lease for h in ruling.taken_over), *ruling.mine.values()]
            kept = without(now.records.leases, gone)
            luns = {r.lun for r in ruling.wanted if not is_name(r.lun)}  # see etcd/grants.py
            turns = dict.fromkeys(luns, (self.holder.node, now.token))
            cleans = touched(now.records.cleans, new)
            stay = without(now.records.cleans, cleans)
            after = replace(now.records, leases=kept + new, turns={**now.records.turns, **turns}, cleans=stay)
            return Granted(now.token, new, fresh, tuple(x for x in cleans if x.resource in ruling.wanted)), after

        async def decide(end: float) -> Granted | Denied:
            change = Change(work, end, luns_of(claims))
            return await self._refusal_again(claims, end) or await self._queue.step(change)

        try:
            answer = await self._answer(decide, budget_s)
        except EnforcerError as error:
            return Denied(Standing.UNKNOWN, str(error), remedy=error.hint)
        if isinstance(answer, Granted):
            self._told.update((lease.resource, answer.token) for lease in answer.leases)
            self._sure.confirm(answer.leases)
        return answer

    async def _refusal_again(self, claims: frozenset[Claim], end: float) -> Denied | None:
        """Refuse without a step, if the last read lets expect that. A standby may ask every second, for years."""
        mine = self._last_read.nodes.get(self.holder.node)
        others = (lease for lease in near(self._last_read.leases, claims) if not self._same_boot(lease.holder))
        if self.trouble or mine is None or mine.holder != self.holder or not any(others):
            return None
        is_joined = await self._daemon.joined(self._space, budget_s=end - asyncio.get_running_loop().time())
        now = await self._quiet_moment(end) if is_joined else None
        if now is None or (self.holder.node, self.holder.boot_id) in now.records.fenced:
            return None
        blocking = judge(claims, self.holder, now.held_near(claims)).blocking
        return refusal(blocking) if blocking else None

    def _promised(self, claims: frozenset[Claim], mine: Collection[Lease]) -> Guarantee:
        """The guarantee of a grant. What is in use already never comes to promise more; a reader wrote nothing."""
        offered = exclusive_only(claims, self._guarantee(frozenset(claim.resource for claim in claims)))
        before = {lease.guarantee for lease in mine if lease.mode is not Mode.PR}
        return Guarantee.RESERVATION if {offered, *before} == {Guarantee.RESERVATION} else Guarantee.NONE

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self.release_all([Release(resource, token) for resource in resources])

    async def clear_clean(self, resources: Collection[ResourceId]) -> bool:
        """See KeepsCleanReleases."""

        def work(now: Moment) -> tuple[bool, Records]:
            stay = tuple(record for record in now.records.cleans if record.resource not in resources)
            return stay != now.records.cleans, replace(now.records, cleans=stay)

        return await self._change(work, CALL_S)

    async def release_all(self, releases: Sequence[Release]) -> None:
        """See KeepsCleanReleases."""
        for resource, token, _ in releases:
            if self._told.get(resource) == token:
                del self._told[resource]
            self._sure.doubt(resource, token)

        def work(now: Moment) -> tuple[set[Release], Records]:
            names = {(each.resource.lun, each.resource.path) for each in releases}
            named = (x for x in now.records.leases if (x.resource.lun, x.resource.path) in names)
            ours = {lease.resource: lease for lease in named if self._same_boot(lease.holder)}
            mine = under_token(ours, releases)
            kept = without(now.records.leases, [ours[each.resource] for each in mine])
            new = tuple(clean for _, _, clean in mine if clean and stays_clean(clean, near(kept, [clean])))
            return {*releases} - {*mine}, replace(now.records, leases=kept, cleans=now.records.cleans + new)

        lost = await self._change(work, CALL_S, frozenset(each.resource.lun for each in releases))
        for resource, token, _ in releases:
            self._sure.ended([resource], token)
        check_released(lost)

    # -- reading ---------------------------------------------------------------------------------------------------

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return (await self._look(CALL_S)).held(lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return (await self._look(CALL_S)).records.turns

    async def fences(self) -> Mapping[tuple[str, str], str]:
        now = await self._look(CALL_S)
        renewing = {(holder.node, holder.boot_id) for holder in now.witness.present.values()}
        return {boot: at for boot, (_, at) in now.records.fenced.items() if boot not in renewing}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        now = await self._look(CALL_S)
        mine = now.records.nodes.get(self.holder.node)
        if self._offered is not None and mine is not None and mine.holder == self.holder:
            with contextlib.suppress(EnforcerError):  # other nodes take room and give it back; each round comes here
                if await self._publish(now):
                    now = await self._look(CALL_S)
        return self._nodes(now)

    def _nodes(self, now: Moment) -> tuple[NodeRecord, ...]:
        told = {entry.holder: entry for entry in now.records.nodes.values()}
        live = frozenset(now.witness.present.values())
        known = told.keys() | {x.holder for x in now.records.leases if x.holder.node not in now.records.nodes}
        return tuple(
            node_states.record_of(told[h], now, live=h in live) if h in told else NodeRecord(h, "", (), h in live)
            for h in sorted(known, key=lambda h: (h.node, h.boot_id, h.session))
        )

    # -- what befalls nodes ----------------------------------------------------------------------------------------

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        self._offered = node_states.Offer(policy_digest, *state_room.split(luns))
        try:
            await self._publish(await self._look(CALL_S))
        except EnforcerError:
            self._offered = None  # the caller tries again
            raise

    async def _publish(self, seen: Moment) -> bool:
        """Take a step if the records lack the last offer, or if the states must go. False if none was needed."""

        def work(now: Moment) -> tuple[None, Records]:
            mine = now.records.nodes[self.holder.node]
            mine = self._offered.written_into(mine, now) if self._offered else mine
            return None, replace(now.records, nodes={**now.records.nodes, self.holder.node: mine})

        told = seen.records.nodes.get(self.holder.node)
        is_known = told is not None and (told.holder, told.host_id) == (self.holder, self._space.host_id)
        crowded = node_states.must_go(seen.records, seen.used_bytes, seen.most_bytes)
        if is_known and not crowded and work(seen)[1].nodes == seen.records.nodes:
            return False  # as every few seconds
        await self._change(work, CALL_S)
        return True

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        def work(now: Moment) -> tuple[None, Records]:
            known = [lease.holder for lease in now.records.leases] + [e.holder for e in now.records.nodes.values()]
            known += [Holder(*member.boot, "") for members in now.records.rosters.values() for member in members]
            check_fence(now.witness, known, self.holder, node, boot_id, force=force)
            fenced = {(node, boot_id): (by[:256], utc_now()), **now.records.fenced}
            nodes = dict(now.records.nodes)
            if force and node in nodes and nodes[node].holder.boot_id == boot_id:
                del nodes[node]  # it is refused everything from now on, and learns of it so
            return None, replace(now.records, fenced=fenced, nodes=nodes)

        await self._change(work, CALL_S)

    async def retire(self, node: str) -> None:
        """See Retires."""

        def work(now: Moment) -> tuple[None, Records]:
            over = check_retire(node, self.holder, self._nodes(now), now.held())
            nodes = {name: entry for name, entry in now.records.nodes.items() if name != node}
            return None, replace(now.records, nodes=nodes, leases=tuple(x for x in now.records.leases if x not in over))

        await self._change(work, CALL_S)

    async def adopt(self) -> tuple[Lease, ...]:
        def work(now: Moment) -> tuple[tuple[Lease, ...], Records]:
            after = tuple(
                replace(x, holder=self.holder) if self._same_boot(x.holder) else x for x in now.records.leases
            )
            mine = sorted((x for x in after if x.holder == self.holder), key=lambda lease: lease.resource)
            return tuple(mine), replace(now.records, leases=after)

        # The higher sequence voids a write of the daemon before that is still on its way to the disk.
        mine = await self._answer(lambda end: self._queue.step(Change(work, end, always_writes=True)), CALL_S)
        self._sure.confirm(mine)
        return mine

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        def work(now: Moment) -> tuple[tuple[Lease, ...], Records]:
            node, follows = self.holder.node, self.holder.follows
            old = tuple(x for x in now.records.leases if x.holder.node == node and follows(x.holder.boot_id))
            kept = tuple(x for x in now.records.leases if x not in old)
            fenced = {who: fact for who, fact in now.records.fenced.items() if who[0] != node or not follows(who[1])}
            rosters = {  # other nodes cannot tell that these boots are over, least of all without the fencing facts
                lun: stay
                for lun, members in now.records.rosters.items()
                if (stay := tuple(each for each in members if each.node != node or not follows(each.boot_id)))
            }
            return old, replace(now.records, leases=kept, fenced=fenced, rosters=rosters)

        return await self._change(work, CALL_S)

    # -- steps -----------------------------------------------------------------------------------------------------

    async def _look(self, budget_s: float) -> Moment:
        """All records at one moment, without the lease if nobody writes."""

        async def look(end: float) -> Moment:
            change: Change[Moment] = Change(lambda now: (now, now.records), end)
            return await self._quiet_moment(end) or await self._queue.step(change)

        return await self._answer(look, budget_s)

    async def _quiet_moment(self, end: float) -> Moment | None:
        """Read all records without the lease. None if others write all the while."""
        return await self._queue.look(self._read_quietly, end)

    async def _read_quietly(self) -> Moment | None:
        for attempt in range(5):
            if found := await self._disk.run(self._disk.read_if_quiet):
                return await self._moment(*found)
            await asyncio.sleep(random.uniform(0, FIRST_PAUSE_S * 2**attempt))
        return None

    async def _change(self, work: Work[T], budget_s: float, luns: frozenset[str] = frozenset()) -> T:
        return await self._answer(lambda end: self._queue.step(Change(work, end, luns)), budget_s)

    async def _answer(self, work: Callable[[float], Coroutine[Any, Any, T]], budget_s: float) -> T:
        try:
            return await self._within(work, wait_s(budget_s))
        except BadConfiguration as error:  # what was well when we began
            raise StoreUnavailable(str(error), hint=error.hint) from None

    async def _try_step(self, plan: Plan, end: float, always_writes: bool) -> None:
        """Read the records under the lease, and write those that ``plan`` makes of them."""
        hold = await self._lock.take(end)
        try:
            lease, (image, still) = await self._lock.under(hold, lambda: (self._area.leader(), self._disk.read()))
            if lease.host_id != self._space.host_id or not lease.held:
                raise WrongLeader("sanlock gave this node a lease that the disk gives to another one", hint=STATUS)
            token = image.geometry.first_token + lease.lver
            if token <= image.sequence:
                what = f"sanlock gave its lease under number {token}, and {image.sequence} was written"
                raise WrongLeader(what, hint=STATUS)
            now = await self._moment(image, still, token)
            here = registered(now, self.holder, self._space.host_id, joined=True, former_names=self._former_names)
            present = {**now.witness.present, self.holder.node: self.holder}
            witness = replace(now.witness, present=present, fenced=here.fenced.keys())
            after, end = plan(replace(now, records=here, witness=witness))
            crowded = node_states.must_go(after, now.used_bytes, now.most_bytes)
            if always_writes or after != now.records or not image.whole or crowded:
                await self._lock.under(
                    hold, lambda: self._area.write(lease, token, _body(after, now.most_bytes), end_s=end)
                )
                await self._tokens.raise_to({"": token})
        finally:
            await hold.give_back(budget_s=GIVE_BACK_S)

    async def _moment(self, image: Image, still: frozenset[int], token: int = 0) -> Moment:
        """Raises StoreUnavailable for an area that was set back."""
        self._believe()
        known = self._tokens.known.get("", 0)
        if image.sequence < known:
            was = (
                f"{self._space.device} has forgotten grants: its records are of {image.sequence}, and {known} was seen"
            )
            await self._tokens.distrust(was)
            self._believe()
        await self._tokens.raise_to({"": image.sequence})
        joined = [d.io_timeout_s or self._space.io_timeout_s for d in image.deltas.values() if d.timestamp]
        if joined:  # each host is judged by its own
            self.gone_after_s = float(replace(self._space, io_timeout_s=max(joined)).dead_after_s)
        records = sanlock_records.load(image.body, self._last_read)
        self._last_read = records
        states: Mapping[tuple[int, int], HostState] = {}
        stopped = frozenset[int]()
        try:
            if still:
                self._disk.note_renewals(*await self._daemon.renewals(self._space, budget_s=2 * HOSTS_S))
                stopped = still
            states = await self._daemon.hosts(self._space, budget_s=HOSTS_S)
        except StoreUnavailable as error:
            log.debug("nobody counts as dead: %s", error)
        present = {name: e.holder for name, e in records.nodes.items() if not gone(e, image.deltas, states)}
        if self.trouble:  # a stall that has put this host out of the lock space may have put out the others too
            self._disk.attendance.missed()
        else:
            present[self.holder.node] = self.holder
        witness = Witness(present, records.fenced.keys(), watched=self.has_watched())
        sizes = (len(image.body), image.geometry.body_bytes)
        return Moment(records, witness, token, stopped, self.holder.boot_id, image.deltas, *sizes)

    async def _within(self, work: Callable[[float], Coroutine[Any, Any, T]], budget_s: float) -> T:
        """Answer in time; what has begun goes on behind it, because a disk cannot be told to stop."""
        task = self._spawn(work(asyncio.get_running_loop().time() + budget_s))
        done, _ = await asyncio.wait({task}, timeout=budget_s)
        if not done:
            raise late(f"no decision within {budget_s:.1f} s")
        return task.result()

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.debug("a step failed: %s", task.exception())

    def _believe(self) -> None:
        if what := self._tokens.set_back:
            raise StoreUnavailable(what, hint=self._tokens.remedy)

    def _has_leases(self) -> bool:
        return any(self._same_boot(lease.holder) for lease in self._last_read.leases)

    def _same_boot(self, other: Holder) -> bool:
        return (other.node, other.boot_id) == (self.holder.node, self.holder.boot_id)


def _body(records: Records, most_bytes: int) -> bytes:
    """Make the document. In a crowded one, no node keeps its state."""
    body = records.dump()
    return node_states.dropped(records).dump() if node_states.must_go(records, len(body), most_bytes) else body
