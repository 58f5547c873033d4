# SPDX-License-Identifier: GPL-2.0-or-later
"""The file of the claims as 0.7.0 writes it, and the record of a node with claims as 0.6.0 reads it."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
from released_versions import V0_6, unpacked

from enforcer.daemon.claims.claim_file import ClaimFile, ClaimFileOwner, StoredClaims
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.disk_facts import PublishedFacts

SAMPLE = (
    '{"schema": 1, "node": "node-1", "hardware": "4c4c45", "boot_id": "one", "lasting": ["wwn-a"],'
    ' "of_boot": ["wwn-b"], "contents": {"wwn-a": ["/dev/sdb", "3f0c8a52"]}, "listed": {"wwn-c": ["node-2"]},'
    ' "upgraded": ["wwn-a"], "once_shared": ["wwn-d"]}\n'
)
STORED = StoredClaims(
    {"wwn-a"}, {"wwn-b"}, {"wwn-a": {"/dev/sdb", "3f0c8a52"}}, {"wwn-c": {"node-2"}}, {"wwn-a"}, {"wwn-d"}
)
ME = ClaimFileOwner("node-1", "4c4c45", "one")
_COMPARE = """
import sys
from enforcer.model import disk_facts
assert not hasattr(disk_facts, "claims_in")
assert disk_facts.read(sys.argv[1].split()) == disk_facts.read(sys.argv[2].split())
"""


def read(file, text, **other):
    file.write_text(text)
    return asyncio.run(ClaimFile(file, ME._replace(**other)).read())


def test_the_sample_is_read_and_written_again_as_it_is(tmp_path):
    assert read(tmp_path / "old", SAMPLE) == STORED
    asyncio.run(ClaimFile(tmp_path / "new", ME).write_soon(STORED))
    assert (tmp_path / "new").read_text() == SAMPLE


def test_a_file_without_the_luns_that_were_shared_keeps_its_claims(tmp_path):
    text = SAMPLE.replace(', "once_shared": ["wwn-d"]', "")
    assert read(tmp_path / "file", text) == STORED._replace(once_shared=frozenset())


@pytest.mark.parametrize("other", [{}, {"node": "renamed"}, {"hardware": "restored"}])
def test_the_next_boot_has_only_the_lasting_claims(tmp_path, other):
    assert read(tmp_path / "file", SAMPLE, boot_id="two", **other).private == {"wwn-a"}


@pytest.mark.parametrize("text", ["", "[]", SAMPLE[:60], SAMPLE.replace('["wwn-a"]', "7")])
def test_a_damaged_file_makes_no_disk_private(tmp_path, text):
    assert read(tmp_path / "file", text) == StoredClaims()


def test_0_6_takes_claims_neither_for_a_disk_nor_for_its_size(tmp_path):
    luns = frozenset({"wwn-a", "wwn-b"})
    records = (" ".join(PublishedFacts(luns, claims=each).entries()) for each in ({"wwn-a": ClaimKind.LASTING}, None))
    subprocess.run([sys.executable, "-S", "-c", _COMPARE, *records], cwd=unpacked(V0_6, tmp_path), check=True)
