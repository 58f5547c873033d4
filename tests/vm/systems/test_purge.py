# SPDX-License-Identifier: GPL-2.0-or-later
"""The package of ``make deb`` on two Debian 13 nodes without the checkout, from its installation to its purge.

The cases run in their order. The standby runs Debian's own mkinitramfs, and boots from what that has made.
"""

from __future__ import annotations

import pytest

from tools.lab import debian, pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems import real_initramfs
from tools.lab.systems.stack_site import stack_site

DISK = SharedDisk("thin", 128 << 20, 0x5000C50015EA7400)
CREATE = f"""
vgcreate vg /dev/disk/by-id/wwn-{DISK.wwn:#x}; lvcreate -y -n v -V 48m -L 80m -T vg/pool
mkfs.ext4 -q /dev/vg/v; mount /dev/vg/v /mnt; echo kept > /mnt/file; sync
"""
START = "vgchange -ay vg && mount /dev/vg/v /mnt"


@pytest.fixture(scope="module")
def site(request, tmp_path_factory):
    built = debian.make_deb(tmp_path_factory.mktemp("sources"))
    with stack_site(request.config.getoption("--kernel"), [DISK], built=built.read_bytes) as made:
        one, two = made.nodes
        made.sh(one, CREATE)
        made.sh(two, f"mkdir -p /etc/initramfs-tools/scripts/init-bottom; ! test -e {debian.CLONE}")
        two.put(f"/boot/config-{made.lab.kernel.version}", made.lab.kernel.config.read_bytes())
        for path, text in real_initramfs.SETTINGS.items():
            if path.startswith("/etc/initramfs-tools"):
                two.put(path, text, 0o755 if text.startswith("#!") else 0o644)
        made.rebuild(two, "initramfs-tools")
        setup = f"enforcer setup --audit --cluster lab --etcd {made.lab.etcd_urls[0]}"
        made.sh(one, f"{setup} --new")
        made.sh(two, setup)
        pace.until(120, lambda: "node-2" in made.sh(one, "enforcer node list"), "node-1 does not see node-2")
        made.on_all(lambda node: made.sh(node, "enforcer policy promote --all"))  # this rebuilds the standby's image
        yield made


def traces(site, node):
    """List the files of the initramfs that have the product in their names or their text."""
    search = "find . -iname '*enforcer*'; grep -rilI enforcer ."
    unpack = (
        f"rm -rf /run/image; unmkinitramfs {site.initramfs} /run/image; cd /run/image; find . -name init | grep -q ."
    )
    return site.sh(node, f"{unpack}; {search} || true").split()


def test_a_standby_reboots_without_a_write_is_refused_and_takes_over(site):
    one, two = site.nodes
    assert any(path.endswith("etc/enforcer-system") for path in traces(site, two))
    two.initramfs.write_bytes(real_initramfs.with_agent(site.lab.kernel, two.get(site.initramfs)))
    site.switch_off(two)
    with site.writes_of(two) as written:
        assert site.boot(two) == "running" and site.stacks(two) == set()
        site.sh(two, f"! {{ {START}; }}")
        assert "node-1" in site.sh(two, "enforcer explain last")
    assert written == {}
    site.sh(one, "umount /mnt; vgchange -an vg")
    assert site.sh(two, f"{START} && cat /mnt/file").endswith("kept")


def test_the_purge_leaves_no_trace_in_the_initramfs(site):
    _, two = site.nodes
    site.sh(
        two, "umount /mnt; vgchange -an vg; enforcer drain; touch /etc/udev/enforcer-hold.off; dpkg -P mount-enforcer"
    )
    assert traces(site, two) == []
    assert site.sh(two, "find /etc/udev -name '*enforcer*'") == ""
