# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume group's system ID is a mark; of any bytes a reader makes a bounded answer, or says that they are damaged."""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_marks import PV
from veto_disks import Image
from veto_marks import HERE, MIB, anything, bounded, only, owners, seen

from enforcer.storage.disk_access import OpenDisk
from enforcer.storage.lvm.label import crc
from enforcer.storage.marks import lvm, medium, mmp, ocfs2, reservation, sanlock
from enforcer.storage.marks.marks import DamagedMark
from enforcer.storage.marks.reader import read_all_marks
from enforcer.storage.marks.reservation import PersistentReserveIn

# -- LVM -------------------------------------------------------------------------------------------------------------


MDA_AT = PV.find(b" LVM2 x[5A%r0N*>") - 4
(MDA_SIZE,) = struct.unpack_from("<Q", PV, MDA_AT + 32)


def signed(disk: Image) -> Image:
    disk.poke(512 + 16, struct.pack("<I", crc(disk.peek(512 + 20, 492))))
    return disk.poke(MDA_AT, struct.pack("<I", crc(disk.peek(MDA_AT + 4, 508))))


def rewritten(text: bytes, *, at: int = 4096) -> Image:
    """The disk of ``PV`` with another text in its metadata area, at ``at`` in its ring."""
    disk = Image(PV + bytes(MIB))
    before_end = min(len(text), MDA_SIZE - at)
    disk.poke(MDA_AT + at, text[:before_end]).poke(MDA_AT + 512, text[before_end:])
    return signed(disk.poke(MDA_AT + 40, struct.pack("<QQII", at, len(text), 0, 0)))


def test_a_volume_group_with_a_system_id_belongs_to_it() -> None:
    mark = only(Image(PV))
    assert (mark.layer, mark.owner, mark.description) == (
        "lvm-system-id",
        "ha1",
        "the system ID of its volume group mgvg: ha1",
    )
    assert mark.pulse == b"" and mark.written_s is None


@pytest.mark.parametrize(
    "text", [b'vg {\nid = "x"\nseqno = 1\nlock_type = "sanlock"\n}\n', b'vg {\nseqno = 1\nsystem_id = ""\n}\n']
)
def test_a_group_for_everybody_has_no_mark(text: bytes) -> None:
    assert seen(rewritten(text)) == ()


def test_only_the_groups_own_system_id_counts() -> None:
    assert (
        seen(rewritten(b'vg {\nseqno = 1\nlogical_volumes {\nlv {\nsystem_id = "ha9"\n}\n}\n}\nsystem_id = "ha8"\n'))
        == ()
    )


def test_the_text_goes_round_the_ring() -> None:
    disk = rewritten(b'vg {\nseqno = 4\nsystem_id = "ha2"\n}\n', at=MDA_SIZE - 12)
    assert owners(disk) == [("lvm-system-id", "ha2")]


def test_a_label_that_was_left_over_is_no_label() -> None:
    assert seen(Image(PV).poke(512 + 40, b"\xff")) == ()


def test_metadata_that_cannot_be_made_out_is_nobodys() -> None:
    assert owners(Image(PV).poke(4096 + 10, b"\xff")) == [("lvm-system-id", None)]
    assert owners(rewritten(b"no group")) == [("lvm-system-id", None)]


# -- whatever the bytes are ------------------------------------------------------------------------------------------


@anything
@given(st.binary(max_size=5000), st.integers(0, 8192))
def test_any_bytes_anywhere(data: bytes, at: int) -> None:
    bounded(Image(bytes(32768)).poke(at, data))


spoils = st.lists(st.tuples(st.integers(0, 2047), st.binary(min_size=1, max_size=8)), max_size=6)


@anything
@given(spoils, st.booleans())
def test_a_spoilt_volume_group(spoilt: list[tuple[int, bytes]], properly: bool) -> None:
    disk = Image(PV)
    for at, data in spoilt:
        disk.poke(512 + at if at < 512 else MDA_AT + at % 512, data)
    bounded(signed(disk) if properly else disk)


@anything
@given(st.binary(max_size=600))
def test_any_text_of_a_volume_group(text: bytes) -> None:
    with contextlib.suppress(DamagedMark):
        lvm.parse_values(b"vg {\n" + text)
    bounded(rewritten(b"vg {\n" + text))


def test_a_file_is_a_disk_without_reservations(tmp_path: Path) -> None:
    path = tmp_path / "disk"
    path.write_bytes(PV)
    with path.open("rb") as file:
        disk = medium.DiskMedium(OpenDisk(file.fileno()), passed_through=lambda: False)
        assert disk.read(512, 8) == b"LABELONE" and disk.read(8000, 4096) == PV[8000:]
        assert disk.reserve_in(PersistentReserveIn.READ_RESERVATION) is None
        assert [mark.owner for mark in read_all_marks(disk, lambda: HERE)] == ["ha1"]


def test_every_layer_has_its_own_name() -> None:
    layers = [mmp.LAYER, ocfs2.LAYER, sanlock.LAYER, lvm.LAYER, reservation.LAYER]
    assert layers == ["ext4-mmp", "ocfs2-slot", "sanlock", "lvm-system-id", "scsi-pr"]
