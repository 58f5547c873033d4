# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's deadline where sanlock renews: never later than a renewal that was seen allows."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from enforcer.keeper.renewals import SanlockRenewals
from enforcer.stores.sanlock.area import DeltaLease

SECOND = 1_000_000_000


@given(st.lists(st.tuples(st.booleans(), st.integers(1, 5), st.integers(0, 3)), max_size=30))
def test_t0_is_never_later_than_the_last_renewal_nor_older_than_one_read(steps: list[tuple[bool, int, int]]) -> None:
    """Each step: whether sanlock renews, how much later we read, how long the read takes."""
    renewals, now, stamp, renewed_at, reads = SanlockRenewals(), 10, 1, 0, list[int]()
    for renews, later, takes in steps:
        if renews:
            stamp, renewed_at = stamp + 1, now
        now += later
        reads.append(now)
        renewals.record_read(DeltaLease(1, stamp, 10), now, ours=True)
        now += takes
        assert renewals.renewed_ns <= renewed_at
        if renews and len(reads) > 1:
            assert renewals.renewed_ns == reads[-2]


def test_what_another_host_writes_and_a_lock_space_that_was_left_renew_nothing() -> None:
    renewals = SanlockRenewals()
    renewals.record_read(DeltaLease(1, 100, 10), 10, ours=True)
    assert renewals.renewed_ns == 0, "nobody knows how old that is"
    renewals.record_read(DeltaLease(1, 101, 10), 20, ours=True)
    assert renewals.renewed_ns == 10
    renewals.record_read(DeltaLease(2, 500, 10), 30, ours=False)
    renewals.record_read(DeltaLease(1, 0, 10), 40, ours=True)
    assert renewals.renewed_ns == 10


def test_the_io_timeout_is_that_of_the_renewal_and_one_that_is_not_reported_renews_nothing() -> None:
    renewals = SanlockRenewals()
    renewals.record_read(DeltaLease(1, 100, 10), 10, ours=True)
    renewals.record_read(DeltaLease(1, 120, 10), 20, ours=True)
    renewals.record_read(DeltaLease(2, 140, 5), 30, ours=True)
    assert (renewals.renewed_ns, renewals.io_timeout_s) == (20, 5), "it has left, and joined with another one"
    renewals.record_read(DeltaLease(2, 150), 40, ours=True)
    assert (renewals.renewed_ns, renewals.io_timeout_s) == (20, 5)
