# SPDX-License-Identifier: GPL-2.0-or-later
"""The records of clean releases in etcd, ``clean/LUN/PATH``.

One is written with a release, and deleted with the next grant that touches it. An older version grants without deleting
the record. Its ``turn/`` record has no ``base``, and that voids all records of the LUN.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from enforcer.model import clean_release
from enforcer.model.clean_release import CleanRelease
from enforcer.model.lease import Claim
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import (
    KeyValue,
    delete,
    delete_prefix,
    get,
    get_prefix,
    if_range_unwritten_since,
    if_unwritten_since,
    put,
)
from enforcer.stores.etcd.records import KeyLayout, read_value, write_value
from enforcer.util.errors import StoreUnavailable

MAX_DELETES = 8  # on one LUN, beside the claimed ones; for more, one operation deletes all of its records


@dataclass(frozen=True, slots=True)
class LunCleanReleases:
    """The clean releases of one LUN.

    ``valid``: the last grant on it was by a version that knows them.
    """

    lun: str
    records: tuple[CleanRelease, ...]
    valid: bool


def read_ops(layout: KeyLayout, luns: Iterable[str]) -> list[Json]:
    """Build the two read operations for each LUN."""
    return [op for lun in luns for op in (get_prefix(layout.clean_releases_of(lun)), get(layout.last_grant(lun)))]


def parse_records(lun: str, records: Iterable[KeyValue], last_grant: Iterable[KeyValue]) -> LunCleanReleases:
    """Parse the answers to :func:`read_ops`."""
    with contextlib.suppress(StoreUnavailable):
        found = tuple(filter(None, (clean_release.read(read_value(pair)) for pair in records)))
        return LunCleanReleases(lun, found, not found or are_valid(last_grant))
    return LunCleanReleases(lun, (), valid=False)


def are_valid(last_grant: Iterable[KeyValue]) -> bool:
    """Return True if the LUN's ``turn/`` record is by a version that knows clean releases."""
    with contextlib.suppress(StoreUnavailable):
        return any("base" in read_value(pair) for pair in last_grant)
    return False


def consume_records(
    layout: KeyLayout, found: Iterable[LunCleanReleases], claims: Collection[Claim]
) -> tuple[list[CleanRelease], list[Json]]:
    """Return the records of the claimed resources, and the deletions of all that the grant touches."""
    ours, ops = list[CleanRelease](), list[Json]()
    claimed = {claim.resource for claim in claims}
    for each in found:
        touched = [x for x in each.records if any(x.is_touched_by(c.resource, c.extents) for c in claims)]
        ours += [x for x in touched if each.valid and x.resource in claimed]
        if not each.valid or sum(x.resource not in claimed for x in touched) > MAX_DELETES:
            ops.append(delete_prefix(layout.clean_releases_of(each.lun)))
        else:
            ops += [delete(layout.clean_release(x.resource)) for x in touched]
    return ours, ops


def unchanged_compares(
    layout: KeyLayout, found: Collection[LunCleanReleases], revision: int, *, one_by_one: bool
) -> list[Json]:
    """Build the compares that these LUNs' records are unchanged.

    A holder that came and went shows only in ``turn/``.
    """
    if not one_by_one:
        return [if_unwritten_since(kind, revision) for kind in (layout.last_grants, layout.clean_releases)]
    no_grants = [if_range_unwritten_since(layout.last_grant(each.lun), "", revision) for each in found]
    return [*no_grants, *(if_unwritten_since(layout.clean_releases_of(each.lun), revision) for each in found)]


def put_op(layout: KeyLayout, record: CleanRelease) -> Json:
    """Build the operation that writes a record."""
    return put(layout.clean_release(record.resource), write_value(record.as_json()))


def overlapping_lease_ranges(layout: KeyLayout, record: CleanRelease, node: str) -> list[tuple[str, str]]:
    """List the key ranges of the leases that contain a record's resource or lie in it.

    The record's write must compare that none of them is new.

    A node that keeps the whole disk mounts its partition again without a grant, so nothing would end the record.
    """
    resource = record.resource
    ranges = [(layout.resource(whole, node), "") for whole in resource.with_ancestors()[:-1]]
    place = layout.resource(resource, "").removesuffix("/")
    if resource.path:
        ranges.append((place + "%2F", place + "%2G"))  # a quoted slash begins the name of each part
    else:
        ranges += [(place, place + "/"), (place + "0", place + "\x7f")]  # all but the leases of the whole
    return ranges
