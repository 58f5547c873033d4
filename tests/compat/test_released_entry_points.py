# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer.client`` keeps working, and so do the modules that installed files and running daemons call."""

from __future__ import annotations

import ast
import contextlib
import importlib
import runpy
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from lab_control import Daemon
from released_versions import V0_6, unpacked

import enforcer
from enforcer.client import Client, ClientError
from enforcer.install import package, reloading
from enforcer.revoker.disks import COUNTS
from enforcer.umount import for_caller

RUN_AS_MODULES = (
    *("boot.main", "boot.home", "boot.seal_commands"),
    *("cli.main", "cli.ocf_lease", "chart.pod", "chart.visit", "chart.installer"),
    *("daemon.main", "keeper.main", "revoker.main", "daemon._gate_gone", "umount.for_caller"),
    *(f"install.{name}" for name in ("_sanlock_name", "package", "reloading", "unlabel", "lock_space", "_off_boot")),
)
PROGRAMS = ("cli", "cli.fence_enforcer", "daemon", "keeper", "revoker")
EVICTION_AFTER_UPGRADE = """
import contextlib, importlib, os, sys
from pathlib import Path
from unittest.mock import Mock
import enforcer.daemon.assembly
from enforcer.daemon.leasing.raw_users import RawUsers
from enforcer.lost.removals import read_removals

assert enforcer.__version__ == "0.6.0" and "enforcer.revoker.ways" not in sys.modules
os.rename("enforcer", "before")
os.symlink(sys.argv[1], "enforcer")
importlib.invalidate_caches()
root = Path(sys.argv[2])
disk = Mock()
disk.name = "sdb"
with contextlib.suppress(OSError):  # this disk does not go away
    RawUsers._sever(Mock(_disks=Mock(root=root), _run_dir=root), "wwn-a", disk)
print([(removal.name, removal.evicted) for removal in read_removals(root)])
"""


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
        patch("enforcer.settings.load_for_repair", side_effect=SystemExit) as load,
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


def test_a_daemon_of_0_6_that_runs_on_todays_files_cuts_a_disk_when_it_is_evicted(tmp_path: Path) -> None:
    """It imports the revoker's modules only then. They get the other modules from the running daemon."""
    root = tmp_path / "root"
    disk = root / "sys/block/sdb"
    (disk / "device").mkdir(parents=True)
    for name, text in {"device/state": "running\n", "device/delete": "", **dict.fromkeys(COUNTS, "0\n")}.items():
        (disk / name).write_text(text)
    command = [sys.executable, "-B", "-c", EVICTION_AFTER_UPGRADE, Path(enforcer.__file__).parent, root]
    assert subprocess.check_output(command, cwd=unpacked(V0_6, tmp_path), text=True) == "[('sdb', True)]\n"
    assert [(disk / "device" / name).read_text() for name in ("state", "delete")] == ["offline\n", "1\n"]
