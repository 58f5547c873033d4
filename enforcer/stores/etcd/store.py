# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases in etcd (3.4 or later): read a snapshot, judge it, write only if nothing has changed since.

**Acquire.** One read-only transaction gives, at one revision R, the subtree of every LUN of the set, and the sessions
and fencing facts of this node and of whoever holds a lease there. ``claims.judge`` says what is in the way. Then one
transaction writes all records of the set and deletes what is taken over, if (a) nothing was put into any of the
subtrees after R, (b) our session's node record is still the one that we know, (c) nobody confirmed this boot fenced,
(d) the LUNs have had no grant and no clean release after R (``cleans.py``).
Deletions after R go unnoticed by (a), which is well: they only free, and what was ours and got deleted by a taker goes
along with the taker's put. Whoever loses the race reads again. A permit for what we hold already is the linearizable
snapshot itself. A set of any size is one transaction: a large one compares the tree of all LUNs, and its writes are
nested (``api._grouped``).

**The token** of a set is the revision of the transaction that wrote it, the ``mod_revision`` of all its
records; revisions only grow, over the whole cluster. A set that mixes kept and new records is put anew as a
whole and so comes under one, higher, token. (A record cannot be deleted and put in one transaction, so
``create_revision`` will not do.) Adoption rewrites a record without granting it anew; see ``etcd/records.py``
how the token survives that.

**Lost answers.** A transaction that writes is sent once. Without an answer we read again: records of ours
that were not there before are ours by that very transaction, and the grant is told as fresh, because this
process was never told their token. This holds as well if the budget ended first and the next acquire finds
them.

**Late writes.** A request without an answer may still be carried out long after. So what was released without
an answer, or found without having been granted to or adopted by this process, is never simply kept: it is put
anew, which changes the revision that a late deletion compares (``sure_tokens.py``). A late put cannot take from
anybody, but it can leave a record that nobody here uses; ``leases`` shows it.

**What is read.** Whether a lease can be taken is decided by what was read for it in that moment
(``lun_records.py``). What is asked about the whole cluster goes by a copy in memory, which each question brings up to
date first (``record_copy.py``). If something is written because of that, the transaction compares what it goes by.

Nothing here waits for a node to expire: etcd does that, and a node that expired is stranded until it is
proven silent.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable, Collection, Mapping, Sequence

from enforcer.model.clean_release import Release
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import (
    UNHEARD,
    Claim,
    Denied,
    Granted,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    NodeRecord,
    Standing,
)
from enforcer.model.request_clock import wait_s
from enforcer.node.session import NO_SESSION, SessionFacts
from enforcer.stores.attendance import Attended
from enforcer.stores.board import HasBoard
from enforcer.stores.claims import (
    Ruling,
    by_resource,
    check_fence,
    check_released,
    exclusive_only,
    fence_command,
    judge,
    refusal,
    stays_clean,
    weakest,
)
from enforcer.stores.etcd import cleans
from enforcer.stores.etcd.board import EtcdBoard
from enforcer.stores.etcd.boot_counts import BootCounts
from enforcer.stores.etcd.connection.api import (
    Etcd,
    delete,
    delete_prefix,
    deleted_keys,
    get,
    if_created_at,
    if_modified_at,
    if_unwritten_since,
    put,
)
from enforcer.stores.etcd.connection.client import EtcdCaller, EtcdUnusable, Json
from enforcer.stores.etcd.deletion import Deletion
from enforcer.stores.etcd.grants import grant_ops, turn_key
from enforcer.stores.etcd.joining import Joining
from enforcer.stores.etcd.mount_board import EtcdMountBoard
from enforcer.stores.etcd.rebuild import EtcdRebuild
from enforcer.stores.etcd.record_copy import RecordCopy
from enforcer.stores.etcd.records import (
    Layout,
    read_holder,
    utc_now,
    write_fence,
    write_lease,
)
from enforcer.stores.etcd.room import EtcdRoom
from enforcer.stores.etcd.rosters import EtcdRosters
from enforcer.stores.etcd.same_cluster import SameCluster
from enforcer.stores.etcd.seen_record import SeenRecord
from enforcer.stores.etcd.snapshots import Overview, Snapshot, Snapshots
from enforcer.stores.interface import CanBeFull, Joins, KeepsCleanReleases, TellsAtOnce, TellsStarts
from enforcer.stores.mount_board import HasMountBoard
from enforcer.stores.rebuilding import HasRebuilder
from enforcer.stores.retiring import Retires, check_retire
from enforcer.stores.rosters import HasRosters
from enforcer.stores.sure_tokens import SureTokens
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost, SessionEnded, SessionMissing, StoreUnavailable
from enforcer.util.replace import replace

BATCH = 50  # records per transaction; etcd's default limit is 128 operations and 128 compares
_FEW_LUNS = 20  # each takes three compares, and nested writes leave room for 78
CALL_S = 3.0  # budget of calls that bring none of their own


class EtcdStore(
    Attended,
    CanBeFull,
    HasBoard,
    HasMountBoard,
    HasRebuilder,
    HasRosters,
    Joins,
    KeepsCleanReleases,
    Retires,
    TellsAtOnce,
    TellsStarts,
):
    """The LeaseStore on etcd. ``session`` tells the keeper's session, or None while there is none."""

    name = "etcd"

    def __init__(
        self,
        client: EtcdCaller,
        cluster: str,
        holder: Holder,
        *,
        session: Callable[[], SessionFacts | None],
        ttl_s: float,
        guarantee: Callable[[frozenset[ResourceId]], Guarantee],
        preempts: bool = True,
        arm: Callable[[Collection[ResourceId], Guarantee], Guarantee],
    ) -> None:
        """``guarantee``: what a lease of these resources, granted now, may promise to whoever waits for its end.

        ``preempts``: grant a preemptible lease at once. The daemon does not want that: it evicts the holder first.
        ``arm``: is called just before a grant is written, and may lower its guarantee.
        """
        self._arm = arm
        self.ttl_s: float | None = ttl_s
        self.gone_after_s = ttl_s
        self.holder, self._client = holder, client
        self._etcd = Etcd(client)
        self._layout = Layout(cluster)
        self._room = EtcdRoom(client.inner if isinstance(client, SameCluster) else client, self._layout)
        self._copy = RecordCopy(self._etcd, self._layout)
        self._snapshots = Snapshots(self._etcd, self._layout, self._copy, ttl_s=ttl_s, node=holder.node)
        self._session, self._guarantee, self._preempts = session, guarantee, preempts
        self._told: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._sure = SureTokens()
        self._same = client if isinstance(client, SameCluster) and client.grants else None
        self._joining = Joining(self._etcd, self._layout, holder, ttl_s) if self._same is not None else None
        self._seen = SeenRecord(self._etcd, self._layout, holder, CALL_S)
        self.counts = BootCounts(self._etcd, self._layout)

    @property
    def joining(self) -> str:
        """See Joins."""
        return self._joining.why if self._joining is not None and not self._joining.joined else ""

    async def check_room(self) -> None:
        """See CanBeFull."""
        await self._room.check()

    def rebuilder(self) -> EtcdRebuild | None:
        """See HasRebuilder."""
        return EtcdRebuild(self._same, self._layout, self.holder, self.gone_after_s) if self._same else None

    def has_watched(self) -> bool:
        """See Attended."""
        return self._snapshots.attendance.watched

    async def starting_boot(self, node: str) -> str:
        """See TellsStarts."""
        seen = await self.look()
        if self._joining is None or seen.records is None or node in seen.now.sessions:
            return ""
        return self._joining.boot_of(node, seen.records)

    async def open(self) -> None:
        """Nothing to prepare: a store that cannot be reached yet must not keep the daemon from starting."""

    async def close(self) -> None:
        await self._client.close()

    def board(self) -> EtcdBoard:
        """Where this node tells what it uses of others'."""
        return EtcdBoard(self._client, self._layout.cluster, self.holder, self._copy)

    def rosters(self) -> EtcdRosters:
        """See HasRosters."""
        return EtcdRosters(self._etcd, self._layout, self._snapshots, self.holder)

    def mount_board(self) -> EtcdMountBoard:
        """Where this node tells what it has mounted."""
        return EtcdMountBoard(self._client, self._layout.cluster, self.holder)

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        try:
            async with asyncio.timeout(budget_s):
                return await self._acquire(claims, facts, budget_s)
        except TimeoutError:
            if self._joining is not None and self._joining.waits:
                return Denied(Standing.UNKNOWN, self._joining.why, remedy="try again", joining=True)
            reason = f"the lease store did not answer: no decision within {budget_s:.1f} s"
            return Denied(Standing.UNKNOWN, reason, remedy="enforcer doctor")
        except EnforcerError as error:
            return Denied.by(error)

    async def _acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(Standing.UNKNOWN, "nothing was asked for")
        luns = sorted({claim.resource.lun for claim in claims})
        subtrees = self._subtrees(luns)
        wanted = by_resource(claims).values()
        clock = asyncio.get_running_loop().time
        end = clock() + budget_s
        for attempt in itertools.count():
            left_s, began_ns = max(0.0, end - clock()), boot_ns()
            now = await self._snapshots.around(luns, self.holder.node, budget_s=left_s, to_grant=True, claims=wanted)
            if self._joining is not None:
                self._joining.reached(self._session(), began_ns)
            me = self._require_session(now)
            promised = exclusive_only(claims, self._guarantee(frozenset(claim.resource for claim in claims)))
            ruling = judge(claims, self.holder, now.held, preempts=self._preempts and promised is Guarantee.RESERVATION)
            if (lower := weakest(promised, ruling.mine.values())) is not promised:
                promised = lower
                ruling = judge(claims, self.holder, now.held)
            if ruling.blocking:
                return refusal(ruling.blocking)
            if token := ruling.permit(self._sure.tokens):
                return self._granted(ruling, token, tuple(ruling.mine[r] for r in ruling.wanted))
            if self._joining is not None and not self._joining.joined and not all(claim.in_use for claim in claims):
                await self._joining.wait(self._look_and_speak)
                continue
            unchanged = [if_unwritten_since(subtree, now.revision) for subtree in subtrees]
            unchanged += cleans.unchanged(self._layout, now.cleans, now.revision, one_by_one=len(luns) <= _FEW_LUNS)
            clean_before, ended = cleans.taken(self._layout, now.cleans, ruling.claims.values())
            # An older version can leave a record beside a writer's lease.
            clean_before = [x for x in clean_before if stays_clean(x, (s.lease for s in now.stored))]
            since, answer, base = utc_now(), None, self._etcd.base
            for lease in ruling.mine.values():  # carried out late, this write could take sectors out of a lease
                self._sure.doubt(lease.resource, lease.token)
            compares = [*unchanged, *me, *self._still_gone(ruling, now)]
            promised = self._arm(ruling.wanted, promised)
            ops = [*grant_ops(self._layout, ruling, promised, facts, since, base), *ended]
            try:
                answer = await self._etcd.write(compares, ops, budget_s=end - clock())
            except EtcdUnusable:
                raise  # its database is full, say: it answers reads, and would refuse this again and again
            except StoreUnavailable:
                pass  # perhaps it was written: the next snapshot tells
            if answer is not None and answer.succeeded:
                if self._etcd.past is not None:
                    self._etcd.past.saw_grant(turn_key(self._layout, luns[0]), answer.revision)
                leases = ruling.leases(base + answer.revision, since, promised, facts)
                key = self._layout.resource(leases[0].resource, self.holder.node)
                self._snapshots.copies.granted(now.luns, key, answer.revision)
                self._snapshots.copies.deleted(deleted_keys(ops))
                return replace(self._granted(ruling, base + answer.revision, leases), clean_before=tuple(clean_before))
            await asyncio.sleep(random.uniform(0, min(0.004 * (attempt + 1), 0.05)))
        raise AssertionError("count() does not end")

    def _still_gone(self, ruling: Ruling, now: Snapshot) -> list[Json]:
        """Compares that hold while their names have no session, or still that of another boot."""
        created = {node: now.sessions[node].create_revision for node in ruling.absent if node in now.sessions}
        return [if_created_at(self._layout.node(node), created.get(node, 0)) for node in sorted(ruling.absent)]

    def _granted(self, ruling: Ruling, token: int, leases: tuple[Lease, ...]) -> Granted:
        fresh = ruling.fresh(self._told)
        self._told.update((lease.resource, token) for lease in leases)
        self._sure.confirm(leases)
        return Granted(token, leases, fresh)

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self.release_all([Release(resource, token) for resource in sorted(resources)])

    async def release_all(self, releases: Sequence[Release]) -> None:
        """See KeepsCleanReleases."""
        granted_here = {each for each in releases if self._told.get(each.resource) == each.token}
        for each in releases:
            if each in granted_here:
                self._told.pop(each.resource, None)
            self._sure.doubt(each.resource, each.token)
        deletion = Deletion(self._etcd, self._layout, self._snapshots, self.holder, wait_s(CALL_S))
        lost = await deletion.run(releases, granted_here)
        for each in releases:
            self._sure.ended([each.resource], each.token)
        check_released(lost)

    async def clear_clean(self, resources: Collection[ResourceId]) -> bool:
        """See KeepsCleanReleases."""
        keys = [self._layout.clean(resource) for resource in resources]
        for tries in itertools.count():
            if not any((await self._etcd.read([*map(get, keys)], budget_s=CALL_S)).ranges):
                return tries > 0
            await self._write_again([], [*map(delete, keys)])
        raise AssertionError("count() does not end")

    async def look(self) -> Overview:
        """See TellsAtOnce. One small request, as long as nothing changes."""
        began_ns, seen = boot_ns(), await self._snapshots.overview(budget_s=wait_s(CALL_S))
        with contextlib.suppress(EnforcerError):  # a store that takes no writes can still be read
            await self._speak(began_ns, seen)
        return seen

    async def _look_and_speak(self) -> None:
        await self._speak(boot_ns(), await self._snapshots.overview(budget_s=wait_s(CALL_S)))

    async def _speak(self, began_ns: int, seen: Overview) -> None:
        if self._joining is not None and seen.records is not None:
            self._joining.reached(self._session(), began_ns)
            await self._joining.speak(seen.records, seen.now.witness.present, began_ns)

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        if lun is None:
            return await (await self.look()).leases()
        return (await self._snapshots.around([lun], self.holder.node, budget_s=wait_s(CALL_S))).held

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return await (await self.look()).last_grants()

    async def fences(self) -> Mapping[tuple[str, str], str]:
        return await self._snapshots.fences(budget_s=wait_s(CALL_S))

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return await (await self.look()).nodes()

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        facts = self._session()
        if facts is None:
            raise SessionMissing(NO_SESSION, hint="systemctl status enforcer-keeper")
        if not await self._seen.publish(luns, policy_digest, facts, self._if_session(facts)):
            raise SessionEnded(NO_SESSION, hint="systemctl status enforcer-keeper")

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        fence = self._layout.fence(node, boot_id)
        while True:
            seen = await self.look()
            now = seen.now
            if node in now.sessions:  # an unreadable session may be of this very boot, so this raises
                read_holder(self._layout, self._layout.nodes, now.sessions[node])
            if (node, boot_id) in now.witness.fenced and not force:
                return
            known = [read_holder(self._layout, self._layout.conflicts, kv) for kv in seen.conflicts]
            known += [each.holder for each in await seen.nodes()]  # one that was preempted has no lease any more
            if not any((each.node, each.boot_id) == (node, boot_id) for each in known):
                known += [Holder(*m.boot, "") for members in (await self.rosters().all()).values() for m in members]
            check_fence(
                now.witness, [*known, *(s.lease.holder for s in now.stored)], self.holder, node, boot_id, force=force
            )
            record = now.sessions.get(node)
            unchanged = if_modified_at(self._layout.node(node), record.mod_revision if record else 0)
            unbarred = [delete(self._layout.bar(node))] if boot_id.startswith(UNHEARD) else []
            answer = await self._etcd.write([unchanged], [put(fence, write_fence(by)), *unbarred], budget_s=CALL_S)
            if answer.succeeded:
                present = now.witness.present.get(node)
                if record is not None and present is not None and present.boot_id == boot_id:
                    await self._etcd.lease_revoke(record.lease, budget_s=CALL_S)
                return

    async def retire(self, node: str) -> None:
        """See Retires. Its fencing facts stay, because they bar a boot that comes back."""
        layout = self._layout
        while True:
            seen = await self.look()
            check_retire(node, self.holder, await seen.nodes(), seen.now.held)
            if use := next((use for use in seen.uses() if use.node == node), None):
                hint = fence_command(Holder(node, use.boot_id, ""))
                raise EnforcerError(f"{node} said that {use.says} there, and may still write", hint=hint)
            held = [s for s in seen.now.stored if s.lease.holder.node == node]
            gone = [if_created_at(layout.node(node), 0), *(if_modified_at(s.key, s.mod_revision) for s in held[:BATCH])]
            ops, last = [delete(s.key) for s in held[:BATCH]], len(held) <= BATCH
            counts = {layout.count(x.holder.boot_id) for x in await seen.nodes() if x.holder.node == node}
            ops += [*map(delete, [*layout.about(node), *counts]), delete_prefix(layout.mounts_of(node))] if last else []
            if await self._write_again(gone, ops) and last:
                return

    async def adopt(self) -> tuple[Lease, ...]:
        done: set[str] = set()
        while True:
            now = (await self.look()).now
            me = self._require_session(now)
            ours = [s for s in now.stored if self._same_boot(s.lease.holder)]
            others = [s for s in ours if s.lease.holder != self.holder or s.key not in done][:BATCH]
            if not others:
                self._sure.confirm(s.lease for s in ours)
                return tuple(sorted((s.lease for s in ours), key=lambda lease: lease.resource))
            ops = [put(s.key, write_lease(replace(s.lease, holder=self.holder), self._etcd.base)) for s in others]
            if await self._write_again([*me, *(if_modified_at(s.key, s.mod_revision) for s in others)], ops):
                done.update(s.key for s in others)

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        forgotten: dict[str, Lease] = {}
        while True:
            now = (await self.look()).now
            me = self._require_session(now)
            node = self.holder.node
            boots = [(s.lease.holder.node, s.lease.holder.boot_id) for s in now.stored]
            follows = (await self.counts.proven(self.holder, [*boots, *now.witness.barred])).follows
            old = [s for s in now.stored if s.lease.holder.node == node and follows(s.lease.holder.boot_id)]
            facts = [b for n, b in now.witness.barred if n == node and follows(b)]
            if not old and not facts:
                return tuple(sorted(forgotten.values(), key=lambda lease: lease.resource))
            forgotten.update((s.key, s.lease) for s in old[:BATCH])
            if old:
                compares = [*me, *(if_modified_at(s.key, s.mod_revision) for s in old[:BATCH])]
                await self._write_again(compares, [delete(s.key) for s in old[:BATCH]])
            else:  # facts about boots that hold nothing any more
                await self._write_again(me, [delete(self._layout.fence(node, b)) for b in facts[:BATCH]])

    async def _write_again(self, compares: Sequence[Json], ops: Sequence[Json]) -> bool:
        """A write whose caller reads again in any case. False, after a moment, if something has changed."""
        self._snapshots.copies.deleted(deleted_keys(ops))
        answer = await self._etcd.write(compares, ops, budget_s=CALL_S)
        if not answer.succeeded:
            await asyncio.sleep(random.uniform(0, 0.02))
        return answer.succeeded

    def _require_session(self, now: Snapshot) -> list[Json]:
        """Compares that hold while this node has the right to act. Raises StoreUnavailable, LeaseLost."""
        facts = self._session()
        if (self.holder.node, self.holder.boot_id) in now.witness.barred:
            raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
        if facts is None:
            raise SessionMissing(NO_SESSION, hint="systemctl status enforcer-keeper")
        record = now.sessions.get(self.holder.node)
        if now.witness.present.get(self.holder.node) != self.holder or record is None:
            raise SessionEnded(NO_SESSION, hint="systemctl status enforcer-keeper")
        if record.create_revision != facts.create_revision:
            raise SessionEnded(NO_SESSION, hint="systemctl status enforcer-keeper")
        return self._if_session(facts)

    def _if_session(self, facts: SessionFacts) -> list[Json]:
        node, boot_id = self.holder.node, self.holder.boot_id
        return [
            if_created_at(self._layout.node(node), facts.create_revision),
            if_created_at(self._layout.fence(node, boot_id), 0),
        ]

    def _same_boot(self, other: Holder) -> bool:
        return other.node == self.holder.node and other.boot_id == self.holder.boot_id

    def _subtrees(self, luns: Sequence[str]) -> list[str]:
        """What to read and to compare for these LUNs.

        For a large set it is the tree of all LUNs, because etcd limits the compares of a transaction. Then any other
        grant makes us read again, which costs time and nothing else.
        """
        return [self._layout.subtree(lun) for lun in luns] if len(luns) <= BATCH else [self._layout.resources]
