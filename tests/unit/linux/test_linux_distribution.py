# SPDX-License-Identifier: GPL-2.0-or-later
"""A remedy names packages, package manager and kernel as the system does."""

from __future__ import annotations

from pathlib import Path

import pytest

from enforcer.linux import distribution

BOOKWORM = 'ID=debian\nVERSION_ID="12"\nVERSION_CODENAME=bookworm\n'
APT, DNF = "apt install libbpf1 python3-bpfcc", "dnf install libbpf python3-bcc"
ZYPPER = "zypper install libbpf1 python3-bcc"


@pytest.mark.parametrize(
    ("text", "install", "kernel"),
    [
        (BOOKWORM, APT, "apt install -t bookworm-backports linux-image-"),
        ("\ufeffID=debian\nVERSION_CODENAME=trixie", APT, "apt install linux-image-"),
        ("ID=debian\nVERSION_CODENAME=trixie", APT, "apt install linux-image-"),
        ("ID=ubuntu\nID_LIKE=debian\nVERSION_CODENAME=jammy", APT, "upgrade to Ubuntu 24.04"),
        ('ID=linuxmint\nID_LIKE="ubuntu debian"\nVERSION_CODENAME=wilma\nUBUNTU_CODENAME=noble', APT, "hwe-24.04"),
        ('ID="rocky"\r\nID_LIKE="rhel centos fedora"\r\nVERSION_ID="9.4"\r\n', DNF, "9.6 and later may do"),
        ("#ID=debian\nID='rhel'\nVERSION_ID=8.10", DNF, "RHEL 10"),
        ('ID="ol"\nID_LIKE="fedora"\nVERSION_ID="9.5"', DNF, "ol9_UEKR8"),
        ('ID="amzn"\nID_LIKE="fedora"\nVERSION_ID="2023"', DNF, "dnf install kernel6.12"),
        ('ID="sles_sap"\nID_LIKE="suse"\nVERSION_ID="15.6"', ZYPPER, "SLES 16"),
        ('ID="opensuse-tumbleweed"\nID_LIKE="opensuse suse"\nVERSION_ID="20260101"', ZYPPER, "kernel-default"),
        ('ID="\nVERSION_ID=x\0', "install what Debian calls libbpf1 and python3-bpfcc", "your distribution"),
    ],
)
@pytest.mark.parametrize("place", ["etc", "usr/lib"])
def test_each_system_gets_its_own_wording(tmp_path: Path, place: str, text: str, install: str, kernel: str) -> None:
    (tmp_path / place).mkdir(parents=True)
    (tmp_path / place / "os-release").write_text(text)
    found = distribution.read(tmp_path)
    assert found.install_command("libbpf1", "python3-bpfcc") == install and kernel in found.newer_kernel_hint()


def test_proxmox_gets_its_own_kernel_although_it_calls_itself_debian(tmp_path: Path) -> None:
    (tmp_path / "etc/pve").mkdir(parents=True)
    (tmp_path / "etc/os-release").write_text(BOOKWORM)
    said = distribution.read(tmp_path).newer_kernel_hint()
    assert "apt install proxmox-kernel-6.14" in said and "backports" not in said
