# SPDX-License-Identifier: GPL-2.0-or-later
"""``clean/LUN/PATH`` in etcd: written with a release, and deleted with the next grant that touches it.

An older version grants without deleting the record. Its ``turn/`` record has no ``base``, and that voids all records
of the LUN.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from enforcer.model import clean_release
from enforcer.model.clean_release import CleanRelease
from enforcer.model.lease import Claim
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
from enforcer.stores.etcd.connection.client import Json
from enforcer.stores.etcd.records import Layout, read_value, write_value
from enforcer.util.errors import StoreUnavailable

MOST_DELETES = 8  # on one LUN, beside the claimed ones; for more, one operation deletes all of its records


@dataclass(frozen=True, slots=True)
class OnLun:
    """The records of one LUN. ``valid``: the last grant on it was by a version that knows them."""

    lun: str
    records: tuple[CleanRelease, ...]
    valid: bool


def reads(layout: Layout, luns: Iterable[str]) -> list[Json]:
    """Two operations for each LUN."""
    return [op for lun in luns for op in (get_prefix(layout.cleans_of(lun)), get(layout.turn(lun)))]


def read(lun: str, records: Iterable[KeyValue], turn: Iterable[KeyValue]) -> OnLun:
    """Read the answers to :func:`reads`."""
    with contextlib.suppress(StoreUnavailable):
        found = tuple(filter(None, (clean_release.read(read_value(pair)) for pair in records)))
        return OnLun(lun, found, not found or are_valid(turn))
    return OnLun(lun, (), valid=False)


def are_valid(turn: Iterable[KeyValue]) -> bool:
    """Tell by the ``turn/`` record whether the last grant on a LUN was by a version that knows these records."""
    with contextlib.suppress(StoreUnavailable):
        return any("base" in read_value(pair) for pair in turn)
    return False


def taken(layout: Layout, found: Iterable[OnLun], claims: Collection[Claim]) -> tuple[list[CleanRelease], list[Json]]:
    """The records of the claimed resources, and the operations that delete all that the grant touches."""
    ours, ops = list[CleanRelease](), list[Json]()
    claimed = {claim.resource for claim in claims}
    for each in found:
        touched = [x for x in each.records if any(x.is_touched_by(c.resource, c.extents) for c in claims)]
        ours += [x for x in touched if each.valid and x.resource in claimed]
        if not each.valid or sum(x.resource not in claimed for x in touched) > MOST_DELETES:
            ops.append(delete_prefix(layout.cleans_of(each.lun)))
        else:
            ops += [delete(layout.clean(x.resource)) for x in touched]
    return ours, ops


def unchanged(layout: Layout, found: Collection[OnLun], revision: int, *, one_by_one: bool) -> list[Json]:
    """Compare that a grant still knows these LUNs' records. A holder that came and went shows only in ``turn/``."""
    if not one_by_one:
        return [if_unwritten_since(kind, revision) for kind in (layout.turns, layout.cleans)]
    turns = [if_range_unwritten_since(layout.turn(each.lun), "", revision) for each in found]
    return [*turns, *(if_unwritten_since(layout.cleans_of(each.lun), revision) for each in found)]


def written(layout: Layout, record: CleanRelease) -> Json:
    """Make the write for a record."""
    return put(layout.clean(record.resource), write_value(record.written()))


def ranges_beside(layout: Layout, record: CleanRelease, node: str) -> list[tuple[str, str]]:
    """List the keys of the leases around a record and in it. Its write must compare that none of them is new.

    A node that keeps the whole disk mounts its partition again without a grant, so nothing would end the record.
    """
    resource = record.resource
    ranges = [(layout.resource(whole, node), "") for whole in resource.wholes()[:-1]]
    place = layout.resource(resource, "").removesuffix("/")
    if resource.path:
        ranges.append((place + "%2F", place + "%2G"))  # a quoted slash begins the name of each part
    else:
        ranges += [(place, place + "/"), (place + "0", place + "\x7f")]  # all but the leases of the whole
    return ranges
