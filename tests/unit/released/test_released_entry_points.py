# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer.client`` keeps working, and so do the modules that installed files and running daemons call."""

from __future__ import annotations

import ast
import contextlib
import importlib
import runpy
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from lab_control import Daemon

from enforcer.client import Client, ClientError
from enforcer.install import package, reloading
from enforcer.umount import for_caller

RUN_AS_MODULES = (
    *("boot.main", "cli.main", "cli.ocf_lease", "chart.pod", "chart.visit", "chart.installer"),
    *("daemon.main", "keeper.main", "revoker.main", "daemon._gate_gone", "umount.for_caller"),
    *(f"install.{name}" for name in ("_sanlock_name", "package", "reloading", "unlabel", "lock_space", "_off_boot")),
)
PROGRAMS = ("cli", "cli.fence_enforcer", "daemon", "keeper", "revoker")


def test_a_program_takes_a_lease_reads_events_and_gets_a_hint(tmp_path: Path) -> None:
    with contextlib.closing(Daemon(tmp_path / "control.sock")) as daemon:
        client = Client(str(daemon.path))
        daemon.replies = {"lease-acquire": {"token": 7}}
        with client.lease("backup", wait=60) as lease:
            assert lease.token == 7
        assert [request["verb"] for request in daemon.requests] == ["lease-acquire", "lease-release"]
        daemon.replies = {"lease-acquire": {"ok": False, "error": "node-2 has it", "hint": "enforcer lease list"}}
        with pytest.raises(ClientError, match="node-2 has it") as refused:
            client.lease("backup")
        assert refused.value.hint == "enforcer lease list"
        daemon.raw = b'{"event": "mounted"}\n'
        assert list(client.events()) == [{"event": "mounted"}]
    assert Client().path == "/run/enforcer/control.sock"


@pytest.mark.parametrize("name", [*(f"enforcer.{name}" for name in RUN_AS_MODULES), "tools.bench.boot"])
def test_a_module_that_is_run_by_its_path_is_there(name: str) -> None:
    """Most of them would change this machine, so they are only imported."""
    tree = ast.parse(Path(importlib.import_module(name).__file__).read_text())
    assert "__name__ == '__main__'" in [ast.unparse(node.test) for node in tree.body if isinstance(node, ast.If)]


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_script_of_a_program_finds_its_main(name: str) -> None:
    assert callable(importlib.import_module(f"enforcer.{name}.main").main)


def test_the_umount_helper_takes_the_arguments_of_a_running_daemon() -> None:
    with patch.object(for_caller, "leave_directory"), patch.object(for_caller, "_scene") as scene:
        scene.return_value.mounts.own = ()
        assert [for_caller.main(["41", "4711", what, "9.500"]) for what in ("report", "stop", "migrate")] == [0] * 3
    scene.assert_called_with(4711)


def test_the_helper_of_a_running_keeper_takes_the_settings_file() -> None:
    with (
        patch.dict(sys.modules),
        patch.object(sys, "argv", ["", "/etc/other.toml"]),
        patch("enforcer.settings.for_repair", side_effect=SystemExit) as load,
        pytest.raises(SystemExit),
    ):
        sys.modules.pop("enforcer.daemon._gate_gone", None)  # runpy warns of a module that is loaded already
        runpy.run_module("enforcer.daemon._gate_gone", run_name="__main__")
    load.assert_called_once_with("/etc/other.toml")


@pytest.mark.parametrize("action", ["configure", "reboot-notice", "remove"])
def test_the_scripts_of_an_installed_package_find_their_action(action: str) -> None:
    with patch.object(package, action.replace("-", "_")) as act, patch("os.umask"):
        assert package.main([action]) == 0
    act.assert_called_once_with()


@pytest.mark.parametrize("program", ["daemon", "keeper"])
def test_an_installed_unit_can_reload_its_program(program: str) -> None:
    with patch.multiple(reloading, _run_dir=Mock(return_value="run"), **{f"_{program}": (reload := Mock())}):
        assert reloading.main([program, "4711"]) == 0
    reload.assert_called_once_with("run", 4711)
