# SPDX-License-Identifier: GPL-2.0-or-later
"""At shutdown, ``enforcer drain`` detaches the loop devices that the kubelet has left, and no others."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from lab_control import Daemon

from enforcer.cli.commands import drain
from enforcer.cli.main import main

UID = "0c5e7f3a-9d41-4b6e-8a21-5f0d3c7b9e12"
PLUGINS = "/var/lib/kubelet/plugins/kubernetes.io"
CSI = f"{PLUGINS}/csi/volumeDevices/pv/dev/{UID}"
LEASED = {"dev": "8:16", "name": "sdb", "state": "live"}
WHO = {"node": "node-1", "boot_id": "b-1", "trouble": "", "leases": [], "devices": [LEASED]}


class Node:
    """It shuts down. Each file of a loop device is the node of the leased disk, unless a test says otherwise."""

    def __init__(self, root: Path, daemon: Daemon) -> None:
        self.root = root
        self.daemon = daemon
        self.numbers: dict[str, str] = {}
        self.ran: list[drain.Command] = []
        self.put("sys/block/loop0/ro", "0")  # it has no file
        self.put("proc/1/cgroup", "0::/init.scope")
        (root / "proc/2").mkdir()  # it has just ended
        self.system_is("stopping")

    def put(self, path: str, line: str) -> Path:
        (file := self.root / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{line}\n")
        return file

    def system_is(self, state: str) -> None:
        self.put("systemctl", f'#!/bin/sh\n[ "$1" = is-system-running ] && echo {state}; exit 1').chmod(0o755)

    def loop(self, file: str) -> None:
        self.put("sys/block/loop3/loop/backing_file", file)

    def drain(self) -> list[drain.Command]:
        """Return the commands of one round. The disk is free afterwards."""
        self.ran.clear()
        self.daemon.replies = {"who": WHO}
        assert main(["drain", "--socket", str(self.daemon.path)]) == 0
        return self.ran


@pytest.fixture
def node(tmp_path: Path, daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> Node:
    made = Node(tmp_path, daemon)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(drain, "_ROOT", tmp_path)
    monkeypatch.setattr(drain, "_device_number", lambda path: made.numbers.get(path, LEASED["dev"]))
    monkeypatch.setattr(drain, "unmount_commands", lambda _: iter(()))
    monkeypatch.setattr(drain, "_poll_command", lambda command, *_: made.ran.append(command))
    # Only the drain's own pause frees the disk, and not that of a thread which another test has left.
    clock = SimpleNamespace(**vars(drain.time) | {"sleep": lambda _: daemon.replies.update(who={**WHO, "devices": []})})
    monkeypatch.setattr(drain, "time", clock)
    return made


DETACH = [("losetup", "--detach", "/dev/loop3")]


@pytest.mark.parametrize(
    "file",
    [
        CSI,
        f"{CSI} (deleted)",
        f"{PLUGINS}/iscsi/volumeDevices/iface-default/192.0.2.1:3260-iqn.2026-01.org.example:a-lun-1/{UID}",
        f"{PLUGINS}/fc/volumeDevices/3600a_1/{UID}",
        f"/data/k/plugins/kubernetes.io~local-volume/volumeDevices/pv/{UID.replace('-', '')}",
    ],
)
def test_the_loop_device_of_an_ended_pod_is_detached(node: Node, file: str) -> None:
    node.loop(file)
    assert node.drain() == DETACH


@pytest.mark.parametrize("state", ["running", "degraded", "starting", "maintenance"])
def test_only_at_shutdown(node: Node, state: str) -> None:
    node.loop(CSI)
    node.system_is(state)
    assert node.drain() == []


def test_not_without_systemd(node: Node) -> None:
    node.loop(CSI)
    (node.root / "systemctl").unlink()
    assert node.drain() == []


@pytest.mark.parametrize(
    "file",
    [
        "/dev/sdb",
        f"/srv/volumeDevices/pv/dev/{UID}",
        f"{PLUGINS}/csi/volumeDevices/publish/pv/{UID}",  # these two are the driver's
        f"{PLUGINS}/csi/volumeDevices/staging/pv/{UID}",
        f"{CSI}/image",
    ],
)
def test_a_loop_device_that_is_not_the_kubelets_stays(node: Node, file: str) -> None:
    node.loop(file)
    assert node.drain() == []


@pytest.mark.parametrize("number", ["8:32", ""], ids=["another disk", "a regular file"])
def test_one_that_keeps_no_lease_stays(node: Node, number: str) -> None:
    node.loop(CSI)
    node.numbers[CSI] = number
    assert node.drain() == []


@pytest.mark.parametrize(
    "group",
    [
        f"/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod{UID.replace('-', '_')}.slice/cri-1.scope",
        f"/kubepods/besteffort/pod{UID}/1",
    ],
    ids=["systemd", "cgroupfs"],
)
def test_it_stays_while_its_pod_has_a_process(node: Node, group: str) -> None:
    node.loop(CSI)
    node.put("proc/40/cgroup", f"0::{group}")
    assert node.drain() == []
    node.put("proc/40/cgroup", f"0::{group.replace('0c5e', 'ffff')}")
    assert node.drain() == DETACH


def test_a_container_that_ignores_sigterm_keeps_it_only_for_half_the_wait(node: Node, monkeypatch) -> None:
    node.loop(CSI)
    node.put("proc/40/cgroup", f"0::/kubepods/pod{UID}/1")
    node.daemon.replies = {"who": WHO}
    rounds: list[int] = []  # the commands until then; each takes 20 s
    clock = SimpleNamespace(monotonic=lambda: 20.0 * len(rounds), sleep=lambda _: rounds.append(len(node.ran)))
    monkeypatch.setattr(drain, "time", clock)
    main(["drain", "--wait", "60", "--socket", str(node.daemon.path)])
    assert (rounds, node.ran) == ([0, 0, 1], DETACH)


def test_one_that_somebody_keeps_open_holds_up_no_other_step(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.loop(CSI)
    monkeypatch.setattr(drain, "deactivate_commands", lambda _: [("lvchange",)])
    assert node.drain() == [*DETACH, ("lvchange",)]
