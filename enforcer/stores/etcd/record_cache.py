# SPDX-License-Identifier: GPL-2.0-or-later
"""An in-memory copy of all records of one cluster, which each read brings up to date.

A node reads everything every few seconds. With a thousand nodes that is megabytes, and most of the time nothing has
changed. So a read is a linearizable check of etcd's revision first. Every write raises it, deletions and sessions that
expire included (storeTxnWrite.End, mvcc/kvstore_txn.go): if it is still that of the copy, the copy is what etcd would
answer. Otherwise the read gets what was written since.

**What was deleted** is not among that. But etcd reports how many keys there are. The copy together with what was
written since holds all of them, and perhaps some that are gone; if the numbers are equal, none is gone. Otherwise the
keys are counted in ever smaller parts, all at the same revision, until it is clear which ones are gone. If many are,
the records of that kind are read as a whole.

**An etcd that was restored from a backup, or recreated,** may have come further than the copy before it is read
again, and nothing in its answers shows that it has another past. So the same check asks for the newest record of the
copy, as it stood at the copy's revision. If etcd did not have this very record then, or has compacted that revision,
all is read as a whole. An answer of another cluster, or a lower revision than before, is no answer
(``stores/etcd/connection/api.py``).

No answer is too large, however many nodes there are: all is read in pages.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from enforcer.stores.etcd.connection.answers import EtcdRefused
from enforcer.stores.etcd.connection.api import GRPC_OUT_OF_RANGE, Etcd, KeyValue, Page, count, get_as_of, get_written
from enforcer.stores.etcd.records import KeyLayout
from enforcer.util.errors import Hint, StoreUnavailable

FIRST_PAGE = 8  # pairs. That of a node with 3000 LUNs may have 0.3 MB; etcd up to 3.4.16 answers with 4 MiB at most
PAGE_BYTES = 1 << 20  # what the next pages aim at
PARTS = 8  # into which keys are divided to find out which ones are gone
REREAD_FRACTION = 1 / 50  # of the records of a kind: if more are gone, it costs less to read all of them
TRIES = 3
INCONSISTENT_PAGES = "the lease store did not answer: its pages do not fit together"


@dataclass(frozen=True, slots=True)
class EtcdRecords:
    """All records at one revision.

    What has not changed is the same object as before.
    """

    revision: int = 0
    below: Mapping[str, tuple[KeyValue, ...]] = field(default_factory=dict)  # prefix -> its records, by key
    newest: KeyValue | None = None  # that was written last


class RecordCache:
    """A cache of the records of one cluster. Several callers may read at once."""

    def __init__(self, etcd: Etcd, layout: KeyLayout, kinds: tuple[str, ...] = ()) -> None:
        """Create an empty cache. ``kinds``: the key prefixes; by default all that a round needs."""
        self._etcd = etcd
        self._kinds = kinds or (
            layout.nodes,
            layout.fences,
            layout.resources,
            layout.last_grants,
            layout.seen_records,
            layout.conflicts,
            layout.joins,
            layout.last_name_grant,
        )
        self._known, self._base = EtcdRecords(), 0

    async def read(self, *, budget_s: float) -> EtcdRecords:
        """Return the current records.

        Raises StoreUnavailable, EtcdRefused. ``budget_s`` is for each request.
        """
        if self._base != self._etcd.base:  # a rebuilt store has other revisions
            self._known, self._base = EtcdRecords(), self._etcd.base
        known = self._known
        for _ in range(TRIES):
            try:
                found = await self._fetch_changes(known, budget_s)
            except EtcdRefused as refused:
                if refused.code != GRPC_OUT_OF_RANGE:
                    raise
                known = EtcdRecords()  # a revision that we asked for has been compacted
                continue
            if found.revision >= self._known.revision:  # reads may overtake each other
                self._known = found
            return found
        raise StoreUnavailable("the lease store compacts its history faster than it can be read")

    async def _fetch_changes(self, known: EtcdRecords, budget_s: float) -> EtcdRecords:
        if known.newest is not None:
            answer_as_of = await self._etcd.read([get_as_of(known.newest.key, known.revision)], budget_s=budget_s)
            if [*map(_version, answer_as_of.ranges[0])] != [_version(known.newest)]:
                known = EtcdRecords()  # this etcd has another past
            elif answer_as_of.revision == known.revision:
                return known
        since = known.newest.mod_revision if known.newest is not None else 0
        answer = await self._etcd.read(
            [get_written(kind, since, FIRST_PAGE) for kind in self._kinds], budget_s=budget_s
        )
        below = {}
        for kind, page in zip(self._kinds, answer.pages, strict=True):
            change = _PrefixUpdate(self._etcd, kind, since, answer.revision, budget_s)
            below[kind] = await change.apply(known.below.get(kind, ()), page)
        newest = max((pair for pairs in below.values() for pair in pairs), key=_mod_revision, default=None)
        return EtcdRecords(answer.revision, below, newest)


@dataclass(frozen=True, slots=True)
class _PrefixUpdate:
    """The update of the records of one kind from one revision to another."""

    etcd: Etcd
    kind: str
    since: int
    now: int
    budget_s: float

    async def apply(self, before: tuple[KeyValue, ...], first: Page) -> tuple[KeyValue, ...]:
        """Return the current records. ``first``: the first page of what was written since."""
        written = [*first.pairs, *await self._read_remaining(first, self.since)]
        if not written and first.count == len(before):
            return before
        found = {pair.key: pair for pair in (*before, *written)}
        keys = sorted(found, key=_sort_key)
        gone = len(keys) - first.count
        if 0 < gone <= len(keys) * REREAD_FRACTION:
            for key in await self._find_deleted(keys):
                del found[key]
        if len(found) == first.count:
            return tuple(found[key] for key in keys if key in found)
        whole = await self._read_remaining(None, 0)
        if len(whole) != first.count:
            raise StoreUnavailable(INCONSISTENT_PAGES, hint=Hint.DOCTOR)
        return tuple(whole)

    async def _read_remaining(self, page: Page | None, since: int) -> list[KeyValue]:
        """Read the pairs written after ``since`` that follow a page, or all if there is no page."""
        found: list[KeyValue] = []
        after = page.pairs[-1].key if page is not None and page.pairs else ""
        limit = FIRST_PAGE
        while page is None or page.more:
            ask = get_written(self.kind, since, limit, after=after, revision=self.now)
            (page,) = (await self.etcd.read([ask], budget_s=self.budget_s)).pages
            if page.more and (not page.pairs or _sort_key(page.pairs[-1].key) <= _sort_key(after)):
                raise StoreUnavailable(INCONSISTENT_PAGES, hint=Hint.DOCTOR)  # it would never end
            found += page.pairs
            after = page.pairs[-1].key if page.pairs else after
            largest = max((len(pair.key) + len(pair.value) for pair in page.pairs), default=1)
            limit = max(FIRST_PAGE, min(2 * limit, PAGE_BYTES // largest))
        return found

    async def _find_deleted(self, keys: Sequence[str]) -> set[str]:
        """Find those of ``keys`` that were deleted. The store has no other keys than these."""
        gone, unclear = set[str](), [keys]
        while unclear:
            parts = [part for run in unclear for part in _split(run)]
            asked = [count(part[0], part[-1], self.now) for part in parts]
            pages = (await self.etcd.read(asked, budget_s=self.budget_s)).pages
            gone.update(key for part, page in zip(parts, pages, strict=True) if not page.count for key in part)
            unclear = [part for part, page in zip(parts, pages, strict=True) if 0 < page.count < len(part)]
        return gone


def _split(run: Sequence[str]) -> list[Sequence[str]]:
    size = -(-len(run) // PARTS)
    return [run[at : at + size] for at in range(0, len(run), size)]


def _version(pair: KeyValue) -> tuple[int, int]:
    """Return the part of a pair that every etcd sends for ``keys_only``: 3.7 leaves ``lease`` out."""
    return pair.create_revision, pair.mod_revision


def _mod_revision(pair: KeyValue) -> int:
    return pair.mod_revision


def _sort_key(key: str) -> bytes:
    """Return the bytes by which etcd sorts a key."""
    return key.encode("utf-8", "surrogateescape")
