# SPDX-License-Identifier: GPL-2.0-or-later
"""Held stacks without a line come back at boot on the node that has used them last, and on no other.

The cases run in their order. The storage's log is the judge of who has written.
"""

from __future__ import annotations

import json

import pytest

from enforcer.boot.fstab import homes
from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7C00
NAMES = ("guests", "lined", "manual", "whole", "md0", "md1", "cached")
DISKS = [SharedDisk(name, 128 << 20, WWN + number) for number, name in enumerate(NAMES)]
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS}
CREATE = """
for each in guests:{guests} lined:{lined} manual:{manual}; do
    vgcreate ${{each%%:*}} ${{each#*:}}; lvcreate -y -n v -V 32m -L 80m -T ${{each%%:*}}/pool
done
lvcreate -y -n beside -V 16m -T lined/pool; vgchange --setautoactivation n manual
vgcreate whole {whole}; lvcreate -y -n v -L 32m whole
mdadm --create /dev/md/data --run -l 1 -n 2 -z 32M --bitmap=internal --assume-clean {md0} {md1}
modprobe bcache; make-bcache -B {cached}
udevadm wait /dev/md/data /dev/bcache0; mkfs.ext4 -q /dev/lined/v; mount /dev/lined/v /srv/lined
""".format(**AT)
BY_HAND = """
vgchange -ay guests whole; lvchange -ay lined/beside; mdadm --assemble /dev/md/data {md0} {md1}
modprobe bcache; (exec 9<> {cached}; echo {cached} > /sys/fs/bcache/register); udevadm wait /dev/md/data /dev/bcache0
""".format(**AT)
RAW = "/dev/guests/v /dev/lined/beside /dev/whole/v /dev/md/data /dev/bcache0"
WRITE = f"""
for each in {RAW}; do dd if=/dev/urandom of=$each bs=64k count=4 iflag=fullblock conv=fsync status=none; done
head -c 5000 /dev/urandom > /srv/lined/f; sync
"""
SUMS = f"for each in {RAW}; do test -b $each; head -c 256k $each | md5sum; done; md5sum /srv/lined/f"
FSTAB = "/dev/lined/v /srv/lined ext4 nofail 0 0\n"
DATABASE = """
[Service]
ExecStart=/bin/sh -c 'test -b /dev/md/data && exec sleep infinity 9<> /dev/md/data'
[Install]
WantedBy=multi-user.target
"""
NOTED = {
    *(f"the volume {group}/pool" for group in ("guests", "lined", "manual")),
    *("the volume group whole", "the md array data", "the bcache member"),
}


def noted(node):
    stored = node.run(f"cat /{homes.FILE} || echo '{{\"stacks\": {{}}}}'", 60).out
    found = json.loads(stored)["stacks"].values()
    return {next(name for name in NOTED if each["name"].startswith(name)): each for each in found}


def await_note(node, is_right):
    pace.until(180, lambda: is_right(noted(node)), lambda: noted(node), every_s=3)
    return noted(node)


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS) as made:
        one, two = made.nodes
        for node in made.nodes:
            node.put("/etc/fstab", FSTAB)
            node.put("/etc/systemd/system/database.service", DATABASE)
            whole = """sed -i 's/^# whole_groups = .*/whole_groups = ["whole"]/' /etc/enforcer/enforcer.toml"""
            made.sh(node, f"mkdir /srv/lined; {whole}")
        made.sh(one, f"{CREATE}systemctl enable --now database")
        setup = f"enforcer setup --audit --cluster lab --etcd {made.lab.etcd_urls[0]}"
        made.sh(one, f"{setup} --new")
        made.sh(two, setup)
        pace.until(120, lambda: "node-2" in made.sh(one, "enforcer node list"), "node-1 does not see node-2")
        made.on_all(lambda node: made.sh(node, "enforcer policy promote --all"))
        for node in made.nodes:
            made.rebuild(node, "initramfs-tools")
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())
        for node in (node for node in site.nodes if node.alive):
            print(site.sh(node, f"cat /{homes.FILE}; journalctl -b -u 'enforcer*' --no-pager", check=False))


def test_stacks_from_before_the_installation_come_back_with_their_data_before_their_users(site):
    one, two = site.nodes
    found = await_note(one, lambda now: now.keys() == NOTED and now["the md array data"]["users"])
    assert found["the volume guests/pool"]["rank"] == 0 < found["the md array data"]["rank"]
    assert noted(two) == {}
    sums = site.sh(one, WRITE + SUMS)
    state = site.boot(one)
    site.sh(one, "journalctl -b -o short-monotonic -u 'enforcer-stack@*' -u 'enforcer-prepare@*' --no-pager")
    assert site.sh(one, SUMS) == sums
    site.sh(one, "systemctl is-active database; ! test -e /dev/mapper/manual-pool_tmeta")
    assert state == "running"


def test_after_a_failover_the_crashed_node_returns_without_a_write_and_without_a_repair(site):
    one, two = site.nodes
    site.sh(one, "systemctl disable database; sync")
    sums, boot_id = site.sh(one, SUMS), site.sh(one, "cat /proc/sys/kernel/random/boot_id")
    said = site.sh(two, "! enforcer mount /srv/lined")
    assert "in use on node-1" in said and "repair" not in said
    one.power_off()
    confirm = f"enforcer fence confirm node-1 --boot-id {boot_id} --yes"
    pace.until(180, lambda: two.run(confirm, 120).ok, "node-1 stays live", every_s=5)
    site.sh(two, f"enforcer mount /srv/lined{BY_HAND}")
    assert site.sh(two, SUMS) == sums
    site.sums = site.sh(two, WRITE + SUMS)
    await_note(two, lambda now: now.keys() == NOTED - {"the volume manual/pool"})
    site.sh(two, "vgchange -an whole; udevadm settle; mdadm --stop /dev/md/data")  # now only their ranks tell
    with site.writes_of(one) as written:
        site.boot(one)
        assert site.stacks(one) == set()
    journal = site.sh(one, "journalctl -b -u 'enforcer*' --no-pager")
    assert written == {} and "repair" not in one.run("journalctl -b | grep -i 'manual repair'", 120).out
    assert "the volume lined/v is not activated: in use on node-2" in journal
    assert journal.count("stays down: node-2 has used it last") == 4
    assert "enforcer-stack" not in site.sh(one, "systemctl --failed --no-pager")
    assert noted(one).keys() == {"the volume manual/pool"}


def test_the_new_home_starts_the_stacks_at_its_next_boot(site):
    one, two = site.nodes
    with site.writes_of(one) as written:
        state = site.boot(two)
        assert site.sh(two, SUMS) == site.sums
    assert (written, state) == ({}, "running")
