# SPDX-License-Identifier: GPL-2.0-or-later
"""Which disk has which name of [disks]: by what is written on it, or by its path; read once, and given to one disk."""

from __future__ import annotations

import errno
import struct
import threading
import uuid
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lab_machine import A, C
from lab_marks import PV
from lab_waiting import wait_for

from enforcer.model.disks.resource import Device, DevNum
from enforcer.settings import parse
from enforcer.storage.identity import given_names
from enforcer.storage.identity.contents import HEAD_BYTES, read_content_ids
from enforcer.storage.identity.given_names import GivenNameResolver
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.timed_calls import NOT_YET
from tools.rig.disks import Does, LabDisks
from tools.rig.machine import Machine

SDA, SDB, SDC, VDA, VDB = (DevNum.parse(text) for text in ("8:0", "8:16", "8:32", "254:0", "254:16"))
FS, OTHER = uuid.UUID(int=0x1234 << 64), uuid.UUID(int=5)
MIB = 1 << 20


def ext4(name: uuid.UUID) -> bytes:
    head = bytearray(2048)
    head[1024 + 0x38 : 1024 + 0x3A], head[1024 + 0x68 : 1024 + 0x78] = b"\x53\xef", name.bytes
    return bytes(head)


class Node:
    """A made-up machine with disks that can be read, and the settings of its administrator."""

    def __init__(self, machine: Machine, text: str) -> None:
        self.machine, self.disks = machine, LabDisks(machine.root)
        self.names = GivenNameResolver(parse(f"[disks]\n{text}", "f").disks.names, self.disks, machine.ids().resolve)
        self.ids = Identities(machine.root, given=self.names, volumes=None, memory=None)

    def read(self, **contents: bytes) -> Node:
        """Every disk was looked at: those named have these contents, all others are empty."""
        for name in self.machine.dirs:
            if not (self.machine.dirs[name] / "partition").exists():
                dev = DevNum.parse((self.machine.dirs[name] / "dev").read_text())
                self.disks.write(dev, 0, contents.get(name, b""))
        self.look()
        return self

    def look(self) -> bool:
        self.ids.resolve_all()
        return self.names.refresh()

    def of(self, dev: DevNum) -> Device:
        return self.ids.resolve(dev)

    def name(self, dev: DevNum) -> str:
        return self.of(dev).resources[0].lun


def test_a_disk_is_known_by_the_filesystem_on_it_on_every_path(san: Machine) -> None:
    node = Node(san, f"db = 'UUID={FS}'").read(sda=ext4(FS), sdb=ext4(FS), sdc=ext4(OTHER))
    assert [node.name(dev) for dev in (SDA, SDB, SDC)] == ["given-db", "given-db", C]
    assert node.of(SDA).named_by == "f:2" and node.names.missing == ()


def test_one_path_that_can_be_read_is_enough(san: Machine) -> None:
    node = Node(san, f"db = 'UUID={FS}'")
    node.disks.fail(Does.READ, SDA)
    assert node.read(sda=ext4(FS), sdb=ext4(FS)).name(SDA) == "given-db"


def test_a_disk_is_known_by_what_one_of_its_partitions_holds(san: Machine) -> None:
    disk = bytearray(2 * MIB)
    disk[446:462], disk[510:512] = struct.pack("<B3xB3xII", 0, 0x83, 2048, 2048), b"\x55\xaa"
    disk[MIB : MIB + 2048] = ext4(FS)
    node = Node(san, f"db = 'UUID={FS}'").read(sdc=bytes(disk))
    assert [str(r) for r in node.of(DevNum(8, 33)).resources] == ["given-db/p1", f"{C}/p1"]


def test_a_disk_is_known_by_its_physical_volume(san: Machine) -> None:
    (mark,) = read_content_ids(lambda at, length: PV[at : at + length])
    assert Node(san, f"db = '{mark}'").read(sdc=PV).name(SDC) == "given-db"


def test_a_disk_is_known_by_its_path(machine: Machine) -> None:
    machine.plain("vda", "254:0")
    machine.plain("vdb", "254:16", where="pci0/virtio2")
    links = machine.root / "dev/disk/by-path"
    links.mkdir(parents=True)
    node = Node(machine, "db = ['by-path:virtio-pci-0000:00:09.0', 'by-path:pci-0000:00:07.0']").read()
    assert node.name(VDB) == "node-node1:vdb" and [each.name for each in node.names.missing] == ["db"]
    (links / "pci-0000:00:07.0").symlink_to("../../vdb")  # udev comes later than the disk
    assert node.look() and not node.look()
    assert [node.name(dev) for dev in (VDA, VDB)] == ["node-node1:vda", "given-db"]
    assert not node.disks.times(Does.READ, VDB), "where the settings speak of paths alone, no disk is read"


def test_two_disks_with_one_name_are_both_refused_and_the_reason_says_where_it_stands(san: Machine) -> None:
    node = Node(san, f"db = 'UUID={FS}'").read(sda=ext4(FS), sdb=ext4(FS), sdc=ext4(FS))
    for dev in (SDA, SDB, SDC, DevNum(8, 33)):
        device = node.of(dev)
        assert 'sda, sdc are all "db" by [disks] (f:2)' in device.problem
        assert "restart enforcerd" in device.problem
    assert node.name(DevNum(8, 48)).startswith("wwn-"), "every other disk keeps its name"


def test_two_paths_of_a_lun_without_an_identity_have_one_name_as_soon_as_multipath_has_joined_them(
    machine: Machine,
) -> None:
    for name, number, session in (("sda", SDA, "session1"), ("sdb", SDB, "session2")):
        machine.scsi(name, str(number), wire=f"host2/{session}")
    node = Node(machine, f"db = 'UUID={FS}'").read(sda=ext4(FS), sdb=ext4(FS))
    assert 'sda, sdb are all "db"' in node.of(SDA).problem, "one could be a copy of the other"
    mapped = machine.dm(0, "mpatha", "mpath-360", "sda", "sdb")
    assert node.look() and [node.name(dev) for dev in (SDA, SDB, mapped)] == ["given-db"] * 3


def test_two_disks_that_call_themselves_alike_can_have_names_of_their_own(machine: Machine) -> None:
    machine.plain("vda", "254:0", "pci0/virtio1", serial="shared-database-disk")
    machine.plain("vdb", "254:16", "pci0/virtio2", serial="shared-database-disk")
    node = Node(machine, f"db = 'UUID={FS}'\nlog = 'UUID={OTHER}'").read(vda=ext4(FS), vdb=ext4(OTHER))
    assert [node.name(dev) for dev in (VDA, VDB)] == ["given-db", "given-log"]
    assert not node.of(VDA).problem and not node.of(VDA).unidentified


def test_one_disk_with_two_names_is_refused(san: Machine) -> None:
    both = bytearray(PV.ljust(HEAD_BYTES, b"\0"))
    both[1024 + 0x38 : 1024 + 0x3A], both[1024 + 0x68 : 1024 + 0x78] = b"\x53\xef", FS.bytes
    (mark,) = (mark for mark in read_content_ids(lambda at, length: PV[at : at + length]))
    node = Node(san, f"a = '{mark}'\nb = 'UUID={FS}'").read(sdc=bytes(both))
    assert '"a" (f:2) and "b" (f:3)' in node.of(SDC).problem


def test_what_a_disk_stands_on_does_not_have_its_name(machine: Machine) -> None:
    machine.plain("vda", "254:0")
    machine.plain("vdb", "254:16", where="pci0/virtio2")
    node = Node(machine, f"db = 'UUID={FS}'")
    hardware = node.ids.resolve
    below = {VDB: (VDA,)}  # as DRBD, which shows from its beginning what its backing disk has
    node.names = GivenNameResolver(
        parse(f"[disks]\ndb = 'UUID={FS}'", "f").disks.names,
        node.disks,
        lambda dev: Device(dev, dev and hardware(dev).name, (), (), below.get(dev, ()), size_bytes=MIB),
    )
    node.ids = Identities(machine.root, given=node.names, volumes=None, memory=None)
    node.read(vda=ext4(FS), vdb=ext4(FS))
    assert [node.name(dev) for dev in (VDA, VDB)] == ["node-node1:vda", "given-db"]


def test_a_disk_that_was_not_read_yet_is_refused_and_reading_it_is_left_to_others(san: Machine) -> None:
    node = Node(san, f"db = 'UUID={FS}'")
    node.disks.write(SDC, 0, ext4(FS))
    assert "has not been read yet" in node.of(SDC).problem
    assert not node.disks.done
    assert node.names.refresh() and node.name(SDC) == "given-db"
    assert not node.of(SDC).late


def test_a_disk_is_read_once_and_another_one_in_its_place_again(san: Machine) -> None:
    node = Node(san, f"db = 'UUID={FS}'").read(sdc=ext4(FS))
    reads = len(node.disks.done)
    assert not node.look() and len(node.disks.done) == reads
    node.disks.write(SDC, 0, ext4(OTHER))
    san.write(san.dirs["sdc"] / "diskseq", "77\n")
    assert "has not been read yet" in node.of(SDC).problem
    assert node.names.refresh() and node.name(SDC) == C


def test_a_disk_that_hangs_is_refused_and_delays_no_other(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(given_names, "WITHIN_S", 0.2)
    node = Node(san, f"db = 'UUID={FS}'")
    answers = node.disks.hang(Does.READ, DevNum(8, 48))
    try:
        node.read(sdc=ext4(FS))
        assert node.name(SDC) == "given-db"
        assert "sdd cannot be read, so nobody can tell if [disks] has a name for it" in node.of(DevNum(8, 48)).problem
    finally:
        answers.set()


def test_an_answer_that_comes_late_still_names_its_disk(san: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(given_names, "WITHIN_S", 0.2)
    node = Node(san, f"db = 'UUID={FS}'")
    answers = node.disks.hang(Does.READ, SDC)
    node.read(sdc=ext4(FS))
    assert NOT_YET in node.of(SDC).problem and node.of(SDC).late
    answers.set()
    wait_for(lambda: SDC in node.names._arrived)
    node.disks.fail(Does.READ, SDC)  # a second read would be as slow
    assert node.names.refresh() and node.name(SDC) == "given-db"
    assert not node.of(SDC).late


def test_without_names_no_disk_is_read(san: Machine) -> None:
    node = Node(san, "").read(sda=ext4(FS))
    assert node.name(SDA) == A and not node.disks.done and not node.names.refresh()


@pytest.mark.thorough
def test_hundreds_of_disks_are_read_in_a_thread_and_looked_up_at_once(machine: Machine) -> None:
    """Nobody waits meanwhile for the thread: many answers come before it has ended."""
    node = Node(machine, "\n".join(f"d{n} = 'fs-uuid:{uuid.UUID(int=n)}'" for n in range(1, 50)))
    for number in range(400):
        disk = machine.plain(f"vd{number}", f"254:{number}", where=f"pci0/virtio{number}", serial=f"S{number}")
        node.names._requested[DevNum(254, number)] = disk
    node.disks.write(DevNum(254, 7), 0, ext4(uuid.UUID(int=7)))
    worker = threading.Thread(target=node.names.refresh)
    worker.start()
    answers = 0
    while worker.is_alive():
        node.of(DevNum(254, 7))
        answers += 1
    assert node.name(DevNum(254, 7)) == "given-d7" and answers > 5


@given(st.binary(max_size=300), st.integers(0, HEAD_BYTES), st.sampled_from([b"", b"\x55\xaa", b"EFI PART"]))
@settings(deadline=None)
def test_any_bytes_are_read_in_a_bounded_number_of_steps(data: bytes, at: int, magic: bytes) -> None:
    disk = bytearray(HEAD_BYTES + 4096)
    disk[510 : 510 + len(magic)] = magic
    disk[at : at + len(data)] = data
    reads: list[int] = []

    def read(offset: int, length: int) -> bytes:
        reads.append(offset)
        assert 0 <= offset < 1 << 63 and 0 < length <= MIB
        return bytes(disk[offset : offset + length])

    read_content_ids(read)
    assert len(reads) < 250


def test_a_chain_of_logical_partitions_that_leads_back_ends() -> None:
    table = bytearray(512)
    table[446:462], table[510:512] = struct.pack("<B3xB3xII", 0, 5, 1, 9), b"\x55\xaa"
    read = partial(lambda data, at, length: (data * 200)[at % 512 : at % 512 + length], bytes(table))
    assert read_content_ids(read) == frozenset()


def test_what_is_linked_below_by_path_is_read_as_udev_writes_it(tmp_path: Path) -> None:
    (tmp_path / "pci-1").symlink_to("../../cciss/c0d0")
    assert given_names._read_links(tmp_path) == {"cciss!c0d0": ["pci-1"]}
    assert given_names._read_links(tmp_path / "none") == {}


def test_a_disk_that_udev_has_not_processed_is_refused_if_a_path_is_named(machine: Machine) -> None:
    """Its link may come a moment later. Nobody can tell before that it has no name."""
    machine.plain("vda", "254:0")
    database = machine.root / "run/udev/data"
    database.mkdir(parents=True)
    node = Node(machine, "db = 'by-path:pci-1'").read()
    assert "udev has not processed vda yet" in node.of(VDA).problem and node.names.missing == ()
    (database / "b254:0").write_text("I:1\n")
    assert node.look() and not node.of(VDA).problem
    assert [each.name for each in node.names.missing] == ["db"]


def test_a_secondary_of_drbd_is_known_by_what_the_disk_below_holds(machine: Machine) -> None:
    machine.plain("vda", "254:0")
    machine.virtual("drbd7", "147:7")
    machine.stack("drbd7", "vda")
    drbd = DevNum(147, 7)
    node = Node(machine, f"db = 'UUID={FS}'")
    node.disks.fail(Does.READ, drbd, errno.EMEDIUMTYPE)
    node.read(vda=ext4(FS))
    assert node.name(drbd) == "given-db" and node.name(VDA) == "node-node1:vda"


def test_a_network_block_device_is_read_again_when_it_is_connected_to_another_server(machine: Machine) -> None:
    nbd = machine.virtual("nbd0", "43:0", pid="70\n")
    dev = DevNum(43, 0)
    node = Node(machine, f"db = 'UUID={FS}'").read(nbd0=ext4(FS))
    assert node.name(dev) == "given-db"
    machine.write(nbd / "pid", "71\n")
    node.disks.write(dev, 0, ext4(OTHER))
    assert "has not been read yet" in node.of(dev).problem
    assert node.look() and node.name(dev) == "node-node1:nbd0"


@pytest.mark.thorough
def test_a_broken_disk_is_read_less_and_less_often_and_a_passive_path_once(
    san: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel logs each of these reads."""
    now = 1000.0
    monkeypatch.setattr(given_names.time, "monotonic", lambda: now)
    node = Node(san, f"db = 'UUID={FS}'")
    for dev in (SDA, SDC):
        node.disks.fail(Does.READ, dev)
    node.read()
    for _ in range(600 // 3):
        now += 3
        node.look()
    assert node.disks.times(Does.READ, SDA) == 1, "sdb leads to the same LUN"
    assert 10 <= node.disks.times(Does.READ, SDC) < 30
    del node.disks.first[Does.READ, SDC]
    now += 61
    assert node.look() and node.name(SDC) == C
