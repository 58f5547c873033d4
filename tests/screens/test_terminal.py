# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer top`` and the pager on a terminal: a tmux of the test's own."""

from __future__ import annotations

import subprocess
import sys

import pytest
from lab_control import Daemon
from lab_day import DB, ONE, REPLIES, ROOT, WEB, log_of, records

from tools.lab import pace


class Terminal:
    def __init__(self, socket):
        self._tmux = ["tmux", "-u", "-f", "/dev/null", "-S", socket]

    def tmux(self, *words):
        return subprocess.run([*self._tmux, *words], check=True, capture_output=True, text=True).stdout

    def start(self, arguments):
        command = f"ENFORCER_PAGER=less {sys.executable} -m enforcer.cli.main {arguments}; echo ended $?; sleep 300"
        self.tmux("new-session", "-d", "-x80", "-y24", "-c", ROOT, "/bin/sh", "-c", command)

    def shows(self, text, but_not="Traceback"):
        def screen():
            return self.tmux("capture-pane", "-p")

        pace.until(60, lambda: text in (now := screen()) and but_not not in now, screen)


@pytest.fixture
def terminal(tmp_path_factory):
    made = Terminal(tmp_path_factory.mktemp("tmux") / "socket")
    yield made
    made.tmux("kill-server")


def test_top_follows_the_keys_the_window_and_the_daemon(terminal, tmp_path):
    daemon = Daemon(tmp_path / "socket")
    daemon.replies = REPLIES
    terminal.start(f"--socket {daemon.path} top --file {ONE}")
    terminal.shows("STRANDED")
    terminal.tmux("send-keys", "F4", "srv/web", "Enter")
    terminal.shows(WEB, but_not=DB)
    terminal.tmux("resize-window", "-x60", "-y9")
    terminal.shows("F10 Quit", but_not="Waiting")
    daemon.path.unlink()
    daemon.close()
    terminal.shows("enforcerd is not running", but_not=WEB)
    terminal.tmux("send-keys", "q")
    terminal.shows("ended 0")


def test_a_long_table_waits_in_the_pager_and_ends_well_when_that_is_left(terminal, tmp_path):
    terminal.start(f"audit --file {log_of(records() * 200, tmp_path / 'log')}")
    terminal.shows("lines 1-23", but_not="ended")
    terminal.tmux("send-keys", "q")
    terminal.shows("ended 0")
