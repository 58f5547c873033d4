# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian 13 node builds its own initramfs: at the upgrade from 0.6.0, also with a full /boot, and for a new kernel.

The cases run in their order. The node enforces on a LUN with a thin pool, and 0.6.0 has no hold there.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from enforcer import __version__
from tools.lab import debian, variants
from tools.lab.kubernetes.site import package
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.images import CHECKOUT
from tools.lab.systems import bytecode, real_initramfs
from tools.lab.systems.stack_site import stack_site

DISK = SharedDisk("thin", 128 << 20, 0x5000C50015EA7400)
POLICY = f"""[[rule]]
id = "san"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{DISK.wwn:#x}"] }}
"""
CREATE = f"vgcreate vg /dev/disk/by-id/wwn-{DISK.wwn:#x}; lvcreate -y -L 80m -T vg/pool; vgchange -an vg"
OWN_BOOT = (
    "truncate -s 200M /var/boot.img; mkfs.ext4 -q -m 0 /var/boot.img; mkdir -p /boot; mount -o loop /var/boot.img /boot"
)
# An emulated CPU needs minutes for the programs of each hook and module.
FEWER = """
cd /usr/share/initramfs-tools/hooks; ls | grep -vxE 'enforcer-hold|klibc-utils|lvm2|udev|zz-busybox' | xargs rm
: > /etc/initramfs-tools/modules
echo 'omit_dracutmodules+=" systemd crypt i18n mdraid multipath qemu shutdown terminfo "' > /etc/dracut.conf.d/z.conf
echo 'drivers=ext4 do_strip=no do_hardlink=no' >> /etc/dracut.conf.d/z.conf
"""
FILL = "fallocate -l $(($(df --output=avail /boot | tail -n 1) - 1024))K /boot/filler"
HOOK = '#!/bin/sh\nsha256sum "$2" >> /run/loader\n'
PACK = """
from pathlib import Path
from tools.packaging import deb, tree
tree.lay_out(Path("top").absolute(), deb.MODULES)
deb.pack(Path("top").absolute(), Path.cwd())
"""
TO_0_6 = """
systemctl stop enforcerd; rm -f /etc/udev/enforcer-* /run/loader /boot/filler
dpkg --no-triggers -i /root/mount-enforcer.deb; systemctl start enforcerd
"""


def package_of_0_6(place):
    """Build it from the recorded sources. They lack the manual and the role, which no case reads."""
    variants.released_0_6(place)
    for part in ("docs", "tools/rollout"):
        shutil.copytree(CHECKOUT / part, place / part, dirs_exist_ok=True)
    (place / "tools/__init__.py").touch()
    subprocess.run([sys.executable, "-c", PACK], cwd=place, check=True)
    (built,) = place.glob("mount-enforcer_0.6.0*.deb")
    return debian.plain(built.read_bytes())


@pytest.fixture(scope="module")
def site(request, tmp_path_factory):
    old, new = package_of_0_6(tmp_path_factory.mktemp("released")), package()
    with stack_site(request.config.getoption("--kernel"), [DISK], 1, built=lambda: old) as made:
        (node,), kernel = made.nodes, made.lab.kernel
        made.sh(node, f"{CREATE}; {OWN_BOOT}; mkdir -p /etc/initramfs/post-update.d /usr/lib/dracut/modules.d/99lab")
        store = f'[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = {json.dumps(made.lab.etcd_urls)}\n'
        files = {"/etc/enforcer/enforcer.toml": store, "/etc/enforcer/policy.d/10-site.toml": POLICY}
        files |= {f"/boot/config-{kernel.version}": kernel.config.read_text(), "/etc/initramfs/post-update.d/a": HOOK}
        for path, text in (files | real_initramfs.SETTINGS).items():
            node.put(path, text, 0o755 if text.startswith("#!") else 0o644)
        made.sh(node, FEWER)
        node.put("/root/new.deb", new)
        node.put("/root/new.tar", bytecode.of(new))
        node.put("/root/old.tar", bytecode.of(old))
        made.sh(node, "systemctl enable --now enforcerd; until test -e /var/lib/enforcer/seen.json; do sleep 1; done")
        yield made


def sh(site, commands):
    return site.sh(site.nodes[0], commands)


def findings(site):
    found = json.loads(site.nodes[0].run("enforcer status --json", 120).out)["findings"]
    return {each["subject"]: each["message"] for each in found if each["code"] == "boot-starts-stack"}


def upgrade(site, tool, before=":"):
    """Go from 0.6.0 with an image of this tool to the checkout. Returns the old image's checksum, and dpkg's output."""
    if sh(site, "dpkg-query -Wf '${Version}' mount-enforcer") != "0.6.0":
        sh(site, f"tar -xf /root/old.tar -C /; {TO_0_6}")
    site.rebuild(site.nodes[0], tool)
    old = sh(site, f"test ! -e /etc/udev/enforcer-hold.conf; {before}; sha256sum {site.initramfs}")
    said = sh(site, "tar -xf /root/new.tar -C /; dpkg -i /root/new.deb")
    assert sh(site, "dpkg-query -Wf '${Version} ${Status}' mount-enforcer") == f"{__version__} install ok installed"
    assert sh(site, "dpkg --audit; ls /etc/udev/enforcer-lines.json /etc/udev/enforcer-hold.conf > /dev/null") == ""
    assert sh(site, "find /boot -name '.*'") == ""
    return old, said


def check_hold(site):
    """Read the image with Debian's own tool."""
    unpack = f"rm -rf /run/image; unmkinitramfs {site.initramfs} /run/image; cd /run/image; test ! -d main || cd main"
    sh(site, f"{unpack}; cmp usr/lib/enforcer/image /usr/lib/enforcer/image; ls etc/enforcer-system init")
    assert findings(site) == {}
    assert json.loads(site.nodes[0].run("enforcer policy reload --json", 120).out)["rebuilt"] == []


def upgrade_with_full_boot(site, tool):
    old, said = upgrade(site, tool, before=FILL)
    assert f"warning: {site.initramfs} is not rebuilt" in said and "No space left" in said
    assert sh(site, f"sha256sum {site.initramfs}; test ! -e /run/loader") == old
    assert findings(site).keys() == {site.initramfs}


def test_the_upgrade_keeps_the_old_image_if_boot_is_full(site):
    upgrade_with_full_boot(site, "initramfs-tools")


def test_the_upgrade_switches_the_hold_on_and_rebuilds_the_image(site):
    _, said = upgrade(site, "initramfs-tools")
    assert "mount-enforcer: warning" not in said
    assert sh(site, "cat /run/loader") == sh(site, f"sha256sum {site.initramfs}")
    check_hold(site)


def test_the_hooks_of_a_new_kernel_build_an_image_with_the_hold(site):
    version = site.lab.kernel.version
    sh(site, f"rm {site.initramfs}; run-parts --arg={version} --arg=/boot/vmlinuz-{version} /etc/kernel/postinst.d")
    check_hold(site)


def test_dracut_keeps_its_old_image_too_and_a_reload_rebuilds_it_once_there_is_space(site):
    upgrade_with_full_boot(site, "dracut")
    assert "running: dracut" in sh(site, "rm /boot/filler; enforcer policy reload")
    assert sh(site, "cat /run/loader") == sh(site, f"sha256sum {site.initramfs}")
    check_hold(site)
