# SPDX-License-Identifier: GPL-2.0-or-later
"""Takeovers under reservations, in every order of events within small bounds; ``make model`` has larger ones."""

from __future__ import annotations

from functools import cache

import pytest

from tools.model import __main__ as model
from tools.model.reserving.plans import BREAKS, QUICK, SPARING
from tools.model.reserving.search import explore as explored
from tools.model.reserving.state import Scenario

explore = cache(explored)


@pytest.mark.parametrize("scenario", QUICK, ids=[scenario.name for scenario in QUICK])
def test_no_write_of_an_old_holder_lands_after_its_successor_was_permitted(scenario: Scenario) -> None:
    seen = explore(scenario)
    assert seen.found is None, f"\n{model.timeline(seen)}"
    assert "has evicted" in seen.phases, "a search without a takeover proves nothing"
    assert any(event.startswith("is permitted") for event in seen.phases)


@pytest.mark.parametrize("scenario", SPARING, ids=[scenario.name for scenario in SPARING])
def test_a_shared_path_or_a_common_outage_costs_no_holder_its_disk(scenario: Scenario) -> None:
    seen = explore(scenario)
    assert seen.found is None, f"\n{model.timeline(seen)}"
    met = "refuses: the storage cannot tell" if scenario.start.array.guests else "has watched for a ttl"
    assert any(event.startswith(met) for event in seen.phases)


@pytest.mark.parametrize(
    "event",
    [
        "waits no longer for its abort",
        "waits no longer for its keys to go",
        "resets by path 1",
        "path 2 is dead",
        "lifts its bar",
        "admits the new path",
        "refuses the new path",
        "refuses: the lease was taken over meanwhile",
        "refuses: no abort has shown",
        "enforcerd dies",
        "its watch finds it vanished",
    ],
)
def test_the_searches_meet(event: str) -> None:
    assert any(met.startswith(event) for scenario in QUICK for met in explore(scenario).phases)


@pytest.mark.parametrize("name", BREAKS)
def test_without_an_assumption_an_old_holder_writes(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert model.main(["--break", name]) == 0
    assert "  !!!  a write of node-1 lands after its successor was permitted\n" in capsys.readouterr().out
