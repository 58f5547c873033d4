# SPDX-License-Identifier: GPL-2.0-or-later
"""The flag ``needs_recovery`` on images of mke2fs and debugfs, held against the record of a clean release."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_images import make, tool

from enforcer.model import clean_release
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import ResourceId
from enforcer.storage.marks import recovery

MOUNTED = "feature needs_recovery"


def changed(image: Path, *commands: str) -> recovery.Ext4MountState | None:
    for command in commands:
        tool("debugfs", "-w", "-R", command, image)
    return recovery.parse_state(image.read_bytes()[: recovery.HEAD_BYTES])


@pytest.mark.parametrize(
    ("since", "vetoes"),
    [
        (("ssv mnt_count 6", "ssv mtime @1800000100", MOUNTED), True),
        (("ssv mnt_count 6", "ssv mtime @1799999990", MOUNTED), True),
        (("ssv mnt_count 1", "ssv mtime @1800000100", MOUNTED), True),
        (("ssv uuid time", "ssv mnt_count 9", MOUNTED), False),
        (("ssv mnt_count 6", "ssv mtime @1800000100"), False),
        ((MOUNTED,), False),
        (("ssv mnt_count 20", "ssv mtime @1700000000", MOUNTED), False),
    ],
    ids=[
        *("mounted", "mounted with a wrong clock", "checked and mounted", "a snapshot of another", "unmounted again"),
        *("a snapshot of the last mount", "a snapshot from before an fsck"),
    ],
)
def test_only_a_mount_after_the_release_is_a_mark(tmp_path: Path, since: tuple[str, ...], vetoes: bool) -> None:
    image = make(tmp_path / "image", 8 << 20, "mke2fs", "-qF", "-t", "ext4", "-O", "metadata_csum_seed", "{}")
    before = changed(image, "ssv mnt_count 5", "ssv mtime @1800000000")
    assert before is not None and (before.mounts, before.mounted_s, before.needs_recovery) == (5, 1800000000, False)
    record = CleanRelease(ResourceId("wwn-a"), "node-1", "then", str(before))
    assert bool(recovery.find_marks(changed(image, *since), record, "/dev/sdb")) is vetoes


@pytest.mark.parametrize("options", ["^has_journal", "mmp"])
def test_without_a_journal_or_with_mmp_nothing_is_recorded(tmp_path: Path, options: str) -> None:
    assert changed(make(tmp_path / "image", 8 << 20, "mke2fs", "-qF", "-t", "ext4", "-O", options, "{}")) is None


@given(st.binary(min_size=1024, max_size=1024), st.text(max_size=30), st.integers(0, 2048))
def test_any_superblock_and_any_record_give_an_answer(data: bytes, text: str, length: int) -> None:
    state = recovery.parse_state((bytes(1024) + data[:0x38] + b"\x53\xef" + data[0x3A:])[:length])
    for said in (text, f"ext4 {text} 1 {text}", str(state)):
        record = CleanRelease(ResourceId("wwn-a", ("p1",)), "node-1", "then", said, ((2048, 8),))
        assert clean_release.read(record.as_json()) == record
        assert len(recovery.find_marks(state, record, "/dev/sdb")) <= (said != str(state))
