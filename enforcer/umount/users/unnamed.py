# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that the kernel counts, and that no list names."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.mounts import btrfs_siblings
from enforcer.storage.sysfs import Unreadable, device_dir, linked_devices
from enforcer.umount.users.kernel_uses import KernelUse, KernelUseKind
from enforcer.umount.users.processes import ProcessScanResult
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts, devices_of
from enforcer.util.plural import counted

#: They have a directory in /sys/fs, named after the device, for as long as the superblock lives (fs/ext4/sysfs.c,
#: fs/xfs/xfs_super.c, fs/f2fs/sysfs.c). btrfs has one that lists its devices (fs/btrfs/sysfs.c).
_IN_SYSFS = ("ext4", "f2fs", "xfs")
_OPENING_KINDS = (KernelUseKind.SWAP, KernelUseKind.LIO, KernelUseKind.NVMET)


class UnnamedUses:
    """Compares what the kernel counts with what was found."""

    def __init__(self, mounts: NamespaceMounts, disks: DiskAccess) -> None:
        self._disks, self._root = disks, disks.root
        self._mounted = {dev for mount in set(mounts.all) for dev in devices_of(disks.root, mount)}

    def uses(self, spread: ExpandedSubject, found: ProcessScanResult, kernel: Iterable[KernelUse]) -> Iterator[str]:
        """One sentence for each device that has such uses."""
        known = sum(process.devices for process in found.using) + sum(use.kind in _OPENING_KINDS for use in kernel)
        for dev in sorted(spread.devices):
            try:
                directory = device_dir(self._root, dev)
                holders = len(linked_devices(directory / "holders", allow_gone=True)) if directory else 0
            except Unreadable:
                continue
            if directory is None:
                continue
            alive = self._live_fstype(dev, directory.name)
            if alive and dev not in self._mounted:
                message = f"{directory.name} holds a live {alive} that is in no mount table"
                if found.using:
                    yield f"{message} (umount -l, or a hidden namespace)"
                else:  # a freeze keeps the superblock, and no file of the kernel shows it (freeze_super in fs/super.c)
                    thaw = f"mount /dev/{directory.name} /mnt; fsfreeze -u /mnt; umount /mnt"
                    yield f"{message}: it was unmounted while frozen, or a hidden namespace has it. To thaw it: {thaw}"
            if (directory / "dm").exists():
                more = self._open_count(dev) - known - holders - bool(alive or dev in self._mounted)
                if more > 0:
                    yield f"{directory.name} is open {counted(more, 'more time')} than can be named"

    def _live_fstype(self, dev: DevNum, name: str) -> str:
        """The type of the filesystem that is mounted from the device, wherever that is; "" if none shows itself."""
        for fstype in _IN_SYSFS:
            if (self._root / "sys/fs" / fstype / name).exists():
                return fstype
        return "btrfs" if btrfs_siblings(self._root, [dev]) else ""

    def _open_count(self, dev: DevNum) -> int:
        try:
            return dmtable.open_count(self._disks, dev)
        except OSError:
            return 0
