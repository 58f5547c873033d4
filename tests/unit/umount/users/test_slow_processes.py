# SPDX-License-Identifier: GPL-2.0-or-later
"""The scan tells a process that takes long from one that hangs."""

import os
import threading
import time

from enforcer.umount.users import processes
from enforcer.umount.users.processes import ProcessScanner, ScanTarget

WANTED = ScanTarget(frozenset({b"7"}), frozenset({b"7"}), frozenset())


def make_process(proc, pid, files):
    (proc / f"{pid}/fdinfo").mkdir(parents=True)
    for number in range(files):
        (proc / f"{pid}/fdinfo/{number}").write_text("pos:\t0\nflags:\t02\nmnt_id:\t7\n")
    for name in ("maps", "cgroup", "comm"):
        (proc / f"{pid}/{name}").touch()


def before_each_read(monkeypatch, wait):
    read = processes.read
    monkeypatch.setattr(processes, "read", lambda path, *more: (wait(path), read(path, *more))[1])


def test_a_process_whose_many_files_outlast_the_limit_is_found(tmp_path, monkeypatch):
    make_process(tmp_path, 5, 150)
    before_each_read(monkeypatch, lambda _: time.sleep(0.01))
    found = ProcessScanner(WANTED, tmp_path).scan([5])
    assert ([each.writing for each in found.using], found.late) == ([150], 0)


def test_a_process_whose_many_mappings_outlast_the_limit_is_found(tmp_path, monkeypatch):
    make_process(tmp_path, 5, 1)
    (tmp_path / "5/maps").write_bytes(b"\n" * (150 << 14))
    read = os.read
    monkeypatch.setattr(os, "read", lambda *words: (time.sleep(0.01), read(*words))[1])
    assert [each.pid for each in ProcessScanner(WANTED, tmp_path).scan([5]).using] == [5]


def test_a_single_process_that_hangs_once_gets_a_second_try(tmp_path, monkeypatch):
    make_process(tmp_path, 5, 1)
    back = threading.Event()
    waits = [back.wait]
    before_each_read(monkeypatch, lambda _: waits and waits.pop()())
    try:
        assert [each.pid for each in ProcessScanner(WANTED, tmp_path).scan([5]).using] == [5]
    finally:
        back.set()


def test_a_process_that_hangs_is_late_and_hides_no_other(tmp_path, monkeypatch):
    for pid in (5, 6):
        make_process(tmp_path, pid, 1)
    back = threading.Event()
    before_each_read(monkeypatch, lambda path: path.endswith("/6/maps") and back.wait())
    try:
        found = ProcessScanner(WANTED, tmp_path).scan([5, 6])
    finally:
        back.set()
    assert ([each.pid for each in found.using], found.late) == ([5], 1)
