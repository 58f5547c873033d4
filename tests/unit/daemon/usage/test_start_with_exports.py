# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon of a storage server starts with work in proportion to its exports. Calls are counted, not time."""

from __future__ import annotations

from pathlib import Path

from tools.scaling.growth import start_with_exports


def test_ten_times_the_exports_take_at_most_ten_times_the_calls(tmp_path: Path) -> None:
    start_with_exports(tmp_path / "first", 1)  # a process does some things only once
    few, many = (start_with_exports(tmp_path / str(exports), exports) for exports in (8, 80))
    assert 0 < many <= 10 * few
