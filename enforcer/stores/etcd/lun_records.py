# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the leases and clean releases of a LUN. Of a LUN with many, it fetches only what was written since last time.

That is still one linearizable read, and it tells exactly what a read of all would tell.

**The copy** holds the records as the read before this node's last grant found them. Together with what was written
since, it has all that etcd has now, and perhaps some that are gone. etcd tells how many there are. If the numbers are
equal, none is gone. Otherwise the copy is dropped, and all is read. Nothing depends on who writes, or on its version.

**What this node has deleted** would cost that second request. So the same read asks whether these keys are gone.

**An etcd that was restored** may have another past. So the same read asks for a lease of that last grant, as it stood
at the grant's revision. Only this node writes that key. If etcd had it then, it shares the copy's past. If it did not,
or has compacted that revision, the copy is dropped. A rebuild writes such keys too, and it changes the base.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from enforcer.model import clean_release
from enforcer.model.disks.extents import Extents
from enforcer.model.disks.resource import ResourceId
from enforcer.model.disks.volumes import is_volume
from enforcer.model.lease import Claim
from enforcer.stores.etcd import cleans
from enforcer.stores.etcd.connection.api import KeyValue, Page, get, get_as_of, get_prefix, get_written
from enforcer.stores.etcd.connection.client import Json
from enforcer.stores.etcd.records import Layout, StoredLease, read_lease, read_value
from enforcer.util.errors import Hint, StoreUnavailable

T = TypeVar("T")
_FEW = 8  # records of a LUN; no more than these are read as a whole
_MOST_COPIES = 64
# With these two, all that names an earlier revision fits into the first request of ``Etcd.read``.
_MOST_AT_ONCE = 8  # LUNs of one read
_MOST_DELETED = 8  # keys of one copy


class _Place(NamedTuple):
    """Roughly where something lies on its LUN. Two that do not touch have nothing to do with each other."""

    path: str = ""  # each part ends with a slash
    first: float = 0  # sector
    end: float = 0


def _place(resource: ResourceId, extents: Extents) -> _Place:
    """A volume whose sectors are unknown may lie anywhere (``claims.excludes``)."""
    path = "/".join((*resource.path, ""))
    if extents:
        return _Place(path, min(extents)[0], max(map(sum, extents)))
    return _Place(path, 0, math.inf if is_volume(resource) else 0)


@dataclass(frozen=True, slots=True)
class _Records(Generic[T]):
    """The records below one prefix, by key."""

    found: Mapping[str, tuple[_Place, T]] = field(default_factory=dict)

    def after(
        self, page: Page, gone: Iterable[str], read: Callable[[KeyValue], tuple[_Place, T]]
    ) -> _Records[T] | None:
        """Add what was written. None if some more are gone than these."""
        found = dict(self.found)
        for key in gone:
            found.pop(key, None)
        for pair in page.pairs:
            found[pair.key] = read(pair)
        return _Records(found) if len(found) == page.count and not page.more else None

    def all(self) -> list[T]:
        return [record for _, record in self.found.values()]

    def near(self, places: Iterable[_Place]) -> list[T]:
        """The records that touch one of the places. This looks at each, but calls no function for it."""
        near = {
            key: record
            for path, first, end in places
            for key, ((its_path, its_first, its_end), record) in self.found.items()
            if (its_first < end and first < its_end)
            or (its_path in path and path.startswith(its_path))  # ``in`` is the cheaper test
            or (path in its_path and its_path.startswith(path))
        }
        return [near[key] for key in sorted(near)]


@dataclass(frozen=True, slots=True)
class LunRecords:
    """The records of one LUN at one revision."""

    lun: str
    base: int
    revision: int
    _leases: _Records[StoredLease]
    _cleans: _Records[KeyValue]
    _turn: tuple[KeyValue, ...]

    def leases(self, claims: Collection[Claim] | None = None) -> list[StoredLease]:
        """All leases, or at least those that one of the claims may replace or find in its way."""
        return self._leases.all() if claims is None else self._leases.near(self._places(claims))

    def released(self, claims: Collection[Claim] | None = None) -> cleans.OnLun:
        """The same for clean releases. If an older version has voided them, all count: the grant must delete them."""
        some = claims is not None and cleans.are_valid(self._turn)
        pairs = self._cleans.near(self._places(claims or ())) if some else self._cleans.all()
        return cleans.read(self.lun, pairs, self._turn)

    def _places(self, claims: Collection[Claim]) -> list[_Place]:
        return [_place(claim.resource, claim.extents) for claim in claims if claim.resource.lun == self.lun]


@dataclass(frozen=True, slots=True)
class _Copy:
    records: LunRecords
    grant_key: str
    grant_revision: int
    deleted: set[str] = field(default_factory=set)  # perhaps


class Reading:
    """One read of one LUN: its operations, and what their answers tell."""

    def __init__(self, layout: Layout, lun: str, copy: _Copy | None, *, with_cleans: bool) -> None:
        self.by_copy = copy is not None
        self._layout = layout
        self._lun = lun
        self._copy = copy
        self._with_cleans = with_cleans
        self._deleted = sorted(copy.deleted) if copy else []
        below = partial(get_written, since=copy.records.revision, limit=0) if copy else get_prefix
        self.ops: list[Json] = [below(layout.subtree(lun))]
        if with_cleans:
            self.ops += [below(layout.cleans_of(lun)), get(layout.turn(lun))]
        if copy is not None:
            self.ops += [get_as_of(copy.grant_key, copy.grant_revision), *map(get, self._deleted)]

    def records(self, pages: Iterator[Page], base: int, revision: int) -> LunRecords | None:
        """Take the answers to ``ops`` from ``pages``. None if the copy does not help. Raises StoreUnavailable."""
        of_leases = next(pages)
        of_cleans, turn = (next(pages), next(pages).pairs) if self._with_cleans else (None, ())
        before = LunRecords(self._lun, base, 0, _Records(), _Records(), ())
        gone = list[str]()
        if self._copy is not None:
            granted = [pair.mod_revision for pair in next(pages).pairs]
            gone = [key for key in self._deleted if not next(pages).pairs]
            before = self._copy.records
            if granted != [self._copy.grant_revision] or before.base != base:
                return None
        leases = before._leases.after(of_leases, gone, self._lease)
        released = before._cleans.after(of_cleans, gone, _clean) if of_cleans else _Records()
        if leases is None or released is None:
            if self._copy is None:
                raise StoreUnavailable("the lease store did not answer: malformed range", hint=Hint.DOCTOR)
            return None
        return LunRecords(self._lun, base, revision, leases, released, turn)

    def _lease(self, pair: KeyValue) -> tuple[_Place, StoredLease]:
        stored = read_lease(self._layout, pair)
        return _place(stored.lease.resource, stored.lease.extents), stored


def _clean(pair: KeyValue) -> tuple[_Place, KeyValue]:
    """A record that cannot be read touches everything."""
    with contextlib.suppress(StoreUnavailable):
        if record := clean_release.read(read_value(pair)):
            return _place(record.resource, record.extents), pair
    return _Place(), pair


class LunCopies:
    """The copies of the LUNs with many records. Several may read at once: each goes by the copy that it began with."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._copies: dict[str, _Copy] = {}

    def readings(self, luns: Sequence[str], with_cleans: Collection[str]) -> list[Reading]:
        """Plan a read of these LUNs. Its operations must come first in the request."""
        if len(luns) > _MOST_AT_ONCE:
            self.forget(luns)
        return [Reading(self._layout, lun, self._copies.get(lun), with_cleans=lun in with_cleans) for lun in luns]

    def granted(self, read: Iterable[LunRecords], key: str, revision: int) -> None:
        """Keep what was read for a grant, which has written this node's lease ``key`` at ``revision``."""
        for records in read:
            self._copies.pop(records.lun, None)
            if len(records._leases.found) + len(records._cleans.found) > _FEW and revision > records.revision:
                self._copies[records.lun] = _Copy(records, key, revision)
        self.forget(list(self._copies)[:-_MOST_COPIES])

    def deleted(self, keys: Collection[str]) -> None:
        """Note that this node may have deleted these keys. That only saves the next read a second request."""
        for lun, copy in list(self._copies.items()) if keys else ():
            copy.deleted.update(copy.records._leases.found.keys() & keys, copy.records._cleans.found.keys() & keys)
            if len(copy.deleted) > _MOST_DELETED:
                del self._copies[lun]

    def forget(self, luns: Iterable[str]) -> None:
        """Let the next read of these LUNs fetch everything."""
        for lun in luns:
            self._copies.pop(lun, None)
