# SPDX-License-Identifier: GPL-2.0-or-later
"""Guests in a plan, with a /proc of files and with canned answers of virsh and podman."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from enforcer.storage.mounts import parse
from enforcer.umount import guests, planner
from enforcer.umount.plan import ClusterResource, Command, ResourceStop
from enforcer.umount.users import managers
from enforcer.umount.users.namespaces import MountNamespace
from enforcer.umount.users.owners import Owner, OwnerKind
from enforcer.umount.users.subject import NamespaceMounts, UseSubject
from enforcer.umount.users.use_report import UseReport

ID, UUID = "ab" * 32, "0f0e0d0c-0b0a-4908-8706-050403020100"
PAYLOAD, CONMON, MAIN = 10, 11, 12
SERVICE = "/system.slice/box.service"
BY_PODMAN, BY_SYSTEMD = [("podman", "stop", ID)], [("systemctl", "stop", "--", "box.service")]
LABEL = {"Labels": {"PODMAN_SYSTEMD_UNIT": "box.service"}}
OWN = parse(b"1 1 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:16 / /srv/db rw - ext4 /dev/sdb rw\n")


class Node:
    """One container has a volume on /srv/db, and no file open."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.unit = {"LoadState": "loaded", "ActiveState": "active", "MainPID": str(MAIN)}
        self.facts: dict[str, Any] = {
            "Name": "box",
            "State": {"Status": "running", "ConmonPid": CONMON},
            "Config": {"Labels": None},
            "Mounts": [{"Source": "/srv/db/box"}],
            "HostConfig": {"AutoRemove": False},
        }
        self.process(PAYLOAD, f"/machine.slice/libpod-{ID}.scope/container")
        self.process(CONMON, f"/machine.slice/libpod-conmon-{ID}.scope")

    def process(self, pid: int, cgroup: str, command: str = "") -> Path:
        place = self.root / f"proc/{pid}"
        place.mkdir(parents=True, exist_ok=True)
        (place / "cgroup").write_text(f"0::{cgroup}\n")
        (place / "cmdline").write_text(command.replace(" ", "\0") + "\0")
        return place

    def plan(self) -> list[Command | str]:
        """The commands before the umount, and who is in the way."""
        inside = parse(b"3 3 8:16 /box /data rw - ext4 /dev/sdb rw\n")
        mounts = NamespaceMounts((MountNamespace("own", 0, OWN), MountNamespace("box", PAYLOAD, inside)))
        plan = planner.make(OWN[1:], planner.MountSnapshot(mounts, (), self.root), planner.UmountOptions(60))
        return [*(step.command for step in plan.steps[:-1]), *plan.blockers]


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(tmp_path)
    monkeypatch.setattr(managers, "output", lambda *_: json.dumps([made.facts]).encode())
    monkeypatch.setattr(planner.unit_facts, "open_units", lambda *_: nullcontext({"box.service": made.unit}))
    monkeypatch.setattr(planner, "_uses", lambda *_: (UseReport(UseSubject(frozenset())), []))
    monkeypatch.setattr(NamespaceMounts, "locate", lambda self, path: (self.by_text(path).dev, None))
    return made


def test_podman_stops_a_container_with_a_volume_there_and_no_onlooker(node: Node) -> None:
    assert node.plan() == BY_PODMAN
    node.facts["Mounts"] = [{"Source": "/srv"}]
    assert node.plan() == []


@pytest.mark.parametrize(
    ("facts", "why"),
    [
        ({"HostConfig": {"AutoRemove": True}}, "--rm"),
        ({"IsInfra": True}, "whole pod"),
        ({"State": {"Status": "paused"}}, "it is paused"),
        ({"State": None}, "cannot read"),
        ({"Config": LABEL}, "names box.service, which has not started it"),
    ],
)
def test_a_container_that_is_only_named(node: Node, facts: dict[str, Any], why: str) -> None:
    node.facts |= facts
    (said,) = node.plan()
    assert why in said


@pytest.mark.parametrize("place", ["/user.slice/user-1000.slice/user@1000.service", "/system.slice/other.service"])
def test_a_cgroup_that_only_has_its_name_stops_nothing(node: Node, place: str) -> None:
    node.process(PAYLOAD, f"{place}/libpod-{ID}.scope")
    assert node.plan() == []


@pytest.mark.parametrize("cgroup", [f"/machine.slice/libpod-{ID}.scope", f"{SERVICE}/libpod-payload-{ID}"])
def test_a_generated_service_or_one_of_quadlet_is_stopped(node: Node, cgroup: str) -> None:
    node.facts |= {"Config": LABEL, "HostConfig": {"AutoRemove": True}}
    node.process(PAYLOAD, cgroup)
    node.process(CONMON, f"{SERVICE}/runtime")
    assert node.plan() == BY_SYSTEMD


@pytest.mark.parametrize(
    ("main", "command", "plan"),
    [
        (CONMON, "/usr/bin/conmon", BY_SYSTEMD),
        (MAIN, "/usr/bin/podman start -a box", BY_SYSTEMD),
        (MAIN, "/usr/bin/podman system service", BY_PODMAN),
        (MAIN, "/usr/sbin/cron -f", BY_PODMAN),
    ],
)
def test_a_service_runs_a_container_without_a_label(node: Node, main: int, command: str, plan: list[Command]) -> None:
    node.process(CONMON, SERVICE)
    node.process(main, SERVICE, command)
    node.unit["MainPID"] = str(main)
    assert node.plan() == plan


def test_a_service_of_the_cluster_is_not_passed_by(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = planner._ClusterResources(planner.MountSnapshot(NamespaceMounts(()), ()), ())
    cluster._units = {"box.service": "box"}
    monkeypatch.setattr(planner, "_ClusterResources", lambda *_: cluster)
    node.process(CONMON, SERVICE)
    assert "Pacemaker manages it" in node.plan()[-1]


def test_the_cluster_may_not_stop_a_host_of_other_guests(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    leaving = frozenset(ClusterResource(name, f"systemd:{name}", frozenset()) for name in ("libvirt-guests", "nginx"))
    monkeypatch.setattr(planner._ClusterResources, "stop", lambda *_: ResourceStop(left=leaving))
    node.process(CONMON, "/machine.slice/conmon.scope")
    assert [each for each in node.plan() if isinstance(each, str)] == [
        "Pacemaker would stop libvirt-guests.service, but other virtual machines or containers could stop with it"
    ]


@pytest.mark.parametrize("unit", ["pacemaker", "pacemaker_remote"])
def test_what_an_unknown_agent_has_started_is_only_named(node: Node, unit: str) -> None:
    node.process(CONMON, f"/system.slice/{unit}.service")
    (said,) = node.plan()
    assert "Pacemaker has started it" in said


@pytest.mark.parametrize(
    ("state", "persistent", "trouble"),
    [
        ("running", "yes", ""),
        ("paused", "yes", "it is paused"),
        ("running", "no", "it could not be started again (it is transient)"),
    ],
)
def test_a_machine_is_stopped_by_its_uuid(node: Node, state: str, persistent: str, trouble: str) -> None:
    said = f"Id:   3\nName:   a: b\nState:   {state}\nPersistent:   {persistent}\n\n".encode()
    found = guests.find(
        Owner(OwnerKind.VIRTUAL_MACHINE, "ab"), node.process(20, "/", f"kvm -uuid {UUID}"), lambda _: said
    )
    assert found and (found.name, found.problem) == ("a: b", trouble)
    step = found.step(60)
    assert (step.command[2:], step.undo[0][2:]) == (("shutdown", UUID), ("start", UUID))
    assert step.until and step.until.output == "shut off"


def test_a_machine_of_another_manager_or_one_that_has_ended_is_no_guest(node: Node) -> None:
    for process in (node.process(20, "/", "kvm -id 100"), node.root / "proc/21"):
        assert guests.find(Owner(OwnerKind.VIRTUAL_MACHINE, "100"), process) is None
