# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store on etcd (3.4 or later): read a snapshot, judge it, and write if it is unchanged.

**Acquire.** One read-only transaction gives, at one revision R, the subtree of every LUN of the set, and the sessions
and fencing facts of this node and of whoever holds a lease there. ``claims.judge`` finds the blockers. Then one
transaction writes all records of the set and deletes what is taken over, if (a) nothing was put into any of the
subtrees after R, (b) our session's node record is still the one that we know, (c) nobody confirmed this boot fenced,
(d) the LUNs have had no grant and no clean release after R (``clean_releases.py``). (a) misses deletions after R,
which is fine: they only free, and what was ours and got deleted by a taker goes along with the taker's put. A node that
loses the race reads again. A permit for what we hold already is the linearizable snapshot itself. A set of any size is
one transaction: a large one compares the tree of all LUNs, and its writes are nested (``api._grouped``).

**The token** of a set is the revision of the transaction that wrote it, the ``mod_revision`` of all its records;
revisions only grow, over the whole cluster. A set that mixes kept and new records is rewritten as a whole and so comes
under one, higher, token. (A record cannot be deleted and put in one transaction, so ``create_revision`` will not do.)
Adoption rewrites a record without granting it again; see ``etcd/records.py`` for how the token survives that.

**Lost answers.** A transaction that writes is sent once. Without an answer we read again: records of ours that were not
there before are ours by that very transaction, and the grant is reported as fresh, because this process never received
their token. This holds as well if the budget ended first and the next acquire finds them.

**Late writes.** A request without an answer may still be carried out long after. So what was released without an
answer, or found without having been granted to or adopted by this process, is never simply kept: it is rewritten, which
changes the revision that a late deletion compares (``confirmed_tokens.py``). A late put takes from nobody, but it can
leave a record that nobody here uses; ``leases`` shows it.

**What is read.** Whether a lease can be taken is decided by what was read for it in that moment (``lun_records.py``).
Queries about the whole cluster use a copy in memory, which each query brings up to date first
(``record_cache.py``). If something is written because of that, the transaction compares the records that it relies on.

Nothing here waits for a node to expire: etcd does that, and a node that expired is stranded until it is proven silent.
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
    UNREPORTED,
    Claim,
    Denied,
    Granted,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    LeaseStatus,
    NodeRecord,
)
from enforcer.model.request_clock import wait_s
from enforcer.node.session import NO_SESSION, SessionFacts
from enforcer.stores.confirmed_tokens import ConfirmedTokens
from enforcer.stores.conflict_board import HasConflictBoard
from enforcer.stores.contact import TracksContact
from enforcer.stores.etcd import clean_releases
from enforcer.stores.etcd.boot_counts import BootCounts
from enforcer.stores.etcd.conflict_board import EtcdConflictBoard
from enforcer.stores.etcd.connection.answers import EtcdUnusable, Json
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
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.deletion import LeaseDeletion
from enforcer.stores.etcd.grants import grant_ops, last_grant_key
from enforcer.stores.etcd.joining import JoinHandshake
from enforcer.stores.etcd.mount_board import EtcdMountBoard
from enforcer.stores.etcd.rebuild import EtcdRebuild
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import (
    KeyLayout,
    read_holder,
    utc_now,
    write_fence,
    write_lease,
)
from enforcer.stores.etcd.rosters import EtcdRosters
from enforcer.stores.etcd.seen_record import SeenRecord
from enforcer.stores.etcd.snapshots import EtcdOverview, EtcdSnapshot, SnapshotReader
from enforcer.stores.etcd.space_check import EtcdSpaceCheck
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.exclusion import (
    Ruling,
    check_fence,
    check_released,
    guarantee_for_modes,
    judge,
    merge_by_resource,
    needs_join,
    stays_clean,
    weakest_guarantee,
)
from enforcer.stores.interface import CanBeFull, KeepsCleanReleases, ShowsStartingBoots, TakesSnapshots, WaitsToJoin
from enforcer.stores.mount_board import HasMountBoard
from enforcer.stores.rebuilding import HasRebuilder
from enforcer.stores.refusals import fence_command, make_refusal
from enforcer.stores.retiring import RetiresNodes, check_retire
from enforcer.stores.rosters import HasRosters
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost, SessionEnded, SessionMissing, StoreUnavailable
from enforcer.util.replace import replace

BATCH = 50  # records per transaction; etcd's default limit is 128 operations and 128 compares
_FEW_LUNS = 20  # each takes three compares, and nested writes leave room for 78
CALL_S = 3.0  # budget of calls that bring none of their own


class EtcdStore(
    TracksContact,
    CanBeFull,
    HasConflictBoard,
    HasMountBoard,
    HasRebuilder,
    HasRosters,
    WaitsToJoin,
    KeepsCleanReleases,
    RetiresNodes,
    TakesSnapshots,
    ShowsStartingBoots,
):
    """The LeaseStore on etcd.

    ``session`` returns the keeper's session, or None while there is none.
    """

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
        """Create the store.

        ``guarantee``: what a lease of these resources, granted now, may promise to whoever waits for its end.

        ``preempts``: grant a preemptible lease at once. The daemon does not want that: it evicts the holder first.
        ``arm``: is called just before a grant is written, and may lower its guarantee.
        """
        self._arm = arm
        self.ttl_s: float | None = ttl_s
        self.gone_after_s = ttl_s
        self.holder, self._client = holder, client
        self._etcd = Etcd(client)
        self._layout = KeyLayout(cluster)
        self._space_check = EtcdSpaceCheck(
            client.inner if isinstance(client, VerifyingClient) else client, self._layout
        )
        self._copy = RecordCache(self._etcd, self._layout)
        self._snapshots = SnapshotReader(self._etcd, self._layout, self._copy, ttl_s=ttl_s, node=holder.node)
        self._session, self._guarantee, self._preempts = session, guarantee, preempts
        self._known_tokens: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._confirmed = ConfirmedTokens()
        self._verified = client if isinstance(client, VerifyingClient) and client.grants else None
        self._joining = JoinHandshake(self._etcd, self._layout, holder, ttl_s) if self._verified is not None else None
        self._seen = SeenRecord(self._etcd, self._layout, holder, CALL_S)
        self.counts = BootCounts(self._etcd, self._layout)

    @property
    def join_wait_reason(self) -> str:
        """The reason why grants wait for the join handshake; "" if they do not."""
        return self._joining.wait_reason if self._joining is not None and not self._joining.joined else ""

    async def check_space(self) -> None:
        """Raise StoreFull if etcd's database is full."""
        await self._space_check.check()

    def rebuilder(self) -> EtcdRebuild | None:
        """Return this node's Rebuilder; None if it does not remember the store's history."""
        return EtcdRebuild(self._verified, self._layout, self.holder, self.gone_after_s) if self._verified else None

    def has_steady_contact(self) -> bool:
        """Return True if contact with etcd has been unbroken for a whole ttl."""
        return self._snapshots.contact.is_steady

    async def starting_boot(self, node: str) -> str:
        """Return the boot in the ``join/`` record of a node without a session, or ""."""
        overview = await self.take_snapshot()
        if self._joining is None or overview.records is None or node in overview.snapshot.sessions:
            return ""
        return self._joining.boot_of(node, overview.records)

    async def open(self) -> None:
        """Do nothing: a store that cannot be reached yet must not keep the daemon from starting."""

    async def close(self) -> None:
        await self._client.close()

    def conflict_board(self) -> EtcdConflictBoard:
        """Return the board on which this node publishes its conflicts."""
        return EtcdConflictBoard(self._client, self._layout.cluster, self.holder, self._copy)

    def rosters(self) -> EtcdRosters:
        """Return the rosters of the reserved LUNs."""
        return EtcdRosters(self._etcd, self._layout, self._snapshots, self.holder)

    def mount_board(self) -> EtcdMountBoard:
        """Return the board on which this node publishes its mounts."""
        return EtcdMountBoard(self._client, self._layout.cluster, self.holder)

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        try:
            async with asyncio.timeout(budget_s):
                return await self._acquire(claims, facts, budget_s)
        except TimeoutError:
            if self._joining is not None and self._joining.is_waiting and needs_join(claims):
                return Denied(LeaseStatus.UNKNOWN, self._joining.wait_reason, remedy="try again", waited_to_join=True)
            reason = f"the lease store did not answer: no decision within {budget_s:.1f} s"
            return Denied(LeaseStatus.UNKNOWN, reason, remedy="enforcer doctor")
        except EnforcerError as error:
            return Denied.from_error(error)

    async def _acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(LeaseStatus.UNKNOWN, "nothing was asked for")
        luns = sorted({claim.resource.lun for claim in claims})
        subtrees = self._subtrees(luns)
        wanted = merge_by_resource(claims).values()
        clock = asyncio.get_running_loop().time
        end = clock() + budget_s
        for attempt in itertools.count():
            left_s, began_ns = max(0.0, end - clock()), boot_ns()
            snapshot = await self._snapshots.read_luns(
                luns, self.holder.node, budget_s=left_s, to_grant=True, claims=wanted
            )
            if self._joining is not None:
                self._joining.record_read(self._session(), began_ns)
            me = self._require_session(snapshot)
            promised = guarantee_for_modes(claims, self._guarantee(frozenset(claim.resource for claim in claims)))
            ruling = judge(
                claims, self.holder, snapshot.held, preempts=self._preempts and promised is Guarantee.RESERVATION
            )
            if (lower := weakest_guarantee(promised, ruling.mine.values())) is not promised:
                promised = lower
                ruling = judge(claims, self.holder, snapshot.held)
            if ruling.blocking:
                return make_refusal(ruling.blocking)
            if token := ruling.reusable_token(self._confirmed.tokens):
                return self._record_grant(ruling, token, tuple(ruling.mine[r] for r in ruling.wanted))
            if self._joining is not None and not self._joining.joined and needs_join(claims):
                await self._joining.wait_until_joined(self._refresh_join)
                continue
            unchanged = [if_unwritten_since(subtree, snapshot.revision) for subtree in subtrees]
            unchanged += clean_releases.unchanged_compares(
                self._layout, snapshot.clean_releases, snapshot.revision, one_by_one=len(luns) <= _FEW_LUNS
            )
            clean_before, ended = clean_releases.consume_records(
                self._layout, snapshot.clean_releases, ruling.claims.values()
            )
            # An older version can leave a record beside a writer's lease.
            clean_before = [x for x in clean_before if stays_clean(x, (s.lease for s in snapshot.stored))]
            since, answer, base = utc_now(), None, self._etcd.base
            for lease in ruling.mine.values():  # carried out late, this write could take sectors out of a lease
                self._confirmed.mark_uncertain(lease.resource, lease.token)
            compares = [*unchanged, *me, *self._if_still_absent(ruling, snapshot)]
            promised = self._arm(ruling.wanted, promised)
            ops = [*grant_ops(self._layout, ruling, promised, facts, since, base), *ended]
            try:
                answer = await self._etcd.write(compares, ops, budget_s=end - clock())
            except EtcdUnusable:
                raise  # its database is full, say: it answers reads, and would refuse this again and again
            except StoreUnavailable:
                pass  # perhaps it was written: the next snapshot shows it
            if answer is not None and answer.succeeded:
                if self._etcd.rollback_detector is not None:
                    self._etcd.rollback_detector.record_seen_grant(
                        last_grant_key(self._layout, luns[0]), answer.revision
                    )
                leases = ruling.leases(base + answer.revision, since, promised, facts)
                key = self._layout.resource(leases[0].resource, self.holder.node)
                self._snapshots.copies.record_grant(snapshot.luns, key, answer.revision)
                self._snapshots.copies.record_deletions(deleted_keys(ops))
                return replace(
                    self._record_grant(ruling, base + answer.revision, leases), clean_before=tuple(clean_before)
                )
            await asyncio.sleep(random.uniform(0, min(0.004 * (attempt + 1), 0.05)))
        raise AssertionError("count() does not end")

    def _if_still_absent(self, ruling: Ruling, snapshot: EtcdSnapshot) -> list[Json]:
        """Build the compares that the absent nodes have no session, or still that of another boot."""
        created = {node: snapshot.sessions[node].create_revision for node in ruling.absent if node in snapshot.sessions}
        return [if_created_at(self._layout.node(node), created.get(node, 0)) for node in sorted(ruling.absent)]

    def _record_grant(self, ruling: Ruling, token: int, leases: tuple[Lease, ...]) -> Granted:
        fresh = ruling.is_fresh(self._known_tokens)
        self._known_tokens.update((lease.resource, token) for lease in leases)
        self._confirmed.confirm(leases)
        return Granted(token, leases, fresh)

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self.release_all([Release(resource, token) for resource in sorted(resources)])

    async def release_all(self, releases: Sequence[Release]) -> None:
        """Release these leases, and write the records of their clean releases."""
        granted_here = {each for each in releases if self._known_tokens.get(each.resource) == each.token}
        for each in releases:
            if each in granted_here:
                self._known_tokens.pop(each.resource, None)
            self._confirmed.mark_uncertain(each.resource, each.token)
        deletion = LeaseDeletion(self._etcd, self._layout, self._snapshots, self.holder, wait_s(CALL_S))
        lost = await deletion.run(releases, granted_here)
        for each in releases:
            self._confirmed.forget([each.resource], each.token)
        check_released(lost)

    async def clear_clean_releases(self, resources: Collection[ResourceId]) -> bool:
        """Delete the records of these resources' clean releases. Return False if there was none."""
        keys = [self._layout.clean_release(resource) for resource in resources]
        for tries in itertools.count():
            if not any((await self._etcd.read([*map(get, keys)], budget_s=CALL_S)).ranges):
                return tries > 0
            await self._try_write([], [*map(delete, keys)])
        raise AssertionError("count() does not end")

    async def take_snapshot(self) -> EtcdOverview:
        """Take a snapshot of all records. It costs one small request as long as nothing changes."""
        began_ns, overview = boot_ns(), await self._snapshots.read_overview(budget_s=wait_s(CALL_S))
        with contextlib.suppress(EnforcerError):  # a store that takes no writes can still be read
            await self._advance_join(began_ns, overview)
        return overview

    async def _refresh_join(self) -> None:
        await self._advance_join(boot_ns(), await self._snapshots.read_overview(budget_s=wait_s(CALL_S)))

    async def _advance_join(self, began_ns: int, overview: EtcdOverview) -> None:
        if self._joining is not None and overview.records is not None:
            self._joining.record_read(self._session(), began_ns)
            await self._joining.advance(overview.records, overview.snapshot.liveness.present, began_ns)

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        if lun is None:
            return await (await self.take_snapshot()).leases()
        return (await self._snapshots.read_luns([lun], self.holder.node, budget_s=wait_s(CALL_S))).held

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return await (await self.take_snapshot()).last_grants()

    async def fences(self) -> Mapping[tuple[str, str], str]:
        return await self._snapshots.fences(budget_s=wait_s(CALL_S))

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return await (await self.take_snapshot()).nodes()

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        facts = self._session()
        if facts is None:
            raise SessionMissing(NO_SESSION, hint="systemctl status enforcer-keeper")
        if not await self._seen.publish(luns, policy_digest, facts, self._if_session(facts)):
            raise SessionEnded(NO_SESSION, hint="systemctl status enforcer-keeper")

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        fence = self._layout.fence(node, boot_id)
        while True:
            overview = await self.take_snapshot()
            snapshot = overview.snapshot
            if node in snapshot.sessions:  # an unreadable session may be of this very boot, so this raises
                read_holder(self._layout, self._layout.nodes, snapshot.sessions[node])
            if (node, boot_id) in snapshot.liveness.fenced and not force:
                return
            known = [read_holder(self._layout, self._layout.conflicts, kv) for kv in overview.conflicts]
            known += [each.holder for each in await overview.nodes()]  # one that was preempted has no lease any more
            if not any((each.node, each.boot_id) == (node, boot_id) for each in known):
                known += [
                    Holder(*m.boot, "") for members in (await self.rosters().read_all()).values() for m in members
                ]
            check_fence(
                snapshot.liveness,
                [*known, *(s.lease.holder for s in snapshot.stored)],
                self.holder,
                node,
                boot_id,
                force=force,
            )
            record = snapshot.sessions.get(node)
            unchanged = if_modified_at(self._layout.node(node), record.mod_revision if record else 0)
            unbarred = [delete(self._layout.bar(node))] if boot_id.startswith(UNREPORTED) else []
            answer = await self._etcd.write([unchanged], [put(fence, write_fence(by)), *unbarred], budget_s=CALL_S)
            if answer.succeeded:
                present = snapshot.liveness.present.get(node)
                if record is not None and present is not None and present.boot_id == boot_id:
                    await self._etcd.lease_revoke(record.lease, budget_s=CALL_S)
                return

    async def retire(self, node: str) -> None:
        """Delete the records of a node.

        Its fencing facts stay, because they bar a boot that comes back.
        """
        layout = self._layout
        while True:
            overview = await self.take_snapshot()
            check_retire(node, self.holder, await overview.nodes(), overview.snapshot.held)
            if use := next((use for use in overview.posted_conflicts() if use.node == node), None):
                hint = fence_command(Holder(node, use.boot_id, ""))
                raise EnforcerError(f"{node} said that {use.says} there, and may still write", hint=hint)
            held = [s for s in overview.snapshot.stored if s.lease.holder.node == node]
            gone = [if_created_at(layout.node(node), 0), *(if_modified_at(s.key, s.mod_revision) for s in held[:BATCH])]
            ops, last = [delete(s.key) for s in held[:BATCH]], len(held) <= BATCH
            counts = {layout.count(x.holder.boot_id) for x in await overview.nodes() if x.holder.node == node}
            ops += (
                [*map(delete, [*layout.keys_of_node(node), *counts]), delete_prefix(layout.mounts_of(node))]
                if last
                else []
            )
            if await self._try_write(gone, ops) and last:
                return

    async def adopt(self) -> tuple[Lease, ...]:
        done: set[str] = set()
        while True:
            snapshot = (await self.take_snapshot()).snapshot
            me = self._require_session(snapshot)
            ours = [s for s in snapshot.stored if self._is_own_boot(s.lease.holder)]
            others = [s for s in ours if s.lease.holder != self.holder or s.key not in done][:BATCH]
            if not others:
                self._confirmed.confirm(s.lease for s in ours)
                return tuple(sorted((s.lease for s in ours), key=lambda lease: lease.resource))
            ops = [put(s.key, write_lease(replace(s.lease, holder=self.holder), self._etcd.base)) for s in others]
            if await self._try_write([*me, *(if_modified_at(s.key, s.mod_revision) for s in others)], ops):
                done.update(s.key for s in others)

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        forgotten: dict[str, Lease] = {}
        while True:
            snapshot = (await self.take_snapshot()).snapshot
            me = self._require_session(snapshot)
            node = self.holder.node
            boots = [(s.lease.holder.node, s.lease.holder.boot_id) for s in snapshot.stored]
            follows = (await self.counts.with_proof(self.holder, [*boots, *snapshot.liveness.barred])).follows
            old = [s for s in snapshot.stored if s.lease.holder.node == node and follows(s.lease.holder.boot_id)]
            facts = [b for n, b in snapshot.liveness.barred if n == node and follows(b)]
            if not old and not facts:
                return tuple(sorted(forgotten.values(), key=lambda lease: lease.resource))
            forgotten.update((s.key, s.lease) for s in old[:BATCH])
            if old:
                compares = [*me, *(if_modified_at(s.key, s.mod_revision) for s in old[:BATCH])]
                await self._try_write(compares, [delete(s.key) for s in old[:BATCH]])
            else:  # facts about boots that hold nothing any more
                await self._try_write(me, [delete(self._layout.fence(node, b)) for b in facts[:BATCH]])

    async def _try_write(self, compares: Sequence[Json], ops: Sequence[Json]) -> bool:
        """Write once, for a caller that reads again in any case.

        It returns False, after a short pause, if something has changed.
        """
        self._snapshots.copies.record_deletions(deleted_keys(ops))
        answer = await self._etcd.write(compares, ops, budget_s=CALL_S)
        if not answer.succeeded:
            await asyncio.sleep(random.uniform(0, 0.02))
        return answer.succeeded

    def _require_session(self, snapshot: EtcdSnapshot) -> list[Json]:
        """Check this node's session, and return the compares that hold while it may act.

        Raises StoreUnavailable, LeaseLost.
        """
        facts = self._session()
        if (self.holder.node, self.holder.boot_id) in snapshot.liveness.barred:
            raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
        if facts is None:
            raise SessionMissing(NO_SESSION, hint="systemctl status enforcer-keeper")
        record = snapshot.sessions.get(self.holder.node)
        if snapshot.liveness.present.get(self.holder.node) != self.holder or record is None:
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

    def _is_own_boot(self, other: Holder) -> bool:
        return other.node == self.holder.node and other.boot_id == self.holder.boot_id

    def _subtrees(self, luns: Sequence[str]) -> list[str]:
        """Return the key prefixes to read and to compare for these LUNs.

        For a large set it is the tree of all LUNs, because etcd limits the compares of a transaction. Then any other
        grant makes us read again, which costs time and nothing else.
        """
        return [self._layout.subtree(lun) for lun in luns] if len(luns) <= BATCH else [self._layout.resources]
