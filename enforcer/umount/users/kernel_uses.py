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
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts
from enforcer.util.escape import from_bytes
from enforcer.util.plural import counted

_LAYERS = re.compile(rb"(?:lowerdir|upperdir|workdir|datadir)\+?")


class KernelUseKind(StrEnum):
    """The kind of a use by the kernel.

    The values appear in ``--json``.
    """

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

    kind: KernelUseKind
    name: str
    detail: str = ""
    dev: DevNum | None = None  # of a device
    remedy: str = ""  # a command that ends it

    def __str__(self) -> str:
        form = {
            KernelUseKind.DEVICE: "{0} stands on it",
            KernelUseKind.LOOP: "{0} is a loop device on {1}",
            KernelUseKind.SWAP: "{0} is active swap",
            KernelUseKind.OVERLAY: "the overlay mounted at {0} has a layer in {1}",
            KernelUseKind.NFS_EXPORT: "the NFS server exports {0} to {1}",
            KernelUseKind.NFS_CLIENT: "the NFS server holds files for its client {0} {1}",
            KernelUseKind.NFS_LOCKS: "the NFS server ({0}) holds {1} for clients of NFSv3",
            KernelUseKind.LIO: "the SCSI target (LIO) serves {1} as {0}",
            KernelUseKind.NVMET: "the NVMe target serves {1} as {0}",
        }[self.kind]
        text = form.format(self.name, self.detail)
        return f"{text}; after the unexport, take them away with: {self.remedy}" if self.remedy else text


class KernelUses:
    """Finds the kernel's uses of one subject."""

    def __init__(self, spread: ExpandedSubject, mounts: NamespaceMounts, root: Path = Path("/")) -> None:
        self._spread, self._mounts, self._root = spread, mounts, root

    def devices(self) -> Iterator[KernelUse]:
        """Loop devices, and what stands on them."""
        loops = {loop.dev: loop for loop in self._spread.loops}
        for dev in sorted(self._spread.devices):
            if dev in loops:
                yield KernelUse(KernelUseKind.LOOP, loops[dev].name, from_bytes(loops[dev].file), dev)
            else:
                yield KernelUse(KernelUseKind.DEVICE, device_name(self._root, dev), dev=dev)

    def swap(self) -> Iterator[KernelUse]:
        """Yield the active swap, from /proc/swaps (swap_show in mm/swapfile.c)."""
        for path in swaps(self._root):
            if self._leads_to_subject(path):
                yield KernelUse(KernelUseKind.SWAP, from_bytes(path))

    def overlays(self) -> Iterator[KernelUse]:
        """Yield the overlays with a layer on the subject.

        Their layers are known by the paths that they were mounted with (ovl_show_options in fs/overlayfs).
        """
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
                            yield KernelUse(KernelUseKind.OVERLAY, mount.shown_target, from_bytes(layer))
                            break

    def nfs_exports(self) -> Iterator[KernelUse]:
        """Yield the NFS exports that clients have asked for.

        Each line is ``path TAB client(options)`` (svc_export_show in fs/nfsd/export.c).
        """
        for line in (read_bytes(self._root / "proc/fs/nfsd/exports", 1 << 24) or b"").split(b"\n"):
            path, tab, client = line.partition(b"\t")
            if tab and not line.startswith(b"#") and self._leads_to_subject(unescape(path)):
                yield KernelUse(
                    KernelUseKind.NFS_EXPORT, from_bytes(unescape(path)), from_bytes(unescape(client.split(b"(")[0]))
                )

    def nfs_clients(self) -> Iterator[KernelUse]:
        """The clients of NFSv4, once for each filesystem."""
        for client in nfs.clients(self._root):
            for filesystem in sorted({dev for dev, _ in client.files if self._is_ours(dev)}):
                has = ", ".join(f"{count} {how}" for (dev, how), count in client.files.items() if dev == filesystem)
                remedy = self._unlock_command(filesystem) or client.expire_command
                yield KernelUse(KernelUseKind.NFS_CLIENT, client.address, f'"{client.name}": {has}', remedy=remedy)

    def nfs_locks(self) -> Iterator[KernelUse]:
        """Yield the locks of NFSv3.

        The kernel does not report their owners.
        """
        for dev, count in sorted(nfs.locks_of_lockd(self._root).items()):
            if self._is_ours(dev):
                yield KernelUse(
                    KernelUseKind.NFS_LOCKS, "lockd", counted(count, "lock"), remedy=self._unlock_command(dev)
                )

    def _is_ours(self, filesystem: DevNum) -> bool:
        """Return True if a filesystem belongs to the subject.

        One that is in no mount table has the number of its device.
        """
        return filesystem in self._spread.filesystems or filesystem in self._spread.devices

    def _unlock_command(self, filesystem: DevNum) -> str:
        """The command that ends the clients' uses of a filesystem; "" if no path leads to it."""
        places = (mount.target for mount in self._mounts.own if mount.dev == filesystem)
        return next((nfs.unlock_command(each) for each in places if self._mounts.locate(each)[0] == filesystem), "")

    def scsi_targets(self) -> Iterator[KernelUse]:
        """The backstores of LIO."""
        return self._exports(KernelUseKind.LIO, exports.lio_exports(self._root))

    def nvme_targets(self) -> Iterator[KernelUse]:
        """The namespaces of nvmet."""
        return self._exports(KernelUseKind.NVMET, exports.nvmet_exports(self._root))

    def _exports(self, kind: KernelUseKind, found: Iterable[exports.Export]) -> Iterator[KernelUse]:
        for each in found:
            by_path = each.dev is None and bool(each.path) and self._leads_to_subject(each.path)
            if by_path or each.dev in self._spread.devices:
                yield KernelUse(kind, each.name, from_bytes(each.path))

    def _leads_to_subject(self, path: bytes) -> bool:
        """True if the path leads to a device or to a file of the subject."""
        filesystem, device = self._mounts.locate(path)
        return device in self._spread.devices if device else filesystem in self._spread.filesystems
