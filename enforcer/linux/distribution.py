# SPDX-License-Identifier: GPL-2.0-or-later
"""Identifies the distribution by os-release(5), for hints on packages and newer kernels."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path("/")
_FAMILIES = {
    "debian": "debian",
    "ubuntu": "debian",
    "rhel": "fedora",
    "centos": "fedora",
    "fedora": "fedora",
    "suse": "suse",
    "sles": "suse",
    "opensuse": "suse",
}
_MANAGERS = {"debian": "apt", "fedora": "dnf", "suse": "zypper"}
# Debian's name of a package, and its name in the families that have another.
_PACKAGE_NAMES = {
    "libbpf1": {"fedora": "libbpf"},
    "pacemaker-cli-utils": {"fedora": "pacemaker-cli", "suse": "pacemaker-cli"},
    "python3-bpfcc": {"fedora": "python3-bcc", "suse": "python3-bcc"},
}


@dataclass(frozen=True, slots=True)
class Distribution:
    """A Linux distribution.

    ``ids`` holds ID and then ID_LIKE. Proxmox VE calls itself Debian, so ``proxmox`` is put before them.
    """

    ids: tuple[str, ...]
    major: int = 0  # 0 if it has no version
    codename: str = ""  # of the Debian or Ubuntu that it is made from

    @property
    def family(self) -> str:
        """The family: ``debian``, ``fedora``, ``suse``, or ""."""
        return next((_FAMILIES[each] for each in self.ids if each in _FAMILIES), "")

    def install_command(self, *packages: str) -> str:
        """Return the command that installs packages, which are given by Debian's names."""
        if not self.family:
            return f"install what Debian calls {' and '.join(packages)}"
        names = (_PACKAGE_NAMES.get(name, {}).get(self.family, name) for name in packages)
        return f"{_MANAGERS[self.family]} install {' '.join(names)}"

    def newer_kernel_hint(self) -> str:
        """Describe how this system gets Linux 6.12 or newer."""
        if self.family == "debian":
            return self._kernel_by_apt()
        if "amzn" in self.ids and self.major == 2023:
            return "dnf install kernel6.12, and choose it with grubby --set-default"
        if "ol" in self.ids and self.major == 9:
            return "UEK 8 has it: dnf config-manager --enable ol9_UEKR8 && dnf install --refresh kernel-uek"
        if self.family == "fedora" and 0 < self.major < 10:
            nine = "; the kernel of 9.6 and later may do too, but is untested: dnf upgrade kernel"
            return f"RHEL 10 and its rebuilds have it{nine if self.major == 9 else ''}"
        if self.family == "suse" and 0 < self.major < 16:
            return "SLES 16 and Leap 16 have it, but no earlier release"
        updates = {"fedora": "dnf upgrade kernel", "suse": "zypper update kernel-default"}
        return updates.get(self.family, "ask your distribution for it")

    def _kernel_by_apt(self) -> str:
        image = "linux-image-arm64" if os.uname().machine == "aarch64" else "linux-image-amd64"
        if "proxmox" in self.ids:
            return {
                "bullseye": "upgrade to Proxmox VE 9",
                "bookworm": "apt install proxmox-kernel-6.14, or upgrade to Proxmox VE 9",
            }.get(self.codename, "apt install proxmox-default-kernel")
        if "ubuntu" in self.ids:
            hardware_enablement = "apt install linux-generic-hwe-24.04"
            if self.codename in ("focal", "jammy"):
                return f"upgrade to Ubuntu 24.04, and then {hardware_enablement}"
            return hardware_enablement if self.codename == "noble" else "apt install linux-generic"
        return {
            "bullseye": "upgrade to Debian 13",
            "bookworm": f"add bookworm-backports to apt's sources, and then apt install -t bookworm-backports {image}",
        }.get(self.codename, f"apt install {image}")


def read_text_or_empty(path: Path, encoding: str = "utf-8") -> str:
    """Return the text of a file, or "" if it cannot be read."""
    try:
        return path.read_bytes().decode(encoding, "surrogateescape")
    except OSError:
        return ""


def read_variables(path: Path) -> dict[str, str]:
    """Read the plain assignments of a file such as os-release. One that cannot be read has none."""
    found = re.findall(r"""(?m)^[ \t]*(\w+)=(?:"([^"\n]*)"|'([^'\n]*)'|(\S*))""", read_text_or_empty(path, "utf-8-sig"))
    return {name: "".join(values) for name, *values in found}


def read(top: Path = ROOT) -> Distribution:
    """Identify the distribution that is installed below ``top``. Raises nothing."""
    release = read_variables(top / "etc/os-release") or read_variables(top / "usr/lib/os-release")
    ids = f"{release.get('ID', '')} {release.get('ID_LIKE', '')}".lower().split()
    if any(os.path.lexists(top / mark) for mark in ("usr/bin/pveversion", "etc/pve")):
        ids.insert(0, "proxmox")
    major = re.match(r"[0-9]{1,9}", release.get("VERSION_ID", ""))
    codename = release.get("UBUNTU_CODENAME") or release.get("DEBIAN_CODENAME") or release.get("VERSION_CODENAME", "")
    return Distribution(tuple(ids), int(major[0]) if major else 0, codename)


def install_command(*packages: str) -> str:
    """Return the command that installs packages on this machine, given Debian's names."""
    return read().install_command(*packages)
