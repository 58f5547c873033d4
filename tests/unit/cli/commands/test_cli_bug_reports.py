# SPDX-License-Identifier: GPL-2.0-or-later
"""A message that asks for a bug report says how by itself, because pip does not install the manual."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from lab_control import Daemon

from enforcer.cli.main import main
from enforcer.daemon.judging import probe
from enforcer.kernel.selftest import full
from enforcer.util.errors import EnforcerError


def says_how_to_report(message: str) -> bool:
    return all(words in message for words in ("whoever gave you", "enforcer report")) and ".md" not in message


def test_an_unexpected_error_says_how_to_report_it(
    log: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("enforcer.cli.viewer.records.merged", lambda *a, **k: 1 / 0)
    assert main(["audit", "--file", str(log)]) == 1
    assert says_how_to_report(capsys.readouterr().err)


def test_a_hole_in_the_self_test_says_how_to_report_it(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    daemon.replies = {"status": {}}
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("signal.signal", lambda *a: None)  # its handlers would outlast the test
    monkeypatch.setattr(full, "run", lambda _: [full.SelfTestResult("mount(2)")])
    assert main(["selftest", "--socket", str(daemon.path)]) == 1
    assert says_how_to_report(capsys.readouterr().out)


def test_a_start_whose_probe_gets_no_answer_says_how_to_report_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def late() -> list[str]:
        raise TimeoutError

    monkeypatch.setattr(probe, "_find_holes", late)
    with pytest.raises(EnforcerError) as error:
        asyncio.run(probe.run_self_test([]))
    assert says_how_to_report(error.value.hint)
