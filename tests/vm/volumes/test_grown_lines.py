# SPDX-License-Identifier: GPL-2.0-or-later
"""A volume that its holder has grown fails over by a line of fstab, on machines with systemd and udev."""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

DISK = SharedDisk("lun", 512 << 20, 0x5000C50015EA7A00)
MIB = {"ext4": 48, "xfs": 304}


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), [DISK], more=("xfsprogs",)) as made:
        one, two = made.nodes
        made.sh(one, f"vgcreate data /dev/disk/by-id/wwn-{DISK.wwn:#x}")
        for name, mib in MIB.items():
            made.sh(one, f"lvcreate -y -n {name} -L {mib}m data; mkfs.{name} -q -L {name} /dev/data/{name}")
            made.sh(one, f"mkdir /srv/{name}; mount /dev/data/{name} /srv/{name}")
            made.sh(
                two,
                f"mkdir /srv/{name}; echo '/dev/data/{name} /srv/{name} {name} noauto,x-enforcer 0 2' >> /etc/fstab",
            )
        made.sh(two, "vgchange -ay data")
        setup = f"enforcer setup --cluster lab --etcd {made.lab.etcd_urls[0]}"
        made.sh(one, f"{setup} --new")
        made.sh(two, f"{setup}; systemctl daemon-reload")
        made.on_all(lambda node: made.sh(node, "enforcer policy promote --all", check=False))
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def findings(node):
    status = json.loads(node.run("enforcer status --json", 300).out)
    return {each["code"] for each in status["findings"] if each["severity"] != "info"}


def test_an_error_table_keeps_the_links_of_its_map_and_the_holder_is_notified(site):
    one, two = site.nodes
    before = findings(two)

    def has(target):
        return f" {target} " in two.run("dmsetup table data-ext4", 120).out

    with site.writes_of(two) as writes:
        site.sh(one, "lvcreate -s -n snap -L 8m data/ext4")
        pace.until(60, lambda: has("error"), "the map gets no error table", every_s=2)
        site.sh(two, "udevadm settle; test -b /dev/data/ext4; systemctl is-active dev-data-ext4.device")
        pace.until(120, lambda: "standby-not-ready" in findings(one), "the holder is not told", every_s=5)
        assert findings(two) - before == {"cannot-take-over"}
        site.sh(one, "lvremove -y data/snap")
        pace.until(60, lambda: has("linear"), "the map does not come back", every_s=2)
        site.sh(two, "udevadm settle; test -b /dev/data/ext4 -a -b /dev/disk/by-label/ext4")
        pace.until(120, lambda: findings(two) <= before, "the finding stays", every_s=5)
    assert not writes


@pytest.mark.parametrize("name", MIB)
def test_a_grown_volume_fails_over_by_a_line_with_fsck(site, name):
    one, two = site.nodes
    reader = two.spawn(f"exec sleep 900 3</dev/data/{name}")  # so the map stays behind until its first use
    site.sh(one, f"lvextend -r -L +32m data/{name}; echo grown > /srv/{name}/f; umount /srv/{name}")
    assert int(site.sh(two, f"blockdev --getsize64 /dev/data/{name}")) == MIB[name] << 20
    assert site.sh(two, f"systemctl start /srv/{name}; cat /srv/{name}/f") == "grown"
    assert int(site.sh(two, f"blockdev --getsize64 /dev/data/{name}")) == (MIB[name] + 32) << 20
    site.sh(two, f"systemctl is-active systemd-fsck@dev-data-{name}.service")
    assert reader.runs_after(0)
