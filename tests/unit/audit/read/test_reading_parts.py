# SPDX-License-Identifier: GPL-2.0-or-later
"""Who asks for a part of a log gets what reading all of it and cutting gives, whatever has happened to the log."""

from __future__ import annotations

import gzip
import tempfile
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path

from audit_reading import find, read
from audit_samples import ALL as VERDICTS
from audit_samples import AT, ORIGIN, intent
from hypothesis import given
from hypothesis import strategies as st
from lab_waiting import LONG_S, wait_for

from enforcer.audit.log_file import files
from enforcer.audit.read.reader import ALL, last
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.record import build
from enforcer.util.escape import to_json
from tools.rig.audit import lab_audit_log


class Site:
    """A node whose log has a history."""

    def __init__(self, path: Path) -> None:
        self.path, self.at, self.number, self.rotated = path, AT, 0, 0
        self.written: object = ""
        self.restart()

    def restart(self) -> None:
        """The daemon ends, and another one begins."""
        if self.written:
            assert self.log.close(LONG_S)
        self.log = lab_audit_log(self.path, ORIGIN)
        self.log.subscribe(self.see)

    def see(self, record: Mapping[str, object]) -> None:
        self.written = record["id"]

    def made(self) -> dict[str, object]:
        self.number += 1
        self.at += timedelta(seconds=1)
        device = "sdb1" if self.number % 7 else "sdc9"
        verdict = VERDICTS[self.number % 5 if self.number % 3 else 0]
        return build(ORIGIN, intent(self.number, name=device), verdict, at=self.at)

    def write(self, count: int) -> None:
        for _ in range(count):
            self.log.submit(self.made())
        wait_for(lambda: self.written == f"E-1a2b3c-{self.number}")

    def clock(self, minutes: int) -> None:
        self.at += timedelta(minutes=minutes)

    def older_version(self, count: int) -> None:
        """It promises nothing of what stands before."""
        self.append(b"".join(to_json({**self.made(), "seq": 1}).encode() + b"\n" for _ in range(count)))

    def append(self, text: bytes) -> None:
        with self.path.open("ab") as file:
            file.write(text)

    def cut(self, count: int) -> None:
        """A crash, or a full disk."""
        text = self.path.read_bytes() if self.path.exists() else b""
        self.path.write_bytes(text[: max(0, len(text) - count)])

    def rotate(self, packed: bool) -> None:
        if not self.path.exists():
            return
        self.rotated += 1  # names of copies that sort as their age
        name = self.path.with_name(f"{self.path.name}-{20261100 + self.rotated}{'.gz' if packed else ''}")
        text = self.path.read_bytes()
        name.write_bytes(gzip.compress(text, 1) if packed else text)
        self.path.unlink()

    def join(self) -> None:
        """Somebody has put the log of another node, or the same one again, before it."""
        if self.path.exists():
            self.path.write_bytes(self.path.read_bytes() * 2)

    def from_windows(self) -> None:
        if self.path.exists():
            self.path.write_bytes(b"\xef\xbb\xbf" + self.path.read_bytes().replace(b"\n", b"\r\n"))


GARBAGE = (
    b"\n",
    b"\0" * 5000,
    b"{}\n",
    b"no record\n",
    b'{"schema":1',
    b"\xff\xfe\n",
    b'{"schema":1,"seq":3,"prev":""}\n',
)
# A value may be written with an escape, or in another encoding.
ODD = b'{"schema":1,"seq":3,"prev":"","id":"E-1a2b3c-\\u0037","effect":"\\u0072efuse","rule":"s\\u0061n"}\n'
MINUTES = (1, 5, 30, 31, 200)
COUNTS = (1, 2, 35, 80)
writes = st.tuples(st.just("write"), st.sampled_from(COUNTS))
events = st.one_of(
    writes,
    writes,
    st.tuples(st.just("clock"), st.sampled_from(MINUTES)),
    st.tuples(st.just("clock"), st.sampled_from([-some for some in MINUTES])),
    st.tuples(st.just("restart")),
    st.tuples(st.just("older_version"), st.sampled_from(COUNTS)),
    st.tuples(st.just("append"), st.sampled_from((*GARBAGE, ODD))),
    st.tuples(st.just("cut"), st.integers(1, 3000)),
    st.tuples(st.just("rotate"), st.booleans()),
    st.tuples(st.just("join")),
    st.tuples(st.just("from_windows")),
)
FILTERS: tuple[Callable[[RecordFilter], RecordFilter], ...] = (
    lambda wanted: wanted,
    lambda wanted: wanted.by_effect("refuse"),
    lambda wanted: wanted.by_refusal(),
    lambda wanted: wanted.by_rule("san"),
    lambda wanted: wanted.by_rule("multi_attached"),
    lambda wanted: wanted.by_device("/dev/sdc*"),
    lambda wanted: wanted.by_device("*d?9"),
    lambda wanted: wanted.by_device("[a-w]wn-*"),
    lambda wanted: wanted.by_pid(4711),
    lambda wanted: wanted.by_pid(0),
    lambda wanted: wanted.by_event("E-1a2b3c-7"),
)


def all_records(path: Path, wanted: RecordFilter, rotated: bool) -> list[AuditRecord]:
    """Every line of every file, parsed."""
    found = []
    for file in files(path) if rotated else [path]:
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        found += [record for line in text.split(b"\n") if (record := AuditRecord.parse(line)) and record.is_log_entry]
    return [record for record in found if wanted.matches(record)]


@given(
    history=st.lists(events, min_size=1, max_size=16),
    ago=st.none() | st.sampled_from((-1, 0, 2, 29, 32, 190)) | st.sampled_from((2, 29, 32, 190)),
    choose=st.sampled_from(FILTERS),
    count=st.integers(0, 80),
)
def test_a_part_of_the_log_is_what_reading_all_and_cutting_gives(
    history: list[tuple[object, ...]], ago: int | None, choose: Callable[[RecordFilter], RecordFilter], count: int
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        site = Site(Path(directory) / "audit.jsonl")
        for name, *arguments in history:
            getattr(site, str(name))(*arguments)
        site.write(2)  # the first may have been written to the end of a torn line
        wanted = choose(ALL if ago is None else ALL.not_before(site.at - timedelta(minutes=ago)))
        rotated = ago is not None
        expected = all_records(site.path, wanted, rotated)
        assert list(read(site.path, rotated=rotated, wanted=wanted)) == expected
        latest = expected[-count:] if count else []
        assert last(site.path, count, rotated=rotated, wanted=wanted) == latest
        newest = all_records(site.path, ALL.by_event("E-1a2b3c-7"), True)[-1:]
        assert [find(site.path, "E-1a2b3c-7")] == (newest or [None])
        assert site.log.close(LONG_S)
