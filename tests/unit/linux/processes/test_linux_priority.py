# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon goes before other work, and what it starts does not."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from enforcer.linux.processes import priority

ROOT = Path(__file__).resolve().parents[4]
AUTOGROUP = Path("/proc/self/autogroup")
needs_root = pytest.mark.skipif(os.geteuid() != 0 or not AUTOGROUP.exists(), reason="needs root and autogroups")
BEGIN = """
import asyncio, json, os, threading
from enforcer.linux.processes import priority, run, run_async
os.setpriority(os.PRIO_PROCESS, 0, {nice})
early = threading.Thread(target=threading.Event().wait, daemon=True)
early.start()
priority.raise_priority("enforcerd")
def mine(thread=0):
    return [os.getpriority(os.PRIO_PROCESS, thread), int(open("/proc/self/autogroup").read().split()[2])]
"""
CHILDREN = """
TELL = ["sh", "-c", "nice; cut -d' ' -f3 /proc/self/autogroup"]
async def both():
    ran = await asyncio.gather(*(run_async.run(TELL, 60, keep=99, own_session=own) for own in (False, True)))
    return [said for _, said in ran]
said = [*asyncio.run(both()), run.run(TELL, 60).stdout]
print(json.dumps([mine(), mine(early.native_id), *([*map(int, each.split())] for each in said)]))
"""


def daemon(code: str, *before: str, nice: int = 0) -> subprocess.CompletedProcess[str]:
    command = [*before, sys.executable, "-c", BEGIN.format(nice=nice) + code]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, start_new_session=True)


@needs_root
def test_all_threads_and_the_session_get_the_priority_and_no_child_does() -> None:
    assert json.loads(daemon(CHILDREN).stdout) == [[-10, -10]] * 2 + [[0, 0]] * 3


@needs_root
def test_the_nice_value_of_its_unit_counts() -> None:
    assert daemon("print(mine())", nice=-3).stdout == "[-3, -3]\n"


@needs_root
def test_the_session_of_a_shell_stays_as_it_is() -> None:
    assert daemon("print(mine())", "sh", "-c", '"$@"; true', "sh").stdout == "[-10, 0]\n"


@needs_root
def test_without_the_capability_it_says_so_and_goes_on() -> None:
    done = daemon("print(mine())", "nice", "-n", str(-os.nice(0)), "setpriv", "--bounding-set=-sys_nice")
    assert done.stdout == "[0, 0]\n" and "CAP_SYS_NICE" in done.stderr


@pytest.mark.parametrize(("own", "given"), [("enforcer-keeper.service", ["-10"]), ("sshd.service", [])])
def test_only_a_unit_with_the_controller_and_the_default_weight_gets_ours(
    tmp_path: Path, own: str, given: list[str]
) -> None:
    (tmp_path / f"proc/{os.getpid()}").mkdir(parents=True)
    (tmp_path / f"proc/{os.getpid()}/cgroup").write_text(f"0::/system.slice/{own}\n")
    units = tmp_path / "sys/fs/cgroup/system.slice"
    for name, weight in {"enforcerd": "100\n", "enforcer-keeper": "500\n", "enforcer-revoker": ""}.items():
        (units / f"{name}.service").mkdir(parents=True)
        if weight:
            (units / f"{name}.service/cpu.weight").write_text(weight)
    priority.set_unit_weights(tmp_path)
    assert [file.read_text() for file in units.glob("*/cpu.weight.nice")] == given


@pytest.mark.parametrize("program", priority.NICE)
def test_a_unit_has_the_same_value_and_switches_no_controller_on(program: str) -> None:
    lines = (ROOT / f"tools/shipped/systemd/{program}.service").read_text().splitlines()
    assert [line for line in lines if line.startswith(("Nice", "CPU"))] == [f"Nice={priority.NICE[program]}"]
