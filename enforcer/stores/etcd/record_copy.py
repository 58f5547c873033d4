# SPDX-License-Identifier: GPL-2.0-or-later
"""All records of one cluster, kept in memory, and brought up to date by each read of them.

A node looks at everything every few seconds. With a thousand nodes that is megabytes, and most of the time nothing has
changed. So a read is a linearizable look at etcd's revision first. Every write raises it, deletions and sessions that
expire included (storeTxnWrite.End, mvcc/kvstore_txn.go): if it is still that of the copy, the copy is what etcd would
answer. Otherwise the read gets what was written since.

**What was deleted** is not among that. But etcd tells how many keys there are. The copy together with what was written
since holds all of them, and perhaps some that are gone; if the numbers are equal, none is gone. Otherwise the keys are
counted in ever smaller parts, all at the same revision, until it is clear which ones are gone. If many are, the records
of that kind are read as a whole.

**An etcd that was restored from a backup, or made anew,** may have come further than the copy before it is looked at
again, and nothing in its answers tells that it has another past. So the same look asks for the newest record of the
copy, as it stood at the copy's revision. If etcd had not this very record then, or has compacted that revision, all is
read as a whole. An answer of another cluster, or a lower revision than before, is no answer
(``stores/etcd/connection/api.py``).

No answer is too large, however many nodes there are: all is read in pages.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from enforcer.stores.etcd.connection.api import GRPC_OUT_OF_RANGE, Etcd, KeyValue, Page, count, get_as_of, get_written
from enforcer.stores.etcd.connection.client import EtcdRefused
from enforcer.stores.etcd.records import Layout
from enforcer.util.errors import Hint, StoreUnavailable

FIRST_PAGE = 8  # pairs. That of a node with 3000 LUNs may have 0.3 MB; etcd up to 3.4.16 answers with 4 MiB at most
PAGE_BYTES = 1 << 20  # what the next pages aim at
PARTS = 8  # into which keys are divided to find out which ones are gone
MANY = 1 / 50  # of the records of a kind: if more are gone, it costs less to read all of them
TRIES = 3
NONSENSE = "the lease store did not answer: its pages do not fit together"


@dataclass(frozen=True, slots=True)
class Records:
    """Everything at one revision. What has not changed is the same object as before."""

    revision: int = 0
    below: Mapping[str, tuple[KeyValue, ...]] = field(default_factory=dict)  # prefix -> its records, by key
    newest: KeyValue | None = None  # that was written last


class RecordCopy:
    """The records of one cluster. Several may read at once."""

    def __init__(self, etcd: Etcd, layout: Layout, kinds: tuple[str, ...] = ()) -> None:
        """``kinds``: prefixes of the keys, if not of all that a round needs."""
        self._etcd = etcd
        self._kinds = kinds or (
            layout.nodes,
            layout.fences,
            layout.resources,
            layout.turns,
            layout.seens,
            layout.conflicts,
            layout.joins,
            layout.names_turn,
        )
        self._known, self._base = Records(), 0

    async def read(self, *, budget_s: float) -> Records:
        """As it is now. Raises StoreUnavailable, EtcdRefused. ``budget_s`` is for each request."""
        if self._base != self._etcd.base:  # a rebuilt store has other revisions
            self._known, self._base = Records(), self._etcd.base
        known = self._known
        for _ in range(TRIES):
            try:
                found = await self._brought_up_to_date(known, budget_s)
            except EtcdRefused as refused:
                if refused.code != GRPC_OUT_OF_RANGE:
                    raise
                known = Records()  # a revision that we asked for has been compacted
                continue
            if found.revision >= self._known.revision:  # reads may overtake each other
                self._known = found
            return found
        raise StoreUnavailable("the lease store compacts its history faster than it can be read")

    async def _brought_up_to_date(self, known: Records, budget_s: float) -> Records:
        if known.newest is not None:
            look = await self._etcd.read([get_as_of(known.newest.key, known.revision)], budget_s=budget_s)
            if [*map(_version, look.ranges[0])] != [_version(known.newest)]:
                known = Records()  # this etcd has another past
            elif look.revision == known.revision:
                return known
        since = known.newest.mod_revision if known.newest is not None else 0
        answer = await self._etcd.read(
            [get_written(kind, since, FIRST_PAGE) for kind in self._kinds], budget_s=budget_s
        )
        below = {}
        for kind, page in zip(self._kinds, answer.pages, strict=True):
            change = _Change(self._etcd, kind, since, answer.revision, budget_s)
            below[kind] = await change.applied(known.below.get(kind, ()), page)
        newest = max((pair for pairs in below.values() for pair in pairs), key=_written, default=None)
        return Records(answer.revision, below, newest)


@dataclass(frozen=True, slots=True)
class _Change:
    """What happened to the records of one kind between two revisions."""

    etcd: Etcd
    kind: str
    since: int
    now: int
    budget_s: float

    async def applied(self, before: tuple[KeyValue, ...], first: Page) -> tuple[KeyValue, ...]:
        """The records now. ``first``: the first page of what was written since."""
        written = [*first.pairs, *await self._behind(first, self.since)]
        if not written and first.count == len(before):
            return before
        found = {pair.key: pair for pair in (*before, *written)}
        keys = sorted(found, key=_order)
        gone = len(keys) - first.count
        if 0 < gone <= len(keys) * MANY:
            for key in await self._gone(keys):
                del found[key]
        if len(found) == first.count:
            return tuple(found[key] for key in keys if key in found)
        whole = await self._behind(None, 0)
        if len(whole) != first.count:
            raise StoreUnavailable(NONSENSE, hint=Hint.DOCTOR)
        return tuple(whole)

    async def _behind(self, page: Page | None, since: int) -> list[KeyValue]:
        """All that was written after ``since`` behind a page, or from the beginning."""
        found: list[KeyValue] = []
        after = page.pairs[-1].key if page is not None and page.pairs else ""
        limit = FIRST_PAGE
        while page is None or page.more:
            ask = get_written(self.kind, since, limit, after=after, revision=self.now)
            (page,) = (await self.etcd.read([ask], budget_s=self.budget_s)).pages
            if page.more and (not page.pairs or _order(page.pairs[-1].key) <= _order(after)):
                raise StoreUnavailable(NONSENSE, hint=Hint.DOCTOR)  # it would never end
            found += page.pairs
            after = page.pairs[-1].key if page.pairs else after
            largest = max((len(pair.key) + len(pair.value) for pair in page.pairs), default=1)
            limit = max(FIRST_PAGE, min(2 * limit, PAGE_BYTES // largest))
        return found

    async def _gone(self, keys: Sequence[str]) -> set[str]:
        """Those of ``keys`` that are no more; there are no others."""
        gone, unclear = set[str](), [keys]
        while unclear:
            parts = [part for run in unclear for part in _parts(run)]
            asked = [count(part[0], part[-1], self.now) for part in parts]
            pages = (await self.etcd.read(asked, budget_s=self.budget_s)).pages
            gone.update(key for part, page in zip(parts, pages, strict=True) if not page.count for key in part)
            unclear = [part for part, page in zip(parts, pages, strict=True) if 0 < page.count < len(part)]
        return gone


def _parts(run: Sequence[str]) -> list[Sequence[str]]:
    size = -(-len(run) // PARTS)
    return [run[at : at + size] for at in range(0, len(run), size)]


def _version(pair: KeyValue) -> tuple[int, int]:
    """The part of a pair that every etcd tells in answers to ``keys_only``: 3.7 leaves ``lease`` out."""
    return pair.create_revision, pair.mod_revision


def _written(pair: KeyValue) -> int:
    return pair.mod_revision


def _order(key: str) -> bytes:
    """etcd's."""
    return key.encode("utf-8", "surrogateescape")
