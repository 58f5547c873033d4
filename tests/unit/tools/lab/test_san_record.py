# SPDX-License-Identifier: GPL-2.0-or-later
"""The reader of the array's probes. tests/vm/san/test_array.py holds it against the real array."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tools.lab.san.record import Record, RecordError

WHO = 'host="iqn.2026-11.lab:node2" volume="/dev/mapper/lun"'


def line(probe, fields, task=55):
    return f"    kworker/0:1H-{task}      [000] .....    12.500000: {probe}: (f+0x0/0x40 [nvmet]) {fields}\n"


def read(text):
    record = Record()
    record.feed(text, 100.0)
    return record.writes


@given(st.integers(0, 2**32 - 1), st.integers(1, 2**16 - 1))
def test_each_kind_of_command_gives_the_same_place(lba, sectors):
    same_10 = bytes([0x41, 0]) + lba.to_bytes(4) + b"\0" + sectors.to_bytes(2) + bytes(7)
    same_16 = bytes([0x93, 0]) + lba.to_bytes(8) + sectors.to_bytes(4) + bytes(2)
    text = line("scsi_write", f"{WHO} lba={lba} nents=1 bytes={sectors * 512} way=1")
    for cdb in (same_10, same_16):
        text += line("scsi_zero", f"{WHO} lba={lba} cdb={{{','.join(map(str, cdb))}}}")
    text += line("scsi_trim", f"{WHO} lba={lba} sectors={sectors}")
    text += line("nvme_write", f"{WHO} lba={lba} last={sectors - 1} opcode=1")
    text += line("nvme_zero", f"{WHO} lba={lba} last={sectors - 1}")
    text += line("nvme_dsm", WHO) + line("range_trim", f"lba={lba} sectors={sectors}")
    found = read(text)
    assert [each.kind for each in found] == ["write", "zero", "zero", "trim", "write", "zero", "trim"]
    assert {(w.node, w.volume, w.offset, w.count, w.at_s) for w in found} == {
        ("node2", "lun", lba * 512, sectors * 512, 112.5)
    }


def test_a_range_belongs_to_the_command_of_its_own_task_and_counts_once():
    text = line("nvme_dsm", WHO.replace("node2", "node1"), 7) + line("nvme_dsm", WHO)
    text += line("range_trim", "lba=1 sectors=1", 7) + line("range_trim", "lba=2 sectors=1")
    text += line("scsi_trim", f"{WHO} lba=3 sectors=1") + line("range_trim", "lba=3 sectors=1")
    assert [(each.node, each.offset // 512) for each in read(text)] == [("node1", 1), ("node2", 2), ("node2", 3)]


@pytest.mark.parametrize(
    "text",
    ["CPU:0 [LOST 12 EVENTS]\n", *(line("scsi_trim", f"host={host} lba=0 sectors=1") for host in ("(fault)", '""'))],
)
def test_a_gap_is_an_error_and_stays_one(text):
    record = Record()
    for each in (text, ""):
        with pytest.raises(RecordError, match="has a gap"):
            record.feed(each, 0.0)
