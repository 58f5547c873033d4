# SPDX-License-Identifier: GPL-2.0-or-later
"""Only what pacemaker-execd runs for a resource is the cluster's own agent."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.cluster.pacemaker.pacemaker_caller import UNKNOWN_CALLER, PacemakerCaller, identify_caller

EXECD = "/usr/lib/pacemaker/pacemaker-execd"
AGENT, MOUNT = 30, 40
SERVICE, SESSION = "/system.slice/pacemaker.service", "/user.slice/user-0.slice/session-3.scope"


class Processes:
    """A made-up /proc: systemd, pacemakerd, its executor, the agent, and the mount that the agent runs."""

    def __init__(self, place: Path) -> None:
        self.place = place
        (place / "self").mkdir()
        (place / "self/root").symlink_to("/")
        self.runs(10, 1, "/usr/sbin/pacemakerd", "pacemakerd")
        self.runs(20, 10, EXECD, EXECD)
        self.runs(AGENT, 20, "/usr/bin/dash", "/bin/sh", "/usr/lib/ocf/resource.d/heartbeat/Filesystem", "start")
        self.runs(MOUNT, AGENT, "/usr/bin/mount", "mount", "-t", "ext4", "/dev/sdb1", "/srv")
        self.says(AGENT, "environ", b"PATH=/bin\0OCF_RESOURCE_INSTANCE=fs\0OCF_RESKEY_device=/dev/sdb1\0")

    def runs(self, pid: int, parent: int, program: str, *words: str, uid: int = 0, cgroup: str = SERVICE) -> None:
        task = self.place / str(pid)
        task.mkdir(exist_ok=True)
        for link, target in (("exe", program), ("root", "/")):
            (task / link).unlink(missing_ok=True)
            (task / link).symlink_to(target)
        self.says(pid, "status", f"Name:\tx\nPPid:\t{parent}\nUid:\t{uid}\t{uid}\t{uid}\t{uid}\n".encode())
        self.says(pid, "cmdline", "".join(f"{word}\0" for word in words).encode())
        self.says(pid, "cgroup", f"0::{cgroup}\n".encode())

    def says(self, pid: int, file: str, text: bytes) -> None:
        (self.place / str(pid) / file).write_bytes(text)

    def caller(self, tid: int = MOUNT) -> PacemakerCaller:
        return identify_caller(tid, proc=self.place)


@pytest.fixture
def processes(tmp_path: Path) -> Processes:
    return Processes(tmp_path)


def test_what_an_agent_runs_is_known_with_its_resource_and_action(processes: Processes) -> None:
    assert processes.caller() == processes.caller(AGENT) == PacemakerCaller("fs", "start")


def test_an_instance_of_a_clone_is_known_by_the_name_of_its_resource(processes: Processes) -> None:
    processes.says(AGENT, "environ", b"OCF_RESOURCE_INSTANCE=fs:12\0")
    assert processes.caller() == PacemakerCaller("fs", "start")


def test_an_executor_that_was_updated_since_it_started_is_still_one(processes: Processes) -> None:
    processes.runs(20, 10, f"{EXECD} (deleted)")
    assert processes.caller() == PacemakerCaller("fs", "start")


def test_a_process_that_only_resembles_an_agent_is_none(processes: Processes) -> None:
    """By its environment, by the name of its parent, below a user's program, or below a container's executor."""
    processes.runs(AGENT, 1, "/usr/bin/dash", "/bin/sh", "/usr/lib/ocf/resource.d/heartbeat/Filesystem", "start")
    assert processes.caller() == UNKNOWN_CALLER
    processes.runs(AGENT, 20, "/usr/bin/dash", "sh", "start")
    for program, uid in (("/opt/pacemaker-execd", 0), ("/usr/bin/python3", 0), (EXECD, 1000)):
        processes.runs(20, 10, program, EXECD, uid=uid)
        assert processes.caller() == UNKNOWN_CALLER
    processes.runs(20, 10, EXECD)
    (processes.place / "20/root").unlink()
    (processes.place / "20/root").symlink_to(processes.place)
    assert processes.caller() == UNKNOWN_CALLER


def test_what_the_executor_runs_for_no_resource_is_no_agent(processes: Processes) -> None:
    processes.says(AGENT, "environ", b"CRM_alert_kind=fencing\0")
    assert processes.caller() == UNKNOWN_CALLER


@pytest.mark.parametrize("cgroup", [SESSION, "/user.slice/user-0.slice/user@0.service/app.slice/x.service"])
def test_a_logged_in_user_acts_by_hand_but_a_cluster_started_from_a_shell_does_not(
    processes: Processes, cgroup: str
) -> None:
    processes.runs(50, 1, "/usr/bin/mount", "mount", "/srv", cgroup=cgroup)
    assert processes.caller(50) == PacemakerCaller(by_hand=True)
    processes.runs(MOUNT, AGENT, "/usr/bin/mount", "mount", cgroup=cgroup)
    assert processes.caller() == PacemakerCaller("fs", "start")


def test_of_a_task_that_is_gone_nothing_is_known(processes: Processes) -> None:
    assert processes.caller(60) == UNKNOWN_CALLER
    (processes.place / str(AGENT) / "environ").unlink()
    assert processes.caller() == UNKNOWN_CALLER
    processes.says(MOUNT, "status", b"?")
    assert processes.caller() == UNKNOWN_CALLER
