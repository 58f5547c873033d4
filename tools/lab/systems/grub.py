# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes a Debian machine of the lab boot by Debian's GRUB, so that its own files decide the kernel's command line.

The root disk has no partition table, so GRUB's first stage lies on a small disk of its own.
"""

from __future__ import annotations

import struct
import tempfile
from pathlib import Path

from tools.lab import debian, kernels
from tools.lab.debian import Debian

PACKAGES = ("grub2-common", "grub-pc-bin")
_SECTORS, _GAP = 8192, 2048


def boot_disk(path: Path) -> tuple[str, ...]:
    """Make an empty disk with room for GRUB before its only partition. Returns QEMU's arguments for it."""
    partition = struct.pack("<B3xB3xII", 0x80, 0x83, _GAP, _SECTORS - _GAP)
    path.write_bytes((bytes(446) + partition + bytes(48) + b"\x55\xaa").ljust(_SECTORS * 512, b"\0"))
    return ("-drive", f"file={path},if=none,id=grub,format=raw", "-device", "virtio-blk-pci,drive=grub,serial=grub")


def install(node: Debian, options: str) -> None:
    """Install GRUB on a machine that has a ``boot_disk``. Its next boot has ``options``. Raises CommandFailed."""
    with tempfile.TemporaryDirectory() as name:
        place = Path(name)
        (place / "status").write_bytes(node.get("/var/lib/dpkg/status"))
        apt = kernels.Apt(place / "apt", ["trixie"])
        apt.update()
        for package in apt.download(PACKAGES, place / "status", place / "new"):
            node.put(f"/root/grub/{package.name.replace('%', '')}", debian.plain(package.read_bytes()))
    version = node.kernel.version
    node.put(f"/boot/vmlinuz-{version}", (node.kernel.root / f"boot/vmlinuz-{version}").read_bytes())
    node.put(f"/boot/initrd.img-{version}", node.initramfs.read_bytes())
    node.put(
        "/etc/default/grub",
        f'GRUB_TIMEOUT=0\nGRUB_TERMINAL=serial\nGRUB_CMDLINE_LINUX="{node.kernel_line()}"\n'
        f'GRUB_CMDLINE_LINUX_DEFAULT="{options}"\n',
    )
    node.run("dpkg -i /root/grub/*.deb", 600, check=True)
    node.run("grub-install --target=i386-pc /dev/disk/by-id/virtio-grub && update-grub", 600, check=True)
    node.qemu = tuple(f"{word},bootindex=0" if word.endswith("serial=grub") else word for word in node.qemu)
    node.boot_loader = True
