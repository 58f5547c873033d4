# SPDX-License-Identifier: GPL-2.0-or-later
"""The views go by the keys of a record. They read its sentence only if an older version has written it."""

from __future__ import annotations

import pytest
from lab_day import DB, ONE, answer, later, log_of, records

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
JULY = "2025-07-01T01:12:00.000Z"


def note(at_s, node, kind, reason="", **more):
    head = {"schema": 1, "seq": 1, "prev": "", "time": later(JULY, at_s)}
    return {**head, "node": node, "boot_id": node, "kind": kind, "reason": reason, **more}


def use(at_s, node, kind="write-open", **more):
    return {**PERMIT, **note(at_s, node, kind), "token": ord(node), "fstype": "", "device": {"resources": [DB]}, **more}


def gone(from_s, to_s, node, mode):
    times = {"since": later(JULY, from_s), "until": later(JULY, to_s)}
    return note(to_s, node, "lease-gone", resource=DB, mode=mode, token=ord(node), **times)


@pytest.fixture
def ask(tmp_path):
    return lambda some, *words: answer("audit", *words, "--file", log_of(some, tmp_path / "log"))


@pytest.mark.parametrize(("mode", "overlaps"), [("CW", 0), ("PR", 0), ("EX", 1)])
@pytest.mark.parametrize("reason", ["", "the lease is held here, for a reader"])
def test_the_recorded_mode_decides_whether_two_permits_overlap(ask, mode, overlaps, reason):
    some = [use(at_s, node, mode=mode, reason=reason) for at_s, node in ((0, "a"), (10, "b"), (20, "a"))]
    (lun,) = ask(some, "timeline")["luns"]
    assert (lun["overlaps"], {each["mode"] for each in lun["leases"]}) == (overlaps, {mode})


@pytest.mark.parametrize(
    ("target", "source_had", "overlaps"),
    [
        ({"claim": "vms/disk"}, "CW", 0),
        ({"claim": "vms/disk"}, "EX", 1),
        ({"claim": "vms/disk", "kind": "mount"}, "CW", 1),
        ({}, "CW", 1),
    ],
)
def test_an_older_record_of_a_pods_raw_disk_may_be_of_a_shared_lease(ask, target, source_had, overlaps):
    some = [use(0, "a", claim="vms/disk"), use(20, "b", **target), gone(0, 30, "a", source_had)]
    assert ask(some, "timeline")["luns"][0]["overlaps"] == overlaps


@pytest.mark.parametrize(("mode", "overlaps"), [("CW", 0), ("EX", 1)])
def test_an_adoption_identifies_its_lease_without_its_message(ask, mode, overlaps):
    first, last = (note(at_s, "a", "adopt", resources=[DB], token=1, mode=mode) for at_s in (0, 20))
    assert ask([first, use(10, "b", mode="CW"), last], "timeline")["luns"][0]["overlaps"] == overlaps


def test_a_fencing_identifies_its_boots_without_its_message(ask):
    some = [use(0, "a", mode="EX"), note(10, "b", "fence-confirm", boot_ids=["z", "a"]), use(20, "b", mode="EX")]
    assert ask(some, "timeline")["luns"][0]["leases"][0]["ended"] == "fenced"


def test_a_conflict_identifies_its_resource_without_its_message(ask):
    facts = {"resource": DB, "detail": "sdb is mounted"}
    some = [note(0, "a", "conflict", **facts), note(100, "a", "conflict-over", **facts), note(200, "a", "reload")]
    assert [each["text"] for each in ask(some, "timeline")["luns"][0]["events"]] == ["sdb is mounted"]
    assert ask(some, "summary", "--device", DB)["double_uses"] == {DB: 1}
    assert ask(some, "timeline", "--at", later(JULY, 150))["luns"] == []


@pytest.mark.parametrize(
    ("told", "is_the_rule"),
    [
        ({"forbidden": True}, True),
        ({"forbidden": False, "reason": "rule db refuses it"}, False),
        ({"reason": "rule db refuses it"}, True),
        ({"reason": "sdb has no name"}, False),
    ],
)
def test_an_exception_is_offered_only_for_a_rules_own_verdict(ask, told, is_the_rule):
    refusal = use(0, "a", effect="would-refuse", source="policy", rule="db", token=0, **told)
    (case,) = ask([refusal], "ready", "db")["cases"]
    assert bool(case["exception"]) is is_the_rule
