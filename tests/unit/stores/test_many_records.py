# SPDX-License-Identifier: GPL-2.0-or-later
"""The short cuts for documents with many records give the answers of the long way."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace

import pytest

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Claim, Handover, HeldLease, Holder, Lease, Liveness
from enforcer.stores.exclusion import judge, nearby_records, touched_clean_releases
from enforcer.stores.kubernetes.objects import StoredObject
from enforcer.stores.kubernetes.records import DiskLease, NodeDisk, write_lease
from enforcer.stores.sanlock.records import SanlockRecords, load
from enforcer.util.errors import StoreUnavailable

ME = Holder("n", "b", "s")
NAMES = map(ResourceId.parse, ("a", "a/p1", "a/p2", "a/p1/lv-1", "a/lv-1", "a/lv-2", "b/p1"))
PLACES = list(itertools.product(NAMES, [(), ((0, 8),), ((7, 1),), ((8, 8),), ((0, 1), (15, 4))]))
LEASE = Lease(ResourceId("a", ("p1",)), Mode.EX, ME, 1, "then")
CHANGES = [
    {"resource": ResourceId("a", ("p2",))},
    {"mode": Mode.CW},
    {"holder": replace(ME, boot_id="other")},
    {"holder": replace(ME, session="other")},
    {"token": 2},
    {"since": "now"},
    {"facts": {"pod": "p"}},
    {"extents": ((0, 8),)},
    {"handover": Handover("m", "b", "qemu:1")},
]


@pytest.mark.parametrize("holder", [ME, replace(ME, boot_id="earlier"), replace(ME, node="other")])
def test_the_leases_near_a_claim_give_the_ruling_of_all(holder):
    def ruling(claims, leases):
        return judge(claims, ME, [HeldLease(lease, Liveness.LIVE) for lease in leases])

    leases = [replace(LEASE, resource=name, extents=sectors, holder=holder) for name, sectors in PLACES]
    for name, sectors in PLACES:
        claims = [Claim(name, extents=sectors)]
        assert ruling(claims, nearby_records(leases, claims)) == ruling(claims, leases)


def test_a_grant_ends_exactly_the_clean_releases_that_it_touches():
    records = [CleanRelease(name, "n", "then", "clean", sectors) for name, sectors in PLACES]
    for places in zip(PLACES, reversed(PLACES), strict=True):
        leases = [replace(LEASE, resource=name, extents=sectors) for name, sectors in places]
        assert touched_clean_releases(records, leases) == [
            x for x in records if any(x.is_touched_by(*each) for each in places)
        ]


def disk(record, node="n"):
    return StoredObject("DiskLease", "a", 1, {"name": "a"}, {"holders": {node: [record]}})


def copied(lease):
    return StoredObject("NodeDisk", "n", 1, {"name": "n"}, {"copies": {"a": [write_lease(lease)]}})


@pytest.mark.parametrize("change", CHANGES)
def test_an_earlier_read_hides_no_change_of_a_lease(change):
    new = replace(LEASE, **change)
    before = load(SanlockRecords((LEASE,)).dump())
    assert before.dump() != replace(before, leases=(new,)).dump() == SanlockRecords((new,)).dump()
    assert load(SanlockRecords((new,)).dump(), before).leases == (new,)
    assert DiskLease.read(disk(write_lease(new)), DiskLease.read(disk(write_lease(LEASE)))).leases == (new,)
    own = NodeDisk.read(copied(LEASE))
    assert NodeDisk.read(copied(new), own).copies == {"a": (new,)}
    assert own.with_copies([LEASE]) != own.with_copies([new]) == copied(new).spec


def test_an_earlier_read_hides_neither_another_holder_nor_damage():
    before = DiskLease.read(disk(write_lease(LEASE)))
    assert DiskLease.read(disk(write_lease(LEASE), "other"), before).leases[0].holder.node == "other"
    with pytest.raises(StoreUnavailable):
        DiskLease.read(disk(write_lease(LEASE) | {"token": True}), before)


def test_sanlock_drops_the_unknown_keys_of_a_lease_that_it_writes_again():
    plain = SanlockRecords((LEASE,)).dump()
    body = json.loads(plain)
    body["leases"][0]["later"] = 1
    assert load(json.dumps(body).encode()).dump() == plain
