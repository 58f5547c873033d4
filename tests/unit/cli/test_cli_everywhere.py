# SPDX-License-Identifier: GPL-2.0-or-later
"""Claims for all commands: global options stand anywhere, and a failing system call is not called a bug."""

from __future__ import annotations

import errno
import os
import subprocess
import sys

import pytest

from enforcer.cli.main import main, parser


@pytest.mark.parametrize(
    "line", ["policy check a b", "fence confirm node-1 --yes", "mount /dev/sdb /srv", "audit ready web", "node list"]
)
def test_global_options_stand_anywhere(line):
    words = line.split()
    wanted = parser().parse_args(["--debug", "--socket", "/a", *words])
    for at in range(len(words) + 1):
        for own in (["--debug", "--socket", "/a"], ["--socket=/a", "--debug"]):
            assert parser().parse_args([*words[:at], *own, *words[at:]]) == wanted


def test_the_command_of_lease_run_keeps_its_arguments():
    found = parser().parse_args(["lease", "run", "job", "--socket", "/a", "--", "tool", "--debug", "--socket", "/b"])
    assert (found.command, str(found.socket)) == (["tool", "--debug", "--socket", "/b"], "/a") and "debug" not in found


@pytest.mark.parametrize(
    ("number", "code"), [(errno.ENOSPC, 1), (errno.EDQUOT, 1), (errno.EROFS, 1), (errno.EIO, 1), (errno.EACCES, 4)]
)
def test_a_failing_disk_is_named_and_not_called_a_bug(monkeypatch, capsys, number, code):
    def fail(*_):
        raise OSError(number, os.strerror(number), "/var/a")

    monkeypatch.setattr("enforcer.cli.commands.version.run", fail)
    assert main(["version"]) == code
    said, hint = capsys.readouterr().err.splitlines()
    assert said == f"enforcer: /var/a: {os.strerror(number)}" and "report" not in hint


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("version >/dev/full", 1, "standard output: No space left on device"),
        ("version --json >/dev/full", 1, "standard output: No space left on device"),
        ("audit --file $1 >/dev/full", 1, "No space left on device"),
        ("--help >/dev/full", 1, "standard output: No space left on device"),
        ("version >&-", 1, "standard output: Bad file descriptor"),
        ("who --socket $1.none 2>/dev/full", 7, ""),
        ("who --socket $1.none 2>&-", 7, ""),
    ],
)
def test_an_output_that_is_full_or_closed_gives_one_sentence(log, line, code, said):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    command = ["sh", "-c", f'"$0" -m enforcer.cli.main {line}', sys.executable, log]
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    told = [each for each in done.stderr.splitlines() if not each.startswith("  hint: make room")]
    assert (done.returncode, [each.endswith(said) for each in told]) == (code, [True] * bool(said))
