# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer off`` and ``on`` under a real systemd, whose /run has no pages or no inodes left."""

from __future__ import annotations

from pathlib import Path

import lab_off
import lab_systemd
import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not lab_systemd.possible(), reason="needs root and systemd")]


@pytest.mark.parametrize("lacking", ["pages", "inodes"])
def test_both_work(tmp_path: Path, lacking: str) -> None:
    (tmp_path / "case").write_text(lacking)
    units = {"enforcerd.service": lab_systemd.service("sleep infinity")}
    seen = lab_systemd.play(Path(lab_off.__file__), "off_and_on", tmp_path, units)
    assert ("not enough space" in seen["reload"]) == (lacking == "pages"), seen
    assert "had too little room" in seen["off"] and "disarmed" in seen["off"], seen
    assert not seen["promised"] and not seen["runs while off"], seen
    assert "had too little room" in seen["on"] and seen["runs"], seen
