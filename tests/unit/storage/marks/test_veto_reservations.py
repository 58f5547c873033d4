# SPDX-License-Identifier: GPL-2.0-or-later
"""SCSI-3 reservations as a mark: who may write under them, and any answer of a target."""

from __future__ import annotations

import contextlib
import errno
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st
from veto_disks import Image
from veto_marks import HERE, anything, bounded, only, owners, seen

from enforcer.storage.commands.answers import sense_codes
from enforcer.storage.commands.transient_errors import StorageNotReady
from enforcer.storage.marks import reservation
from enforcer.storage.marks.marks import DamagedMark
from enforcer.storage.marks.reader import HEAD_BYTES
from enforcer.storage.marks.reservation import PersistentReserveIn
from enforcer.storage.reservations.keys import new_key


def iscsi(name: str) -> bytes:
    text = name.encode() + b"\0"
    text += bytes(-len(text) % 4)
    return struct.pack(">BBH", 0x45, 0, len(text)) + text


def target(type_: int, *registered: tuple[int, bool, bytes]) -> Image:
    disk = Image(bytes(HEAD_BYTES))
    key = next((k for k, holds, _ in registered if holds), 0)
    disk.answers[PersistentReserveIn.READ_RESERVATION] = struct.pack(">IIQIBBH", 2, 16, key, 0, 0, type_, 0)
    body = b"".join(
        struct.pack(">Q4xBB4xHI", k, holds, type_ if holds else 0, 1, len(name)) + name for k, holds, name in registered
    )
    disk.answers[PersistentReserveIn.READ_FULL_STATUS] = struct.pack(">II", 2, len(body)) + body
    return disk


OURS, THEIRS = iscsi("iqn.2026-11.mg:Node1,i,0x00023d000001"), iscsi("iqn.2026-11.mg:node2,i,0x00023d000002")
FC = b"\0" * 8 + bytes.fromhex("5001438012345678") + b"\0" * 8


def test_a_device_that_knows_no_reservations_has_none() -> None:
    assert seen(Image(bytes(HEAD_BYTES))) == ()
    disk = Image(bytes(HEAD_BYTES))
    disk.answers[PersistentReserveIn.READ_RESERVATION] = struct.pack(">II", 7, 0)
    assert seen(disk) == ()


@pytest.mark.parametrize(
    ("disk", "may"),
    [
        (target(5, (0xA1, True, THEIRS)), False),
        (target(5, (0xA1, True, THEIRS), (0xB2, False, OURS)), True),  # registrants only, and we are one
        (target(7, (0xA1, True, THEIRS), (0xB2, True, FC)), True),
        (target(1, (0xA1, True, THEIRS), (0xB2, False, OURS)), False),  # the holder alone may write
        (target(3, (0xB2, True, OURS)), True),
        (target(1, (0xB2, True, FC)), True),
        (target(9, (0xA1, True, THEIRS), (0xB2, False, OURS)), False),
    ],
)
def test_a_reservation_objects_if_it_keeps_us_out(disk: Image, may: bool) -> None:
    assert owners(disk) == ([] if may else [("scsi-pr", "iqn.2026-11.mg:node2")])
    assert all(not mark.excusable for mark in seen(disk))


def test_all_keys_that_are_registered_are_read() -> None:
    """READ KEYS, SPC-4 6.15.2."""
    answer = struct.pack(">IIQQ", 7, 16, 0x4D45_0000_0400_0001, 0xA1)
    assert reservation.parse_keys(answer) == (0x4D45_0000_0400_0001, 0xA1)
    assert reservation.parse_keys(struct.pack(">II", 7, 0)) == ()
    with pytest.raises(DamagedMark):
        reservation.parse_keys(answer[:-1])


def test_a_target_that_does_not_say_who_is_registered_is_identified_by_its_key() -> None:
    disk = target(1, (new_key("node-2"), True, OURS))
    disk.answers[PersistentReserveIn.READ_FULL_STATUS] = None
    assert "(Write Exclusive): held by key 0x4d45" in only(disk).description
    disk = target(1, (new_key("node-1"), True, OURS))
    disk.answers[PersistentReserveIn.READ_FULL_STATUS] = None
    assert seen(disk) == ()


@pytest.mark.parametrize("type_", [1, 5, 7])
@pytest.mark.parametrize(
    "name",
    [None, b"\6\0\0\0" + bytes(range(1, 21)), b"iqn.2026-11.mg:node1,i,0x00023d000001"],
    ids=["no full status", "a transport that this node lacks", "istgt"],
)
def test_another_programs_reservation_is_no_mark_if_the_names_cannot_be_compared(type_: int, name: bytes) -> None:
    disk = target(type_, (0xA1, True, name or b""))
    if name is None:
        disk.answers[PersistentReserveIn.READ_FULL_STATUS] = None
    assert seen(disk) == ()
    assert reservation.read_marks(disk.reserve_in, lambda: HERE.initiators, refused=lambda: True)


@pytest.mark.parametrize("failing", list(PersistentReserveIn))
@pytest.mark.parametrize("answer", [OSError(errno.EIO, "aborted"), b"", b"\0\0\0\0\0\1\0\0"])
def test_a_failed_query_is_no_mark_if_the_sectors_can_be_read(failing, answer, monkeypatch) -> None:
    disk = target(5, (0xA1, True, THEIRS), (0xB2, False, OURS))
    disk.answers[failing] = answer

    def reserve_in(action):
        if isinstance(said := disk.answers.get(action), OSError):
            raise said
        return said

    monkeypatch.setattr(disk, "reserve_in", reserve_in)
    assert seen(disk) == ()
    disk.broken = True
    with pytest.raises(OSError, match="Input/output"):
        seen(disk)


def test_a_query_that_meets_a_transition_is_repeated_after_the_read(monkeypatch) -> None:
    disk, answers = target(5, (0xA1, True, THEIRS)), [StorageNotReady(errno.EAGAIN, "in transition")]

    def reserve_in(action):
        if answers:
            raise answers.pop()
        return disk.answers[action]

    monkeypatch.setattr(disk, "reserve_in", reserve_in)
    assert owners(disk) == [("scsi-pr", "iqn.2026-11.mg:node2")]


@pytest.mark.parametrize(
    ("sense", "key"), [(b"\x70\0\x05", 5), (b"\xf0\0\x26", 6), (b"\x72\x06\x29", 6), (b"\x73\x05\0", 5), (b"", 0)]
)
def test_sense_keys_in_both_formats(sense: bytes, key: int) -> None:
    assert sense_codes(sense)[0] == key


@anything
@given(st.binary(max_size=300), st.binary(max_size=300))
def test_any_answer_of_a_target(one: bytes, two: bytes) -> None:
    disk = Image(bytes(HEAD_BYTES))
    disk.answers = {PersistentReserveIn.READ_RESERVATION: one, PersistentReserveIn.READ_FULL_STATUS: two}
    bounded(disk)
    with contextlib.suppress(DamagedMark):
        reservation.parse_registrants(two)
