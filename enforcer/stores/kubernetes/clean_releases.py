# SPDX-License-Identifier: GPL-2.0-or-later
"""Records of clean releases, in the field ``clean`` of a DiskLease. No I/O.

A record is written with its release, and goes with the next write of a lease that touches it. An older version drops
the field with each of its writes. So no record outlives a holder that crashes, whichever version that ran.

A restore brings old records back. So each names the ``base`` of the last rebuild, and is void after the next one.
"""

from __future__ import annotations

from collections.abc import Collection

from enforcer.model import clean_release
from enforcer.model.clean_release import CleanRelease
from enforcer.model.lease import Lease
from enforcer.stores.decode_cache import DecodeCache
from enforcer.stores.exclusion import touched_clean_releases
from enforcer.stores.kubernetes.connection.api import Json

_FIELD = "clean"
_MAX_RECORDS = 300  # on one disk; the oldest go
CleanReleaseCache = DecodeCache[CleanRelease | None]  # an earlier read


def make_entry(record: CleanRelease, base: int) -> Json:
    """Make the entry for a record."""
    return {**record.as_json(), "base": base}


def decode_field(spec: Json, known: CleanReleaseCache | None = None) -> CleanReleaseCache:
    """Decode the field."""
    entries = spec.get(_FIELD)
    return (known or DecodeCache()).decode_next(clean_release.read, zip(entries) if isinstance(entries, list) else ())


def _entries(spec: Json, known: CleanReleaseCache | None = None) -> list[tuple[Json, CleanRelease]]:
    """List the entries with their records.

    An unreadable one is skipped: that costs a veto, and frees nothing.
    """
    records = decode_field(spec, known).values
    return [(spec[_FIELD][at], record) for at, record in enumerate(records) if record]


def read(spec: Json, base: int | None = None, known: CleanReleaseCache | None = None) -> list[CleanRelease]:
    """Read the records that count under this base, or all of them."""
    return [record for entry, record in _entries(spec, known) if base in (None, entry.get("base", -1))]


def with_entries(spec: Json, entries: Collection[Json], known: CleanReleaseCache | None = None) -> Json:
    """Return the field with more entries, which replace those of the same resources."""
    replaced = {entry["resource"] for entry in entries}
    others = [each for each, _ in _entries(spec, known) if each["resource"] not in replaced]
    return {_FIELD: [*others, *entries][-_MAX_RECORDS:]}


def without(spec: Json, records: Collection[CleanRelease]) -> Json:
    """Return the field without these records."""
    return {_FIELD: [entry for entry, record in _entries(spec) if record not in records]}


def without_touched(spec: Json, leases: Collection[Lease], known: CleanReleaseCache | None = None) -> Json:
    """Return the field without the records that one of these leases touches."""
    entries = _entries(spec, known)
    gone = set(map(id, touched_clean_releases([record for _, record in entries], leases)))
    return {_FIELD: [entry for entry, record in entries if id(record) not in gone]}
