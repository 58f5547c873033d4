# SPDX-License-Identifier: GPL-2.0-or-later
"""The part ``native`` of ``make bench`` works on a real etcd. No time is judged."""

from __future__ import annotations

import pytest

from tools.bench import native


@pytest.mark.thorough
def test_the_bench_takes_the_cpu_time_of_a_granted_mount_and_of_a_refused_one() -> None:
    mount, refusal = native.cpu_times(mounts=1)
    assert mount.what.endswith("a first mount") and mount.value > 0
    assert refusal.what.endswith("a refusal") and refusal.value > 0
