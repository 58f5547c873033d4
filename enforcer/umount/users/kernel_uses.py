# SPDX-License-Identifier: GPL-2.0-or-later
"""Uses that belong to no process: the kernel itself has the file or the device.

Each list is read as the kernel writes it. The paths in them are followed in the kernel's memory only.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from enforcer.linux.mountinfo import unescape
from enforcer.model.disks.resource import DevNum
from enforcer.storage.mounts import split_options, swaps
from enforcer.storage.sysfs import read_bytes
from enforcer.storage.usage import exports
from enforcer.umount.users import nfs_clients as nfs
from enforcer.umount.users.stack import device_name
from enforcer.umount.users.subject import Mounts, Spread
from enforcer.util.escape import from_bytes
from enforcer.util.plural import counted

_LAYERS = re.compile(rb"(?:lowerdir|upperdir|workdir|datadir)\+?")


class Kind(StrEnum):
    """What in the kernel uses it; the words of ``--json``."""

    DEVICE = "device"
    LOOP = "loop"
    SWAP = "swap"
    OVERLAY = "overlay"
    NFS_EXPORT = "nfs-export"
    NFS_CLIENT = "nfs-client"
    NFS_LOCKS = "nfs-locks"
    LIO = "lio"
    NVMET = "nvmet"


@dataclass(frozen=True, slots=True)
class KernelUse:
    """One use. All texts are escaped."""

    kind: Kind
    name: str
    detail: str = ""
    dev: DevNum | None = None  # of a device
    remedy: str = ""  # a command that ends it

    def __str__(self) -> str:
        form = {
            Kind.DEVICE: "{0} stands on it",
            Kind.LOOP: "{0} is a loop device on {1}",
            Kind.SWAP: "{0} is active swap",
            Kind.OVERLAY: "the overlay mounted at {0} has a layer in {1}",
            Kind.NFS_EXPORT: "the NFS server exports {0} to {1}",
            Kind.NFS_CLIENT: "the NFS server holds files for its client {0} {1}",
            Kind.NFS_LOCKS: "the NFS server ({0}) holds {1} for clients of NFSv3",
            Kind.LIO: "the SCSI target (LIO) serves {1} as {0}",
            Kind.NVMET: "the NVMe target serves {1} as {0}",
        }[self.kind]
        said = form.format(self.name, self.detail)
        return f"{said}; after the unexport, take them away with: {self.remedy}" if self.remedy else said


class KernelUses:
    """Looks for uses of one subject."""

    def __init__(self, spread: Spread, mounts: Mounts, root: Path = Path("/")) -> None:
        self._spread, self._mounts, self._root = spread, mounts, root

    def devices(self) -> Iterator[KernelUse]:
        """Loop devices, and what stands on them."""
        loops = {loop.dev: loop for loop in self._spread.loops}
        for dev in sorted(self._spread.devices):
            if dev in loops:
                yield KernelUse(Kind.LOOP, loops[dev].name, from_bytes(loops[dev].file), dev)
            else:
                yield KernelUse(Kind.DEVICE, device_name(self._root, dev), dev=dev)

    def swap(self) -> Iterator[KernelUse]:
        """/proc/swaps (swap_show in mm/swapfile.c)."""
        for path in swaps(self._root):
            if self._meets(path):
                yield KernelUse(Kind.SWAP, from_bytes(path))

    def overlays(self) -> Iterator[KernelUse]:
        """Their layers are told by the paths that they were mounted with (ovl_show_options in fs/overlayfs)."""
        for namespace in self._mounts.namespaces:
            for mount in namespace.mounts:
                if mount.fstype == "overlay":
                    layers = (
                        each
                        for key, value in split_options(mount.options)
                        if _LAYERS.fullmatch(key)
                        for each in value.split(b":")
                        if each.startswith(b"/")
                    )
                    for layer in layers:
                        below = self._mounts.by_text(layer, namespace.mounts)
                        if below is not None and below.dev in self._spread.filesystems and below.dev != mount.dev:
                            yield KernelUse(Kind.OVERLAY, mount.shown_target, from_bytes(layer))
                            break

    def nfs_exports(self) -> Iterator[KernelUse]:
        """``path TAB client(options)`` (svc_export_show in fs/nfsd/export.c): what clients have asked for."""
        for line in (read_bytes(self._root / "proc/fs/nfsd/exports", 1 << 24) or b"").split(b"\n"):
            path, tab, client = line.partition(b"\t")
            if tab and not line.startswith(b"#") and self._meets(unescape(path)):
                yield KernelUse(
                    Kind.NFS_EXPORT, from_bytes(unescape(path)), from_bytes(unescape(client.split(b"(")[0]))
                )

    def nfs_clients(self) -> Iterator[KernelUse]:
        """The clients of NFSv4, once for each filesystem."""
        for client in nfs.clients(self._root):
            for filesystem in sorted({dev for dev, _ in client.files if self._is_ours(dev)}):
                has = ", ".join(f"{count} {how}" for (dev, how), count in client.files.items() if dev == filesystem)
                remedy = self._unlock(filesystem) or client.expire_command
                yield KernelUse(Kind.NFS_CLIENT, client.address, f'"{client.name}": {has}', remedy=remedy)

    def nfs_locks(self) -> Iterator[KernelUse]:
        """The locks of NFSv3. The kernel does not tell whose they are."""
        for dev, count in sorted(nfs.locks_of_lockd(self._root).items()):
            if self._is_ours(dev):
                yield KernelUse(Kind.NFS_LOCKS, "lockd", counted(count, "lock"), remedy=self._unlock(dev))

    def _is_ours(self, filesystem: DevNum) -> bool:
        """A filesystem that is in no mount table has the number of its device."""
        return filesystem in self._spread.filesystems or filesystem in self._spread.devices

    def _unlock(self, filesystem: DevNum) -> str:
        """The command that ends the clients' uses of a filesystem; "" if no path leads to it."""
        places = (mount.target for mount in self._mounts.own if mount.dev == filesystem)
        return next((nfs.unlock_command(each) for each in places if self._mounts.where(each)[0] == filesystem), "")

    def scsi_targets(self) -> Iterator[KernelUse]:
        """The backstores of LIO."""
        return self._exports(Kind.LIO, exports.of_lio(self._root))

    def nvme_targets(self) -> Iterator[KernelUse]:
        """The namespaces of nvmet."""
        return self._exports(Kind.NVMET, exports.of_nvmet(self._root))

    def _exports(self, kind: Kind, found: Iterable[exports.Export]) -> Iterator[KernelUse]:
        for each in found:
            by_path = each.dev is None and bool(each.path) and self._meets(each.path)
            if by_path or each.dev in self._spread.devices:
                yield KernelUse(kind, each.name, from_bytes(each.path))

    def _meets(self, path: bytes) -> bool:
        """True if the path leads to a device or to a file of the subject."""
        filesystem, device = self._mounts.where(path)
        return device in self._spread.devices if device else filesystem in self._spread.filesystems
