# SPDX-License-Identifier: GPL-2.0-or-later
"""What a command reads and parses does not grow with the log, unless it is asked for all of it."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from audit_reading import find, read
from audit_samples import AT, ORIGIN, PERMITTED, REFUSED, intent
from lab_waiting import LONG_S, wait_for

from enforcer.audit.log_file import LogFile, files
from enforcer.audit.read.following import follow
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.parts import LogPart
from enforcer.audit.read.reader import ALL, last
from enforcer.audit.read.since import find_starts
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.record import build
from tools.rig.audit import lab_audit_log

SHORT, LONG = 300, 3000
NOW = AT + timedelta(hours=10)


def write(path: Path, count: int) -> Path:
    """One record in ten seconds, up to now; each seventh is a refusal."""
    log = lab_audit_log(path, ORIGIN, capacity=LONG)
    for number in range(1, count + 1):
        verdict = PERMITTED if number % 7 else REFUSED
        log.submit(build(ORIGIN, intent(number), verdict, at=NOW - timedelta(seconds=10 * (count - number))))
    assert log.close(LONG_S)
    return path


@pytest.fixture(scope="module")
def logs(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Path]:
    return {count: write(tmp_path_factory.mktemp("logs") / "audit.jsonl", count) for count in (SHORT, LONG)}


class Cost:
    """What is read and parsed from now on."""

    def __init__(self) -> None:
        self._before = (LogFile.bytes_read, LogPart.lines_parsed)

    @property
    def bytes_read(self) -> int:
        return LogFile.bytes_read - self._before[0]

    @property
    def lines_parsed(self) -> int:
        return LogPart.lines_parsed - self._before[1]


def until_now(records: Iterator[AuditRecord | None]) -> list[AuditRecord]:
    """Of a log that is followed: what is there already."""
    return [record for record in iter(lambda: next(records), None) if record is not None]


TEN_MINUTES = ALL.not_before(NOW - timedelta(minutes=10))
LATEST = {
    "audit -n 20": lambda path: last(path, 20),
    "audit -n 9 --effect refuse": lambda path: last(path, 9, wanted=ALL.by_effect("refuse")),
    "audit --follow": lambda path: until_now(follow(LogReader(), path, ALL, 10)),
    "audit --follow --since 10m": lambda path: until_now(follow(LogReader(), path, TEN_MINUTES, None)),
    "audit --since 10m": lambda path: list(read(path, rotated=True, wanted=TEN_MINUTES)),
    "explain last": lambda path: last(path, 1, wanted=ALL.by_refusal()),
}


@pytest.mark.thorough
@pytest.mark.parametrize("command", LATEST)
def test_the_latest_records_cost_the_same_in_a_log_of_any_length(command: str, logs: dict[int, Path]) -> None:
    seen = {}
    for count, path in logs.items():
        cost = Cost()
        assert LATEST[command](path)
        seen[count] = (cost.bytes_read, cost.lines_parsed)
    assert seen[LONG][0] <= 2 * seen[SHORT][0] and seen[LONG][0] < logs[LONG].stat().st_size / 5
    assert seen[LONG][1] <= 1.2 * seen[SHORT][1]


@pytest.mark.thorough
def test_an_old_event_costs_a_scan_of_the_bytes_and_no_parsing(logs: dict[int, Path]) -> None:
    for count, path in logs.items():
        cost = Cost()
        found = find(path, "E-1a2b3c-5")
        assert found is not None and found.seq == 5
        assert cost.lines_parsed <= 5
        assert cost.bytes_read <= 1.2 * path.stat().st_size + 100_000, count


def test_rotated_files_without_anything_wanted_are_not_unpacked(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    log = lab_audit_log(path, ORIGIN)
    for week in range(5):
        for number in range(100):
            log.submit(build(ORIGIN, intent(100 * week + number + 1), PERMITTED, at=AT + timedelta(weeks=week)))
        log.submit(build(ORIGIN, intent(9), REFUSED, at=AT + timedelta(weeks=week)))
        wait_for(lambda: log.counters()["written"] == 101 * (week + 1))  # noqa: B023  # at once
        if week < 4:
            packed = path.with_name(f"audit.jsonl.{4 - week}.gz")
            packed.write_bytes(gzip.compress(path.read_bytes()))
            path.unlink()
    assert log.close(LONG_S) and len(files(path)) == 5
    assert [begin.path for begin in find_starts(path, AT + timedelta(weeks=3, days=1))] == [path]
    assert [begin.path.name for begin in find_starts(path, AT + timedelta(weeks=3))] == ["audit.jsonl.1.gz", path.name]


def test_the_log_of_another_node_before_this_one_is_not_passed_over(tmp_path: Path) -> None:
    """Its clock was ahead. What the second half promises holds for the second half."""
    ours, theirs = write(tmp_path / "ours", 500), tmp_path / "theirs"
    log = lab_audit_log(theirs, ORIGIN, capacity=LONG)
    for number in range(1000, 1500):
        log.submit(build(ORIGIN, intent(number), PERMITTED, at=NOW + timedelta(hours=1)))
    assert log.close(LONG_S)
    joined = tmp_path / "joined"
    joined.write_bytes(theirs.read_bytes() + ours.read_bytes())
    recent = [record.id for record in read(joined, rotated=True, wanted=ALL.not_before(NOW))]
    assert recent == [f"E-1a2b3c-{number}" for number in (*range(1000, 1500), 500)]


def test_a_line_that_is_longer_than_any_record_is_damage_from_both_ends(tmp_path: Path) -> None:
    path = write(tmp_path / "audit.jsonl", 30)
    text = path.read_bytes()
    path.write_bytes(text + b"\0" * (4 << 20) + text.splitlines()[0] + b"\n" + text)
    events = [record.id for record in read(path)]
    assert len(events) == 60 and [record.id for record in last(path, 45)] == events[-45:]
    followed = until_now(follow(LogReader(), path, ALL, 60))
    assert [record.id for record in followed] == events[:30]  # the copies are shown once
