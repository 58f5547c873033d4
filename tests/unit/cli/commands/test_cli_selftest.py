# SPDX-License-Identifier: GPL-2.0-or-later
"""Without a daemon, ``enforcer selftest`` says why this machine cannot run one. No test here asks the kernel."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.cli.main import main
from enforcer.kernel import prerequisites, program
from enforcer.kernel.libbpf import KernelError
from enforcer.kernel.prerequisites import Prerequisite
from enforcer.util.errors import Exit, PrerequisiteMissing

LOADS = Prerequisite("LSM programs can be loaded", True, "the kernel accepts one")


@pytest.fixture
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The command, as root on an able machine where no daemon listens."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(prerequisites, "check", lambda: [LOADS])
    monkeypatch.setattr(program, "try_load", lambda _: None)
    return ["selftest", "--socket", str(tmp_path / "s")]


@pytest.mark.parametrize("form", [[], ["--json"]], ids=["text", "json"])
def test_an_unfit_kernel_is_named_with_its_remedy_and_the_exit_code_stays(
    command: list[str], form: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    unfit = Prerequisite("kfuncs", False, "the kernel lacks a kfunc", "boot a newer one")
    monkeypatch.setattr(prerequisites, "check", lambda: [unfit])
    assert main([*command, *form]) == Exit.NOT_RUNNING
    out, err = capsys.readouterr()
    assert out == ""
    assert [line.strip() for line in err.splitlines()] == [
        f"enforcer: enforcerd is not running: nobody listens at {command[-1]}",
        "enforcer: this machine cannot enforce: the kernel lacks a kfunc",
        "hint: boot a newer one; to see all that it lacks: enforcer doctor",
    ]


def test_a_kernel_that_rejects_the_programs_is_named(
    command: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def reject(_: Path) -> None:
        raise KernelError("the verifier says no")

    monkeypatch.setattr(program, "try_load", reject)
    assert main(command) == Exit.NOT_RUNNING
    assert "this machine cannot enforce: the verifier says no" in capsys.readouterr().err


def test_a_missing_libbpf_is_named_and_the_exit_code_stays(
    command: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail() -> None:
        raise PrerequisiteMissing("libbpf.so.1 is missing", hint="install it")

    monkeypatch.setattr(prerequisites, "check", fail)
    assert main(command) == Exit.NOT_RUNNING
    err = capsys.readouterr().err
    assert "libbpf.so.1 is missing" in err and "hint: install it" in err


def test_an_able_machine_is_told_to_start_the_daemon(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(command) == Exit.NOT_RUNNING
    err = capsys.readouterr().err
    assert "hint: systemctl start enforcerd" in err and "cannot enforce" not in err
