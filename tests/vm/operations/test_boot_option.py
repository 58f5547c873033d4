# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian that boots by GRUB with the security modules of Proxmox VE. The cases run in their order on one machine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tools.lab import debian
from tools.lab.lab import Lab
from tools.lab.systems import grub, packaged
from tools.lab.systems.packaged import Site

PROXMOX = "lsm=lockdown,yama,integrity,apparmor"
FILES = "find /etc/default /boot/grub/grub.cfg -type f | sort | xargs sha256sum"


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    lab = Lab(request.config.getoption("--kernel"), 0, (), etcd=False)
    with ExitStack() as stack:
        stack.callback(lab.stop)
        node = debian.switched_off(lab, debian.image("trixie", packaged.DEPENDS), "debian", ())
        node.qemu += grub.boot_disk(lab.workdir / "grub.img")
        stack.callback(node.kill)
        lab.start()
        node.start()
        grub.install(node, PROXMOX)
        node.reboot()
        node.run(r"sed -i '/^GRUB_CMDLINE_LINUX=/s/$/\r/' /etc/default/grub", check=True)  # pasted on Windows
        yield Site(node, lab)


def test_the_package_says_that_a_reboot_is_needed(site: Site) -> None:
    before = site.sh(FILES)
    said = site.install()
    assert "needs a reboot" in said and "enforcer setup --boot-option" in said
    assert site.sh(FILES) == before


def test_setup_sets_the_option_only_when_it_is_asked_to(site: Site) -> None:
    site.sh("tar -cf /root/before.tar /etc/default /boot/grub/grub.cfg")
    before = site.sh(FILES)
    unasked = site.node.run("enforcer setup --boot-option", 300)
    assert unasked.rc == 2 and "update-grub" in unasked.out and site.sh(FILES) == before
    assert "only a reboot is missing" in site.sh("enforcer setup --boot-option --yes")
    assert ",bpf" in site.sh("cat /boot/grub/grub.cfg")
    site.sh("rm -r /etc/default && tar -xf /root/before.tar -C /")
    assert site.sh(FILES) == before


def test_the_commands_of_doctor_and_a_reboot_end_with_a_passing_self_test(site: Site) -> None:
    active = site.sh("cat /sys/kernel/security/lsm")
    doctor = site.node.run("COLUMNS=80 enforcer doctor", 300)
    assert doctor.rc == 5 and "bpf" not in active
    below = doctor.out.partition("as root:\n")[2].splitlines()
    typed = " && ".join(line for line in below if line.startswith("    "))
    print(doctor.out)
    site.sh(typed)
    once = site.sh(FILES)
    site.sh(typed)
    assert site.sh(FILES) == once
    assert "only a reboot is missing" in site.node.run("enforcer doctor", 300).out
    site.node.reboot()
    assert set(site.sh("cat /sys/kernel/security/lsm").split(",")) == {*active.split(","), "bpf"}
    assert site.sh("cat /proc/cmdline").count("lsm=") == 1
    site.sh("enforcer doctor && systemctl enable --now enforcerd && enforcer selftest")


def test_a_later_kernel_gets_the_option_too(site: Site) -> None:
    site.sh("cp /boot/vmlinuz-$(uname -r) /boot/vmlinuz-99.0 && update-grub")
    entries = site.sh(r"grep -P '^\s*linux\s.*vmlinuz-99' /boot/grub/grub.cfg").split("\n")
    assert entries and all(line.count("lsm=") == 1 and ",bpf" in line for line in entries)
    assert "Nothing was changed" in site.sh("enforcer setup --boot-option")
    assert "reboot" not in site.sh("dpkg-reconfigure mount-enforcer")
