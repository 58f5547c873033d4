# SPDX-License-Identifier: GPL-2.0-or-later
"""What the daemon tells the kernel of local disks. ``tests/vm/gate/test_local_disks.py`` has the kernel's side."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.local_disks import LocalDisks
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy import parse
from enforcer.policy.engine import PolicyFacts, decide_guard
from tools.rig.disks import Does, LabDisks
from tools.rig.leases import no_outdated_stacks
from tools.rig.mapper import Linear
from tools.rig.tables import DictTables

MIB = 1 << 20
DISK = Device(DevNum(8, 0), "sda", (ResourceId("wwn-1"),), ("wwn-1",), size_bytes=16 * MIB, start=0)
EXT4 = {1024 + 0x38: b"\x53\xef", 1024 + 0x5C: b"\x04", 1024 + 0xE0: b"\x08"}
OFF = '[[rule]]\nid = "r"\non = ["mount"]\nmode = "off"\n'


def part(number: int, start_mib: int, size_mib: int) -> Device:
    place = {"start": start_mib * 2048, "size_bytes": size_mib * MIB}
    return replace(DISK, dev=DevNum(8, number), name=f"sda{number}", below=(DISK.dev,), **place)


def stacked(name: str, dev: DevNum, *below: Device) -> Device:
    return replace(DISK, dev=dev, name=name, below=tuple(each.dev for each in below), start=None)


class Node:
    def __init__(self, root: Path, policy: str = "") -> None:
        (root / "10-test.toml").write_text(policy)
        self.policy = parse.load([str(root)])
        self.disks = LabDisks(root)
        self.tables = DictTables()
        self.catalogue = Catalogue()
        self.table = GuardTable(self.tables, CurrentPolicy(self.policy), deadline=False, outdated=no_outdated_stacks())
        self.local = LocalDisks(self.table, self.catalogue, self.tables, self.disks)

    def add(self, device: Device, content: dict[int, bytes] = EXT4, seen_by: frozenset[str] = frozenset()) -> None:
        for at, data in content.items():
            self.disks.write(device.dev, at, data)
            if device.start:
                self.disks.write(DISK.dev, device.start * 512 + at, data)
        known = KnownDevice(device, decide_guard(self.policy, device, PolicyFacts(seen_by)), PolicyFacts(seen_by))
        self.catalogue.remember(known)
        self.table.write(known)

    def change(self, device: Device, programs: int = 0) -> None:
        before = self.tables.changes.get(device.dev.to_kernel()) or abi.ChangeCounts()
        self.tables.changes.put(device.dev.to_kernel(), abi.ChangeCounts(before.count + 1, programs))

    def rounds(self, count: int = 2) -> None:
        for _ in range(count):
            asyncio.run(self.local.run_once())

    def passes(self, device: Device) -> bool:
        """As is_local() in bpf/local.h."""
        entry = self.tables.locals.get(device.dev.to_kernel())
        if entry is None or not self.tables.guard.get(device.dev.to_kernel()).flags & abi.GuardFlag.LOCAL:
            return False
        counts = (self.tables.changes.get(each) or abi.ChangeCounts() for each in entry.touching if each)
        return bool(entry.single) and entry.changes == sum(each.count for each in counts)


@pytest.mark.parametrize(
    ("content", "passes"),
    [
        (EXT4, True),
        (EXT4 | {1024 + 0xE0: b"\0"}, False),
        ({0: b"XFSB", 55: b"\x04"}, True),
        ({0: b"XFSB"}, False),
        ({82: b"FAT32   "}, True),
        ({65536 + 64: b"_BHRfS_M"}, False),
    ],
    ids=["ext4", "external journal", "xfs", "external log", "fat", "btrfs"],
)
def test_only_a_filesystem_of_one_device_passes(tmp_path: Path, content: dict[int, bytes], passes: bool) -> None:
    node = Node(tmp_path)
    node.add(DISK, content)
    node.rounds()
    assert node.passes(DISK) is passes


@pytest.mark.parametrize(
    ("policy", "device", "seen_by"),
    [
        (OFF + 'match = { device = "wwn-1", target = "/srv" }', DISK, ()),
        (OFF + 'match = { device = "wwn-1" }\nprepare = [{ run = ["/bin/true"] }]', DISK, ()),
        ('[defaults]\nmulti_attached = "permit"', DISK, ("node-2",)),
        ("", replace(DISK, attached_by="sas"), ()),
        ("", replace(DISK, size_bytes=0), ()),
    ],
    ids=["target", "steps", "shared", "array", "empty"],
)
def test_an_unguarded_disk_that_is_not_local_is_never_read(
    tmp_path: Path, policy: str, device: Device, seen_by: tuple[str, ...]
) -> None:
    node = Node(tmp_path, policy)
    node.add(device, seen_by=frozenset(seen_by))
    node.rounds()
    entry = node.tables.guard.get(device.dev.to_kernel())
    assert (entry.state, entry.flags, node.disks.done) == (abi.GuardState.UNGUARDED, 0, [])


@pytest.mark.parametrize("attribute", ["removable=1", "dm/suspended=1", "device/power/runtime_status=suspended"])
def test_a_disk_that_sleeps_or_may_get_another_medium_is_left_alone(tmp_path: Path, attribute: str) -> None:
    name, value = attribute.split("=")
    file = tmp_path / "sys/dev/block/8:0" / name
    file.parent.mkdir(parents=True)
    file.write_text(value)
    node = Node(tmp_path)
    node.add(part(1, 1, 4))
    node.rounds()
    assert node.disks.done == []


def test_a_disk_is_read_only_after_a_quiet_round_and_not_beside_a_writer(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.add(DISK)
    for programs in (0, 0, 1):
        node.change(DISK, programs)
        node.rounds(1)
    node.rounds()
    assert node.disks.done == []


def test_a_write_during_the_read_voids_it(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.add(DISK)
    node.disks.first[Does.READ, DISK.dev] = lambda: node.change(DISK)
    node.rounds()
    assert node.disks.times(Does.READ, DISK.dev) == 1
    assert not node.passes(DISK)


@pytest.mark.parametrize(("written", "passes"), [(DISK, False), (part(2, 4, 4), False), (part(3, 5, 4), True)])
def test_a_write_to_the_disk_or_an_overlapping_partition_counts(tmp_path: Path, written: Device, passes: bool) -> None:
    node, first = Node(tmp_path), part(1, 1, 4)
    for device in (DISK, first, written):
        node.add(device)
    node.rounds()
    assert node.passes(first)
    node.change(written)
    assert node.passes(first) is passes


def test_a_map_that_gets_another_table_is_forgotten_with_all_above_it(tmp_path: Path) -> None:
    node, above = Node(tmp_path), part(1, 1, 4)
    node.add(DISK)
    node.add(above)
    node.rounds()
    node.table.delete(DISK.dev)
    assert not node.tables.locals


def test_partitions_and_linear_maps_are_read_through_their_disk_and_never_opened(tmp_path: Path) -> None:
    node = Node(tmp_path)
    first = part(1, 1, 8)
    lower = stacked("dm-0", DevNum(254, 0), first, DISK)
    upper = stacked("dm-1", DevNum(254, 1), lower, first, DISK)
    node.disks.mapper.linear = {lower.dev: Linear(2048, 8192, first.dev), upper.dev: Linear(9, 4096, lower.dev)}
    node.add(first)
    for device in (DISK, lower, upper):
        node.add(device, {})
    for at, data in EXT4.items():
        node.disks.write(DISK.dev, 2 * MIB + 9 * 512 + at, data)
    asyncio.run(node.local.before_mount(upper.dev))
    assert node.disks.were_opened == []
    node.rounds()
    assert [node.passes(each) for each in (DISK, first, lower, upper)] == [False, True, False, True]
    assert set(node.disks.were_opened) == {DISK.dev}


@pytest.mark.parametrize(
    "device",
    [
        stacked("dm-0", DevNum(254, 0), DISK),
        stacked("md0", DevNum(9, 0), DISK),
        stacked("loop0", DevNum(7, 0)),
        stacked("loop0p1", DevNum(259, 0), stacked("loop0", DevNum(7, 0))),
        stacked("zram0", DevNum(252, 0)),
    ],
    ids=lambda device: device.name,
)
def test_any_other_device_is_opened_only_for_its_first_mount_after_a_change(tmp_path: Path, device: Device) -> None:
    node = Node(tmp_path)
    node.disks.mapper.multipath[device.dev] = [DISK.dev]  # a table that is not linear
    node.add(device)
    for opens in (0, 1):
        node.change(device)
        node.rounds()
        assert (node.passes(device), len(node.disks.were_opened)) == (False, opens)
        for _ in range(2):
            asyncio.run(node.local.before_mount(device.dev))
        node.rounds()
        assert (node.passes(device), len(node.disks.were_opened)) == (True, opens + 1)


def test_a_mount_proves_nothing_of_a_filesystem_with_an_external_journal(tmp_path: Path) -> None:
    node = Node(tmp_path)
    array = stacked("md0", DevNum(9, 0), DISK)
    node.add(array, EXT4 | {1024 + 0xE0: b"\0"})
    asyncio.run(node.local.before_mount(array.dev))
    assert not node.passes(array)
