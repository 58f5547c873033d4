# SPDX-License-Identifier: GPL-2.0-or-later
"""What stands at the beginning of a disk, as other programs write it: marks of other nodes, and superblocks."""

from __future__ import annotations

import base64
import struct
import zlib

from enforcer.storage.filesystems import clusterfs

# The first 8 KiB of a disk after pvcreate and vgcreate of LVM 2.03.16, with the system ID "ha1".
PV = zlib.decompress(
    base64.b85decode(
        "c-rk)TTj$L6c+WxzUV*jq{IluS=#P}E(ykEDY&u=xVu0=NmIJh-"
        "I2Caddni=!QbM8|IYXi^i0dmh`#w?m~YecT;^Qn%$ZGk?%k8P%jmXNtnSvPHFLqQq~E@Pkni>k&@_E-t7G-e$TPia$KTt3JE$FGY5U#4o9-"
        "BskCul^AC{I+{vPO3{r&N+>ihW2$m5WZkdTm&kdTm&kdXLicr*OkhT>yy`o7+J7HgX?Ud`P0y>`ER{diEm`=6i2vU>kNf^j~EGlh*{8PtR0dcN<H"
        "X|UQRQ75R9op$elY@F2A$XZ9w2#fe|M^lxAo`f6?bj9Ow;H1LV&jSNBsgq_2^6%BYHRv2zt(C5&z69i2tLmZR`Odgh@AW%F%kFNqH!Pt@PLq@dcA"
        "3Y-(N%>`QyQjr!ah-ynR?Su0%vObIdWP-Mi(Saosp9|w#y?%lR~CMlhcH`j&JAO&jOU5p)A*~wpz|Lh!|`TG1(wuv_ZsdgNWe<DW@B%GNL(iMFQ#"
        "qk_$fP5f<R)K3iSfL~B@V^u`7ch3RGXdR5mJ4JD#B8pfhthE_8L@A51Zyk1w%@u%Q33+ptbv6Ipf9G#YzGpBLFcnC&Ct5)>JoG}k`hGrN<s}tRvU"
        "xGmv!Y0qbFhE~isxB_+CdM!tisJH66jCIm4zZ}PR-V~zQ5aZ{c^0Y4WdL!gn0eyHEJ{m(x)-"
        "yQf*11u^06CJ%nS$_#SD#n?u;<c5Cs^>V`F$;mJBNnBNi`zC<^yMg~WBjYmOhK4h!vat?jcUwM76sL&>rRSwb&#iN}13644HEhzELM!a|SR3D07e"
        "qSugz6uq9qk>eg`5ymbFG<0Hjf|(+94r8AmIX-HIf9%+Z`~C<uSKW8*5w$+Y1}eN36q;SF!v)x+LiZesD|Fo*6>N{9NLW34!js~5<bnEV7P>6Vrj"
        "Q5FsOV;;RwJHE@<yWxvpNiV+pyiYtlsv}Ufthp^*U{Mt-;i6*p1q+4(;DB%auN5LD6uF&3d)b)T$<i{c~@~|33){2?+@a35mOgpM>;UVg"
    )
)


def mmp(node: str, device: str = "sda1", *, beat: int = 30, written_s: float = 0) -> bytes:
    """An ext4 that is mounted on a node, with multiple mount protection (fs/ext4/ext4.h)."""
    disk = bytearray(6 * 1024)
    struct.pack_into("<I", disk, 1024 + 0x04, 100)  # blocks, of 1 KiB
    struct.pack_into("<H", disk, 1024 + 0x38, 0xEF53)
    struct.pack_into("<I", disk, 1024 + 0x60, 0x100)  # the feature
    struct.pack_into("<Q", disk, 1024 + 0x168, 5)  # its block
    struct.pack_into("<IIQ64s32s", disk, 5 * 1024, 0x004D4D50, beat, int(written_s), node.encode(), device.encode())
    return bytes(disk)


def ocfs2(number: int) -> bytes:
    """An OCFS2 of the cluster stack pcmk that one node has mounted (fs/ocfs2/ocfs2_fs.h); blocks of 4 KiB."""
    disk, body = bytearray(6 * 4096), 0xC0
    disk[2 * 4096 : 2 * 4096 + 6] = b"OCFSV2"
    for at, format, value in ((0x20, "I", 0x80), (0x30, "Q", 3), (0x38, "I", 12), (0x3C, "I", 12), (0x40, "H", 4)):
        struct.pack_into(f"<{format}", disk, 2 * 4096 + body + at, value)
    disk[2 * 4096 + body + 0xA0 :][:4] = b"pcmk"
    struct.pack_into("<4s", disk, 2 * 4096 + body + 0xA0, b"pcmk")
    disk[3 * 4096 : 3 * 4096 + 7] = b"INODE01"  # the system directory, within its inode
    struct.pack_into("<H", disk, 3 * 4096 + 0x76, 1)
    struct.pack_into("<QHBB8s", disk, 3 * 4096 + body + 8, 4, 20, 8, 1, b"slot_map")
    disk[4 * 4096 : 4 * 4096 + 7] = b"INODE01"  # the slot map, in block 5
    struct.pack_into("<HHH", disk, 4 * 4096 + body, 0, 1, 1)
    struct.pack_into("<IHxxQ", disk, 4 * 4096 + body + 16, 0, 1, 5)
    struct.pack_into("<4h", disk, 5 * 4096, number, -1, -1, -1)
    return bytes(disk)


def sanlock(host: int) -> bytes:
    """A lease of sanlock that a host holds (struct leader_record, src/leader.h)."""
    return struct.pack("<4I5Q48s48sQ", 0x06152010, 0, 0, 512, 0, 0, host, 1, 1, b"space", b"lease", 100)


def gfs2_superblock(protocol: bytes = b"lock_dlm", table: bytes = b"mg:lun11") -> bytes:
    data = bytearray(clusterfs.GFS2_SIZE)
    struct.pack_into(">II", data, 0, 0x01161970, 1)
    data[96 : 96 + len(protocol)], data[160 : 160 + len(table)] = protocol, table
    return bytes(data)


def ocfs2_superblock(
    incompat: int = 0x4000, *, block: int = 4096, stack: bytes = b"o2cb", cluster: bytes = b"mg"
) -> bytes:
    data = bytearray(clusterfs.OCFS2_SIZE)
    at = 2 * block
    data[at : at + 6] = b"OCFSV2"
    struct.pack_into("<I", data, at + 0xC0 + 0x20, incompat)
    struct.pack_into("<I", data, at + 0xC0 + 0x38, block.bit_length() - 1)
    data[at + 0xC0 + 0xA0 : at + 0xC0 + 0xA4] = stack
    data[at + 0xC0 + 0xA8 : at + 0xC0 + 0xA8 + len(cluster)] = cluster
    return bytes(data)
