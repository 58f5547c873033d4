# SPDX-License-Identifier: GPL-2.0-or-later
"""The page has an index and round times. No view counts a would-be refusal as a refusal."""

from __future__ import annotations

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_day import BOTH, DB, ONE, WEB, answer, enforcer, later, log_of, records

from enforcer.audit.history.scan import to_seconds
from enforcer.audit.read.view import AuditRecord
from enforcer.cli.viewer.ticks import ticks
from enforcer.cli.viewer.top_screen import TopScreen
from enforcer.cli.viewer.top_snapshot import TopSnapshot

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
HOUR = 3600
DAY = 24 * HOUR


@pytest.fixture
def berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def logged(file, *changes):
    some = [{**PERMIT, "seq": at + 1, "time": later(PERMIT["time"], at), **each} for at, each in enumerate(changes)]
    return "--file", log_of(some, file)


@pytest.mark.parametrize(
    ("since", "span_s", "labels"),
    [
        ("2025-07-01T10:00:00.400Z", 3, "12:00:01 (12:00:02) 12:00:03"),
        ("2025-07-01T10:07:00.000Z", HOUR, "(12:10) 12:20 (12:30) 12:40 (12:50) 13:00"),
        ("2025-07-01T01:00:00.000Z", 3 * DAY, "(12:00) 07-02 (12:00) 07-03 (12:00) 07-04"),
        ("2025-10-25T22:30:00.000Z", 5 * HOUR, "01:00 (02:00) 02:00 (03:00) 04:00"),
        ("2025-10-24T12:00:00.000Z", 5 * DAY, "10-25 (10-26) 10-27 (10-28) 10-29"),
        ("2025-08-15T00:00:00.000Z", 150 * DAY, "2025-09 (2025-10) 2025-11 (2025-12) 2026-01"),
        ("2025-07-01T10:00:00.000Z", 0, ""),
    ],
)
def test_ticks_are_round_times_of_the_readers_zone_and_a_phone_keeps_the_roundest(berlin, since, span_s, labels):
    found = ticks(to_seconds(since), to_seconds(since) + span_s)
    assert " ".join(f"({each.label})" if each.minor else each.label for each in found) == labels


@given(st.floats(0, 3e11), st.floats(0, 3e11) | st.floats(0, 1e8))
def test_any_two_times_get_a_few_ticks_between_them(since_s, span_s):
    places = [each.at for each in ticks(since_s, since_s + span_s)]
    assert len(places) <= 9 and places == sorted(set(places)) and all(0 <= at <= 1 for at in places)


def test_a_tick_stands_where_the_lane_has_its_time(tmp_path):
    times = ({"time": f"2025-07-01T10:00:{second:02}.000Z"} for second in (0, 30, 40))
    first, second, last = times
    page = enforcer("audit", "--html", "-", *logged(tmp_path / "log", first, second | {"effect": "refuse"}, last)).out
    (tick,) = re.findall(r'x="([\d.]+)%" y="15">\d\d:\d\d:30<', page)
    mark = re.findall(r'<rect class="refused" x="([\d.]+)%" y="14" width="0.5%"', page)
    assert float(tick) == 75 and [float(each) for each in mark] == [pytest.approx(75, abs=0.5)]


def test_the_index_leads_to_each_of_many_luns_and_the_terminal_has_none(tmp_path):
    luns = [f"wwn-0x{number:04}" for number in range(60)]
    log = logged(tmp_path / "log", *({"device": {"resources": [lun]}} for lun in luns))
    page = enforcer("audit", "--html", "-", *log).out
    links = re.findall(r'<a href="#(lun-\d+)">([\w-]+)', page)
    assert [lun for _, lun in links] == luns
    assert links == re.findall(r'<h3 class="heading" id="(lun-\d+)">([\w-]+)', page)
    assert "and 10 more" in enforcer("audit", "timeline", *log).out


def test_the_timeline_counts_and_marks_would_be_refusals_apart(tmp_path):
    effects = ("would-refuse", "refuse", "would-refuse")
    log = logged(tmp_path / "log", *({"effect": effect, "token": 0} for effect in effects))
    (lun,) = answer("audit", "timeline", *log)["luns"]
    assert (lun["refusals"], lun["would_refuse"], lun["lanes"]["node-1"].replace(" ", "")) == (1, 2, "wxw")
    for words in (("timeline",), ("--html", "-")):
        assert "0 leases, 1 refusal, 2 would-be refusals" in enforcer("audit", *words, *log).out


@pytest.mark.parametrize(
    ("effects", "title"),
    [
        (["refuse"], "Latest refusals"),
        (["would-refuse"], "Latest would-be refusals"),
        (["refuse", "would-refuse"], "Latest refusals and would-be refusals"),
    ],
)
def test_top_calls_no_would_be_refusal_a_refusal(effects, title):
    now = TopSnapshot("node-1", refusals=[AuditRecord.from_json({**PERMIT, "effect": effect}) for effect in effects])
    assert title in [line.text.strip() for line in TopScreen().lines(now, 80, 24)]


def test_the_bars_of_the_summary_show_would_be_refusals_apart(monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    lines = enforcer("audit", "summary", *BOTH).out.splitlines()
    bars = {line.split()[0]: set(line.split()[-1]) for line in lines if line.startswith((DB, WEB, "dd "))}
    assert bars == {DB: {"#"}, WEB: {"w"}, "dd": {"#", "w"}}
    page = enforcer("audit", "summary", "--html", "-", *BOTH).out
    assert re.findall(r'<rect class="([\w-]+)"', re.search(rf"<td>{WEB}.*?</td>", page)[0]) == ["would-refuse"]
