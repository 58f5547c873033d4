# SPDX-License-Identifier: GPL-2.0-or-later
"""A node acts on what it has checked. The simulation's short seeds and their stories must notice each of these."""

from __future__ import annotations

from tools.mutants.row import Mutant

_STORY = "tests/simulation/test_runs.py::test_no_judge_complains_about_a_story"

MUTANTS = (
    Mutant(
        "grant-needs-no-checks",
        "A new lease is usable only after its checks.",
        "enforcer/model/lifecycle.py",
        "stale=state.stale or unsure)",
        "stale=state.stale)",
        f"{_STORY}[ended-use-beside-a-reader]",
    ),
)
