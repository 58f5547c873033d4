# SPDX-License-Identifier: GPL-2.0-or-later
"""Versions of systemd-run that this machine lacks. tests/unit/umount/test_preparing_units.py has the real one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from enforcer.audit.failures import FailureLog
from enforcer.daemon.prepare import commands

OPTION = "--expand-environment"


@pytest.mark.parametrize("knows", [True, False])
def test_a_systemd_run_that_can_expand_is_instructed_not_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, knows: bool
) -> None:
    program = tmp_path / "systemd-run"
    program.write_text(f'#!/bin/sh\n[ "$1" = --help ] && echo "usage {OPTION * knows}" || echo "$@"\n')
    program.chmod(0o755)
    monkeypatch.setitem(commands._ENVIRONMENT, "PATH", str(tmp_path))
    ended = asyncio.run(
        commands.CommandRunner(scopes=True, failures=FailureLog(tmp_path)).run(("/bin/true", "$HOME"), 60)
    )
    options, _, command = ended.output.decode().partition(" -- ")
    assert (f"{OPTION}=no" in options, command) == (knows, "/bin/true $HOME\n")
