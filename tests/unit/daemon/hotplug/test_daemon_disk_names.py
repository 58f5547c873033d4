# SPDX-License-Identifier: GPL-2.0-or-later
"""The names of [disks] in a running daemon: known before anything is judged, and learnt beside the requests."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import lab_daemon
import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import until

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.hotplug import disk_naming
from enforcer.daemon.hotplug.disk_naming import DiskNaming
from enforcer.daemon.wiring.devices import make_devices
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Policy
from enforcer.settings import parse
from enforcer.storage.identity import given_names
from enforcer.storage.identity.given_names import make_name_resolver
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from tools.rig.disks import Does, LabDisks
from tools.rig.leases import no_outdated_stacks
from tools.rig.machine import Machine
from tools.rig.tables import DictTables

VDB, VDC = DevNum(254, 16), DevNum(254, 32)
UUID = "11111111-2222-3333-4444-555555555555"
LINKS = "dev/disk/by-path"


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """Two virtio disks without a serial number, and udev's link to the first one."""
    made = Machine(tmp_path / "machine")
    made.plain("vdb", str(VDB), where="pci0/virtio1")
    made.plain("vdc", str(VDC), where="pci0/virtio2")
    (made.root / LINKS).mkdir(parents=True)
    (made.root / LINKS / "pci-1").symlink_to("../../vdb")
    return made


def test_a_daemon_starts_with_the_names_and_learns_the_others_when_udev_has_made_its_links(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_naming, "EVERY_S", 0.05)
    section = '[disks]\ndb = "by-path:pci-1"\nlog = "by-path:pci-2"\n'
    monkeypatch.setattr(lab_daemon, "SETTINGS", lab_daemon.SETTINGS + section)
    lab = Lab(tmp_path)
    (tmp_path / "root/sys/dev/block").rmdir()
    for parent in ("sys/dev", "sys", ""):
        (tmp_path / "root" / parent).rmdir()
    (tmp_path / "root").symlink_to(machine.root)

    async def life() -> None:
        async with AsyncExitStack() as stack:
            devices = (await lab.start(stack)).devices
            name = {dev: lambda dev=dev: str(devices.known[dev].device.resources[0]) for dev in (VDB, VDC)}
            assert (name[VDB](), name[VDC]()) == ("given-db", "node-node-1:vdc")
            (missing,) = (await lab.ask("status"))["names_without_disk"]
            assert missing.startswith(f"log ({tmp_path}/enforcer.toml:")
            (machine.root / LINKS / "pci-2").symlink_to("../../vdc")
            await until(lambda: name[VDC]() == "given-log")
            assert (await lab.ask("status"))["names_without_disk"] == []

    run(life())


class Node:
    """The daemon's devices, on disks that can be read."""

    def __init__(self, machine: Machine) -> None:
        self.disks, self.tables = LabDisks(machine.root), DictTables()
        for dev in (VDB, VDC):
            self.disks.write(dev, 0, b"")
        self.names = make_name_resolver(parse(f"[disks]\ndb = 'UUID={UUID}'", "f").disks.names, self.disks, "n1")
        self.devices = make_devices(
            self.tables,
            Identities(machine.root, node="n1", given=self.names, volumes=None, memory=None),
            policy=CurrentPolicy(Policy()),
            system=lambda **_: SystemDevices(),
            deadline=False,
            run_dir=None,
            alone=False,
            outdated=no_outdated_stacks(),
        )
        self.naming = DiskNaming(self.devices.scanner, self.names)

    def format(self, dev: DevNum) -> None:
        self.disks.write(dev, 1024 + 0x38, b"\x53\xef")
        self.disks.write(dev, 1024 + 0x68, bytes.fromhex(UUID.replace("-", "")))

    def state(self, dev: DevNum) -> GuardState:
        return GuardState(self.tables.guard.get(dev.to_kernel()).state)


def test_a_new_disk_is_refused_until_it_was_read_and_the_next_caller_has_it_read(machine: Machine) -> None:
    node = Node(machine)
    node.devices.scanner.initial_scan()
    new = DevNum(254, 48)
    machine.plain("vdd", str(new), where="pci0/virtio3")
    node.format(new)
    assert "has not been read yet" in node.devices.scanner.classify(new).device.problem
    assert node.state(new) is GuardState.FREE, "the guard lets nobody pass meanwhile"
    assert [str(r) for r in node.devices.scanner.resolve(new).resources] == ["given-db"]
    run(node.devices.scanner.apply_names())
    assert node.devices.known[new].device.resources[0].lun == "given-db"


def test_a_disk_that_hangs_is_refused_and_holds_up_neither_the_loop_nor_other_disks(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(given_names, "WITHIN_S", 0.2)
    monkeypatch.setattr(disk_naming, "EVERY_S", 0.05)
    node = Node(machine)
    node.format(VDC)
    answers = node.disks.hang(Does.READ, VDB)

    async def life() -> None:
        await asyncio.to_thread(node.devices.scanner.initial_scan)
        assert "cannot be read" in node.devices.known[VDB].device.problem
        assert node.state(VDB) is GuardState.FREE and node.devices.uses.lost_devices() == [VDB]
        assert node.devices.known[VDC].device.resources[0].lun == "given-db"
        looking = asyncio.create_task(node.naming.run())
        answers.set()
        await until(lambda: node.state(VDB) is GuardState.UNGUARDED)
        looking.cancel()

    try:
        run(life())
    finally:
        answers.set()


def test_without_names_there_is_nothing_to_read(machine: Machine) -> None:
    disks = LabDisks(machine.root)
    assert make_name_resolver({}, disks, "n1") is None
    run(DiskNaming(Node(machine).devices.scanner, None).run())  # ends at once
    assert not disks.done


@pytest.mark.parametrize("mode", ["enforce", "audit"])
def test_status_counts_the_disk_that_a_rule_guards_by_its_name(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    monkeypatch.setattr(lab_daemon, "SETTINGS", lab_daemon.SETTINGS + '[disks]\ndb = "by-path:pci-1"\n')
    lab = Lab(tmp_path)
    (tmp_path / "root").rename(tmp_path / "diskless")
    (tmp_path / "root").symlink_to(machine.root)
    rule = f'[[rule]]\nid = "db"\nmode = "{mode}"\non = ["mount"]\nmatch = {{ device = ["given-db"] }}\n'
    (tmp_path / "policy.d/10-site.toml").write_text(rule)

    async def life() -> object:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            return (await lab.ask("status"))["guarded"]

    assert run(life()) == {"enforce": 0, "audit": 0, mode: 1}
