# SPDX-License-Identifier: GPL-2.0-or-later
"""What the package does to the services that run. Nothing of this machine is touched: systemctl is a script."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

import pytest

from enforcer import __version__, settings
from enforcer.install import layout, package
from enforcer.install.node import InstallRoot
from enforcer.kernel import pins, upgrade
from tools.packaging import tree
from tools.packaging.bpf import ROOT


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A node whose settings and policy are in order. ``called`` lists what systemctl was told."""
    (tmp_path / "policy.d").mkdir()
    paths = f'policy_dirs = ["{tmp_path}/policy.d"]\nrun_dir = "{tmp_path}/run"\nstate_dir = "{tmp_path}"\n'
    (tmp_path / "enforcer.toml").write_text(f'[node]\nname = "node-1"\n[paths]\n{paths}')
    (tmp_path / "called").touch()
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/called\n')
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(tmp_path / "enforcer.toml"))
    monkeypatch.setattr(package, "InstallRoot", lambda _top: InstallRoot(tmp_path / "root"))
    monkeypatch.setattr(package, "has_systemd", lambda: True)
    monkeypatch.setattr(layout, "shipped", lambda _prefix: {})
    return tmp_path


def restarted(node: Path) -> list[str]:
    return [line.split()[1] for line in (node / "called").read_text().splitlines() if line.startswith("try-restart")]


def test_the_services_are_restarted_one_after_the_other(node: Path) -> None:
    package.configure()
    assert restarted(node) == ["enforcer-revoker.service", "enforcer-keeper.service", "enforcerd.service"]


@pytest.mark.parametrize("file", ["enforcer.toml", "policy.d/10-site.toml"])
def test_an_error_in_a_file_leaves_the_old_services_running(
    node: Path, file: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The new ones would stay down. Without a keeper the node loses its session, and cuts itself off its disks."""
    (node / file).write_text("[half edited\n")
    package.configure()
    said = capsys.readouterr().err
    assert restarted(node) == []
    assert f"{file}:1" in said and "try-restart" in said


def test_a_keeper_that_would_not_know_its_cluster_is_not_restarted(node: Path, capsys) -> None:
    (node / "cluster.toml").write_text("")
    package.configure()
    assert restarted(node) == [] and "enforcer store confirm" in capsys.readouterr().err


def test_the_boot_of_an_old_daemon_that_runs_on_is_written_down(node: Path) -> None:
    """Otherwise a crash before the next restart would leave its leases stranded."""
    (node / "policy.d/10-site.toml").write_text("[half edited\n")
    package.configure()
    assert Path("/proc/sys/kernel/random/boot_id").read_text().strip() in (node / "boots.json").read_text()


def test_the_command_for_a_detach_spares_a_keeper_whose_watchdog_cannot_be_stopped(tmp_path: Path) -> None:
    (tmp_path / "watchdog-runs").write_text("")
    assert "stop enforcer-keeper" in package.detach_command(tmp_path)
    (tmp_path / "watchdog-runs").write_text("nowayout")
    assert package.detach_command(tmp_path) == "enforcer drain && systemctl stop enforcerd && enforcerd --detach"


def test_over_newer_tables_the_daemons_run_on_and_the_remedy_is_named(node: Path, monkeypatch, capsys) -> None:
    """The restarted daemon would stay down, and without it nothing can be drained."""
    monkeypatch.setattr(pins, "opened", lambda _: contextlib.nullcontext({"config": -1}))
    monkeypatch.setattr(upgrade, "is_supported_layout", lambda _: False)
    package.configure()
    assert restarted(node) == []
    assert "stop enforcerd && systemctl stop enforcer-keeper && enforcerd --detach" in capsys.readouterr().err


def run_script(node: Path, name: str, *arguments: str) -> str:
    """Run a script of the Debian package, and return what it has said. Only sort, cat and systemctl are there."""
    for tool in ("sort", "cat"):
        (node / tool).symlink_to(f"/usr/bin/{tool}")
    (node / "find").symlink_to("/usr/bin/true")
    command = ["/bin/sh", "-c", tree.script(ROOT / "tools/packaging/debian" / name), name, *arguments]
    environment = {"PATH": str(node), "DPKG_ROOT": str(node)}
    return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stderr


@pytest.mark.parametrize("script", ["prerm", "postrm"], ids=["before", "after"])
@pytest.mark.parametrize(
    ("version", "pinned", "warns"),
    [
        ("0.2.0", True, True),
        (f"{__version__}~rc1", True, True),
        ("0.2.0", False, False),
        (__version__, True, False),
        (f"{__version__}+1", True, False),
        ("0.100.0", True, False),
    ],
)
def test_only_a_downgrade_over_pinned_tables_prints_its_remedy(node: Path, script, version, pinned, warns) -> None:
    if pinned:
        (node / "sys/fs/bpf/enforcer").mkdir(parents=True)
    said = run_script(node, script, "upgrade", version)
    assert ("enforcerd --detach" in said and f"install {__version__} again" in said) if warns else not said
    assert not (node / "called").read_text()
