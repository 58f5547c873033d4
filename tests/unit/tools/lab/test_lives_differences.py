# SPDX-License-Identifier: GPL-2.0-or-later
"""The manual shows the differences that the lives allow, and each of them names steps that exist."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

import pytest

_ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture
def allowed(monkeypatch):
    monkeypatch.syspath_prepend(_ROOT / "tests/vm/lives")
    return import_module("lab_differences").IN_THE_MANUAL


def test_the_manual_shows_exactly_the_allowed_differences(allowed):
    page = (_ROOT / "docs/promises.md").read_text()
    section = page.partition("\n## What works only without the gate\n")[2].partition("\n#")[0]
    rows = [line for line in section.splitlines() if line.startswith("| ")]
    assert rows[1:] == [f"| {each.refused} | {each.reason} | {each.remedy} |" for each in allowed]


def test_each_difference_names_only_steps_that_exist(allowed):
    lives = import_module("lab_lives").LIVES
    for difference in allowed:
        for life, steps in difference.steps.items():
            assert set(steps) <= {"create", "begin", "stop", *(step.name for step in lives[life].steps)}, life
