# SPDX-License-Identifier: GPL-2.0-or-later
"""A message that asks for a bug report names a section of the installed manual."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from pathlib import Path

import pytest
from cli_samples import ROOT
from lab_control import Daemon

from enforcer.cli.main import main
from enforcer.daemon.judging import probe
from enforcer.kernel.selftest import full
from enforcer.util.errors import EnforcerError


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("root")
    script = ROOT / "tools/packaging/install-docs.sh"
    subprocess.run([script], env={**os.environ, "DESTDIR": str(root)}, check=True)
    return root


def leads_to_a_section(message: str, root: Path) -> bool:
    named = re.search(r'"(Reporting a bug)" in /(\S+\.md)', message)
    return named is not None and f"\n## {named[1]}\n" in (root / named[2]).read_text()


def test_an_unexpected_error_says_how_to_report_it(
    installed: Path, log: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("enforcer.cli.viewer.records.merged", lambda *a, **k: 1 / 0)
    assert main(["audit", "--file", str(log)]) == 1
    assert leads_to_a_section(capsys.readouterr().err, installed)


def test_a_hole_in_the_self_test_says_how_to_report_it(
    installed: Path, daemon: Daemon, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    daemon.replies = {"status": {}}
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("signal.signal", lambda *a: None)  # its handlers would outlast the test
    monkeypatch.setattr(full, "run", lambda _: [full.SelfTestResult("mount(2)")])
    assert main(["selftest", "--socket", str(daemon.path)]) == 1
    assert leads_to_a_section(capsys.readouterr().out, installed)


def test_a_start_whose_probe_gets_no_answer_says_how_to_report_it(
    installed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def late() -> list[str]:
        raise TimeoutError

    monkeypatch.setattr(probe, "_find_holes", late)
    with pytest.raises(EnforcerError) as error:
        asyncio.run(probe.run_self_test([]))
    assert leads_to_a_section(error.value.hint, installed)
