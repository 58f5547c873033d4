# SPDX-License-Identifier: GPL-2.0-or-later
"""Whether the daemon makes progress, and what is done if not, without a daemon and without privilege."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_subjects import COMPUTES, STUCK, subject
from lab_waiting import HANG_S, LONG_S, wait_for

from enforcer.keeper import daemon_monitor
from enforcer.keeper.daemon_monitor import STARTING_NS, DaemonMonitor
from enforcer.kernel import upcall_mount
from enforcer.kernel.upcall import PROBE
from enforcer.node.run_files import write_starting
from enforcer.util.clock import boot_ns

SLEEP = "import sys, time; print(flush=True); time.sleep(60)"


@pytest.fixture
def connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """/sys redirected; everything else is as it is."""
    monkeypatch.setattr(upcall_mount, "CONNECTIONS", tmp_path / "connections")
    return tmp_path / "connections"


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _seconds: None)


def process(*words: str) -> Iterator[subprocess.Popen[bytes]]:
    child = subprocess.Popen([sys.executable, "-c", SLEEP, *words], stdout=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.readline()  # it has been executed: /proc/PID/cmdline is its own
    yield child
    child.kill()
    child.wait()
    child.stdout.close()


@pytest.fixture
def daemon() -> Iterator[subprocess.Popen[bytes]]:
    yield from process("enforcerd")


@pytest.fixture
def stranger() -> Iterator[subprocess.Popen[bytes]]:
    yield from process("somebody")


def test_no_daemon_is_no_problem(tmp_path: Path) -> None:
    began = time.monotonic()
    assert DaemonMonitor(tmp_path, (), HANG_S).check()
    assert time.monotonic() - began < LONG_S


def test_a_probe_reads_the_attribute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[Path, bytes]] = []
    monkeypatch.setattr(os, "getxattr", lambda path, name: asked.append((path, name)))
    assert DaemonMonitor(tmp_path, (), 5).check()
    assert asked == [(tmp_path / "upcall/anchor", PROBE)]


def test_a_hung_daemon_is_asked_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answer, asked = threading.Event(), []

    def hang(_path: Path, name: bytes) -> None:
        asked.append(name)
        answer.wait(HANG_S)

    monkeypatch.setattr(os, "getxattr", hang)
    lock = (tmp_path / "enforcerd.lock").open("w")
    fcntl.flock(lock, fcntl.LOCK_EX)  # somebody is there who should answer
    watch = DaemonMonitor(tmp_path, (), 0.05)
    assert not watch.check() and not watch.check()
    assert len(asked) == 1  # threads do not pile up behind a hung daemon
    answer.set()
    wait_for(watch.check)
    assert watch.check() and len(asked) >= 2


@pytest.fixture
def lock(tmp_path: Path) -> Iterator[Path]:
    """The daemon's lock, held as by a daemon that runs."""
    path = tmp_path / "enforcerd.lock"
    path.write_text("123\n")
    with path.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        yield path


def test_a_silent_daemon_is_spared_while_its_start_makes_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lock: Path
) -> None:
    answer = threading.Event()
    monkeypatch.setattr(os, "getxattr", lambda _path, _name: answer.wait(HANG_S))
    watch = DaemonMonitor(tmp_path, (), 0.01)
    write_starting(tmp_path, boot_ns())
    assert not watch.check()  # that was another daemon's start
    lock.write_text(f"{os.getpid()}\n")
    assert watch.check()
    write_starting(tmp_path, boot_ns() - STARTING_NS)
    assert not watch.check()
    answer.set()


@pytest.fixture
def silent(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    answer = threading.Event()
    monkeypatch.setattr(os, "getxattr", lambda _path, _name: answer.wait(HANG_S))
    yield
    answer.set()


@pytest.mark.usefixtures("silent")
def test_a_slow_daemon_is_spared_and_logged_once_until_it_is_stopped(
    tmp_path: Path, lock: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with subject(COMPUTES) as slow:
        lock.write_text(str(slow.pid))
        watch = DaemonMonitor(tmp_path, (), 0.05)
        assert all(watch.check() for _ in range(4))
        assert caplog.text.count("is slow") == 1
        slow.send_signal(signal.SIGSTOP)
        os.waitpid(slow.pid, os.WUNTRACED)
        assert not (watch.check() and watch.check())


@pytest.mark.usefixtures("silent")
def test_an_endless_loop_is_replaced_in_the_end(tmp_path: Path, lock: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon_monitor, "MAX_SLOW_S", 0.0)
    with subject(COMPUTES) as looping:
        lock.write_text(str(looping.pid))
        watch = DaemonMonitor(tmp_path, (), 0.02)
        assert not all(watch.check() for _ in range(5))


@pytest.mark.usefixtures("silent")
def test_a_deadlocked_daemon_gets_one_time_out_although_another_thread_computes(tmp_path: Path, lock: Path) -> None:
    with subject(STUCK["deadlocked beside a thread that computes"]) as stuck:
        lock.write_text(str(stuck.pid))
        wait_for(lambda: not DaemonMonitor(tmp_path, (), 0.05).check())  # by the first check of a keeper


def test_work_does_not_excuse_a_lost_connection(tmp_path: Path, lock: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with subject(COMPUTES) as busy:
        lock.write_text(str(busy.pid))
        watch = DaemonMonitor(tmp_path, (), 0.1)
        wait_for(lambda: answers(watch, monkeypatch) or watch._served_by)
        monkeypatch.setattr(os, "getxattr", refuse)
        assert not all(watch.check() for _ in range(5))


def test_one_thread_makes_all_probes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    askers = set[threading.Thread]()
    monkeypatch.setattr(os, "getxattr", lambda _path, _name: askers.add(threading.current_thread()))
    watch = DaemonMonitor(tmp_path, (), HANG_S)
    assert all(watch.check() for _ in range(3)) and len(askers) == 1


def refuse(_path: Path, _name: bytes) -> None:
    raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")


def answers(watch: DaemonMonitor, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(os, "getxattr", lambda _path, _name: b"")
        assert watch.check()


def test_a_daemon_that_starts_need_not_answer_yet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lock: Path) -> None:
    monkeypatch.setattr(os, "getxattr", refuse)
    watch = DaemonMonitor(tmp_path, (), 0.05)
    assert watch.check() and watch.check() and lock.exists()


@pytest.mark.thorough
def test_an_error_after_an_answer_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lock: Path) -> None:
    watch = DaemonMonitor(tmp_path, (), 0.5)  # a busy machine takes a while to start a thread that answers
    answers(watch, monkeypatch)
    monkeypatch.setattr(os, "getxattr", refuse)
    assert not watch.check() and not watch.check()
    lock.write_text("124\n")  # another one, that begins
    assert watch.check()
    answers(watch, monkeypatch)
    assert not watch.check()
    answers(watch, monkeypatch)  # it was only for a moment


@pytest.mark.parametrize("left", [True, False])
def test_a_daemon_that_has_ended_need_not_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: bool) -> None:
    lock = tmp_path / "enforcerd.lock"
    lock.write_text("123\n")  # held by nobody
    watch = DaemonMonitor(tmp_path, (), 0.05)
    answers(watch, monkeypatch)
    monkeypatch.setattr(os, "getxattr", refuse)
    if not left:
        lock.unlink()
    assert watch.check()
    with lock.open("a") as other:
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)  # looking leaves no lock behind


@pytest.mark.parametrize(("content", "pid"), [("123\n", 123), ("", 0), ("x", 0), ("\n", 0)])
def test_pid(tmp_path: Path, content: str, pid: int) -> None:
    (tmp_path / "enforcerd.lock").write_text(content)
    assert DaemonMonitor(tmp_path, (), 1).daemon_pid() == pid


def test_no_lock_file(tmp_path: Path) -> None:
    assert DaemonMonitor(tmp_path, (), 1).daemon_pid() == 0


@pytest.mark.usefixtures("quick")
def test_rescue(
    tmp_path: Path, connections: Path, monkeypatch: pytest.MonkeyPatch, daemon: subprocess.Popen[bytes]
) -> None:
    (connections / "57").mkdir(parents=True)
    monkeypatch.setattr(upcall_mount, "_mount_device", lambda where: os.makedev(0, 57))
    (tmp_path / "enforcerd.lock").write_text(f"{daemon.pid}\n")
    started = tmp_path / "started"
    watch = DaemonMonitor(tmp_path, ("touch", str(started)), 1)
    watch.restart_daemon()
    assert (connections / "57/abort").read_text() == "1"
    assert daemon.wait(LONG_S) == -9
    assert watch.restarts == 1
    wait_for(started.exists)


@pytest.mark.usefixtures("quick", "connections")
def test_a_reused_pid_is_spared(tmp_path: Path, stranger: subprocess.Popen[bytes]) -> None:
    (tmp_path / "enforcerd.lock").write_text(f"{stranger.pid}\n")
    DaemonMonitor(tmp_path, (), 1).restart_daemon()
    with pytest.raises(subprocess.TimeoutExpired):
        stranger.wait(0.1)


@pytest.mark.usefixtures("quick", "connections")
def test_nothing_to_end_and_nothing_to_start(tmp_path: Path) -> None:
    """The pid is gone, the connection is gone, the command is missing: each is said and none raises."""
    (tmp_path / "enforcerd.lock").write_text("4194304\n")
    watch = DaemonMonitor(tmp_path, ("/nonexistent/restart",), 1)
    watch.restart_daemon()
    watch.restart_daemon()
    assert watch.restarts == 2


def test_mount_device_asks_the_table_and_not_the_file_system(tmp_path: Path) -> None:
    assert upcall_mount._mount_device(tmp_path) is None
    assert upcall_mount._mount_device(Path("/proc")) == Path("/proc").stat().st_dev
