# SPDX-License-Identifier: GPL-2.0-or-later
"""Filters take what rules take and views print, and -g, -r and -b work as in journalctl."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import pytest
from lab_day import BOTH, DB, ONE, WEB, answer, enforcer, later, log_of, records

from enforcer.cli.time_options import parse_time_option
from enforcer.cli.viewer.page_model import format_time
from enforcer.util.errors import UsageError

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")


def found(*words):
    return [json.loads(line) for line in enforcer("audit", "--json", *words).out.splitlines()]


@pytest.mark.parametrize(
    "name",
    [
        *("0x5000C50015EA71AC", "35000c50015ea71ac", "naa.5000c50015ea71ac", "50:00:c5:00:15:ea:71:ac"),
        *(f"/dev/disk/by-id/{DB}-part1", "serial:LUN1", "virtio-LUN1", "/srv/db"),
    ],
)
def test_a_disk_is_found_by_each_of_its_names(name):
    assert PERMIT in found("--device", name, *BOTH)
    assert [each["name"] for each in answer("audit", "summary", "--device", name, *BOTH)["stopped"]["lun"]] == [DB]
    assert [each["lun"] for each in answer("audit", "timeline", name, *BOTH)["luns"]] == [DB]


@pytest.mark.parametrize("printed", ["12-25 01:53", "2026-12-25 02:53:00 +01", "Friday, 2026-12-25 01:53:00 UTC"])
def test_a_time_is_taken_as_it_is_printed(printed):
    assert parse_time_option(printed, datetime(2027, 1, 3, tzinfo=UTC)) == datetime(2026, 12, 25, 1, 53, tzinfo=UTC)


NOON = datetime(2027, 1, 9, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "minutes"),
    [
        *(("1M", 43830), ("-2M", 87660), ("1 month ago", 43830), ("1month 1m", 43831)),
        *(("1m", 1), ("1MIN", 1), ("2H", 120), ("1h30m", 90), ("1 hour 30 minutes ago", 90)),
        *(("yesterday 22:00", 840), ("Today 8:00:00", 240), ("today 13:00", -60), ("yesterday", 2160)),
    ],
)
def test_spans_and_days_mean_what_they_do_to_journalctl(text, minutes):
    assert NOON - parse_time_option(text, NOON) == timedelta(minutes=minutes)


@pytest.mark.parametrize(
    "text", ["", "1h30", "1h 2x", "1H30M", "1s500ms", "5 ago", "yesterday 24:00", "yesterday noon"]
)
def test_a_time_that_is_understood_only_in_part_is_rejected(text):
    with pytest.raises(UsageError, match="is not a time"):
        parse_time_option(text, NOON)


def test_the_printed_second_of_a_record_holds_that_record():
    second = format_time(PERMIT["time"], "%Y-%m-%d %H:%M:%S %Z")
    assert PERMIT in found("--since", second, "--until", second, *BOTH)


def test_grep_ignores_case_unless_the_pattern_has_a_capital():
    assert found("-g", r"in\sUSE", *BOTH) == [] != found("-g", r"in\suse", *BOTH)
    assert found("-g", "refuse", *BOTH) == found("-g", "(?i)REFUSE", *BOTH)
    assert found("-g", "in use", "-n", "2", *BOTH) == found("-g", "in use", *BOTH)[::-1][:2]
    assert enforcer("audit", "-g", "(", *BOTH).code == 2


def test_reverse_shows_the_newest_first():
    assert found("-r", *BOTH) == found(*BOTH)[::-1]


@pytest.mark.parametrize(
    ("boot", "seqs"),
    [
        ("", [3]),
        ("-0", [3]),
        ("-1", [2]),
        ("1", [1]),
        ("b" * 32, [2]),
        ("bbbbbbbb-1", [1]),
        ("all", [1, 2, 3]),
        ("-3", []),
    ],
)
def test_a_boot_is_chosen_by_offset_or_id(tmp_path, boot, seqs):
    ids = ["-".join(x * count for count in (8, 4, 4, 4, 12)) for x in "abc"]
    some = [{**PERMIT, "seq": at, "boot_id": x, "time": later(PERMIT["time"], at)} for at, x in enumerate(ids, 1)]
    words = ("-b", *boot.split(), "--file", log_of(some, tmp_path / "log"))
    assert [each["seq"] for each in found(*words)] == seqs
    assert enforcer("audit", *words, "summary").code == (0 if seqs else 1)


def test_views_name_mount_points_draw_each_partition_and_show_a_double_use():
    timeline, summary = (enforcer("audit", view, *BOTH).out for view in ("timeline", "summary"))
    assert f"{DB} (/srv/db" in timeline and f"{DB} (/srv/db" in summary
    lanes = answer("audit", "timeline", DB, *BOTH)["luns"][0]["parts"]
    assert "F" in lanes[f"{DB}/p1"]["node-2"] and "F" not in lanes[f"{DB}/p2"]["node-2"] and "p2 node-2 |" in timeline
    assert f"TWO NODES AT ONCE on {WEB}" in summary


@pytest.mark.parametrize("place", ["/srv/db", "/srv/db/"])
def test_a_mount_point_finds_the_raw_writes_to_its_disk(place):
    chosen = found("--device", place, *BOTH)
    assert "mkfs.ext4" in [each["caller"]["comm"] for each in chosen if each["kind"] == "write-open"]
    assert {name for each in chosen for name in (each.get("device") or {}).get("resources", ())} == {f"{DB}/p1"}
    programs = answer("audit", "summary", "--device", place, *BOTH)["stopped"]["program"]
    assert "mkfs.ext4" in [each["name"] for each in programs]


def test_a_page_with_a_timeline_refuses_a_boot_rather_than_ignore_it():
    assert enforcer("audit", "--html", "-", "-b", *BOTH).code == 2
    assert enforcer("audit", "summary", "--html", "-", "-b", *BOTH).code == 0
