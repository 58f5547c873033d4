# SPDX-License-Identifier: GPL-2.0-or-later
"""Marks of use on images that the real tools have made, whole and damaged."""

from __future__ import annotations

import struct
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from lab_images import Ext4, make
from veto_disks import Image
from veto_marks import MIB, anything, bounded, only, owners, seen

from enforcer.storage.marks import mmp, ocfs2
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.marks.reader import HEAD_BYTES, read_all_marks


@pytest.fixture(scope="session")
def ext4_bytes(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    path = tmp_path_factory.mktemp("ext4") / "image"
    return make(path, 2 * MIB, "mke2fs", "-q", "-F", "-t", "ext4", "-O", "mmp,metadata_csum", "{}").read_bytes()


@pytest.fixture
def ext4(ext4_bytes: bytes) -> Ext4:
    return Ext4(ext4_bytes)


def test_a_clean_ext4_has_no_mark(ext4: Ext4) -> None:
    assert seen(ext4) == ()
    assert struct.unpack("<II", ext4.peek(ext4.block_at, 8)) == (mmp.MAGIC, mmp.CLEAN)


def test_a_mounted_ext4_names_node_and_device(ext4: Ext4) -> None:
    mark = only(ext4.mounted("node-2", time_s=1_795_000_000))
    assert (mark.layer, mark.owner, mark.written_s) == ("ext4-mmp", "node-2", 1_795_000_000)
    assert mark.description == "its MMP block: mounted on node-2 as sda1" and mark.remedy == "end its use on node-2"
    assert ext4.reads == 2


def test_e2fsck_is_a_use_like_a_mount(ext4: Ext4) -> None:
    mark = only(ext4.mounted("node-2", seq=mmp.FSCK))
    assert mark.owner == "node-2" and "checked by fsck" in mark.description


def test_each_write_of_the_block_is_a_pulse(ext4: Ext4) -> None:
    pulses = {seen(ext4.mounted("node-2", seq=s, time_s=t))[0].pulse for s, t in ((1, 5), (2, 5), (2, 6))}
    assert len(pulses) == 3


def test_the_real_tool_agrees_about_the_block(ext4: Ext4, tmp_path: Path) -> None:
    path = tmp_path / "image"
    path.write_bytes(ext4.mounted("node-2", seq=77).peek(0, 2 * MIB))
    shown = subprocess.run(["e2mmpstatus", "-i", path], capture_output=True, text=True).stdout
    assert "node-2" in shown and "sda1" in shown and "0x00004d" in shown


@pytest.mark.parametrize(
    "harm",
    [
        lambda disk: disk.poke(disk.block_at, b"XXXX"),
        lambda disk: disk.poke(disk.block_at + 20, b"?"),  # the checksum is over this
        lambda disk: disk.poke(1024 + 0x168, struct.pack("<Q", 1 << 40)),
        lambda disk: disk.poke(1024 + 0x168, bytes(8)),
        lambda disk: disk.poke(1024 + 0x18, b"\xff"),
        lambda disk: setattr(disk, "size", disk.block_at + 100),
    ],
)
def test_a_damaged_mmp_block_is_nobodys(ext4: Ext4, harm: Callable[[Ext4], object]) -> None:
    harm(ext4.mounted("node-2"))
    assert owners(ext4) == [("ext4-mmp", None)]


def test_an_ext4_without_the_feature_is_not_asked(tmp_path: Path) -> None:
    disk = Image.of(make(tmp_path / "image", 4 * MIB, "mke2fs", "-q", "-F", "-t", "ext4", "{}"))
    assert seen(disk) == () and disk.reads == 1


@pytest.fixture(scope="session", params=[(4096, 4096), (1024, 32768)], ids=["4k", "1k"])
def ocfs2_path(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Path:
    block, cluster = request.param
    command = (
        f"mkfs.ocfs2 -q -x -b {block} -C {cluster} -N 4 -J size=4M -L lun9 --cluster-stack=o2cb --cluster-name=mg -F"
    )
    return make(tmp_path_factory.mktemp("ocfs2") / "image", 96 * MIB, *command.split(), "{}")


def place(path: Path, name: str) -> int:
    """Where the tools have a system file, in bytes."""
    environment = {"PAGER": "cat", "PATH": "/usr/sbin:/sbin:/usr/bin:/bin"}
    run = ["debugfs.ocfs2", "-R", f"stat //{name}", str(path)]
    shown = subprocess.run(run, env=environment, capture_output=True, text=True).stdout
    line = shown.splitlines()[next(i for i, each in enumerate(shown.splitlines()) if "Block#" in each) + 1]
    with path.open("rb") as file:
        block = next(b for b in (512, 1024, 2048, 4096) if file.seek(2 * b) and file.read(6) == b"OCFSV2")
    return int(line.split()[3]) * block


def joined(path: Path, slot: int, number: int, *, beat_s: int = 1_795_000_000, sector: int = 512) -> Image:
    disk = Image.of(path)
    disk.poke(place(path, "slot_map") + slot * 8, struct.pack("<B3xI", 1, number))
    return disk.poke(place(path, "heartbeat") + number * sector, struct.pack("<QB3xIQI", beat_s, number, 1, 2, 62000))


def test_an_ocfs2_that_nobody_has_mounted_has_no_mark(ocfs2_path: Path) -> None:
    disk = Image.of(ocfs2_path)
    assert seen(disk) == () and disk.reads < 8


@pytest.mark.parametrize("sector", ocfs2.SECTORS)
def test_a_slot_names_its_node_and_moves_with_its_heartbeat(ocfs2_path: Path, sector: int) -> None:
    mark = only(joined(ocfs2_path, 3, 2, sector=sector))
    assert (mark.layer, mark.owner, mark.written_s) == ("ocfs2-slot", "node-2", 1_795_000_000)
    assert mark.description == "its slot map: mounted on node-2 in slot 3"
    later = only(joined(ocfs2_path, 3, 2, beat_s=1_795_000_002, sector=sector))
    assert later.key == mark.key and later.pulse != mark.pulse


def test_a_node_that_no_configuration_names_has_its_number(ocfs2_path: Path) -> None:
    assert owners(joined(ocfs2_path, 0, 7)) == [("ocfs2-slot", "o2cb node 7")]


def test_an_ocfs2_for_one_node_only_has_no_slots(tmp_path: Path) -> None:
    path = make(
        tmp_path / "image",
        64 * MIB,
        *["mkfs.ocfs2", "-q", "-x", "-M", "local", "-b", "4096", "-C", "4096", "-J", "size=4M", "-F", "{}"],
    )
    assert seen(Image.of(path)) == ()


@pytest.fixture
def space(tmp_path: Path) -> Image:
    path = make(tmp_path / "leases", 2 * MIB, "sanlock", "direct", "init", "-s", "mg:0:{}:0")
    return Image.of(path)


def host(disk: Image, number: int, name: str, stamp: int) -> Image:
    at = (number - 1) * 512
    disk.poke(at + 32, struct.pack("<QQQ48s48sQ", number, 1, 0, b"mg", name.encode(), stamp))
    return disk


def test_a_lock_space_without_hosts_has_no_mark(space: Image) -> None:
    assert seen(space) == () and space.bytes_read <= HEAD_BYTES + MIB


def test_each_host_in_the_lock_space_is_a_mark(space: Image) -> None:
    host(space, 3, "hostA", 14561)
    host(space, 1999, "11111111-2222-3333-4444-555555555555.node-2", 77)
    host(space, 5, "gone", 0)  # it has left
    assert owners(space) == [("sanlock", "hostA"), ("sanlock", "node-2")]
    first = seen(space)[0]
    assert first.description == "sanlock's lock space mg: joined by hostA (host id 3)"
    assert seen(host(space, 3, "hostA", 14563))[0].pulse != first.pulse


def test_sanlock_reads_what_the_test_wrote(space: Image, tmp_path: Path) -> None:
    path = tmp_path / "again"
    path.write_bytes(host(space, 3, "hostA", 14561).peek(0, 2 * MIB))
    run = ["sanlock", "direct", "read_leader", "-s", f"mg:3:{path}:0"]
    shown = subprocess.run(run, capture_output=True, text=True).stdout
    assert "owner_id 3" in shown and "resource_name hostA" in shown and "timestamp 14561" in shown


def test_a_lease_that_is_held_is_a_mark(tmp_path: Path) -> None:
    disk = Image.of(make(tmp_path / "lease", 2 * MIB, "sanlock", "direct", "init", "-r", "mg:lun7:{}:0"))
    assert seen(disk) == ()
    disk.poke(32, struct.pack("<QQQ48s48sQ", 3, 1, 9, b"mg", b"lun7", 55))
    assert [(m.owner, m.description) for m in seen(disk)] == [
        ("sanlock host 3", "sanlock's lease mg/lun7: held by host id 3")
    ]


spoils = st.lists(st.tuples(st.integers(0, 2047), st.binary(min_size=1, max_size=8)), max_size=6)


@anything
@given(spoils, st.integers(0, 2 * MIB))
def test_a_spoilt_ext4(ext4_bytes: bytes, spoilt: list[tuple[int, bytes]], size: int) -> None:
    disk = Ext4(ext4_bytes, size).mounted("node-2")
    for at, data in spoilt:
        disk.poke(at if at < 1024 else disk.block_at + at - 1024, data)
        disk.poke(1024 + at % 1024, data)
    bounded(disk)


@pytest.fixture(scope="session")
def ocfs2_joined(ocfs2_path: Path) -> tuple[Image, tuple[int, ...]]:
    disk = joined(ocfs2_path, 1, 2)
    places: list[int] = []

    class Spy(Image):
        def read(self, offset: int, length: int) -> bytes:
            places.append(offset)
            return super().read(offset, length)

    assert owners(Spy(disk.base, pokes=disk.pokes)) == [("ocfs2-slot", "node-2")]
    return disk, (*places[1:], 2048, 8192)


@settings(anything, max_examples=60)
@given(st.data())
def test_a_spoilt_ocfs2(ocfs2_joined: tuple[Image, tuple[int, ...]], data: st.DataObject) -> None:
    image, places = ocfs2_joined
    disk = Image(image.base, pokes=list(image.pokes))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.sampled_from(places)) + data.draw(st.integers(0, 0x180))
        disk.poke(at, data.draw(st.binary(min_size=1, max_size=8)))
    bounded(disk)


def test_names_of_this_node_are_not_looked_up_for_nothing(ext4: Ext4, ocfs2_path: Path) -> None:
    """Only the mark of a volume group always needs one: its remedy depends on this node's own system ID."""

    def never() -> LocalNames:
        raise AssertionError

    for disk in (ext4.mounted("node-2"), Image.of(ocfs2_path)):
        read_all_marks(disk, never)


def test_a_disk_that_cannot_be_read_is_not_a_disk_without_marks(ext4: Ext4) -> None:
    ext4.broken = True
    with pytest.raises(OSError):
        seen(ext4)
