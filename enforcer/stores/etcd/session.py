# SPDX-License-Identifier: GPL-2.0-or-later
"""The node's session in etcd: one TTL lease, one record, one keep-alive, however many resources are held.

The keeper runs this in a process of its own, locked in memory, so it imports little. The resources' records
have no TTL; the session only shows others whether this node still lives, and this node until when it
may write.

**Deadline arithmetic** (``model/deadlines.py``). The server starts to count later than t0, the boot-clock time before
the renewal was sent, so the deadline is over here before the session is over there. A server
that has lost its leadership may acknowledge keep-alives for up to two election time-outs; the new leader
gives every lease its full TTL and one election time-out on top, which covers that. Each renewal also reads
the node's record linearizably: a session whose record is gone is lost, even if its TTL lease still lives.

**One node, one name.** The record is created only if there is none. One of an earlier session, of this boot
or of another, is waited for as long as it was granted for and never pushed aside; if somebody still renews it
then, two nodes use one name. That of this machine's earlier boot gets twice as long. A boot that was confirmed fenced
gets no session: others may already write.

**A session that the store ends too early.** A leader that hung for longer than a TTL may revoke, when it goes on, what
was renewed with its successor meanwhile (etcd issue 15247; seen with 3.4.23). The keeper opens another
session then. Until then, this node starts nothing new, and the others see it as stranded: no session owns its leases.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial

from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.concurrent_calls import first_answer
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Holder
from enforcer.node.session import SLACK_S, SessionFacts
from enforcer.stores.etcd.boot_counts import BootCounts, drop_unproven_boots
from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.api import Etcd, delete, get, if_created_at, if_modified_at, put
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.records import MAX_EARLIER_BOOTS, KeyLayout, read_holder, write_node
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, LeaseLost, StoreUnavailable

log = logging.getLogger(__name__)
CALL_S = 3.0  # budget of one call that no caller limits
OPEN_S = 10.0  # of a write that opens a session: the disk of etcd may be slow
POLL_S = 0.2  # while an old session runs out
_MAX_SENDS, _RESEND_S = 5, 2.0  # that write is sent so often at most, and again after so long without an answer


class EtcdSession:
    """The session of one holder. Not safe for concurrent use: one task renews."""

    def __init__(
        self,
        client: EtcdCaller,
        cluster: str,
        holder: Holder,
        *,
        ttl_s: int,
        tiers: FencingTiers,
        former_names: tuple[str, ...],
    ) -> None:
        """Prepare a session.

        ``tiers``: the self-fencing that must be done before the session ends. A fencing under ``former_names`` bars it
        too.
        """
        self._former_names = former_names
        self.holder = holder
        self.facts: SessionFacts | None = None  # None: there is no session, or it was lost
        self.least_ttl_s = 0  # etcd's minimum, once it has granted more than was asked
        self._etcd = Etcd(client)
        self._layout = KeyLayout(cluster)
        self.counts = BootCounts(self._etcd, self._layout)
        self._warned_boots: set[str] = set()  # the earlier boots that the log has named
        self._ttl_s = ttl_s
        self._tiers = tiers
        self._renewed_ns = 0
        self._unused_lease = 0  # the id of a TTL lease with which no session has been opened yet

    @property
    def deadline_ns(self) -> int:
        """The time (CLOCK_BOOTTIME, ns) until which this node may begin to write; 0 without a session."""
        return self._deadlines(self.facts.ttl_s).stop_ns(self._renewed_ns) if self.facts is not None else 0

    @property
    def last_pet_ns(self) -> int:
        """CLOCK_BOOTTIME nanoseconds from which on the watchdog is fed no more; 0 without a session."""
        return self._deadlines(self.facts.ttl_s).last_pet_ns(self._renewed_ns) if self.facts is not None else 0

    def _deadlines(self, ttl_s: int) -> Deadlines:
        return Deadlines(ttl_s, watchdog_s=self._tiers.watchdog_s, cut_s=self._tiers.cut_s)

    async def open(self) -> SessionFacts:
        """Create the session, or go on with it if this very session exists already. It keeps its ttl then.

        Waits for an older session of the same name to expire. Raises BadConfiguration if somebody else keeps
        it alive, LeaseLost if this boot was confirmed fenced, StoreUnavailable (to be tried again by the
        caller).
        """
        clock = asyncio.get_running_loop().time
        waiting_for, wait_ends = 0, 0.0
        while True:
            asked = clock()  # the answer may be old when this process gets to it
            found = await self._read_owner()
            if found is None:
                await self._create()
                continue
            other, lease, created = found
            if other == self.holder:
                try:
                    return await self._attach(lease, created)
                except LeaseLost:  # it is over, and its record about to go
                    await asyncio.sleep(POLL_S)
                    continue
            if created != waiting_for:
                granted = await self._etcd.lease_granted_ttl(lease, budget_s=CALL_S)
                if self.holder.follows(other.boot_id):  # that boot is over, but its last renewal may arrive late
                    granted *= 2
                waiting_for, wait_ends = created, clock() + granted + SLACK_S
            elif asked >= wait_ends:
                raise BadConfiguration(
                    f"two nodes use the name {self.holder.node!r}: "
                    f"boot id {other.boot_id}, session {other.session} keeps it alive",
                    hint="give every node a name of its own in [node] name, or stop the other one",
                )
            await asyncio.sleep(POLL_S)

    async def renew(self, *, budget_s: float = CALL_S) -> int:
        """Renew once within ``budget_s`` seconds; returns t0 (CLOCK_BOOTTIME, nanoseconds).

        Raises LeaseLost if the session is over (only ``open`` helps then), StoreUnavailable if it was not
        renewed in time: the deadline stays where it was.
        """
        facts = self.facts
        if facts is None:
            raise LeaseLost("this node has no session in the lease store")
        clock = asyncio.get_running_loop().time
        end = clock() + budget_s
        t0 = boot_ns()
        try:
            async with asyncio.timeout(budget_s):
                ttl_s = await self._etcd.lease_keepalive(facts.lease_id, budget_s=budget_s)
                found = await self._read_owner(budget_s=max(0.0, end - clock()))
        except TimeoutError:
            raise StoreUnavailable(f"the session was not renewed within {budget_s:.1f} s") from None
        except LeaseLost:
            self.facts = None
            raise
        if found is None or found != (self.holder, facts.lease_id, facts.create_revision):
            self.facts = None
            raise LeaseLost("the node's record in the lease store is gone or not ours any more")
        self.facts = SessionFacts(facts.lease_id, facts.create_revision, min(ttl_s, facts.ttl_s))
        self._renewed_ns = Deadlines(self.facts.ttl_s).renewed_ns(self._renewed_ns, t0, boot_ns())
        return t0

    async def end(self, *, budget_s: float = CALL_S) -> None:
        """End the session at once, for a node that holds nothing any more. What it still held is stranded.

        Raises StoreUnavailable; the session then ends by itself after its TTL.
        """
        facts, self.facts = self.facts, None
        if facts is not None:
            await self._etcd.lease_revoke(facts.lease_id, budget_s=budget_s)

    async def _read_owner(self, *, budget_s: float = CALL_S) -> tuple[Holder, int, int] | None:
        """Read the record of this node's name: its holder, the id of its TTL lease, its create revision."""
        node = self.holder.node
        facts = [get(self._layout.fence(name, self.holder.boot_id)) for name in (node, *self._former_names)]
        answer = await self._etcd.read([get(self._layout.node(node)), *facts], budget_s=budget_s)
        records, *fences = answer.ranges
        if any(fences):
            self.facts = None
            raise LeaseLost(
                f"this boot of {node} was confirmed fenced, others may have taken over what it held",
                hint="reboot this node",
            )
        if not records:
            return None
        return (
            read_holder(self._layout, self._layout.nodes, records[0]),
            records[0].lease,
            records[0].create_revision,
        )

    async def _create(self) -> None:
        """Write the node's record if there is none. Only the next read shows whether that worked."""
        node, boot_id = self.holder.node, self.holder.boot_id
        has_failed = bool(self._unused_lease)
        proven, unchanged, spent = await self._prove_earlier_boots()
        lease, ttl_s = await self._ttl_lease()
        self.least_ttl_s = ttl_s if ttl_s > self._ttl_s else 0
        write = partial(
            self._etcd.write,
            [
                if_created_at(self._layout.node(node), 0),
                if_created_at(self._layout.fence(node, boot_id), 0),
                *unchanged,
            ],
            [put(self._layout.node(node), write_node(proven), lease=lease), *spent],
            budget_s=max(CALL_S, OPEN_S),
        )
        try:
            # A lost write looks like a slow one, and a fence agent waits only seconds for the session of a new boot.
            # Only one copy can succeed, and none outlives its TTL lease.
            await first_answer([write] * _MAX_SENDS, _RESEND_S, lambda _: False)
        except (StoreUnavailable, EtcdRefused):  # it refuses a copy whose TTL lease has ended meanwhile
            if has_failed:
                raise  # an etcd that is full goes on answering all else, and the caller must learn why

    async def _prove_earlier_boots(self) -> tuple[Holder, list[Json], list[Json]]:
        """Check the earlier boots against their counts.

        Returns the holder for the record, the compares that keep that true, and the deletions of the counts that are
        needed no more.
        """
        earlier = self.holder.after or ()
        records = await self.counts.read(earlier)
        proven = drop_unproven_boots(self._layout, self.holder, records)
        for boot_id in (x for x in earlier if not proven.follows(x) and x not in self._warned_boots):
            self._warned_boots.add(boot_id)
            log.warning("this machine may be a restored copy: boot %s has run for longer than its disk knows", boot_id)
        revisions = {pair.key: pair.mod_revision for pair in records}
        keys = [self._layout.count(boot_id) for boot_id in proven.after or ()]
        unchanged = [if_modified_at(key, revisions.get(key, 0)) for key in keys[:MAX_EARLIER_BOOTS]]
        return proven, unchanged, [delete(key) for key in keys[:MAX_EARLIER_BOOTS] if key in revisions]

    async def _ttl_lease(self) -> tuple[int, int]:
        """Renew the TTL lease of the last try, or get a new one. Returns its id and its seconds.

        So a write of that try which is still on its way ends with the session. The lease is never revoked instead: that
        request could be late too, and end a session under which this node writes.
        """
        if self._unused_lease:
            with contextlib.suppress(LeaseLost):
                return self._unused_lease, await self._etcd.lease_keepalive(self._unused_lease, budget_s=CALL_S)
        self._unused_lease, ttl_s = await self._etcd.lease_grant(self._ttl_s, budget_s=max(CALL_S, OPEN_S))
        return self._unused_lease, ttl_s

    async def _attach(self, lease: int, created: int) -> SessionFacts:
        """Renew the session of a record that was just read. So a new session has its whole ttl, however slow it was."""
        t0 = boot_ns()
        ttl_s = await self._etcd.lease_keepalive(lease, budget_s=CALL_S)
        self._renewed_ns = t0
        self.facts, self._unused_lease = SessionFacts(lease, created, ttl_s), 0
        return self.facts
