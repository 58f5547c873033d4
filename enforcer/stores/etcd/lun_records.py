# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the leases and clean releases of a LUN, incrementally if it has many.

An incremental read fetches only what was written since the last read.

That is still one linearizable read, and it gives exactly the result of a read of all.

**The copy** holds the records as the read before this node's last grant found them. Together with what was written
since, it has all that etcd has now, and perhaps some that are gone. etcd reports how many there are. If the numbers are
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
from enforcer.stores.etcd import clean_releases as cleans
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import KeyValue, Page, get, get_as_of, get_prefix, get_written
from enforcer.stores.etcd.records import KeyLayout, StoredLease, read_lease, read_value
from enforcer.util.errors import Hint, StoreUnavailable

T = TypeVar("T")
_MAX_UNCACHED = 8  # records of a LUN; no more than these are read as a whole
_MAX_COPIES = 64
# With these two, all that names an earlier revision fits into the first request of ``Etcd.read``.
_MAX_LUNS_PER_READ = 8  # LUNs of one read
_MAX_DELETED = 8  # keys of one copy


class _LunRegion(NamedTuple):
    """The rough position of a resource on its LUN.

    Two that do not touch are unrelated.
    """

    path: str = ""  # each part ends with a slash
    first: float = 0  # sector
    end: float = 0


def _region_of(resource: ResourceId, extents: Extents) -> _LunRegion:
    """Return the region of a resource.

    A volume whose sectors are unknown may lie anywhere (``claims.excludes``).
    """
    path = "/".join((*resource.path, ""))
    if extents:
        return _LunRegion(path, min(extents)[0], max(map(sum, extents)))
    return _LunRegion(path, 0, math.inf if is_volume(resource) else 0)


@dataclass(frozen=True, slots=True)
class _PrefixRecords(Generic[T]):
    """The records below one prefix, by key."""

    found: Mapping[str, tuple[_LunRegion, T]] = field(default_factory=dict)

    def updated(
        self, page: Page, gone: Iterable[str], read: Callable[[KeyValue], tuple[_LunRegion, T]]
    ) -> _PrefixRecords[T] | None:
        """Return the records with the page's writes applied.

        None if more records were deleted than those in ``gone``.
        """
        found = dict(self.found)
        for key in gone:
            found.pop(key, None)
        for pair in page.pairs:
            found[pair.key] = read(pair)
        return _PrefixRecords(found) if len(found) == page.count and not page.more else None

    def all(self) -> list[T]:
        return [record for _, record in self.found.values()]

    def near(self, regions: Iterable[_LunRegion]) -> list[T]:
        """Return the records that touch one of the regions.

        For speed, the loop calls no function of ours for each record.
        """
        near = {
            key: record
            for path, first, end in regions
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
    _leases: _PrefixRecords[StoredLease]
    _cleans: _PrefixRecords[KeyValue]
    _last_grant: tuple[KeyValue, ...]

    def leases(self, claims: Collection[Claim] | None = None) -> list[StoredLease]:
        """Return all leases, or at least those that may block one of the claims or be replaced by it."""
        return self._leases.all() if claims is None else self._leases.near(self._regions(claims))

    def clean_releases(self, claims: Collection[Claim] | None = None) -> cleans.LunCleanReleases:
        """Return all clean releases, or at least those near the claims.

        If an older version has voided them, all count: the grant must delete them.
        """
        some = claims is not None and cleans.are_valid(self._last_grant)
        pairs = self._cleans.near(self._regions(claims or ())) if some else self._cleans.all()
        return cleans.parse_records(self.lun, pairs, self._last_grant)

    def _regions(self, claims: Collection[Claim]) -> list[_LunRegion]:
        return [_region_of(claim.resource, claim.extents) for claim in claims if claim.resource.lun == self.lun]


@dataclass(frozen=True, slots=True)
class _LunCopy:
    records: LunRecords
    grant_key: str
    grant_revision: int
    deleted: set[str] = field(default_factory=set)  # perhaps


class LunRead:
    """One read of one LUN: its operations, and the parser of their answers."""

    def __init__(self, layout: KeyLayout, lun: str, copy: _LunCopy | None, *, with_cleans: bool) -> None:
        self.by_copy = copy is not None
        self._layout = layout
        self._lun = lun
        self._copy = copy
        self._with_cleans = with_cleans
        self._deleted = sorted(copy.deleted) if copy else []
        below = partial(get_written, since=copy.records.revision, limit=0) if copy else get_prefix
        self.ops: list[Json] = [below(layout.subtree(lun))]
        if with_cleans:
            self.ops += [below(layout.clean_releases_of(lun)), get(layout.last_grant(lun))]
        if copy is not None:
            self.ops += [get_as_of(copy.grant_key, copy.grant_revision), *map(get, self._deleted)]

    def parse_answers(self, pages: Iterator[Page], base: int, revision: int) -> LunRecords | None:
        """Take the answers to ``ops`` from ``pages``, and return the LUN's records.

        None if the copy does not help. Raises StoreUnavailable.
        """
        of_leases = next(pages)
        of_cleans, last_grant = (next(pages), next(pages).pairs) if self._with_cleans else (None, ())
        before = LunRecords(self._lun, base, 0, _PrefixRecords(), _PrefixRecords(), ())
        gone = list[str]()
        if self._copy is not None:
            granted = [pair.mod_revision for pair in next(pages).pairs]
            gone = [key for key in self._deleted if not next(pages).pairs]
            before = self._copy.records
            if granted != [self._copy.grant_revision] or before.base != base:
                return None
        leases = before._leases.updated(of_leases, gone, self._parse_lease)
        released = before._cleans.updated(of_cleans, gone, _locate_clean_release) if of_cleans else _PrefixRecords()
        if leases is None or released is None:
            if self._copy is None:
                raise StoreUnavailable("the lease store did not answer: malformed range", hint=Hint.DOCTOR)
            return None
        return LunRecords(self._lun, base, revision, leases, released, last_grant)

    def _parse_lease(self, pair: KeyValue) -> tuple[_LunRegion, StoredLease]:
        stored = read_lease(self._layout, pair)
        return _region_of(stored.lease.resource, stored.lease.extents), stored


def _locate_clean_release(pair: KeyValue) -> tuple[_LunRegion, KeyValue]:
    """Return a clean release's region and its pair.

    A record that cannot be read touches everything.
    """
    with contextlib.suppress(StoreUnavailable):
        if record := clean_release.read(read_value(pair)):
            return _region_of(record.resource, record.extents), pair
    return _LunRegion(), pair


class LunCopies:
    """Cached copies of the LUNs that have many records.

    Several callers may read at once: each uses the copy that it began with.
    """

    def __init__(self, layout: KeyLayout) -> None:
        self._layout = layout
        self._copies: dict[str, _LunCopy] = {}

    def plan_reads(self, luns: Sequence[str], with_cleans: Collection[str]) -> list[LunRead]:
        """Plan a read of these LUNs. Its operations must come first in the request."""
        if len(luns) > _MAX_LUNS_PER_READ:
            self.forget(luns)
        return [LunRead(self._layout, lun, self._copies.get(lun), with_cleans=lun in with_cleans) for lun in luns]

    def record_grant(self, read: Iterable[LunRecords], key: str, revision: int) -> None:
        """Keep what was read for a grant, which has written this node's lease ``key`` at ``revision``."""
        for records in read:
            self._copies.pop(records.lun, None)
            if len(records._leases.found) + len(records._cleans.found) > _MAX_UNCACHED and revision > records.revision:
                self._copies[records.lun] = _LunCopy(records, key, revision)
        self.forget(list(self._copies)[:-_MAX_COPIES])

    def record_deletions(self, keys: Collection[str]) -> None:
        """Note that this node may have deleted these keys. That only saves the next read a second request."""
        for lun, copy in list(self._copies.items()) if keys else ():
            copy.deleted.update(copy.records._leases.found.keys() & keys, copy.records._cleans.found.keys() & keys)
            if len(copy.deleted) > _MAX_DELETED:
                del self._copies[lun]

    def forget(self, luns: Iterable[str]) -> None:
        """Let the next read of these LUNs fetch everything."""
        for lun in luns:
            self._copies.pop(lun, None)
