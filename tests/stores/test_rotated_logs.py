# SPDX-License-Identifier: GPL-2.0-or-later
"""Every command reads the log as the real logrotate leaves it, each record once, and names what it could not read."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import sys
import time
from itertools import takewhile
from pathlib import Path

import pytest
from lab_day import DAY, ONE, ROOT, answer, enforcer, later, records

from enforcer.audit.log_file import LogFile
from enforcer.audit.read.following import follow
from enforcer.audit.read.log_reader import LogReader
from enforcer.audit.read.reader import ALL
from enforcer.audit.record import Origin, notice
from tools.rig.audit import lab_audit_log

PERMIT = next(each for each in records(ONE) if each.get("token") and each.get("target") == "/srv/db")
WEEK_S = 7 * 86400
PACKERS = ("gzip", "xz", "bzip2", "lzma", "zstd", "lz4", "lzip", "lzop", "compress", "brotli")


class Node:
    """A log with three records a week. The only one that would have been refused is the second of all."""

    def __init__(self, place: Path, name: str = "node-1") -> None:
        (place / name).mkdir()
        self.log, self.name, self.seq, self.prev = place / name / "audit.jsonl", name, 0, ""

    def week(self, **more: object) -> None:
        for _ in range(3):
            self.seq += 1
            made = {key: value for key, value in PERMIT.items() if key != "before"} | more
            made |= {"seq": self.seq, "id": f"E-{self.seq}", "node": self.name, "prev": self.prev}
            made |= {"time": later(PERMIT["time"], self.seq * WEEK_S / 3 - 99 * WEEK_S)}
            line = json.dumps(made | ({"effect": "would-refuse"} if self.seq == 2 else {})).encode()
            self.prev = hashlib.sha256(line).hexdigest()
            with self.log.open("ab") as file:
                file.write(line + b"\n")

    def rotate(self, *options: str) -> None:
        settings = self.log.parent.with_suffix(".conf")
        settings.write_text("\n".join((f"{self.log} {self.log}.full {{", "rotate 9", "missingok", *options, "}\n")))
        subprocess.run(["/usr/sbin/logrotate", "-f", "-s", settings.with_suffix(".state"), settings], check=True)

    def weeks(self, *options: str) -> Node:
        """Three rotated files and the log. The day in a name is fixed text, because all rotations are today."""
        for day in (28, 29, 30):
            self.week()
            self.rotate(*(option.replace("DAY", str(day)) for option in options))
        self.week()
        return self

    def file(self, ending: str) -> Path:
        return self.log.with_name(self.log.name + ending)

    def ask(self, *words: object):
        return enforcer(*words, "--file", self.log)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def packed(program: str) -> tuple[str, ...]:
    return ("compress", f"compresscmd {shutil.which(program)}", "compressoptions -c")


def numbers(said) -> list[int]:
    assert (said.code, said.err) == (0, "")
    return [json.loads(line)["seq"] for line in said.out.splitlines()]


def is_read_whole(node: Node) -> None:
    every = list(range(1, node.seq + 1))
    assert numbers(node.ask("audit", "--json")) == every == numbers(node.ask("audit", "--json", "-r"))[::-1]
    assert numbers(node.ask("audit", "--json", "-n", "5")) == every[-5:]
    assert numbers(node.ask("explain", "last", "--json")) == [2]
    ready = answer("audit", "ready", "db", "--file", node.log)
    assert (ready["ready"], ready["decided"], ready["unread"]) == (False, node.seq, [])
    assert (said := node.ask("audit", "--verify")).code == 0, said


@pytest.mark.parametrize("program", PACKERS)
def test_any_packer_is_known_by_what_it_writes(node: Node, program: str) -> None:
    is_read_whole(node.weeks(*packed(program), f"compressext .{'br' if program == 'brotli' else 'gz'}"))


@pytest.mark.parametrize(
    "options",
    [
        "compress,delaycompress,create",
        "copytruncate,start 0",
        "extension .jsonl,compress",
        "addextension .old",
        "dateext,dateformat -%Y%mDAY,compress",
        "dateext,dateformat _DAY-%m-%Y",
        "dateext,dateformat .%Y.%m.DAY,extension .jsonl",
    ],
)
def test_any_naming_scheme_is_read_in_order(node: Node, options: str) -> None:
    is_read_whole(node.weeks(*options.split(",")))


def test_a_full_log_that_was_set_aside_has_its_place(node: Node) -> None:
    for _ in range(2):
        node.week()
        node.log.rename(node.file(".full"))
        node.week()
        node.rotate("compress")
    is_read_whole(node)


def test_copies_and_a_half_packed_file_change_nothing(node: Node) -> None:
    node.weeks("compress", "delaycompress")
    shutil.copy(node.log, node.file(".bak"))
    shutil.copy(node.file(".3.gz"), node.file(".3.gz.orig"))
    node.week()
    whole = subprocess.run(["xz", "-c", node.file(".1")], capture_output=True, check=True).stdout
    node.file(".1.xz").write_bytes(whole[:-40])
    is_read_whole(node)
    all_files = [word for file in node.log.parent.iterdir() for word in ("--file", file)]
    assert numbers(enforcer("audit", "--json", *all_files)) == list(range(1, 16))


@pytest.mark.parametrize("change", ["changed", "removed", "repeated", "inserted"])
def test_a_copy_hides_no_tampering(node: Node, change: str) -> None:
    node.weeks()
    shutil.copy(node.log, node.file(".bak"))
    a, b, c = node.log.read_text().splitlines(keepends=True)
    forged = {"changed": b.replace("permit", "refuse"), "removed": "", "repeated": b + b}
    node.log.write_text(a + forged.get(change, b + b.replace("node-1", "node-9")) + c)
    said = node.ask("audit", "--verify")
    assert said.code == 1 and "BROKEN" in said.out


@pytest.mark.parametrize("options", ["compress", "copytruncate"])
def test_a_rotation_during_the_read_loses_nothing(node: Node, options: str) -> None:
    reading = LogReader()
    found = reading.oldest_first(node.weeks(options).log, ALL)
    first = next(found)
    node.rotate(options)
    assert [record.seq for record in (first, *found)] == list(range(1, 13)) and not reading.unread()


def test_following_begins_in_rotated_files_and_goes_on_over_a_rotation(node: Node) -> None:
    node.weeks("compress").rotate("compress")
    new = follow(LogReader(), node.log, ALL, 4)
    assert [record.seq for record in takewhile(bool, new)] == [9, 10, 11, 12]
    node.week()
    assert [record.seq for record in takewhile(bool, new)] == [13, 14, 15]
    node.week()
    node.rotate()
    node.week()
    assert [record.seq for record in takewhile(bool, new)] == list(range(16, 22))


def _edit(file: Path, old: bytes, new: bytes) -> None:
    file.write_bytes(file.read_bytes().replace(old, new, 1))


HARM = {
    "damaged": lambda node: _edit(node.file(".1"), b'"seq": 9', b'"seq" 9'),
    "schema": lambda node: _edit(node.file(".1"), b'"schema": 1', b'"schema": 2'),
    "file": lambda node: node.file(".2.gz").write_bytes(node.file(".2.gz").read_bytes()[:-30]),
    "sequence": lambda node: node.file(".2.gz").unlink(),
    "lost": lambda node: node.week(lost=4),
}


@pytest.mark.parametrize("kind", HARM)
def test_records_that_were_not_read_leave_no_yes_and_no_none(node: Node, kind: str) -> None:
    node.seq = 2  # nothing would have been refused
    node.weeks("compress", "delaycompress")
    questions = (["audit", "ready", "db"], ["audit", "summary"], ["audit", "timeline"], ["policy", "replay", DAY])
    assert [node.ask(*words).code for words in questions] == [0] * 4
    HARM[kind](node)
    for words in (*questions, ["audit", "--effect", "refuse"], ["explain", "last"]):
        said = node.ask(*words)
        text = " ".join((said.out + said.err).split())
        assert said.code == 1 and "cannot tell" in text.lower() and "Not read: " in text, words
    for words in questions:
        assert kind in [each["kind"] for each in answer(*words, "--file", node.log)["unread"]]
    node.week()
    assert node.ask("audit", "ready", "db", "--since", records(node.log)[-1]["time"]).code == 0


def test_a_damaged_line_is_named_by_its_number_and_matters_only_in_its_time(node: Node) -> None:
    HARM["damaged"](node.weeks())
    for words in ([], ["-r"]):
        assert f"{node.file('.1')}:3: the line is damaged" in node.ask("audit", *words).err
    assert node.ask("audit", "ready", "db", "--since", records(node.log)[1]["time"]).code == 0
    assert node.ask("audit", "-n", "2").err == ""


def test_a_packer_that_is_not_installed_is_named_with_its_package(node: Node, monkeypatch) -> None:
    node.weeks(*packed("zstd"))
    monkeypatch.setenv("PATH", "/nonexistent")
    said = node.ask("audit", "--effect", "would-refuse")
    assert said.code == 5 and "install the package zstd" in said.err
    assert "cannot verify the chain" in node.ask("audit", "--verify").out


def test_an_answer_in_the_newest_file_unpacks_no_other(node: Node) -> None:
    def cost() -> int:
        before = LogFile.bytes_read
        assert numbers(node.ask("explain", "last", "--json")) == numbers(node.ask("audit", "--json", "-n1")) == [15]
        return LogFile.bytes_read - before

    node.weeks(*packed("xz")).week(effect="refuse")
    beside_others = cost()
    for file in node.log.parent.glob("*.jsonl.*"):
        file.unlink()
    assert cost() == beside_others


@pytest.mark.parametrize("interleaved", [False, True])
def test_logs_of_several_nodes_may_come_in_one_file(node: Node, tmp_path: Path, interleaved: bool) -> None:
    other, both = Node(tmp_path, "node-2"), tmp_path / "both"
    for each in (node, other):
        each.week()
    own = [each.log.read_text().splitlines(keepends=True) for each in (node, other)]
    both.write_text("".join(line for some in (zip(*own, strict=True) if interleaved else own) for line in some))
    assert numbers(enforcer("audit", "--json", "--file", both, "--file", node.log)) == [1, 1, 2, 2, 3, 3]
    assert numbers(enforcer("audit", "--json", "-n", "2", "--file", both)) == [3, 3]
    assert enforcer("audit", "--verify", "--file", both).code == 0
    _edit(both, b"would-refuse", b"permit")
    assert enforcer("audit", "--verify", "--file", both).code == 1


@pytest.mark.parametrize("program", ["xz", "zstd"])
def test_packed_files_may_come_through_a_pipe(node: Node, program: str) -> None:
    node.weeks(*packed(program), "compressext .z")
    piped = b"".join(node.file(f".{number}.z").read_bytes() for number in (3, 2, 1))
    command = [sys.executable, "-m", "enforcer.cli.main", "audit", "--json", "-b", "--file", "-"]
    done = subprocess.run(command, cwd=ROOT, input=piped, capture_output=True)
    assert (done.returncode, done.stderr, len(done.stdout.splitlines())) == (0, b"", 9)


def test_the_witness_is_held_against_packed_files_too(node: Node, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    seen.write_text(json.dumps({"kind": "begin", "boot_id": PERMIT["boot_id"], "boot_ns": 1}) + "\n")
    words = ("witness", "--json", "--seen", seen, "--compare", node.weeks(*packed("xz"), "compressext .xz").log)
    assert json.loads(enforcer(*words).out)["unread"] == []
    node.file(".2.xz").unlink()
    said = enforcer(*words)
    assert said.code == 1 and "lacks records 4 to 6" in json.loads(said.out)["unread"][0]["what"]


def run_daemon(node: Node) -> None:
    """The real writer adds one record, and none at its end, as after a crash."""
    origin = Origin(node.name, PERMIT["boot_id"])
    log = lab_audit_log(node.log, origin)
    log.submit(notice(origin, "start", "enforcerd has started"))
    assert log.close(60)


@pytest.mark.parametrize("options", ["nocreate", "create,compress", "copytruncate,dateext,dateformat -%Y%mDAY"])
def test_a_daemon_that_starts_after_a_rotation_goes_on_with_the_chain(node: Node, options: str) -> None:
    for day in ("28", "29", "30"):
        run_daemon(node)
        node.rotate(*options.replace("DAY", day).split(","))
    node.rotate("ifempty")
    run_daemon(node)
    assert numbers(node.ask("audit", "--json")) == [1, 2, 3, 4]
    assert (said := node.ask("audit", "--verify")).code == 0, said
    assert f"{node.log}: 1 line, unbroken" in said.out


def test_a_damaged_archive_does_not_keep_the_daemon_from_writing(node: Node) -> None:
    node.weeks("compress").rotate("compress")
    node.file(".1.gz").write_bytes(node.file(".1.gz").read_bytes()[:-30])
    run_daemon(node)
    assert [(each["seq"], each["kind"]) for each in records(node.log)] == [(1, "start")]


def test_files_that_have_expired_are_not_missing(node: Node) -> None:
    node.weeks("rotate 2", "compress")
    for words in (["ready", "db"], ["summary"], ["timeline"], ["--effect", "refuse"], ["--verify"]):
        said = node.ask("audit", *words)
        assert said.code == 0 and "Not read" not in said.out + said.err, said


@pytest.mark.parametrize("words", ["", "-r", "summary", "--verify"])
def test_a_line_that_is_being_written_is_no_damage(node: Node, monkeypatch, words: str) -> None:
    whole = node.weeks().log.read_bytes()
    node.log.write_bytes(whole[:-99])
    monkeypatch.setattr(time, "time", lambda: node.log.stat().st_mtime)
    monkeypatch.setattr(time, "sleep", lambda _: node.log.write_bytes(whole))
    said = node.ask("audit", *words.split())
    assert (said.code, said.err) == (0, "") and "Not read" not in said.out


def test_two_crashes_that_leave_the_same_torn_line_are_two(node: Node) -> None:
    for _ in range(2):
        node.week()
        node.log.write_bytes(node.log.read_bytes() + b'{"schema":1,"se\n')
    node.week()
    assert node.ask("audit", "ready", "db", "--since", later(PERMIT["time"], (5 / 3 - 99) * WEEK_S)).code == 1


def test_the_log_of_another_node_beside_the_log_is_merged_by_time(node: Node, tmp_path: Path) -> None:
    other = Node(tmp_path, "node-2")
    for each in (node, other, other):
        each.week()
    both = ("--file", node.log, "--file", other.log.rename(node.file(".node-2")))
    assert numbers(enforcer("audit", "--json", *both)) == [1, 1, 2, 2, 3, 3, 4, 5, 6]
    assert numbers(enforcer("audit", "--json", "-n", "2", *both)) == [5, 6]


def test_a_log_that_was_restarted_is_no_copy_of_the_old_one(node: Node) -> None:
    node.week()
    node.rotate()
    node.seq, node.prev = 0, ""
    node.week(reason="another record with the same number")
    assert numbers(node.ask("audit", "--json")) == [1, 2, 3, 1, 2, 3]


def test_an_archive_that_its_program_cannot_unpack_is_named(node: Node) -> None:
    oldest = node.weeks(*packed("zstd"), "compressext .zst").file(".3.zst")
    oldest.write_bytes(oldest.read_bytes()[:-30])
    said = node.ask("audit", "--effect", "would-refuse")
    assert said.code == 1 and f"Not read: {oldest} cannot be read to its end" in said.err
