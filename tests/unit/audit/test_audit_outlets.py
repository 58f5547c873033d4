# SPDX-License-Identifier: GPL-2.0-or-later
"""The journal, the caller's terminal, and where the build id comes from."""

from __future__ import annotations

import json
import os
import pty
import socket
import struct
import subprocess
import sys
import threading
import time
import tty
from dataclasses import replace
from datetime import UTC
from pathlib import Path

import pytest
from audit_samples import (
    GUARD_ONLY,
    ORIGIN,
    PERMITTED,
    REFUSED,
    STRANDED,
    WOULD_REFUSE,
    hostile,
    hostile_record,
    intent,
    record,
    view,
)
from hypothesis import given
from hypothesis import strategies as st
from lab_waiting import HANG_S, LONG_S

from enforcer.audit import buildid, caller_terminal
from enforcer.audit.buildid import BuildIdReader
from enforcer.audit.journal import REFUSED as REFUSED_ID
from enforcer.audit.journal import Journal, encode, fields
from enforcer.audit.read.view import AuditRecord
from enforcer.audit.sentence import describe_record
from enforcer.audit.writer import AuditLog
from enforcer.daemon.reporting.recorder import MAX_NOTIFICATIONS, AuditRecorder
from enforcer.daemon.requests.stages import self_test
from enforcer.model.disks.resource import UseKind
from tools.rig.audit import lab_audit_log


def test_the_caller_reads_who_has_it_and_what_to_type() -> None:
    assert caller_terminal.format_refusal(view(REFUSED), UTC) == (
        "enforcer: /dev/sdb1 is in use on node-1 since 12:03; not mounted (EBUSY). "
        "Event E-1a2b3c-17: enforcer explain E-1a2b3c-17"
    )
    assert "gone but may still write; not mounted (EBUSY)" in caller_terminal.format_refusal(view(STRANDED), UTC)
    assert "/dev/sdb1: the kernel's table holds no live lease; not mounted (EPERM)" in caller_terminal.format_refusal(
        view(GUARD_ONLY)
    )


@given(hostile)
def test_a_hostile_name_never_reaches_the_callers_terminal_and_never_hides_the_event(name: str) -> None:
    text = caller_terminal.format_refusal(AuditRecord.from_json({**hostile_record(name), "id": "E-1a2b3c-17"}))
    assert text.isprintable() and len(text) <= 640
    assert text.endswith("enforcer explain E-1a2b3c-17")


def _child(**streams: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE, **streams)


def test_one_line_is_written_to_the_terminal_of_the_caller() -> None:
    master, slave = pty.openpty()
    tty.setraw(slave)
    child = _child(stderr=slave)
    try:
        began = caller_terminal.start_ticks(child.pid)
        assert caller_terminal.notify_caller(child.pid, began, "enforcer: no\x1b[2J")
        assert os.read(master, 4096) == b"enforcer: no\\x1b[2J\r\n"
        assert not caller_terminal.notify_caller(child.pid, began + 1, "another process has this pid now")
        assert not caller_terminal.notify_caller(child.pid, 0, "nobody knows when it began")
    finally:
        child.kill()
        child.communicate()
        os.close(master)
        os.close(slave)
    assert not caller_terminal.notify_caller(child.pid, began, "it is gone")


@pytest.mark.parametrize("flags", [os.O_PATH, os.O_RDONLY], ids=["path", "reading"])
def test_where_the_caller_cannot_write_nobody_writes_for_him(flags: int) -> None:
    """Anybody can open another's terminal with O_PATH, and take it for his standard error."""
    master, slave = pty.openpty()
    errors = os.open(os.ttyname(slave), flags | os.O_NOCTTY)
    child = _child(stderr=errors)
    try:
        assert not caller_terminal.notify_caller(child.pid, caller_terminal.start_ticks(child.pid), "no")
        os.set_blocking(master, False)
        with pytest.raises(BlockingIOError):
            os.read(master, 1)
    finally:
        child.kill()
        child.communicate()
        for fd in master, slave, errors:
            os.close(fd)


def test_what_is_no_terminal_is_not_even_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.open

    def reading_only(path: str | Path, flags: int, **more: int) -> int:
        assert not flags & os.O_WRONLY
        return real(path, flags, **more)

    monkeypatch.setattr(caller_terminal.os, "open", reading_only)
    file = tmp_path / "errors"
    with file.open("wb") as errors:
        child = _child(stderr=errors.fileno())
        try:
            assert not caller_terminal.notify_caller(child.pid, caller_terminal.start_ticks(child.pid), "no")
        finally:
            child.kill()
            child.communicate()
    assert file.read_bytes() == b""
    assert not caller_terminal._is_terminal(Path("/dev/null").stat())


def test_a_terminal_that_takes_no_more_output_holds_nobody_up() -> None:
    master, slave = pty.openpty()
    tty.setraw(slave)
    os.set_blocking(slave, False)
    with pytest.raises(BlockingIOError):
        while True:
            os.write(slave, b"x" * 4096)
    child = _child(stderr=slave)
    try:
        began = time.monotonic()
        caller_terminal.notify_caller(child.pid, caller_terminal.start_ticks(child.pid), "no")
        assert time.monotonic() - began < LONG_S
    finally:
        child.kill()
        child.communicate()
        os.close(master)
        os.close(slave)


def test_terminals_that_hang_keep_a_few_callers_and_then_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    over = threading.Event()
    monkeypatch.setattr(caller_terminal, "notify_caller", lambda *_: over.wait(HANG_S))
    recorder = AuditRecorder(tmp_path / "log", ORIGIN, None, on_verdict=lambda *_: None)
    waited_for = [recorder.record_verdict(intent(number), REFUSED, 1) for number in range(1, 41)]
    assert len([told for told in waited_for if told is not None]) == MAX_NOTIFICATIONS
    over.set()
    recorder.close()


def test_a_caller_that_has_been_notified_is_not_notified_again(tmp_path: Path) -> None:
    recorder = AuditRecorder(tmp_path / "log", ORIGIN, None, on_verdict=lambda *_: None)
    assert recorder.record_verdict(intent(1), replace(REFUSED, shown_to_caller=True), 1) is None
    recorder.close()
    assert "refuse" in (tmp_path / "log").read_text()


def test_the_start_time_is_found_behind_a_name_with_parentheses(tmp_path: Path) -> None:
    stat = b"12 (evil) R 1 (x) S " + b" ".join(b"%d" % n for n in range(4, 60))
    (tmp_path / "12").mkdir()
    (tmp_path / "12/stat").write_bytes(stat)
    assert caller_terminal.start_ticks(12, tmp_path) == 22
    (tmp_path / "12/stat").write_bytes(b"")
    assert caller_terminal.start_ticks(12, tmp_path) == 0


@pytest.fixture
def journald(tmp_path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(str(tmp_path / "journal"))
    listener.settimeout(LONG_S)
    return listener


def test_a_refusal_is_one_datagram_with_the_hash_of_its_line(tmp_path: Path, journald: socket.socket) -> None:
    log = AuditLog(tmp_path / "log", ORIGIN, journal=Journal(tmp_path / "journal"))
    log.submit(record(PERMITTED))
    log.submit(record(REFUSED))
    got = dict(line.split("=", 1) for line in journald.recv(65536).decode().splitlines())
    assert log.close(LONG_S)
    assert got["MESSAGE_ID"] == REFUSED_ID and got["PRIORITY"] == "4"
    assert got["MESSAGE"].startswith("/dev/sdb1 is in use on node-1")
    assert (got["ENFORCER_HOLDER"], got["ENFORCER_RULE"]) == ("node-1", "san")
    from enforcer.audit.chain import digest

    assert got["ENFORCER_LINE_SHA256"] == digest((tmp_path / "log").read_bytes().splitlines()[-1])
    journald.setblocking(False)
    with pytest.raises(BlockingIOError):
        journald.recv(1)
    assert log.counters()["journal_sent"] == 1


def test_event_types_have_their_own_message_ids() -> None:
    ids = {fields(view(verdict), "m").get("MESSAGE_ID") for verdict in (REFUSED, WOULD_REFUSE, PERMITTED)}
    assert len(ids) == 3 and None in ids


def test_an_absent_or_deaf_journal_is_counted(tmp_path: Path, journald: socket.socket) -> None:
    absent = Journal(tmp_path / "nobody")
    absent.send({"MESSAGE": "x"})
    assert (absent.sent, absent.lost) == (0, 1)
    deaf = Journal(tmp_path / "journal")
    began = time.monotonic()
    for _ in range(2000):
        deaf.send({"MESSAGE": "x" * 500})
    assert deaf.lost > 0 and time.monotonic() - began < LONG_S


@given(hostile)
def test_no_name_can_add_a_field_to_the_journals_entry(name: str) -> None:
    made = AuditRecord.from_json(hostile_record(name))
    entry = fields(made, describe_record(made))
    lines = encode(entry).decode().removesuffix("\n").split("\n")
    assert [line.partition("=")[0] for line in lines] == list(entry)


def _elf(note: bytes, *, wide: bool = True, offset: int = 0) -> bytes:
    head, program = (64, 56) if wide else (52, 32)
    at = offset or head + program
    ident = b"\x7fELF" + bytes([2 if wide else 1, 1, 1]) + bytes(9)
    if wide:
        header = struct.pack("<HHIQQQIHHHHHH", 2, 62, 1, 0, head, 1 << 20, 0, head, program, 1, 64, 30, 29)
        segment = struct.pack("<IIQQQQQQ", 4, 4, at, 0, 0, len(note), len(note), 4)
    else:
        header = struct.pack("<HHIIIIIHHHHHH", 2, 3, 1, 0, head, 1 << 20, 0, head, program, 1, 40, 30, 29)
        segment = struct.pack("<IIIIIIII", 4, at, 0, 0, len(note), len(note), 4, 4)
    return ident + header + segment + bytes(at - head - program) + note


NOTE = struct.pack("<III", 4, 20, 3) + b"GNU\0" + bytes(range(20))
ABI_TAG = struct.pack("<III", 4, 16, 1) + b"GNU\0" + bytes(16)


@pytest.mark.parametrize("wide", [True, False])
def test_the_build_id_is_found_without_the_section_table(wide: bool) -> None:
    assert buildid.parse(_elf(ABI_TAG + NOTE, wide=wide)) == bytes(range(20)).hex()


def test_the_build_id_of_a_running_program_is_what_readelf_says() -> None:
    ids = BuildIdReader(timeout=LONG_S)
    child = _child()
    try:
        found = ids.request(child.pid).value()
        image = Path(f"/proc/{child.pid}/exe").read_bytes()
    finally:
        child.kill()
        child.communicate()
        ids.close()
    assert found == buildid.parse(image)
    if found:
        assert bytes.fromhex(found) in image


@given(st.data())
def test_no_elf_file_is_hostile_enough(data: st.DataObject) -> None:
    image = bytearray(_elf(ABI_TAG + NOTE, wide=data.draw(st.booleans())))
    for _ in range(data.draw(st.integers(0, 12))):
        image[data.draw(st.integers(4, len(image) - 1))] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(image)))
    for tried in (bytes(image), bytes(image[:cut]), b"\x7fELF" + data.draw(st.binary(max_size=80))):
        assert len(buildid.parse(tried)) <= 64


def test_a_crafted_file_costs_no_time() -> None:
    notes = struct.pack("<III", 0, 0, 5) * 5000
    image = bytearray(_elf(notes))
    image[0x38:0x3A] = b"\xff\xff"  # as many segments as can be said
    began = time.thread_time()
    assert buildid.parse(bytes(image)) == ""
    assert time.thread_time() - began < 1


def test_a_caller_that_is_gone_has_no_build_id_and_a_hung_disk_holds_nobody_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = BuildIdReader(timeout=0.5, proc=tmp_path)
    assert ids.request(1).value() == ""
    stuck = threading.Event()
    monkeypatch.setattr(ids, "_read", lambda pid: str(stuck.wait(HANG_S)))
    began = time.monotonic()
    pending = [ids.request(pid) for pid in range(200)]
    assert {one.value() for one in pending} == {""}
    assert time.monotonic() - began < LONG_S, "and not for each of them"
    stuck.set()


def test_the_build_id_is_in_the_record_when_it_is_written(tmp_path: Path) -> None:
    pending = buildid.PendingBuildId(LONG_S)
    log = lab_audit_log(tmp_path / "log", ORIGIN)
    log.submit(record(REFUSED), pending)
    pending.set_result("abcd")
    assert log.close(LONG_S)
    written = AuditRecord.parse((tmp_path / "log").read_bytes())
    assert written is not None and written.caller.build_id == "abcd"


def test_an_umount_that_was_asked_about_has_one_record(tmp_path: Path) -> None:
    """The kernel tells of each umount, too."""
    recorder = AuditRecorder(tmp_path / "log", ORIGIN, None, on_verdict=lambda *_: None)
    recorder.record_verdict(intent(7, kind=UseKind.UMOUNT), PERMITTED, 5)
    recorder.record_verdict(intent(8, kind=UseKind.UMOUNT), PERMITTED)
    # The next one of the same thread, without a rule.
    recorder.record_verdict(intent(9, kind=UseKind.UMOUNT), PERMITTED)
    recorder.close()
    written = [json.loads(line)["id"] for line in (tmp_path / "log").read_text().splitlines()]
    assert [each.rpartition("-")[2] for each in written] == ["7", "9"]


@pytest.mark.parametrize(("reason", "is_test"), [("", True), (self_test.REASON, False)])
def test_only_a_verdict_of_the_self_test_becomes_a_note(tmp_path: Path, reason: str, is_test: bool) -> None:
    recorder = AuditRecorder(tmp_path / "log", ORIGIN, None, on_verdict=lambda *_: None)
    recorder.record_verdict(intent(1), replace(REFUSED, reason=reason, self_test=is_test))
    recorder.close()
    assert ('"kind":"selftest"' in (tmp_path / "log").read_text()) is is_test
