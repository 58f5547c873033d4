# SPDX-License-Identifier: GPL-2.0-or-later
"""The records on sanlock's disk after two grants in one step, as 0.7.0 writes them."""

from __future__ import annotations

from enforcer.stores.sanlock.records import SanlockRecords, load

SAMPLE = (
    b'{"fenced":[],"leases":[{"facts":{"kind":"swap"},"guarantee":"none","holder":["node-1","one","s1"],"mode":"EX",'
    b'"resource":"wwn-a","since":"2027-01-08T12:00:00Z","token":7},{"facts":{"kind":"swap","set":"1"},'
    b'"guarantee":"none","holder":["node-1","one","s1"],"mode":"EX","resource":"wwn-b","since":"2027-01-08T12:00:00Z",'
    b'"token":7},{"facts":{"kind":"swap","set":"1"},"guarantee":"none","holder":["node-1","one","s1"],"mode":"EX",'
    b'"resource":"wwn-c","since":"2027-01-08T12:00:00Z","token":7}],"nodes":[],'
    b'"turns":{"wwn-a":["node-1",7],"wwn-b":["node-1",7],"wwn-c":["node-1",7]},"v":1}'
)


def test_the_sample_has_two_uses_and_is_written_again_as_it_is():
    records = load(SAMPLE)
    first, second, third = records.leases
    assert first.use != second.use == third.use
    assert SanlockRecords(records.leases, last_grants=records.last_grants).dump() == SAMPLE
