# SPDX-License-Identifier: GPL-2.0-or-later
"""A mount that waits asks the real systemd whether the daemon will come."""

from __future__ import annotations

from pathlib import Path

import lab_systemd
import pytest


@pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace")
def test_a_daemon_whose_start_is_queued_comes_and_one_that_was_stopped_does_not(tmp_path: Path) -> None:
    units = {
        "enforcerd.service": lab_systemd.service("/bin/sleep infinity", "Wants=first.service\nAfter=first.service"),
        "first.service": lab_systemd.service("/bin/sleep infinity", more="Type=oneshot"),
    }
    scene = Path(__file__).with_name("lab_daemon_states.py")
    assert lab_systemd.play(scene, "queued_and_stopped", tmp_path, units) == [True, False]
