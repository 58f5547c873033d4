# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of systems with different boot loaders, below a directory.

Their tools are short scripts that read the same settings as the real ones, and write only below that directory.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from enforcer.linux import boot_loader

ACTIVE = "lockdown,capability,yama,apparmor"
OPTION = f"lsm={ACTIVE},bpf"
GRUB, CMDLINE = "etc/default/grub", "etc/kernel/cmdline"
LOADER_INFO = "sys/firmware/efi/efivars/LoaderInfo-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f"

_MENU = """
[ ! -f "$top/etc/default/grub" ] || . "$top/etc/default/grub"
for file in {drop_ins}; do [ ! -e "$file" ] || . "$file"; done
echo "\tlinux\t/vmlinuz root=/dev/sda1" $GRUB_CMDLINE_LINUX $GRUB_CMDLINE_LINUX_DEFAULT > {to}
"""
_DROP_INS = '"$top"/etc/default/grub.d/*.cfg'
_GRUBBY = """
[ "$1" = --update-kernel=ALL ]
sed -i -E "/^options/{s/ lsm=[^ ]*//g; s/$/ ${2#--args=}/}" "$top"/boot/loader/entries/*.conf
"""
_ENTRY = '[ "$1" = {verb} ]; echo options $({read} "$top/etc/kernel/cmdline") > "$top/{to}"'
_BY_GRUB = {"proc/cmdline": "BOOT_IMAGE=/vmlinuz root=/dev/sda1 quiet\n", GRUB: 'GRUB_CMDLINE_LINUX_DEFAULT="quiet"\n'}
_BY_SYSTEMD = {
    "proc/cmdline": "initrd=\\EFI\\initrd.img root=/dev/sda1 quiet\n",
    LOADER_INFO: "\6\0\0\0" + "systemd-boot 257\0".encode("utf-16-le").decode(),
    CMDLINE: "root=/dev/sda1 quiet\n",
}
_OLD_ENTRY = "title Linux\noptions    root=/dev/sda1 lsm=yama quiet\nlinux /vmlinuz\n"
_UPDATE_GRUB = {
    "usr/sbin/update-grub": _MENU.format(drop_ins=_DROP_INS, to='"$top/boot/grub/grub.cfg"'),
    "boot/grub/grub.cfg": "",
}
_PROXMOX = {**_UPDATE_GRUB, "etc/kernel/proxmox-boot-uuids": "1A2B-3C4D\n"}

# name: the file from which the machine boots, and all its files
SYSTEMS: Mapping[str, tuple[str, Mapping[str, str]]] = {
    "Debian": ("boot/grub/grub.cfg", {**_BY_GRUB, **_UPDATE_GRUB, CMDLINE: "left over\n"}),
    "SLES": (
        "boot/grub2/grub.cfg",
        {**_BY_GRUB, "usr/sbin/grub2-mkconfig": _MENU.format(drop_ins="", to='"$2"'), "boot/grub2/grub.cfg": ""},
    ),
    "RHEL": (
        "boot/loader/entries/a-6.12.conf",
        {
            **_BY_GRUB,
            "usr/sbin/grubby": _GRUBBY,
            "usr/sbin/grub2-mkconfig": "false",
            "boot/grub2/grub.cfg": "blscfg\n",
            "boot/loader/entries/a-6.12.conf": _OLD_ENTRY,
            CMDLINE: "root=/dev/sda1 quiet\n",
        },
    ),
    "Proxmox with GRUB": (
        "esp",
        {
            **_BY_GRUB,
            **_PROXMOX,
            CMDLINE: "root=/dev/sda1\n",
            "usr/sbin/proxmox-boot-tool": _MENU.format(drop_ins=_DROP_INS, to='"$top/esp"'),
        },
    ),
    "Proxmox with systemd-boot": (
        "esp",
        {
            **_BY_GRUB,
            **_BY_SYSTEMD,
            **_PROXMOX,
            "usr/sbin/proxmox-boot-tool": _ENTRY.format(verb="refresh", read="sed 1q", to="esp"),
        },
    ),
    "systemd-boot": (
        "efi/loader/entries/a-6.12.conf",
        {**_UPDATE_GRUB, **_BY_SYSTEMD, "efi/loader/entries/a-6.12.conf": _OLD_ENTRY},
    ),
    "unified image": (
        "esp",
        {
            **_BY_SYSTEMD,
            "boot/vmlinuz-6.12": "",
            "usr/sbin/kernel-install": _ENTRY.format(verb="add", read="sed '/^#/d'", to="esp"),
        },
    ),
    "sdbootutil": (
        "boot/efi/loader/entries/a.conf",
        {
            **_BY_GRUB,
            CMDLINE: "root=/dev/sda1 quiet\n",
            "etc/sysconfig/bootloader": 'LOADER_TYPE="grub2-bls"\n',
            "boot/efi/loader/entries/a.conf": _OLD_ENTRY,
            "usr/sbin/sdbootutil": _ENTRY.format(
                verb="update-all-entries", read="sed '/^#/d'", to="boot/efi/loader/entries/a.conf"
            ),
        },
    ),
}


class Tree:
    """One of ``SYSTEMS``. ``path`` is a $PATH without any boot loader's tool of this machine."""

    def __init__(self, top: Path, system: str) -> None:
        self.top, self.path = top, str(top / "usr/sbin")
        self._boots_from, files = SYSTEMS[system]
        (top / "usr/sbin").mkdir(parents=True)
        for program in ("sed", "mv", "mkdir"):
            (top / "usr/sbin" / program).symlink_to(str(shutil.which(program)))
        self.write({**files, "sys/kernel/security/lsm": ACTIVE})

    def write(self, files: Mapping[str, str]) -> None:
        """A file in usr/sbin becomes a script."""
        for name, text in files.items():
            file = self.top / name
            file.parent.mkdir(parents=True, exist_ok=True)
            if name.startswith("usr/sbin/"):
                file.write_text(f"#!/bin/sh -e\ntop='{self.top}'\n{text}\n")
                file.chmod(0o755)
            else:
                file.write_bytes(text.encode("utf-8", "surrogateescape"))

    def change(self) -> boot_loader.BootOptionChange:
        return boot_loader.plan_change(ACTIVE, self.top)

    def type(self, commands: Iterable[str]) -> None:
        for command in commands:
            subprocess.run(["/bin/sh", "-c", command], env={"PATH": self.path, "LANG": "C.UTF-8"}, check=True)

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.top.rglob("*") if path.is_file() and not path.is_symlink()}

    def next_boot(self) -> list[str]:
        """The words of the next boot's command line."""
        lines = (line.split() for line in (self.top / self._boots_from).read_bytes().decode().split("\n"))
        return [word for line in lines if line[:1] in (["linux"], ["options"]) for word in line[1:]]

    def lists(self) -> list[str]:
        return [word for word in self.next_boot() if "lsm=" in word]
