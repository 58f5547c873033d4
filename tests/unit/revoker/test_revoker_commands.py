# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands under leases end with the session: all that they have started, and before anything else is cut."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest
from lab_groups import alive, make_group, start_stubborn
from test_revoker import Machine, machine, soon_over

from enforcer.node import cgroups as groups
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.node.run_files import read_heartbeat

__all__ = ["machine", "soon_over"]


def promise(machine: Machine, *groups: Path, promised: bool = True) -> None:
    told = (NamedLeaseEntry(f"job-{n}", 7, 1, 1, str(group), promised) for n, group in enumerate(groups))
    write_named(machine.root / "run", tuple(told))


def test_a_command_ends_at_the_deadline_with_all_that_it_has_started_and_not_before(
    machine: Machine, tmp_path: Path
) -> None:
    group, pids = make_group(), tmp_path / "pids"
    child = start_stubborn(group, pids)
    os.kill(child.pid, signal.SIGSTOP)
    promise(machine, group)
    machine.deadline(30)
    machine.turns(5)
    assert len(alive(pids)) == 2 and not machine.revoker.may_exit(keeper_runs=False)
    machine.turns(30)
    assert alive(pids) == [] and not group.exists() and machine.resets == []
    assert machine.revoker.may_exit(keeper_runs=False)
    child.wait()
    with pytest.raises(subprocess.SubprocessError):  # who was on his way into it
        start_stubborn(group, pids)


def test_a_command_that_nothing_was_promised_of_goes_on(machine: Machine, tmp_path: Path) -> None:
    group, pids = make_group(), tmp_path / "pids"
    child = start_stubborn(group, pids)
    promise(machine, group, promised=False)
    machine.deadline(0)
    machine.turns(1)
    assert len(alive(pids)) == 2
    groups.kill(group)
    child.wait()
    assert groups.kill_until_gone(group, float("inf"))


def test_a_disk_is_cut_although_a_command_does_not_end_and_then_the_machine_is_reset(
    machine: Machine, soon_over: None, tmp_path: Path
) -> None:
    """Such a command may wait for that very disk."""
    stays = tmp_path / "group"
    (stays / "a-process").mkdir(parents=True)
    (stays / "a-process/file").touch()  # so it cannot be removed
    machine.disk("sda")
    machine.promise("sda")
    promise(machine, stays)
    machine.deadline(0, budget_s=0.3)
    machine.turns()
    assert machine.state("sda") == "deleted"
    assert len(machine.resets) == 1 and "command" in machine.resets[0]


def test_it_notifies_the_daemon_that_it_ends_commands(machine: Machine) -> None:
    machine.turns()
    beat = read_heartbeat(machine.root / "run")
    assert beat is not None and beat.ends_groups


def test_the_owner_of_a_command_can_detect_the_loss_before_the_group_is_gone(machine: Machine, monkeypatch) -> None:
    group = make_group()
    monkeypatch.setattr(groups, "remove", lambda group: True)  # as if the revoker had no CPU after the kill
    promise(machine, group)
    assert not groups.is_lost(group)
    machine.deadline(0)
    machine.turns(1)
    assert groups.is_lost(group)
    group.rmdir()
    assert groups.is_lost(group)
