# SPDX-License-Identifier: GPL-2.0-or-later
"""The file and the entries of compared disks, as other versions write and read them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from released_versions import V0_6, unpacked

from enforcer.daemon.contents.record_file import ComparisonFile
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_content import ENTRY, DiskContent, contents_in
from enforcer.model.disks.disk_facts import DiskFacts, PublishedFacts

SAMPLE = Path(__file__).with_name("contents.json")
NAME = "content-5e0c41d2a9b37f60"
FULL = DiskContent("c41d", "9b1f", "3fa8", "70e2", NAME, "0d7e", "aa", ("bb", "cc"), ("dd",), True, True, True)
FULL = FULL._replace(of_boot=True, copies=("ee",))
_COMPARE = """
import sys
from enforcer.model import disk_facts
assert not hasattr(disk_facts, "HOME")
assert disk_facts.read(sys.argv[1].split()) == disk_facts.read(sys.argv[2].split())
"""


def test_the_sample_is_read_and_written_again_as_it_is(tmp_path):
    shared, private = ComparisonFile(SAMPLE).read()
    assert (shared.name, shared.sharers, shared.claimed, private.claimed) == (NAME, ("node-2",), False, True)
    ComparisonFile(tmp_path / "again").write([shared, private])
    assert (tmp_path / "again").read_text() == SAMPLE.read_text()


@pytest.mark.parametrize("text", ["", "[]", '{"disks": [{}]}', '{"disks": [7]}'])
def test_a_damaged_file_makes_no_disk_private(tmp_path, text):
    (tmp_path / "file").write_text(text)
    assert ComparisonFile(tmp_path / "file").read() == [] and ComparisonFile(tmp_path / "none").read() is None


def test_an_entry_is_read_also_with_the_fields_of_a_later_version_and_a_damaged_one_is_not():
    assert contents_in([FULL.entry(), FULL.entry() + ":later", "wwn-a"]) == [FULL, FULL]
    assert contents_in([ENTRY, FULL._replace(name="wwn-a").entry(), FULL._replace(name=f"{NAME}/p1").entry()]) == []


def test_the_entries_take_their_space_from_the_descriptions():
    disks = {f"wwn-{number:032}": DiskFacts(1 << 40) for number in range(400)}
    contents = frozenset(FULL._replace(disk=str(number)).entry() for number in range(64))
    told = PublishedFacts(frozenset(), disks=disks, contents=contents).entries()
    assert contents <= told and sum(map(len, told)) <= disk_facts.MAX_BYTES + 100


def test_0_6_takes_an_entry_neither_for_a_disk_nor_for_its_size(tmp_path):
    contents = frozenset({FULL.entry(), DiskContent("1234567890123456", "1", "2").entry()})
    records = (
        " ".join(PublishedFacts(frozenset({"wwn-a"}), contents=each).entries()) for each in (contents, frozenset())
    )
    subprocess.run([sys.executable, "-S", "-c", _COMPARE, *records], cwd=unpacked(V0_6, tmp_path), check=True)
