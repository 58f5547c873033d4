# SPDX-License-Identifier: GPL-2.0-or-later
"""When a host of the lock space counts as having stopped its renewals."""

from __future__ import annotations

from enforcer.stores.sanlock.area import DeltaLease
from enforcer.stores.sanlock.standstill import StandstillDetector


def read(
    watch: StandstillDetector, at_s: int, *, own: int, other: int, io_timeout_s: int = 2, takes_s: int = 0
) -> bool:
    """True if host 2 stands still. ``own`` and ``other`` are the times in the two delta leases."""
    deltas = {1: DeltaLease(1, own, 2), 2: DeltaLease(1, other, io_timeout_s), 3: DeltaLease(0, 0)}
    found = watch.record_read(deltas, at_s * 10**9, (at_s + takes_s) * 10**9)
    assert found <= {2}
    return bool(found)


def test_it_takes_six_of_the_other_hosts_own_timeouts_and_ends_with_a_renewal() -> None:
    watch = StandstillDetector(1, 2)
    seen = [read(watch, at_s, own=at_s, other=7, io_timeout_s=10) for at_s in (100, 159, 160)]
    assert seen == [False, False, True]
    assert not read(watch, 161, own=161, other=8, io_timeout_s=10)


def test_the_time_of_a_slow_read_does_not_count() -> None:
    watch = StandstillDetector(1, 2)
    assert not read(watch, 100, own=1, other=7, takes_s=20)
    assert not read(watch, 131, own=2, other=7, takes_s=20)
    assert read(watch, 151, own=3, other=7)


def test_after_an_outage_of_the_disk_for_all_the_other_host_gets_its_full_time() -> None:
    watch = StandstillDetector(1, 2)
    assert not read(watch, 100, own=1, other=7)
    assert not read(watch, 130, own=1, other=7)
    assert not read(watch, 141, own=2, other=7)
    assert read(watch, 142, own=2, other=7)
