# SPDX-License-Identifier: GPL-2.0-or-later
"""The fingerprints of what real tools write: copies keep their UUIDs, and a use changes the digest."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from lab_images import sparse, tool

from enforcer.storage.identity.fingerprints import Fingerprint, read_fingerprint
from tools.rig import labels

MAKE = {"ext4": ("mkfs.ext4", "-q"), "xfs": ("mkfs.xfs", "-q"), "btrfs": ("mkfs.btrfs", "-q")}
LUKS = ("cryptsetup", "luksFormat", "-q", "--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000", "--key-file=-")


def fingerprint(image: Path) -> Fingerprint:
    with image.open("rb") as file:
        return read_fingerprint(lambda offset, length: os.pread(file.fileno(), length, offset), image.stat().st_size)


def made(image: Path, *command: str, input: bytes | None = None) -> Path:
    tool(*command, sparse(image, 320), input=input)
    return image


def poke(image: Path, offset: int, data: bytes) -> None:
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def use(kind: str, image: Path) -> None:
    """Change what the kernel changes. For XFS that is only the block at the head of the log."""
    if kind == "xfs":
        asked = tool("xfs_db", "-r", "-c", "sb 0", "-c", "print logstart", image).split()[-1].decode()
        start = int(tool("xfs_db", "-r", "-c", f"convert fsb {asked} daddr", image).split()[0], 16)
        head = int(tool("xfs_logprint", "-t", image).split(b"head:")[1].split()[0])
        poke(image, (start + head) * 512, b"\xfe\xed\xba\xbe\0\0\0\0\0\0\0\2")
    elif kind == "ext4":
        tool("tune2fs", "-C", "1", image)
    else:
        tool("btrfs", "filesystem", "label", image, "")


def inside(way: str, filesystem: Path) -> Path:
    """Put a filesystem at the second mebibyte of a disk."""
    if way == "whole":
        return filesystem
    disk = sparse(filesystem.with_name("disk"), 322)
    if way == "volume":
        poke(disk, 0, labels.lvm_head({0: 0}, each=(320 << 11) // labels.EXTENT))
    else:
        tool("sfdisk", "-q", disk, input=f"label: {way}\nstart=2048, size=320MiB\n".encode())
    tool("dd", f"if={filesystem}", f"of={disk}", "bs=1M", "seek=1", "conv=sparse,notrunc")
    return disk


@pytest.mark.parametrize("way", ["whole", "gpt", "dos", "volume"])
@pytest.mark.parametrize("kind", MAKE)
def test_a_use_changes_the_digest_but_not_the_uuids(tmp_path: Path, kind: str, way: str) -> None:
    image = made(tmp_path / "filesystem", *MAKE[kind])
    disk = inside(way, image)
    before = fingerprint(disk)
    assert before.uuids and not before.left_out and fingerprint(disk) == before
    use(kind, image)
    if disk != image:
        tool("dd", f"if={image}", f"of={disk}", "bs=1M", "seek=1", "conv=sparse,notrunc")
    after = fingerprint(disk)
    assert after.uuids == before.uuids and after.digest != before.digest


@pytest.mark.parametrize("kind", MAKE)
def test_a_disk_that_has_grown_on_one_node_only_reads_the_same_and_a_new_filesystem_does_not(
    tmp_path: Path, kind: str
) -> None:
    before = fingerprint(image := made(tmp_path / "one", *MAKE[kind]))
    os.truncate(image, 400 << 20)
    assert fingerprint(image) == before and fingerprint(made(tmp_path / "two", *MAKE[kind])).uuids != before.uuids


@pytest.mark.thorough
@pytest.mark.parametrize(("version", "data_at"), [("luks1", 2 << 20), ("luks2", 16 << 20)])
def test_a_write_to_the_first_encrypted_blocks_changes_the_digest(tmp_path: Path, version: str, data_at: int) -> None:
    before = fingerprint(image := made(tmp_path / "disk", *LUKS, f"--type={version}", input=b"secret"))
    poke(image, data_at + 1024, b"changed")
    after = fingerprint(image)
    assert after.uuids == before.uuids != "" and after.digest != before.digest


def test_the_members_of_one_btrfs_have_different_uuids(tmp_path: Path) -> None:
    other = sparse(tmp_path / "other", 320)
    assert fingerprint(made(tmp_path / "one", *MAKE["btrfs"], str(other))).uuids != fingerprint(other).uuids


def test_swap_and_an_empty_partition_table_give_no_uuid(tmp_path: Path) -> None:
    assert fingerprint(made(tmp_path / "swap", "mkswap")).uuids == ""
    assert fingerprint(made(tmp_path / "table", "sfdisk", "-q", input=b"label: gpt\nsize=4MiB\n")).uuids == ""


@pytest.mark.thorough
@pytest.mark.parametrize("make", [("mkfs.gfs2", "-O", "-q", "-p", "lock_nolock"), ("mkfs.ocfs2", "-q")])
def test_a_cluster_filesystem_is_left_out(tmp_path: Path, make: tuple[str, ...]) -> None:
    assert fingerprint(made(tmp_path / "disk", *make)).left_out


@pytest.mark.parametrize("kind", ["xfs", "lvm", "md", "table"])
def test_damaged_headers_raise_nothing(tmp_path: Path, kind: str) -> None:
    dice, image = random.Random(kind), sparse(tmp_path / "disk", 8)
    head = {
        "xfs": labels.xfs_head(b"uuid"),
        "lvm": labels.lvm_head({0: 0}),
        "md": labels.md_label(b"uuid", at=0),
        "table": bytes(labels.MBR_AT) + labels.mbr((2048, 2048), (4096, 2048), kind=5),
    }[kind]
    for _ in range(100):
        poke(image, 0, bytes(dice.randrange(256) if dice.random() < 0.03 else byte for byte in head))
        fingerprint(image)
