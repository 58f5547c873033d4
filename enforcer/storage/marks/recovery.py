# SPDX-License-Identifier: GPL-2.0-or-later
"""Compares ext4's flag ``needs_recovery`` with the state that the last lease holder left.

A kernel sets the flag when it mounts an ext3 or ext4 with a journal for writing, and clears it at the umount and while
the filesystem is frozen. The same mount raises ``s_mnt_count`` and sets ``s_mtime`` (ext4_setup_super and ext4_freeze
in fs/ext4/super.c). The flag alone says nothing, because a crash leaves it too.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from enforcer.model.clean_release import CleanRelease
from enforcer.storage.marks.marks import SKEW_S, Mark

LAYER = "ext4-recovery"
HEAD_BYTES = 2048  # the superblock ends here
_AT = 1024
_HAS_JOURNAL, _RECOVER, _MMP = 0x4, 0x4, 0x100


@dataclass(frozen=True, slots=True)
class Ext4MountState:
    """The fields of a superblock that record mounts."""

    uuid: str
    mounts: int
    mounted_s: int  # Unix time of the last mount, by that machine's clock
    needs_recovery: bool = False

    def __str__(self) -> str:
        return f"ext4 {self.uuid} {self.mounts} {self.mounted_s}"

    def is_not_after(self, other: Ext4MountState) -> bool:
        """Return True if no mount has begun since ``other``.

        Clocks differ a little, and fsck resets the count.
        """
        long_before = self.mounted_s < other.mounted_s - SKEW_S
        return long_before or (self.mounts <= other.mounts and self.mounted_s <= other.mounted_s)


def parse_state(head: bytes) -> Ext4MountState | None:
    """Parse the mount state from the first bytes of a disk.

    Returns None without a journal, and with MMP, whose own mark names the machine.
    """
    data = head[_AT:HEAD_BYTES]
    if len(data) < HEAD_BYTES - _AT or data[0x38:0x3A] != b"\x53\xef":
        return None
    compat, incompat = struct.unpack_from("<II", data, 0x5C)
    if not compat & _HAS_JOURNAL or incompat & _MMP:
        return None
    mounted_s, _, mounts = struct.unpack_from("<IIH", data, 0x2C)
    return Ext4MountState(data[0x68:0x78].hex(), mounts, mounted_s | data[0x275] << 32, bool(incompat & _RECOVER))


def recorded_state(released: CleanRelease) -> Ext4MountState | None:
    """Parse the state in a release record; None for the state of another filesystem.

    It is the reverse of ``str(state)``.
    """
    match released.state.split():
        case ["ext4", uuid, mounts, mounted_s] if mounts.isdecimal() and mounted_s.isdecimal():
            return Ext4MountState(uuid, int(mounts), int(mounted_s))
    return None


def find_marks(now: Ext4MountState | None, released: CleanRelease, device: str) -> tuple[Mark, ...]:
    """Return the mark of a mount that began after the release.

    An array that puts a snapshot back shows the flag too, but of a mount before the release, or of another filesystem.
    """
    before = recorded_state(released)
    if now is None or before is None or not now.needs_recovery or now.uuid != before.uuid or now.is_not_after(before):
        return ()
    description = (
        f"its ext4 is marked as mounted (needs_recovery), although {released.node} unmounted it at {released.at}: "
        "a machine that the lease store does not know has mounted it since"
    )
    remedy = f"unmount it on that machine; if that one is off for certain: enforcer veto clear {device}"
    return (Mark(LAYER, "", "that machine", description, remedy=remedy),)
