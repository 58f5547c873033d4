# SPDX-License-Identifier: GPL-2.0-or-later
"""An interrupted caller goes on waiting only if its open would not be restarted, and no signal will end it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from enforcer.kernel import abi
from enforcer.kernel.interrupts import must_wait
from enforcer.linux.processes import process

OPENAT, SETUP, ENTER, REGISTER = 257, 425, 426, 427
STOPS_ITSELF = """
import os, signal
for number in signal.SIGTERM, signal.SIGQUIT, signal.SIGABRT:
    signal.signal(number, signal.SIG_DFL)
signal.signal(signal.SIGUSR1, print)
signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2])
os.kill(os.getpid(), signal.SIGSTOP)
"""


@pytest.fixture
def stopped():
    """A process whose signals stay pending."""
    with subprocess.Popen([sys.executable, "-c", STOPS_ITSELF]) as child:
        os.waitpid(child.pid, os.WUNTRACED)
        yield child.pid
        child.kill()


def asks(tid, call=ENTER, op=abi.Op.FILE_OPEN):
    return {tid: abi.Ask(op=op, tid=tid, syscall_nr=call)}


@pytest.mark.parametrize(
    ("call", "waits"), [(-1, True), (SETUP, True), (ENTER, True), (REGISTER, True), (OPENAT, False)]
)
def test_only_an_open_that_is_not_restarted_goes_on_waiting(stopped, call, waits):
    assert must_wait(asks(stopped, call), stopped) is waits


def test_a_mount_and_an_unknown_or_ended_caller_leave(stopped):
    assert not must_wait(asks(stopped, op=abi.Op.SB_ALLOC), stopped)
    assert not must_wait({}, stopped)
    assert not must_wait(asks(1 << 23), 1 << 23)  # above each pid_max


@pytest.mark.parametrize("fatal", [signal.SIGTERM, signal.SIGQUIT, signal.SIGABRT])
def test_only_a_fatal_signal_ends_the_wait_also_behind_other_signals(stopped, fatal):
    for number in signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP:
        os.kill(stopped, number)
    assert must_wait(asks(stopped), stopped)
    os.kill(stopped, fatal)
    assert not must_wait(asks(stopped), stopped)


@pytest.mark.parametrize(("number", "waits"), [(signal.SIGHUP, True), (signal.SIGCHLD, True), (signal.SIGINT, False)])
def test_an_ignored_signal_of_a_traced_caller_does_not_end_the_wait(tmp_path, monkeypatch, number, waits):
    """The kernel queues it for the tracer's sake."""
    masks = {"SigPnd": 0, "ShdPnd": 1 << (number - 1), "SigBlk": 0, "SigIgn": 1 << (signal.SIGHUP - 1), "SigCgt": 0}
    (tmp_path / "7").mkdir()
    (tmp_path / "7/status").write_text("".join(f"{name}:\t{mask:016x}\n" for name, mask in masks.items()))
    monkeypatch.setattr(process, "PROC", str(tmp_path))
    assert must_wait(asks(7), 7) is waits
