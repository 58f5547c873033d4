# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the cluster settings in a gfs2 or ocfs2 superblock, and detects shared mounts.

Read past the page cache, for another node may have made the filesystem a moment ago. What is no such superblock, or is
cut short, is ``None``: then nothing is shared. gfs2's numbers are big-endian, those of ocfs2 little-endian.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.policy.modes import DLM, GFS2, O2CB, OCFS2, ClusterFs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.paths import open_live
from enforcer.storage.sysfs import Unreadable, children, read_text
from enforcer.util.escape import from_bytes

GFS2_AT, GFS2_SIZE = 128 * 512, 512  #: GFS2_SB_ADDR basic blocks; include/uapi/linux/gfs2_ondisk.h
OCFS2_SIZE = 1 << 14  #: block 2 (OCFS2_SUPER_BLOCK_BLKNO) of 4 KiB ends before it

_LOCAL_MOUNT, _USERSPACE_STACK, _CLUSTERINFO = 0x8, 0x80, 0x4000  # OCFS2_FEATURE_INCOMPAT_*, fs/ocfs2/ocfs2_fs.h
_BODY = 0xC0  # id2 of struct ocfs2_dinode: struct ocfs2_super_block


def read_cluster_fs(disks: DiskAccess, dev: DevNum) -> ClusterFs | None:
    """Read which cluster filesystem is on a device.

    It takes as long as the disk does, so it is not for an event loop. Raises OSError.
    """
    with open_live(disks, dev, os.O_RDONLY | os.O_DIRECT) as disk:
        return parse_gfs2(disk.read(GFS2_AT, GFS2_SIZE)) or parse_ocfs2(disk.read(0, OCFS2_SIZE))


def parse_gfs2(data: bytes) -> ClusterFs | None:
    """Parse struct gfs2_sb.

    It reads the magic and type of the header, sb_lockproto[64] at 96, and sb_locktable[64] at 160.
    """
    if len(data) < GFS2_SIZE or struct.unpack_from(">II", data) != (0x01161970, 1):
        return None
    protocol, table = (_text(data[at : at + 64]) for at in (96, 160))
    return ClusterFs(GFS2, DLM if protocol == "lock_dlm" else "", table.partition(":")[0], table)


def parse_ocfs2(data: bytes) -> ClusterFs | None:
    """Parse struct ocfs2_super_block.

    It reads s_feature_incompat at 0x20, and s_cluster_info (ci_stack[4], ci_cluster[16]) at 0xA0.
    """
    body = _ocfs2_super(data)
    if not body:
        return None
    incompat = struct.unpack_from("<I", body, 0x20)[0]
    if incompat & _LOCAL_MOUNT:
        return ClusterFs(OCFS2, "", "")
    if not incompat & (_USERSPACE_STACK | _CLUSTERINFO):
        return ClusterFs(OCFS2, O2CB, "")  # of old: whichever cluster there is
    return ClusterFs(OCFS2, _text(body[0xA0:0xA4]), _text(body[0xA8:0xB8]))


def ocfs2_uuid(data: bytes) -> bytes:
    """Return s_uuid of an ocfs2, or empty bytes."""
    return _ocfs2_super(data)[0x90:0xA0]


def _ocfs2_super(data: bytes) -> bytes:
    """Return the superblock, or empty bytes. It lies in block 2, whatever the block size is."""
    for block in (512, 1024, 2048, 4096):
        body = data[2 * block + _BODY : 3 * block]
        if data.startswith(b"OCFSV2", 2 * block) and len(body) >= 0xB8:
            bits = struct.unpack_from("<I", body, 0x38)[0]
            if bits <= 12 and 1 << bits == block:
                return body
    return b""


def is_mounted_shared(dev: DevNum, name: str, *, root: Path = Path("/")) -> bool:
    """Return True if this node has the device mounted as a cluster filesystem.

    For ocfs2, that means that its heartbeat is there; for gfs2, that it uses lock_dlm. ``name`` is the kernel's name of
    the device. If that cannot be read, the result is False, so the device counts as used by this node alone.
    """
    with suppress(Unreadable):
        for table in children(root / "sys/fs/gfs2"):
            place = root / "sys/fs/gfs2" / table
            with suppress(Unreadable):
                if (
                    _read_attribute(place / "id") == str(dev)
                    and _read_attribute(place / "lock_module/proto_name") == "lock_dlm"
                ):
                    return True
    with suppress(Unreadable):
        clusters = root / "sys/kernel/config/cluster"
        for beats in (clusters / cluster / "heartbeat" for cluster in children(clusters)):
            with suppress(Unreadable):
                if any(_read_attribute(beats / region / "dev") == name for region in children(beats)):
                    return True
    return False


def _read_attribute(path: Path) -> str:
    with suppress(Unreadable, NotADirectoryError):
        return (read_text(path) or "").strip()
    return ""


def _text(raw: bytes) -> str:
    return from_bytes(raw.partition(b"\0")[0])
