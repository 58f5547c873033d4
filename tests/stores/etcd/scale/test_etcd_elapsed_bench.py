# SPDX-License-Identifier: GPL-2.0-or-later
"""The part ``elapsed`` of ``make bench`` really slows both sides down. Only lower bounds of its times are judged."""

from __future__ import annotations

import os

import pytest

from tools.bench import elapsed

LATENCY_MS = 40  # far more than any step takes by itself


@pytest.mark.soak
def test_the_disks_of_both_sides_and_the_syncs_of_etcd_have_the_latency() -> None:
    if lack := elapsed.missing() or ("root" if os.geteuid() else ""):
        pytest.skip(f"the bench needs {lack}")
    opens, releases = elapsed.measure(["sequence", "release"], elapsed.Sizes(2, [LATENCY_MS], runs=1), print)
    assert (opens.refused, opens.what) == (0, "2 in sequence")
    assert opens.commands >= 2 and opens.ms >= 2 * 2 * LATENCY_MS  # a sync and a read for each, at least
    assert releases.ms >= LATENCY_MS  # a release reads no disk, so this is etcd's sync
    assert opens.sanlock_ms is not None and opens.sanlock_ms >= 2 * 4 * LATENCY_MS  # the two phases of Disk Paxos
