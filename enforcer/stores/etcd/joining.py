# SPDX-License-Identifier: GPL-2.0-or-later
"""The handshake by which a returning node lets the others stop a store that went back in time.

It comes before the node's first grant. The node cannot distinguish a restored copy from the real store, because it has
seen nothing that the copy lacks. Nothing in the store can help either, because a copy has that too. So it asks, by
writing ``join/NODE``. Every daemon that finds a new question writes its own record again, unless one that has joined
has answered already. A node writes only after it has compared the store with the history that it knows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from enforcer.model.lease import UNREADABLE, Holder
from enforcer.model.request_clock import wait_s
from enforcer.node.session import SessionFacts
from enforcer.stores.etcd.connection.api import Etcd, KeyValue, put
from enforcer.stores.etcd.record_cache import EtcdRecords
from enforcer.stores.etcd.records import KeyLayout, read_value, write_value
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

CALL_S = 3.0
ROUND_S = 5.0  # every daemon that reaches the store reads it within this time
POLL_S = 0.2


class JoinRecord(NamedTuple):
    """One ``join/`` record.

    ``asked``: the revision of its node's open question, 0 if that node has joined.
    """

    boot_id: str
    revision: int
    asked: int


@dataclass(frozen=True, slots=True)
class JoinPeers:
    """The other nodes, as one read of the store shows them."""

    records: Mapping[str, JoinRecord]
    live: Mapping[str, str]  # node -> boot id of its session
    known: Collection[str]  # all that have published anything

    def awaited(self, asked: int) -> list[str]:
        """Return the live nodes that can answer the question of that revision, and have not.

        Older versions cannot answer.
        """
        behind = {n: record.boot_id for n, record in self.records.items() if n in self.live and record.revision < asked}
        return sorted(n for n, boot in behind.items() if boot == self.live[n] or UNREADABLE in (boot, self.live[n]))

    def allows_join(self, asked: int, waited_s: float, ttl_s: float) -> bool:
        """True if the others have had their chance since the question of that revision."""
        answers = {node: record for node, record in self.records.items() if record.revision > asked}
        if waited_s >= ttl_s or any(not record.asked for record in answers.values()):
            return True
        everybody = bool(answers) and answers.keys() >= set(self.known)
        return not self.awaited(asked) and (everybody or waited_s >= ROUND_S)

    def has_question(self, written: int) -> bool:
        """True if a node that last wrote at this revision owes an answer."""
        answered = max((record.revision for record in self.records.values() if not record.asked), default=0)
        return any(record.asked > max(written, answered) for record in self.records.values())


class JoinHandshake:
    """This node's side of the join handshake.

    The store reports every read to it, and advances it after each full read.
    """

    def __init__(self, etcd: Etcd, layout: KeyLayout, me: Holder, ttl_s: float) -> None:
        self._etcd, self._layout, self._me, self._ttl_s = etcd, layout, me, ttl_s
        self.joined = False
        self._asked, self._asked_ns = 0, 0  # revision and boot clock of the open question
        self._began_ns = self._read_ns = self._session = 0  # of the last read: its request, its answer, our session
        self._awaited: list[str] = []
        self._handled_records: object = None  # the check after which nothing was left to report
        self._advancing, self._waiting = False, asyncio.Lock()

    @property
    def wait_reason(self) -> str:
        """The reason for a refusal until this node has joined."""
        whom = ", ".join(self._awaited[:8]) or "the other nodes"
        return (
            f"this node has just reached the lease store, and waits up to {self._ttl_s:g} s for {whom} "
            "to confirm that it is not a restored copy"
        )

    @property
    def is_waiting(self) -> bool:
        """True while the store answers, and the other nodes have not."""
        return not self.joined and bool(self._asked) and boot_ns() - self._read_ns < ROUND_S * 1e9

    def record_read(self, session: SessionFacts | None, began_ns: int) -> None:
        """Record a read that began at ``began_ns``.

        A paused machine sees its absence only by its new session.
        """
        now_ns, created = boot_ns(), session.create_revision if session is not None else 0
        away = now_ns - self._began_ns > max(self._ttl_s / 2, 2 * ROUND_S) * 1e9
        if away or (created and self._session not in (0, created)):
            self.joined, self._asked, self._handled_records = False, 0, None
        self._began_ns = max(self._began_ns, began_ns)  # reads overtake each other
        self._read_ns, self._session = now_ns, created or self._session

    async def wait_until_joined(self, refresh: Callable[[], Awaitable[None]]) -> None:
        """Call ``refresh`` until this node has joined. One caller does it for all."""
        async with self._waiting:
            while not self.joined:
                await refresh()
                await asyncio.sleep(0 if self.joined else POLL_S)

    async def advance(self, now: EtcdRecords, present: Mapping[str, Holder], began_ns: int) -> None:
        """Ask, answer or join, according to the records of a read that began at ``began_ns``.

        Raises StoreUnavailable, EtcdRefused.
        """
        layout, records = self._layout, now.below[self._layout.joins]
        if self._advancing or (self.joined and records is self._handled_records):
            return
        by_node = self._parse_records(records)
        own = by_node.pop(self._me.node, None)
        seens = layout.node_records(layout.seen_records, now.below[layout.seen_records])
        known = {layout.split_key(pair.key, layout.seen_records, 1)[0] for pair in seens} - {self._me.node}
        others = JoinPeers(by_node, {node: holder.boot_id for node, holder in present.items()}, known)
        self._advancing = True
        try:
            if not self.joined and not self._asked:
                self._asked, self._asked_ns = await self._write({"joined": False}), boot_ns()
            elif not self.joined and others.allows_join(self._asked, (began_ns - self._asked_ns) / 1e9, self._ttl_s):
                self.joined = True  # its record says so when the next question comes
            elif own is not None and others.has_question(own.revision):
                await self._write({"joined": self.joined, "asked": self._asked})
            else:
                self._handled_records = records
            self._awaited = others.awaited(self._asked)
        finally:
            self._advancing = False

    def boot_of(self, node: str, now: EtcdRecords) -> str:
        """Return the boot id in a node's ``join/`` record, or ""."""
        record = self._parse_records(now.below[self._layout.joins]).get(node)
        return record.boot_id if record else ""

    async def _write(self, fields: Mapping[str, object]) -> int:
        """Write this node's record. Return its revision, or 0 if the store has refused the write."""
        record = put(self._layout.join(self._me.node), write_value({"boot_id": self._me.boot_id, **fields}))
        answer = await self._etcd.write([], [record], budget_s=wait_s(CALL_S))
        return answer.revision if answer.succeeded else 0

    def _parse_records(self, pairs: tuple[KeyValue, ...]) -> dict[str, JoinRecord]:
        return dict(map(self._parse_record, self._layout.node_records(self._layout.joins, pairs)))

    def _parse_record(self, pair: KeyValue) -> tuple[str, JoinRecord]:
        (node,) = self._layout.split_key(pair.key, self._layout.joins, 1)
        try:
            value = read_value(pair)
        except StoreUnavailable:
            return node, JoinRecord(UNREADABLE, 0, 0)  # neither a question nor an answer
        asked = value.get("asked")
        question = asked if isinstance(asked, int) and asked else pair.mod_revision
        return node, JoinRecord(
            str(value.get("boot_id")), pair.mod_revision, 0 if value.get("joined") is True else question
        )
