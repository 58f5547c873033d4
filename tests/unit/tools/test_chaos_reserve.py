# SPDX-License-Identifier: GPL-2.0-or-later
"""The plan of a chaos run with reservations, and its judge of volumes that share a LUN."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tools.chaos import __main__ as chaos
from tools.chaos.check import check
from tools.chaos.history import Change, Clock, Tenure, Write
from tools.chaos.reserve import judge
from tools.chaos.reserve.faults import ACTS
from tools.chaos.reserve.plan import FAULTS, STACKS, STEPS, plan
from tools.chaos.san import plan as san_plan

PARTS = [judge.Part("lun", "aabb", range(100, 200)), judge.Part("lun", "ccdd", range(200, 300))]


@given(st.integers(0, 2**32))
def test_a_run_has_every_fault_as_often_as_its_cards_and_a_shorter_one_is_its_beginning(seed):
    steps = plan(seed, STEPS)
    assert Counter(step.fault for step in steps) == {name: fault.cards for name, fault in FAULTS.items()}
    assert {step.stack for step in steps if step.fault == "pause-node"} == set(range(len(STACKS)))
    for step in steps:
        layer, transport = STACKS[step.stack]
        assert layer in FAULTS[step.fault].layers and transport in FAULTS[step.fault].transports
    assert plan(seed, 7) == steps[:7] != plan(seed + 1, 7)


def test_each_fault_has_an_act_and_the_default_run_is_one_deck():
    assert ACTS.keys() == FAULTS.keys()
    assert STEPS == san_plan.STEPS


def test_only_the_named_faults_are_planned(capsys):
    assert chaos.main(["--san", "--reserve", "--list", "--steps", "4", "--only", "old-key", "lost-abort"]) == 0
    assert Counter(line.split()[-1] for line in capsys.readouterr().out.splitlines()) == {"old-key": 2, "lost-abort": 2}


@pytest.mark.parametrize("words", ["--reserve", "--san --only old-key", "--san --reserve --only nothing"])
def test_options_that_do_not_fit_are_refused(words):
    with pytest.raises(SystemExit) as ended:
        chaos.main([*words.split(), "--list"])
    assert ended.value.code == 2


@pytest.mark.parametrize(
    ("path", "offset", "count", "right"),
    [
        ("lv-aa-bb", 100, 100, True),
        ("lv-aa-bb", 200, 1, False),
        ("lv-aa-bb", 199, 2, False),
        ("lv-aa-bb", 99, 2, False),
        ("vg", 0, 100, True),
        ("vg", 100, 1, False),
        ("", 0, 400, True),
    ],
)
def test_a_lease_on_a_shared_lun_covers_only_its_own_bytes(path, offset, count, right):
    held = judge.tenures_by_part([Tenure("lun", path, "node-1", "boot", 2, 2)], PARTS)
    writes = judge.writes_by_part([Write(5.0, "lun", "node-1", 0.0, offset, count)], PARTS)
    verdict = check(list(held), writes, Clock([Change(2, 1.0, "key", {})], [(1, 0.5)]))
    assert verdict.writes and (not verdict.violations) == right


def test_an_eviction_counts_once():
    members = [("0x1", "barred"), ("0x1", "evicted"), ("0x1", "evicted"), ("0x2", "writer"), ("0x2", "evicted")]
    rosters = [*({"members": [{"key": key, "role": role}]} for key, role in members), None]
    assert judge.evictions(Change(n, 0.0, judge.ROSTERS + "lun", value) for n, value in enumerate(rosters)) == 2


def _history(*, session_ends=True, taker_comes_s=0):
    """Each revision is made in the second of its number. node-1 is barred at 40."""

    def roster(role):
        return {"members": [{"node": "node-1", "role": role}]}

    events = [(taker_comes_s, f"{judge.SESSIONS}node-2", {}), (1, f"{judge.SESSIONS}node-1", {})]
    events += [(2, f"{judge.ROSTERS}a", roster("writer")), (40, f"{judge.ROSTERS}a", roster("barred"))]
    events += [(39, f"{judge.SESSIONS}node-1", None)] * session_ends
    changes = sorted((Change(at, at, key, value) for at, key, value in events), key=lambda each: each.revision)
    return changes, Clock(changes, [(at - 0.5, at - 0.5) for at in range(50)])


@pytest.mark.parametrize(
    ("history", "renewals", "returns", "after"),
    [
        ({}, [("node-1", 29), ("node-2", 38), ("node-1", 45)], [("node-2", 29), ("node-1", 35), ("node-2", 41)], None),
        ({}, [("node-1", 31)], [], "its last renewal"),
        ({"session_ends": False}, [], [], "its last renewal"),
        ({}, [], [("node-2", 31)], "its taker's return"),
        ({"taker_comes_s": 35}, [], [], "its taker's return"),
    ],
)
def test_the_second_judge_names_each_bar_that_came_too_soon(history, renewals, returns, after):
    found = judge.hasty_bars(*_history(**history), 10, renewals, returns)
    assert [each.partition("a ttl after ")[2] for each in found] == [after] * bool(after)
