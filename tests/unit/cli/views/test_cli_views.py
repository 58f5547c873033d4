# SPDX-License-Identifier: GPL-2.0-or-later
"""Each view gives the right answer about the recorded day, and about logs in which something was planted."""

from __future__ import annotations

import csv
import json
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lab_day import (
    BOTH,
    DAY,
    DB,
    FORGOTTEN,
    HOSTILE,
    ONE,
    RELEASED,
    TWO,
    WEB,
    answer,
    enforcer,
    hostile_day,
    later,
    log_of,
    records,
)
from rich.cells import cell_len

VIEWS = (
    ["audit"],
    ["audit", "--wide"],
    ["audit", "--csv"],
    ["audit", "summary"],
    ["audit", "timeline"],
    ["audit", "--html", "-"],
    ["policy", "replay", DAY],
)
PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")


def counts(found):
    return {each["name"]: (each["refused"], each["would_refuse"]) for each in found}


def db(*words):
    (found,) = answer("audit", "timeline", DB, *words)["luns"]
    return found


def test_the_summary_counts_what_was_stopped():
    stopped = answer("audit", "summary", *BOTH)["stopped"]
    assert counts(stopped["lun"]) == {DB: (4, 0), WEB: (0, 1), FORGOTTEN: (1, 0), "export": (0, 1)}
    assert counts(stopped["rule"]) == {"db": (4, 0), "web": (0, 1), "multi_attached": (1, 0), "no-9p": (0, 1)}
    assert counts(stopped["program"]) == {"mount": (3, 1), "dd": (1, 1), "mkfs.ext4": (1, 0)}
    assert counts(stopped["holder"]) == {"node-1": (2, 1), "node-2": (2, 0)}
    assert "enforcer audit ready web" in enforcer("audit", "summary", *BOTH).out


def test_percentiles_are_those_of_the_records(tmp_path):
    log = log_of([{**PERMIT, "latency_us": {"total": us}} for us in range(200, 0, -1)], tmp_path / "log")
    assert answer("audit", "summary", "--file", log)["stages"] == [
        {"stage": "total", "count": 200, "p50_us": 100, "p99_us": 198}
    ]


def test_the_timeline_shows_the_holders_and_how_each_lease_ended():
    found = db(*BOTH)
    assert [(x["node"], x["resource"][-2:], x["ended"]) for x in found["leases"]] == [
        ("node-1", "p1", "given back"),
        ("node-2", "p2", "given back"),
        ("node-2", "p1", "fenced"),
        ("node-1", "p1", "given back"),
    ]
    assert [(x["kind"], x["node"]) for x in found["events"]] == [("fenced", "node-2"), ("takeover", "node-1")]
    assert (found["overlaps"], found["refusals"]) == (0, 4) and "?" in found["lanes"]["node-1"]


def test_a_lease_is_found_in_a_time_in_which_nothing_was_recorded():
    at = later(next(each["time"] for each in records(ONE) if each["kind"] == "stop"), 1)
    assert [each["node"] for each in db(*BOTH, "--since", at, "--until", at)["leases"]] == ["node-2"]


def test_one_log_reports_the_holders_that_refused_its_node():
    assert [each["node"] for each in db("--file", ONE)["leases"]] == ["node-1", "node-2", "node-1"]
    assert answer("audit", "timeline", "--file", ONE)["without_log"] == ["node-2"]


@pytest.mark.thorough
@pytest.mark.parametrize("older", [False, True])
@pytest.mark.parametrize(("resource", "overlaps"), [(f"{DB}/p1", 1), (DB, 1), (f"{DB}/p3", 0)])
def test_a_planted_second_holder_of_the_same_blocks_is_found(tmp_path, resource, overlaps, older):
    planted = {**PERMIT, "node": "node-3", "boot_id": "3", "token": 999, "time": later(PERMIT["time"], 5)}
    planted["device"] = {"resources": [resource]}
    own = [each for each in records(ONE) if not older or each["kind"] != "lease-gone"]
    files = ("--file", log_of(own, tmp_path / "a"), "--file", log_of([planted], tmp_path / "b"))
    assert db(*files)["overlaps"] == overlaps
    assert ("TWO NODES" in enforcer("audit", "timeline", DB, *files).out) == bool(overlaps)


def test_the_nodes_of_a_cluster_filesystem_do_not_overlap(tmp_path):
    mounts = [
        {**PERMIT, "fstype": "gfs2", "node": x, "time": later(PERMIT["time"], 9 * at)} for at, x in enumerate("abab")
    ]
    assert db("--file", log_of(mounts, tmp_path / "log"))["overlaps"] == 0


def test_a_conflict_is_an_overlap_as_long_as_it_lasts(tmp_path):
    note = {**records()[0], "reason": f"IN USE ON TWO NODES: {DB}: mounted"}
    log = log_of(
        [note | {"kind": "conflict"}, note | {"kind": "conflict-over", "time": later(note["time"], 900)}],
        tmp_path / "log",
    )
    said = [enforcer("audit", "timeline", "--file", log, "--at", later(note["time"], s)).out for s in (-99, 400, 999)]
    assert ["TWO NODES" in each for each in said] == [False, True, False]


def test_no_filter_hides_that_records_were_lost(tmp_path):
    log = log_of([*records(TWO), {**records()[0], "kind": "gap", "lost": 3}], tmp_path / "log")
    assert not answer("audit", "ready", "mail", "--caller", "mount", "--file", log)["ready"]


def test_a_writer_that_mode_audit_let_through_is_an_overlap():
    assert [each["lun"] for each in answer("audit", "timeline", *BOTH)["luns"] if each["overlaps"]] == [WEB]


@pytest.mark.parametrize(("by_s", "ahead"), [(600, "node-2"), (-600, "node-1")])
def test_a_wrong_clock_is_reported(tmp_path, by_s, ahead):
    shifted = [
        {**x, **{key: later(x[key], by_s) for key in x.keys() & {"time", "since", "until"}}} for x in records(TWO)
    ]
    files = ("--file", ONE, "--file", log_of(shifted, tmp_path / "log"))
    (clock,) = answer("audit", "timeline", *files)["clocks"]
    assert clock["node"] == ahead and 500 < clock["ahead_s"] <= 600
    assert f"The clock of {ahead} is at least" in enforcer("audit", *files).err
    assert answer("audit", "timeline", *BOTH)["clocks"] == []


def test_a_rule_is_ready_if_it_has_decided_something_and_would_have_refused_nothing():
    assert [enforcer("audit", "ready", *BOTH, rule).code for rule in ("mail", "web", "unused")] == [0, 1, 1]
    (case,) = answer("audit", "ready", "web", *BOTH)["cases"]
    assert (case["node"], case["program"], case["subject"], case["exception"]) == ("node-2", "dd", WEB, "")
    assert "end the use on node-1" in case["change"]


def test_the_exception_that_is_offered_lets_that_case_pass_and_no_other(tmp_path):
    (case,) = answer("audit", "ready", "no-9p", *BOTH)["cases"]
    (tmp_path / "05-but.toml").write_text(case["exception"])
    (change,) = answer("policy", "replay", tmp_path, DAY, *BOTH)["changes"]
    assert (change["event"], change["after"]) == (case["event"], "permit")


@pytest.mark.thorough
@pytest.mark.parametrize("width", [80, 120, 200])
def test_each_record_has_one_row_and_each_view_fits(monkeypatch, tmp_path, width):
    monkeypatch.setenv("COLUMNS", str(width))
    for log in (ONE, hostile_day(tmp_path / "log")):
        lines = [line for line in enforcer("audit", "--file", log).out.splitlines() if not line.startswith("-- ")]
        rows = [line for line in lines if not line.startswith(" ")]
        assert len(rows) == 1 + len(records(log)) and max(map(cell_len, lines)) <= width
    for view in ("summary", "timeline"):
        assert max(map(cell_len, enforcer("audit", view, *BOTH).out.splitlines())) <= width


def test_a_long_path_keeps_its_end_and_a_conflict_stands_out_without_colours(monkeypatch, tmp_path):
    monkeypatch.setenv("COLUMNS", "80")
    path = "/dev/disk/by-id/" + "x" * 99 + "-part7"
    conflict = {**records()[0], "kind": "conflict", "time": later(PERMIT["time"], 86400)}
    log = log_of([{**PERMIT, "source_path": path}, conflict], tmp_path / "log")
    _, _, mount, day, alarm = enforcer("audit", "--file", log).out.splitlines()
    assert "mount /dev/" in mount and "-part7 " in mount and day.startswith("-- ") and "!!! CONFLICT" in alarm
    assert path in enforcer("audit", "--wide", "--file", log).out


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("filters", "count"),
    [
        ("--holder node-2", 2),
        ("--caller mkfs*", 1),
        ("--kind FENCE-*", 1),
        ("--node node-2 --effect refuse", 3),
        ("--effect refuse --effect would-refuse", 7),
        ("--until 2020-01-01", 0),
    ],
)
def test_filters_mean_the_same_in_the_table_and_in_a_view(filters, count):
    found = [json.loads(x)["time"] for x in enforcer("audit", "--json", *BOTH, *filters.split()).out.splitlines()]
    assert len(found) == count == answer("audit", "summary", *BOTH, *filters.split())["scope"]["records"]
    assert found == sorted(found)


@pytest.mark.parametrize("name", ["vg-db", "vg:vg-db", "vg-db/data", "/dev/vg-db/data", "vg--db-data"])
def test_a_volume_is_found_by_the_names_that_people_know(tmp_path, name):
    volume = {**PERMIT, "device": {**PERMIT["device"], "aliases": ["dm:vg--db-data"]}}
    assert answer("audit", "--device", name, "--file", log_of([PERMIT, volume], tmp_path / "log")) == volume


@pytest.mark.parametrize("view", VIEWS, ids=str)
def test_hostile_text_stays_text(tmp_path, view):
    said = enforcer(*view, "--file", hostile_day(tmp_path / "log"))
    assert said.code == 0 and said.out.replace("\n", "").isprintable(), said


def test_no_cell_is_a_formula_and_json_has_the_text_as_it_was(tmp_path):
    log = hostile_day(tmp_path / "log")
    header, *rows = csv.reader(enforcer("audit", "--csv", "--file", log).out.splitlines())
    assert [len(row) for row in rows] == [len(header)] * len(records(log))
    assert not [cell for row in rows for cell in row if cell.startswith("=")]
    said = enforcer("audit", "summary", "--json", "--file", log).out.strip()
    assert said.isascii() and said.isprintable() and HOSTILE + "node-1" in json.loads(said)["scope"]["nodes"]


def test_every_view_reads_the_log_of_the_released_version():
    log = ("--file", RELEASED / "log/audit.jsonl")
    every = [json.loads(x) for x in enforcer("audit", "--json", "--since", "2020-01-01", *log).out.splitlines()]
    assert [enforcer(*view, *log).code for view in VIEWS] == [0] * len(VIEWS)
    summary = answer("audit", "summary", *log)
    assert (summary["scope"]["records"], summary["scope"]["damaged"]) == (len(every), 1)
    assert summary["effects"]["refuse"] == sum(each.get("effect") == "refuse" for each in every) > 0
    assert answer("audit", "timeline", *log)["luns"] and answer("audit", "ready", "trial", *log)["cases"]
    assert answer("policy", "replay", DAY, *log)["older"] > 0


def test_the_answers_are_the_same_without_msgspec(monkeypatch):
    def all_of_them():
        return [enforcer("audit", "--html", "-", *BOTH), answer("policy", "replay", RELEASED / "policy/run", *BOTH)]

    before = all_of_them()
    monkeypatch.setitem(sys.modules, "msgspec", None)
    assert all_of_them() == before


ANY = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.datetimes().map(str),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["node", "token", "total", "resources", "devices"]), inner)
    ),
    max_leaves=4,
)


@pytest.mark.thorough
@settings(derandomize=True)
@given(st.dictionaries(st.sampled_from(sorted({key for each in records() for key in each})), ANY, max_size=4))
def test_no_value_in_a_record_breaks_a_view(tmp_path_factory, changes):
    log = log_of([PERMIT, *(each | changes for each in records())], tmp_path_factory.mktemp("any") / "log")
    for view in VIEWS:
        said = enforcer("--debug", *view, "--file", log)
        assert said.code == 0 or "Not read: " in said.out + said.err or "is not an audit log" in said.err
