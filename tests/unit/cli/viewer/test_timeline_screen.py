# SPDX-License-Identifier: GPL-2.0-or-later
"""The timeline spans the events, says each once, and in words."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_day import BOTH, DB, ONE, TWO, WEB, answer, enforcer, later, log_of, records

from enforcer.audit.history.time_scale import STEPS, TimeScale
from enforcer.audit.read.view import ALARMS
from enforcer.cli.viewer.page_model import format_time

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
FENCING = next(each for each in records(ONE) if each["kind"] == "fence-confirm")
START = records(ONE)[0]
HOUR = 3600


@pytest.fixture(autouse=True)
def narrow(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")


def timeline(*words):
    return enforcer("audit", "timeline", *words).out


def lanes(shown):
    return re.findall(r"(?m)^.* \|(.*)\|$", shown)


def logged(tmp_path, *some):
    return "--file", log_of([each | {"seq": seq} for seq, each in enumerate(some, 1)], tmp_path / "log")


def after(record, seconds, **changes):
    return record | {"time": later(PERMIT["time"], seconds), **changes}


def test_a_period_that_begins_long_before_the_events_does_not_squeeze_them():
    shown = lanes(timeline(*BOTH, "--since", "2020-01-01"))
    assert shown == lanes(timeline(*BOTH))
    assert any("=" in lane[:4] for lane in shown) and any("=" in lane[-4:] for lane in shown)


def test_the_axis_spans_only_the_disk_that_is_named():
    (lane,) = lanes(timeline("/srv/mail", *BOTH))
    assert lane.count("=") > 0.7 * len(lane)


@pytest.mark.parametrize("width", [80, 120, 200])
def test_a_burst_in_a_long_day_keeps_its_events_apart_and_has_its_time(tmp_path, monkeypatch, width):
    monkeypatch.setenv("COLUMNS", str(width))
    burst = [after(PERMIT, 9 * HOUR + 20 * number, effect="refuse", token=0) for number in range(5)]
    log = logged(tmp_path, PERMIT, *burst, after(PERMIT, 20 * HOUR))
    (lane,) = lanes(shown := timeline(*log))
    assert re.fullmatch(r"=+/+=+(x=+){5}/+=+", lane)
    assert re.search(rf"\^(\S+ )?{format_time(later(burst[0]['time'], -2), '%H:%M')}", shown)
    assert "/ quiet time left out" in shown and max(map(len, shown.splitlines())) <= width
    assert enforcer("audit", "timeline", "--html", "-", *log).out.count('<rect class="refused"') == 5 + 1  # the legend


@given(st.lists(st.floats(1, 4e9) | st.floats(1e9, 1e9 + 100), min_size=1))
def test_any_events_keep_their_order_and_none_lies_in_a_fold(moments):
    scale = TimeScale.spanning(moments, 1, 4e9)
    steps = [*map(scale.step, sorted(moments))]
    assert steps == sorted(steps) and steps[0] >= 0 and steps[-1] < STEPS
    assert not [step for step in steps for fold in scale.folds() if step in fold]


def test_json_divides_the_period_that_was_asked_for_and_keeps_its_marks():
    found = answer("audit", "timeline", WEB, *BOTH, "--since", "2020-01-01")
    assert found["since"] < "2020-01-02" and found["luns"][0]["lanes"]["node-1"] == "?".rjust(STEPS)


@pytest.mark.parametrize("view", [["timeline"], ["timeline", DB], ["summary"]])
def test_a_fencing_of_several_leases_that_two_nodes_have_recorded_is_said_once(tmp_path, view):
    again = FENCING | {"node": "node-3", "boot_id": "3", "time": later(FENCING["time"], 2)}
    shown = " ".join(enforcer("audit", *view, *logged(tmp_path, again), *BOTH).out.split())
    assert shown.count("confirmed as fenced") == 1
    assert f"{format_time(FENCING['time'])} node-1 boot {records(TWO)[0]['boot_id'][:8]} of node-2 was" in shown
    assert view != ["summary"] or "Alarms: 1 fencing." in shown


def test_two_fencings_of_one_node_are_both_said(tmp_path):
    again = FENCING | {"node": "node-3", "boot_ids": ["next"], "time": later(FENCING["time"], 2)}
    assert " ".join(timeline(*logged(tmp_path, again), *BOTH).split()).count("confirmed as fenced") == 2


def test_a_time_without_a_daemon_shows_whether_the_lease_lasted():
    assert re.fullmatch(r" *=+:+=+ *", lanes(timeline(WEB, *BOTH))[0])
    assert re.match(r" *=+ +\.+ ", lanes(timeline(DB, *BOTH))[0])
    page = enforcer("audit", "timeline", DB, "--html", "-", *BOTH).out
    assert '<line class="no-daemon"' in page and '<rect class="no-daemon"' not in page


@pytest.mark.parametrize(
    ("note", "entry"), [({"kind": "gap", "lost": 3}, "? records lost"), ({"kind": "detach"}, "* no gate")]
)
def test_lost_records_and_a_missing_gate_have_marks_of_their_own(tmp_path, note, entry):
    shown = timeline(*logged(tmp_path, PERMIT, after(START, 30, **note), after(PERMIT, 60)))
    assert entry in shown and entry[0] in lanes(shown)[0] and "no daemon" not in shown


@pytest.mark.parametrize("words", [BOTH, (*BOTH, "/srv/mail"), ("--file", TWO)])
def test_the_legend_lists_only_what_is_drawn(words):
    shown = timeline(*words)
    legend = re.search(r"(?ms)^[-=] .*?\n\n", shown)[0]
    assert set(re.findall(r"(?m)(?:^|  )(\S) ", legend)) == set("".join(lanes(shown))) - {" "}
    page = enforcer("audit", "timeline", "--html", "-", *words).out
    legend, _, rest = page.partition('<p class="legend">')[2].partition("</p>")
    in_legend, drawn = (set(re.findall(r'<(?:rect|line) class="([\w-]+)"', each)) for each in (legend, rest))
    assert in_legend == drawn


@pytest.mark.parametrize("kind", sorted(ALARMS))
def test_the_summary_counts_each_kind_of_alarm_in_words(tmp_path, kind):
    log = logged(tmp_path, START | {"kind": kind})
    for form in ((), ("--html", "-")):
        assert re.search(r"!! Alarms: 1 [a-z -]+\.", shown := enforcer("audit", "summary", *form, *log).out)
        assert f"{kind}: 1" not in shown
    assert answer("audit", "summary", *log)["alarms"] == {kind: 1}


def test_a_lease_that_may_have_lasted_is_not_drawn_as_ended_while_no_daemon_ran(tmp_path):
    refusal = after(PERMIT, 90, effect="refuse", token=0, node="node-2", boot_id="2", seq=1)
    other = "--file", log_of([refusal], tmp_path / "other")
    log = logged(tmp_path, PERMIT, after(START, 30, kind="stop"))
    assert re.fullmatch(r"=+-+", lanes(timeline(*log, *other))[0])
    assert answer("audit", "timeline", *log, *other)["luns"][0]["lanes"]["node-1"].endswith("???")


def test_lost_records_do_not_hide_that_there_was_no_gate(tmp_path):
    notes = {30: "detach", 40: "reload", 60: "gap", 90: "reload"}
    log = logged(tmp_path, PERMIT, *(after(START, at_s, kind=kind) for at_s, kind in notes.items()))
    assert re.fullmatch(r"=-+\*+", lanes(timeline(*log))[0])


def test_an_axis_that_spans_two_years_names_them(tmp_path):
    burst = [after(PERMIT, 365 * 24 * HOUR + number, effect="refuse", token=0) for number in range(2)]
    shown = timeline(*logged(tmp_path, PERMIT, *burst))
    since, until = (format_time(each["time"], "%F %T") for each in (PERMIT, burst[-1]))
    assert re.search(rf"(?m)^ +{since} +{until}$", shown) and f"^{until[:10]}" in shown


@pytest.mark.parametrize("width", [40, 50, 60, 80])
def test_long_names_on_a_narrow_screen_wrap_no_lane_and_no_time(tmp_path, monkeypatch, width):
    monkeypatch.setenv("COLUMNS", str(width))
    name = "db-prod-{}-of-the-long-cluster.fra1.example.com".format
    uses = [after(PERMIT, 24 * HOUR * day, node=name(day), boot_id=str(day), seq=1) for day in range(3)]
    shown = timeline("--file", log_of(uses, tmp_path / "log"))
    assert len({*re.findall(r"(?m)^(.*) \|.{20,}\|$", shown)}) == 3
    axis = shown.rpartition("|\n")[2].partition("\n\n")[0]
    assert all(line.startswith(" ") for line in axis.splitlines())
    assert all(re.search(rf" {format_time(uses[at]['time'])}(\s|$)", axis) for at in (0, -1))


def test_the_time_of_a_takeover_is_given_as_certain_only_with_the_log_of_the_node_that_took_over(tmp_path):
    refusal = next(x for x in records(ONE) if x.get("effect") == "refuse" and (x.get("holder") or {}).get("token"))
    holder = refusal["holder"] | {"resource": PERMIT["device"]["resources"][0], "since": later(PERMIT["time"], 500)}
    rebooted = {"boot_id": "b" * 36}
    own = PERMIT, after(START, 400, **rebooted), after(refusal, 600, holder=holder, **rebooted)
    shown = " ".join(timeline(*logged(tmp_path, *own)).split())
    assert "over from node-1 (rebooted), perhaps earlier: its own log was not read" in shown
    both = " ".join(timeline(*BOTH).split())
    assert "over from node-2 (fenced)" in both and "perhaps earlier" not in both
