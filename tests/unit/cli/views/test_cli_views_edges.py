# SPDX-License-Identifier: GPL-2.0-or-later
"""The views on logs that the recorded day has no example of."""

from __future__ import annotations

import json
import sys
import time

import pytest
from lab_day import DAY, DB, ONE, WEB, answer, enforcer, later, log_of, records

from enforcer import settings

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
JULY = "2025-07-01T01:12:00.000Z"


def note(at_s, node, kind, **more):
    head = {"schema": 1, "seq": 1, "prev": "", "time": later(JULY, at_s)}
    return {**head, "node": node, "boot_id": node, "kind": kind, **more}


def use(at_s, node, token, resources=(DB,), kind="mount", **more):
    return {**PERMIT, **note(at_s, node, kind), "token": token, "device": {"resources": resources}, **more}


def gone(from_s, to_s, node, token):
    times = {"since": later(JULY, from_s), "until": later(JULY, to_s)}
    return note(to_s, node, "lease-gone", resource=DB, mode="EX", token=token, **times)


@pytest.fixture
def ask(tmp_path):
    return lambda some, *words: answer("audit", *words, "--file", log_of(some, tmp_path / "log"))


@pytest.mark.parametrize("second", [use(10, "a", 1, [f"{DB}/p1"]), use(10, "a", 2, [DB, WEB])])
def test_a_permit_under_an_older_or_wider_lease_ends_with_it(ask, second):
    lun, *_ = ask([use(0, "a", 1), second, gone(0, 20, "a", 1)], "timeline", DB)["luns"]
    assert [each["ended"] for each in lun["leases"]] == ["given back"]


@pytest.mark.parametrize(("fstype", "overlaps"), [("gfs2", 0), ("ext4", 1)])
def test_an_adopted_lease_may_be_a_shared_one(ask, fstype, overlaps):
    first, last = (note(at_s, "a", "adopt", reason=f"{DB} is re-adopted with token 1") for at_s in (0, 20))
    assert ask([first, use(10, "b", 2, fstype=fstype), last], "timeline")["luns"][0]["overlaps"] == overlaps


@pytest.mark.parametrize("other", ["the lease is held here", "the lease is held here, for a reader"])
def test_a_reader_is_no_overlap(ask, other):
    first, last = (use(at_s, "a", 1, reason="the lease is held here, for a reader") for at_s in (0, 20))
    assert ask([first, use(10, "b", 2, reason=other), last], "timeline")["luns"][0]["overlaps"] == 0


def test_the_umount_of_a_mount_without_a_lease_proves_no_older_lease(ask):
    some = [use(0, "a", 1), use(10, "a", 0, kind="umount"), use(20, "b", 2), use(30, "b", 0, kind="umount")]
    some += [use(40, "a", 0, effect="would-refuse"), use(50, "a", 0, kind="umount")]
    assert ask(some, "timeline")["luns"][0]["overlaps"] == 0


def test_what_was_unmounted_before_a_boot_is_not_taken_over(ask):
    some = [use(0, "a", 1), use(10, "a", 0, kind="umount"), note(20, "a", "start", boot_id="new"), use(30, "b", 2)]
    (lun,) = ask(some, "timeline")["luns"]
    assert (lun["leases"][0]["ended"], lun["events"]) == ("unmounted", [])


def test_the_order_of_the_files_hides_no_overlap(tmp_path):
    old = log_of([note(0, "a", "start"), note(1, "b", "start")], tmp_path / "log.2")
    new = log_of([use(10, "a", 1), use(20, "b", 2), gone(10, 30, "a", 1)], tmp_path / "log.1")
    found = answer("audit", "timeline", "--file", new, "--file", old)
    assert ([each["overlaps"] for each in found["luns"]], found["since"], found["gaps"]) == ([1], JULY, [])


@pytest.mark.thorough
def test_many_boots_cost_no_more_than_other_records(ask):
    def cost_s(boots):
        some = [use(at, "a", at + 1, boot_id=str(at * boots)) for at in range(6000)]
        began = time.process_time()
        ask(some, "timeline")
        return time.process_time() - began

    assert cost_s(1) < 4 * cost_s(0)


def test_a_file_with_two_names_is_read_once():
    found = answer("audit", "summary", "--file", ONE, "--file", DAY / "../day" / ONE.name)
    assert found["scope"]["records"] == len(records(ONE))


def test_a_time_is_read_with_the_offset_of_its_own_day(ask):
    some = [use(0, "a", 1, time="2025-01-01T02:12:30.000Z"), use(30, "a", 2)]
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            found = [ask(some, "summary", "--at", f"2025-{x}-01 03:12")["scope"]["records"] for x in ("01", "07")]
    finally:
        time.tzset()
    assert found == [1, 1]


@pytest.mark.parametrize("option", ["--at", "--since", "--until"])
@pytest.mark.parametrize("moment", ["0001-01-01", "9999-12-31T23:59:30-12:00"])
def test_the_ends_of_the_calendar_are_times_too(option, moment):
    assert enforcer("audit", "timeline", "--file", ONE, option, moment).code == 0


@pytest.mark.parametrize(("rule", "default"), [("off", ""), ("", "unknown"), ("", "multi_attached")])
def test_what_permits_everything_has_not_been_tried(tmp_path, rule, default):
    log = log_of([use(0, "a", 0, source="policy", rule=rule, default=default)], tmp_path / "log")
    said = enforcer("audit", "ready", rule or default, "--file", log)
    assert said.code == 1 and "policy replay" in said.err


@pytest.mark.parametrize(("resource", "ready"), [(f"{DB}/p1", False), (DB, False), (WEB, True)])
def test_a_rule_that_enforces_makes_all_others_enforce_on_its_disks(ask, resource, ready):
    other = use(1, "a", 0, [resource], "write-open", effect="would-refuse", rule="", default="multi_attached")
    assert ask([use(0, "a", 1, [f"{DB}/p1"]), other], "ready", "db")["ready"] is ready


def test_no_rule_is_ready_while_records_are_missing(ask, tmp_path):
    assert not ask([use(0, "a", 1), note(1, "a", "gap", lost=7)], "ready", "db")["ready"]
    said = enforcer("audit", "ready", "db", "--file", tmp_path / "log")
    assert said.code == 1 and "promote" not in said.out


def test_a_replay_of_nothing_promises_nothing(tmp_path):
    assert "Cannot tell" in enforcer("policy", "replay", DAY, "--file", log_of([], tmp_path / "log")).out


@pytest.mark.parametrize(("cut_s", "overlaps"), [(20, 0), (0, 1), (90, 1)])
def test_a_node_that_has_cut_itself_off_may_release_late(ask, cut_s, overlaps):
    some = [use(10, "a", 1), note(cut_s, "a", "cut"), use(40, "b", 2), gone(10, 60, "a", 1)]
    assert ask(sorted(some, key=lambda each: each["time"]), "timeline")["luns"][0]["overlaps"] == overlaps


@pytest.mark.parametrize(
    "words",
    [("--caller", PERMIT["caller"]["exe"]), ("--node-pid", PERMIT["caller"]["pid"]), ("--device", "vg:db")],
)
def test_a_view_is_filtered_by_what_it_does_not_show(ask, words):
    named = {**PERMIT, "device": {**PERMIT["device"], "aliases": ["vg:db"]}}
    assert ask([named], "summary", *words)["effects"]["permit"] == 1
    assert ask([named], "timeline", "vg:db")["luns"]


@pytest.mark.thorough
def test_the_table_costs_the_same_for_each_record_of_a_longer_log(tmp_path):
    def calls(count):
        log, found = log_of([use(at, "a", at) for at in range(count)], tmp_path / str(count)), []
        sys.setprofile(lambda *_: found.append(None))
        try:
            assert enforcer("audit", "--file", log).out.count("permit") == count
        finally:
            sys.setprofile(None)
        return len(found)

    calls(1)  # it imports
    few, more, many = map(calls, (30, 60, 330))
    assert many - few < 12 * (more - few)


@pytest.mark.parametrize("mode", ["audit", "enforce"])
def test_ready_advises_no_promotion_of_a_rule_that_enforces(tmp_path, monkeypatch, mode):
    (tmp_path / "10-db.toml").write_text(
        f'[[rule]]\nid = "db"\nmode = "{mode}"\non = ["mount"]\nmatch.device = "{DB}*"\n'
    )
    (tmp_path / "log").write_text(json.dumps(use(0, "a", 1, [DB])) + "\n")
    chosen = settings.parse(f'paths.policy_dirs = ["{tmp_path}"]')
    monkeypatch.setattr(settings, "load", lambda *_, **__: chosen)
    assert ("policy promote" in enforcer("audit", "ready", "db", "--file", tmp_path / "log").out) is (mode == "audit")


@pytest.mark.parametrize(
    ("leased", "refused", "is_stranded"),
    [
        (WEB, [WEB], False),
        (f"{DB}/p2", [f"{DB}/p2"], False),
        (WEB, [WEB, f"{DB}/p1"], True),
        (DB, [f"{DB}/p2"], True),
    ],
    ids=["another LUN", "another part", "a disk of the same use", "the whole LUN"],
)
def test_a_stranded_lease_says_nothing_of_another_use_with_its_token(ask, leased, refused, is_stranded):
    holder = {"node": "a", "boot_id": "a", "token": 1, "resource": leased, "mode": "EX", "liveness": "stranded"}
    refusal = use(20, "b", 0, refused, effect="refuse", source="store", holder=holder)
    some = [use(0, "a", 1, [f"{DB}/p1"]), use(10, "a", 0, [f"{DB}/p1"], "umount"), refusal]
    leases = ask(some, "timeline", DB)["luns"][0]["leases"]
    (ended,) = (each["ended"] for each in leases if each["resource"] == f"{DB}/p1")
    assert ended == ("stranded" if is_stranded else "unmounted")
