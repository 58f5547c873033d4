# SPDX-License-Identifier: GPL-2.0-or-later
"""A local and a shared ZFS pool on a Debian 13 with Debian's own units of ZFS. The cases run in their order."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from tools.lab import debian, pace, zfs
from tools.lab.lab import Lab
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.systems import packaged, server
from tools.lab.systems.packaged import Site

SHARED = packaged.OWN
LOCAL = 0x5000C60015EA71AC
POOL = "san-1.a:b_c d"
UNIT = r"'enforcer-zfs-import@san-1.a:b_c\x20d.service'"
POLICY = f"""
[[rule]]
id = "shared"
mode = "enforce"
on = ["mount", "write-open"]
match = {{ device = ["wwn-{SHARED:#x}"] }}
"""
# The guest's directory of modules is read-only, so modprobe cannot find these.
LOAD = "[Service]\nExecStart=\n" + "".join(f"ExecStart=insmod /opt/zfs/{module}\n" for module in zfs.MODULES)
SET_UP = f"""set -e
mkdir -p /opt/zfs /etc/zfs
tar -xf /root/zfs.tar -C /opt/zfs
cp /opt/zfs/sbin/* /usr/sbin/
cp /opt/zfs/debian/systemd/* /usr/lib/systemd/system/
echo /opt/zfs/lib > /etc/ld.so.conf.d/zfs.conf
ldconfig
zgenhostid
for module in {" ".join(zfs.MODULES)}; do insmod /opt/zfs/$module; done
zpool create -m /srv/local local /dev/disk/by-id/wwn-{LOCAL:#x}
zpool create -m /srv/shared -o cachefile=none '{POOL}' /dev/disk/by-id/wwn-{SHARED:#x}
echo kept > /srv/shared/file
zpool export '{POOL}'
systemctl --no-reload enable enforcerd {UNIT} zfs.target zfs-import.target zfs-import-cache zfs-mount
"""


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """Both pools exist, all units are enabled, and the machine is off."""
    luns = [SharedDisk(name, 128 << 20, wwn=wwn) for name, wwn in (("shared", SHARED), ("local", LOCAL))]
    lab = Lab(request.config.getoption("--kernel"), 1, luns)
    try:
        try:
            built = zfs.built(lab.kernel.version)
        except zfs.ZfsError as error:
            pytest.skip(f"ZFS cannot be had: {error}")
        node = debian.switched_off(lab, debian.image("trixie", packaged.DEPENDS), "debian", lab.nodes.pop().networks)
        lab.nodes.append(node)
        lab.start()
        server.connect(node)
        made = Site(node, lab)
        made.install()
        made.configure()
        node.put("/etc/enforcer/policy.d/10-site.toml", POLICY)
        node.put("/etc/systemd/system/zfs-load-module.service.d/lab.conf", LOAD)
        node.put("/root/zfs.tar", subprocess.run(["tar", "-cC", built, "."], capture_output=True, check=True).stdout)
        node.run(SET_UP, 900, check=True)
        # The local disk needs the store too, until the daemon has claimed it as private.
        made.sh("systemctl start enforcerd")
        until(made, f"cd /var/lib/enforcer && test -e seen.json && grep {LOCAL:x} claims.json")
        switch_off(made)
        yield made
    finally:
        lab.stop()


def switch_off(site: Site) -> None:
    site.node.spawn("systemctl poweroff")
    site.node.wait_gone(400)


def until(site: Site, command: str) -> None:
    try:
        pace.until(400, lambda: site.node.run(command, 120).rc == 0, command, every_s=5)
    finally:
        print(site.sh("journalctl -b -o short-monotonic --no-pager | grep -iE 'enforcer|zfs|remote|ordering'"))


def moment(site: Site, unit: str, name: str) -> int:
    return int(site.sh(f"systemctl show --value -p {name}TimestampMonotonic {unit}"))


def test_without_the_store_the_local_pool_comes_after_the_gate_and_the_shared_one_waits(site: Site) -> None:
    assert site.lab.etcd is not None
    site.lab.etcd.kill()
    site.node.start(wait=False)
    Node.wait_up(site.node, 600)  # Debian's own method waits for the end of the boot
    until(site, "journalctl -b -t enforcer-zfs-import | grep 'waits for the lease store'")
    site.sh(f"mountpoint /srv/local && ! zpool list '{POOL}' && ! systemctl is-active remote-fs.target")
    assert 0 < moment(site, "enforcerd", "ActiveEnter") <= moment(site, "zfs-import-cache", "ExecMainStart")
    assert "ordering cycle" not in site.sh("journalctl -b _PID=1")


def test_the_shared_pool_is_imported_under_a_lease_when_the_store_comes(site: Site) -> None:
    assert site.lab.etcd is not None
    site.lab.etcd.start()
    until(site, "systemctl is-active remote-fs.target")
    site.sh(f"systemctl is-active {UNIT} && grep kept /srv/shared/file")
    assert site.leases() and site.sh(f"zpool get -H -o value cachefile '{POOL}'") == "none"


def test_a_restart_of_the_daemon_exports_nothing(site: Site) -> None:
    before = site.leases()
    site.sh("systemctl daemon-reload && systemctl restart enforcerd && grep kept /srv/shared/file")
    assert site.leases() == before


def test_a_shutdown_exports_the_pool_and_releases_its_lease(site: Site) -> None:
    assert site.leases()
    switch_off(site)
    left = site.leases()
    site.node.start(timeout_s=600)
    print(site.sh("journalctl -b -1 -o short-monotonic --no-pager | grep -iE 'enforcer|zfs|network' | tail -n 60"))
    assert not left
    assert site.sh(f"zpool history '{POOL}' | grep -c 'zpool export'") == "2"
