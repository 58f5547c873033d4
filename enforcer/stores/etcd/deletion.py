# SPDX-License-Identifier: GPL-2.0-or-later
"""Deletes leases in etcd, and writes the records of their clean releases in the same transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping, Sequence

from enforcer.model.clean_release import Release
from enforcer.model.lease import Holder
from enforcer.model.reservations.roster import boot_of
from enforcer.stores.etcd import clean_releases
from enforcer.stores.etcd.connection.api import Etcd, delete, if_modified_at, if_range_unwritten_since
from enforcer.stores.etcd.records import KeyLayout
from enforcer.stores.etcd.snapshots import SnapshotReader
from enforcer.stores.exclusion import matching_releases, nearby_records, stays_clean
from enforcer.util.errors import StoreUnavailable

_BATCH_SIZE = 50  # leases of one LUN; with their records, they need two compares each, and etcd takes 128


class LeaseDeletion:
    """One call that deletes leases, with retries until ``budget_s`` is over."""

    def __init__(self, etcd: Etcd, layout: KeyLayout, snapshots: SnapshotReader, me: Holder, budget_s: float) -> None:
        self._etcd, self._layout, self._snapshots, self._me = etcd, layout, snapshots, me
        self._end_s = asyncio.get_running_loop().time() + budget_s
        self._sent = set[Release]()  # if their keys are gone now, that was this call

    async def run(self, releases: Sequence[Release], granted_here: Container[Release]) -> list[Release]:
        """Delete the leases, and return the releases that found none. Raises StoreUnavailable.

        The token of a lease that this process was granted is the revision of its record, so that needs no read.
        """
        revisions = {each: each.token - self._etcd.base for each in releases}
        known = all(each in granted_here and revision > 0 for each, revision in revisions.items())
        if known and 0 < len(releases) <= _BATCH_SIZE:
            try:
                if await self._delete(revisions, 0):
                    return []
            except StoreUnavailable:
                self._sent.update(releases)
        luns = sorted({each.resource.lun for each in releases})
        while True:
            now = await self._snapshots.read_luns(luns, self._me.node, budget_s=self._left_s())
            ours = {s.lease.resource: s for s in now.stored if boot_of(s.lease.holder) == boot_of(self._me)}
            due = matching_releases({r: s.lease for r, s in ours.items()}, releases)[:_BATCH_SIZE]
            if not due:
                return [each for each in releases if each.resource in ours or each not in self._sent]
            self._sent.update(due)
            leases, revisions = [s.lease for s in now.stored], {}
            for each in due:
                own = ours[each.resource]
                others = (x for x in nearby_records(leases, [own.lease]) if x is not own.lease)
                is_clean = each.clean is None or stays_clean(each.clean, others)
                revisions[each if is_clean else each._replace(clean=None)] = own.mod_revision
            try:
                await self._delete(revisions, now.revision)
            except StoreUnavailable:
                if not self._left_s():
                    raise

    async def _delete(self, revisions: Mapping[Release, int], read_at: int) -> bool:
        """Delete these leases, if each still has its revision. Raises StoreUnavailable.

        ``read_at``: the revision up to which the other leases are known to allow the records; 0 if none was read.
        """
        layout, node = self._layout, self._me.node
        keys = {layout.resource(each.resource, node): revision for each, revision in revisions.items()}
        records = [each.clean for each in revisions if each.clean]
        ranges = dict.fromkeys(
            each for record in records for each in clean_releases.overlapping_lease_ranges(layout, record, node)
        )
        compares = [if_modified_at(key, revision) for key, revision in keys.items()]
        compares += [if_range_unwritten_since(first, end, read_at) for first, end in ranges]
        self._snapshots.copies.record_deletions(keys.keys())
        ops = [*map(delete, keys), *(clean_releases.put_op(layout, record) for record in records)]
        return (await self._etcd.write(compares, ops, budget_s=self._left_s())).succeeded

    def _left_s(self) -> float:
        return max(0.0, self._end_s - asyncio.get_running_loop().time())
