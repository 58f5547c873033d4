# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of journals agree with the filesystems' own tools."""

from __future__ import annotations

import os
import re

import pytest
from lab_images import sparse, tool

from enforcer.storage.filesystems import journals


def made(tmp_path, fstype, *options):
    image = sparse(tmp_path / "image", 320)
    tool(f"mkfs.{fstype}", "-q", *options, image)
    return image


def is_dirty(fstype, image):
    with image.open("rb") as file:
        return journals.is_dirty(fstype, lambda offset, length: os.pread(file.fileno(), length, offset))


def overwrite(image, offset, data):
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


@pytest.mark.parametrize("fstype", ["ext3", "ext4"])
def test_an_ext_journal_is_dirty_from_its_first_transaction_until_its_replay(tmp_path, fstype):
    image = made(tmp_path, fstype)
    assert not is_dirty(fstype, image)
    tool("debugfs", "-w", "-f", "-", image, input=b"journal_open\njournal_write -b 9000 /dev/zero\njournal_close\n")
    assert is_dirty(fstype, image) and not is_dirty("xfs", image) and not is_dirty("btrfs", image)
    tool("e2fsck", "-p", "-E", "journal_only", image)
    assert not is_dirty(fstype, image)


@pytest.mark.thorough
@pytest.mark.parametrize("options", [("-d", "agcount=3"), ("-l", "su=256k")], ids=" ".join)
def test_an_xfs_log_is_dirty_unless_it_ends_with_an_unmount_record(tmp_path, options):
    image = made(tmp_path, "xfs", *options)
    told = tool("xfs_logprint", "-t", image).decode()
    assert "<CLEAN>" in told and not is_dirty("xfs", image)
    headers = 8 if "su=256k" in options else 1
    overwrite(image, (int(re.search(r"daddr: (\d+)", told)[1]) + headers) * 512 + 9, b"\0")
    assert b"<DIRTY>" in tool("sh", "-c", 'xfs_logprint -t "$0"; true', image) and is_dirty("xfs", image)


def test_a_btrfs_is_dirty_while_it_has_a_log_root(tmp_path):
    image = made(tmp_path, "btrfs")
    assert not is_dirty("btrfs", image)
    overwrite(image, (1 << 16) + 0x60, (1 << 25).to_bytes(8, "little"))
    assert re.search(rf"log_root\s+{1 << 25}\n", tool("btrfs", "inspect-internal", "dump-super", image).decode())
    assert is_dirty("btrfs", image)
