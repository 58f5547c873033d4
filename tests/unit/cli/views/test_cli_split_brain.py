# SPDX-License-Identifier: GPL-2.0-or-later
"""The viewer tells from the logs alone what happened in an emergency."""

import io
import sys
import time

import pytest
from lab_day import DB, ONE, TWO, answer, enforcer, later, log_of, records

from enforcer.cli.main import main

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
DISK = {"resources": PERMIT["device"]["resources"], "source_path": "/dev/sda1"}
OF_ONE = {"node": "node-1", "boot_id": PERMIT["boot_id"]}


def at(second):
    return later(PERMIT["time"], second)


def note(second, kind, **facts):
    head = {"schema": 1, "prev": "", "node": "node-2", "boot_id": "two", "reason": kind}
    return {**head, "time": at(second), "kind": kind, **facts}


def logged(file, *some):
    return "--file", log_of([each | {"seq": seq} for seq, each in enumerate(some, 1)], file)


START, STOP = note(0, "start"), note(10, "stop")
DETACH = note(12, "detach", user="alice", command="enforcer off")
CONFLICT = note(126, "conflict", resource=f"{DB}/p1", detail="sda1 is in use")
BACK = note(127, "start", adopted=False, since=at(125))


@pytest.fixture
def logs(tmp_path):
    mounted = note(1, "mounted", event=PERMIT["id"], target="/srv/db", **DISK, **OF_ONE)
    fenced = note(200, "fence-confirm", boot_ids=["two"], user="bob", **OF_ONE)
    found = note(126, "mounted", target="/mnt/twice", **DISK)
    return (
        *logged(tmp_path / "one", PERMIT | {"target": ""}, mounted, fenced),
        *logged(tmp_path / "two", START, STOP, DETACH, note(120, "on", user="alice"), CONFLICT, found, BACK),
    )


@pytest.mark.parametrize("view", [("timeline",), ("timeline", "/mnt/twice"), ("--html", "-")])
def test_it_shows_who_switched_off_for_how_long_what_was_mounted_and_who_confirmed(logs, view):
    shown = enforcer("audit", *view, *logs).out
    for fact in ("by alice (enforcer off): 113 s", "/srv/db", "/mnt/twice (found there", "fence-confirm (by bob)"):
        assert fact in shown


def test_the_lane_of_a_node_without_a_lease_has_its_gaps_and_its_fencing(logs):
    (lun,) = answer("audit", "timeline", *logs)["luns"]
    assert "".join(dict.fromkeys(lun["lanes"]["node-2"])) == " ?#!F"


@pytest.mark.parametrize(
    ("notes", "gaps"),
    [
        ((STOP, DETACH, note(50, "stop"), CONFLICT, BACK), [("gap", 2), ("no-gate", 113)]),
        ((STOP, CONFLICT, BACK | {"adopted": True}), [("gap", 115)]),
        ((STOP, BACK | {"boot_id": "next"}), [("gap", 115)]),
        ((STOP, CONFLICT, note(127, "start", adopted=False)), [("no-gate", 117)]),
        ((note(124, "alarm"), BACK | {"adopted": True, "last_record": at(0)}), [("gap", 125)]),
        ((STOP | {"pinned": False}, BACK), [("no-gate", 115)]),
    ],
    ids=["a failed start", "restart", "reboot", "older log", "crash", "not pinned"],
)
def test_no_gate_and_no_daemon_are_distinguished_with_true_times(tmp_path, notes, gaps):
    found = answer("audit", "timeline", *logged(tmp_path / "log", START, *notes))["gaps"]
    assert [(each["kind"], int(each["text"].split()[-2])) for each in found] == gaps


def test_a_gate_that_is_still_off_gets_no_duration(tmp_path):
    (gap,) = answer("audit", "timeline", *logged(tmp_path / "log", START, note(5, "off"), note(60, "on")))["gaps"]
    assert gap["text"].endswith("not back in these logs")


def test_a_mount_is_found_and_shown_by_the_mount_point_of_its_note(logs):
    row = enforcer("audit", "--csv", "--device", "/srv/db", "--kind", "mount", *logs).out
    assert PERMIT["id"] in row and "/srv/db" in row
    assert " on /srv/db" in enforcer("explain", PERMIT["id"], *logs).out


def test_the_internal_volumes_of_a_stack_share_one_lane(tmp_path):
    parts = [f"{DB}/lv-data", f"{DB}/lv-meta"]
    mounted = note(1, "mounted", target="/srv", source_path="/dev/vg/db", resources=[f"{x}/lv-thin" for x in parts])
    shown = enforcer("audit", "timeline", *logged(tmp_path / "log", note(0, "adopt", resources=parts), mounted)).out
    assert shown.count("vg/db node-2 |") == 1 and "lv-" not in shown


def test_explain_shows_all_events_that_an_older_log_gives_one_number(tmp_path):
    log = logged(tmp_path / "log", PERMIT, PERMIT | {"time": at(60), "target": "/srv/other"})
    said = enforcer("explain", PERMIT["id"], *log)
    assert "several events (2)" in said.err and "/srv/db" in said.out and "/srv/other" in said.out
    assert not enforcer("explain", PERMIT["id"], "--file", ONE).err


@pytest.mark.parametrize("width", [80, 110])
def test_the_reason_of_a_refusal_can_be_read_whole(monkeypatch, width):
    monkeypatch.setenv("COLUMNS", str(width))
    shown = enforcer("audit", "--file", TWO).out
    reason = next(each["reason"] for each in records(TWO) if each.get("default") == "multi_attached")
    assert reason in " ".join(shown.split()) and max(map(len, shown.splitlines())) <= width
    assert "an umount needs no lease" in shown


def test_csv_is_the_same_in_every_time_zone(monkeypatch):
    files = set()
    with monkeypatch.context() as patch:
        for zone in ("UTC0", "JST-9"):
            patch.setenv("TZ", zone)
            time.tzset()
            files.add(enforcer("audit", "--csv", "--file", TWO).out)
    time.tzset()
    assert len(files) == 1


@pytest.mark.parametrize(("form", "shown"), [("--csv", "/srv/bür"), ("--html=-", "/srv/bür"), ("--wide", "/srv/b?r")])
def test_an_ascii_locale_ends_no_output(monkeypatch, tmp_path, form, shown):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written := io.BytesIO(), "ascii"))
    assert main(["audit", form, *map(str, logged(tmp_path / "log", PERMIT | {"target": "/srv/bür"}))]) == 0
    assert shown in written.getvalue().decode()


def test_unlock_is_recorded(monkeypatch, recorded_commands):
    for name in ("os.geteuid", "syslog.syslog", "enforcer.kernel.protection.unlock"):
        monkeypatch.setattr(name, lambda *_: 0)
    assert enforcer("unlock").code == 0 and recorded_commands == ["enforcer unlock"]
