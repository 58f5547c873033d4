# SPDX-License-Identifier: GPL-2.0-or-later
"""Superblocks of cluster filesystems, as the mkfs programs of gfs2-utils and ocfs2-tools write them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_marks import gfs2_superblock, ocfs2_superblock

from enforcer.model.disks.resource import DevNum
from enforcer.policy.modes import ClusterFs
from enforcer.storage.filesystems import clusterfs
from tools.rig.disks import LabDisks

DEV = DevNum(8, 1)


def test_gfs2_reports_its_lock_protocol_and_table() -> None:
    assert clusterfs.parse_gfs2(gfs2_superblock()) == ClusterFs("gfs2", "dlm", "mg", "mg:lun11")
    assert clusterfs.parse_gfs2(gfs2_superblock(b"lock_nolock")) == ClusterFs("gfs2", "", "mg", "mg:lun11")
    assert clusterfs.parse_gfs2(gfs2_superblock()[:300]) is None


@pytest.mark.parametrize("block", [512, 1024, 2048, 4096])
def test_ocfs2_reports_its_stack(block: int) -> None:
    assert clusterfs.parse_ocfs2(ocfs2_superblock(block=block)) == ClusterFs("ocfs2", "o2cb", "mg")
    assert clusterfs.parse_ocfs2(ocfs2_superblock(0x80, block=block, stack=b"pcmk")) == ClusterFs("ocfs2", "pcmk", "mg")
    assert clusterfs.parse_ocfs2(ocfs2_superblock(0, block=block, stack=b"")) == ClusterFs("ocfs2", "o2cb", "")
    assert clusterfs.parse_ocfs2(ocfs2_superblock(0x4008, block=block)) == ClusterFs("ocfs2", "", "")


@given(st.binary(max_size=64), st.integers(0, clusterfs.OCFS2_SIZE), st.booleans())
def test_any_bytes_are_read(noise: bytes, at: int, of_gfs2: bool) -> None:
    data = bytearray(gfs2_superblock() if of_gfs2 else ocfs2_superblock())
    data[at : at + len(noise)] = noise
    clusterfs.parse_gfs2(bytes(data))
    clusterfs.parse_ocfs2(bytes(data))


def test_both_are_searched_for_where_they_lie() -> None:
    image = gfs2_superblock().rjust(clusterfs.GFS2_AT + clusterfs.GFS2_SIZE, b"\0")
    disks = LabDisks()
    disks.write(DEV, 0, image)
    assert clusterfs.read_cluster_fs(disks, DEV) == ClusterFs("gfs2", "dlm", "mg", "mg:lun11")


def test_what_is_mounted_here_is_read_from_sysfs(tmp_path: Path) -> None:
    place = tmp_path / "sys/fs/gfs2/mg:lun11"
    (place / "lock_module").mkdir(parents=True)
    (place / "id").write_text("8:1\n")
    (place / "lock_module/proto_name").write_text("lock_nolock\n")
    assert not clusterfs.is_mounted_shared(DEV, "sda1", root=tmp_path)
    (place / "lock_module/proto_name").write_text("lock_dlm\n")
    assert clusterfs.is_mounted_shared(DEV, "sda1", root=tmp_path)
    assert not clusterfs.is_mounted_shared(DevNum(8, 2), "sda2", root=tmp_path)
    beat = tmp_path / "sys/kernel/config/cluster/mg/heartbeat"
    (beat / "F4D8").mkdir(parents=True)
    (beat / "F4D8/dev").write_text("sda2\n")
    (beat / "dead_threshold").write_text("31\n")
    assert clusterfs.is_mounted_shared(DevNum(8, 2), "sda2", root=tmp_path)
