# SPDX-License-Identifier: GPL-2.0-or-later
"""A command gets its note into the log, whoever writes that at the moment."""

import asyncio
import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from enforcer.audit import inbox
from enforcer.audit.read.verify import verify
from enforcer.audit.record import Origin, notice
from enforcer.daemon.base import lock
from enforcer.daemon.control import server as control
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.reporting.command_notes import CommandNotes
from enforcer.daemon.reporting.earlier_runs import EventNumbers, last_record_time, used_numbers
from enforcer.frontend.command_log import record
from enforcer.linux.processes import login
from enforcer.settings import Settings
from tools.rig.audit import lab_audit_log

ORIGIN = Origin("node-1", "boot")


@pytest.fixture
def settings(tmp_path):
    plain = Settings()
    return replace(plain, paths=replace(plain.paths, run_dir=str(tmp_path), log_dir=str(tmp_path)))


def verified(settings):
    lines = Path(settings.paths.log_dir, "audit.jsonl").read_bytes().splitlines(keepends=True)
    assert verify(lines).ok
    return [json.loads(line) for line in lines]


def test_commands_at_once_without_a_daemon_make_one_chain(settings):
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(lambda n: record(settings, "off", "off", {"n": n}), range(4))) == {""}
    assert sorted(each["n"] for each in verified(settings) if each["user"]) == [0, 1, 2, 3]


def test_a_command_that_holds_the_daemons_lock_writes_its_note(settings, tmp_path):
    with lock.held(tmp_path):
        assert record(settings, "detach", "detached") == ""
    assert [each["kind"] for each in verified(settings)] == ["detach"]


def test_no_command_writes_beside_a_daemon_that_does_not_listen_yet(settings, tmp_path):
    with lock.held(tmp_path):
        (tmp_path / lock.LOCK).write_text(f"{os.getpid() + 1}\n")
        assert record(settings, "on", "on") == ""
    assert not (tmp_path / "audit.jsonl").exists()


@pytest.mark.parametrize("older", [False, True])
def test_a_daemon_writes_the_note_and_an_older_one_leaves_it_to_the_next_writer(settings, tmp_path, older, monkeypatch):
    async def daemon():
        log = lab_audit_log(tmp_path / "audit.jsonl", ORIGIN)
        verbs = {} if older else {inbox.VERB: CommandNotes(tmp_path, log).import_notes}
        server = control.ControlServer(
            tmp_path / "control.sock",
            reading={},
            acting=verbs,
            audit=log,
            group=None,
            event_publisher=EventPublisher(ORIGIN.node),
            for_peer={},
            notice=lambda *_: None,
        )
        await server.start()
        log.submit(notice(ORIGIN, "start", ""))
        assert await asyncio.to_thread(record, settings, "on", "on") == ""
        log.submit(notice(ORIGIN, "stop", ""))
        await server.close()
        log.close()

    monkeypatch.setattr(control, "_uid", lambda _: 0)
    asyncio.run(daemon())
    record(settings, "off", "off")
    times = {each["kind"]: each["boot_ns"] for each in verified(settings)}
    assert list(times) == (["start", "stop", "on", "off"] if older else ["start", "on", "stop", "off"])
    assert times["on"] < times["stop"]


def test_a_new_gate_goes_on_after_all_numbers_of_this_boot_even_those_of_an_older_version(tmp_path):
    EventNumbers(tmp_path, tmp_path, "abcdef01")
    assert used_numbers(tmp_path) == 0
    (tmp_path / "audit.jsonl").write_text('{"id":"E-000000-9000"}\n{"id":"E-abcdef-1500"}\n')
    numbers = EventNumbers(tmp_path, tmp_path, "abcdef01")
    assert used_numbers(tmp_path) == 2000
    numbers.use(2001)
    (tmp_path / "audit.jsonl").unlink()
    EventNumbers(tmp_path, tmp_path, "abcdef01")
    assert used_numbers(tmp_path) == 3000


def test_the_note_of_a_command_does_not_prove_that_a_daemon_ran(settings, tmp_path):
    (tmp_path / "audit.jsonl").write_text('{"time":"2025-07-01T10:00:00.000Z"}\n')
    record(settings, "off", "off")
    assert last_record_time(tmp_path) == "2025-07-01T10:00:00.000Z"


def test_a_log_that_cannot_be_written_gives_a_sentence(settings, tmp_path):
    (tmp_path / "audit.jsonl").mkdir()
    assert "not in the audit log" in record(settings, "off", "off")


@pytest.mark.parametrize(("loginuid", "shell", "found"), [(54321, 0, 54321), (2**32 - 1, 54322, 54322), (None, 0, 0)])
def test_the_login_user_is_found_through_sudo(tmp_path, loginuid, shell, found):
    for pid, uid in ((3, 0), (2, shell), (1, 0)):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/status").write_text(f"PPid:\t{pid - 1}\nUid:\t{uid}\t0\t0\t0\n")
    if loginuid:
        (tmp_path / "3/loginuid").write_text(str(loginuid))
    assert login.audit_fields(3, tmp_path) == {"user": f"uid {found}" if found else "root", "login_uid": found}
    assert login.audit_fields(4, tmp_path) == {}
