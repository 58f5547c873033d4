# SPDX-License-Identifier: GPL-2.0-or-later
"""A stack moves with two commands: ``enforcer umount --release`` here, and ``enforcer mount`` or systemd there.

The stacks are made while the standby runs, so neither its udev nor its daemon has ever seen them. The cases run in
their order.
"""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

pytestmark = pytest.mark.timeout(0)  # each step has its own limits
WWN = 0x5000C50015EA7E00
NAMES = ("md0", "md1", "shared", "raid0", "raid1", "vault")
DISKS = [SharedDisk(name, 128 << 20, WWN + number) for number, name in enumerate(NAMES)]
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS}
UUIDS = {name: f"{number:08}-0000-4000-8000-000000000000" for number, name in enumerate(("first", "vault"), 1)}
FSTAB = """/dev/data/thin /srv/thin ext4 noauto 0 2
UUID={first} /srv/first ext4 noauto 0 0
/dev/shared/second /srv/second ext4 noauto 0 0
/dev/raid/v /srv/raid ext4 noauto 0 0
UUID={vault} /srv/vault ext4 noauto 0 0
""".format(**UUIDS)
FILES = {
    "/etc/fstab": FSTAB,
    "/etc/key": "only-for-this-test",
    "/etc/crypttab": f"vault {AT['vault']} /etc/key noauto\n",
}
CREATE = {
    "thin": """
mdadm --create /dev/md/data --run -l 1 -n 2 --bitmap=internal --assume-clean {md0} {md1}; udevadm wait /dev/md/data
vgcreate data /dev/md/data; lvcreate -y -n thin -V 32m -L 64m -T data/pool
lvcreate -y -n idle -V 8m -T data/pool; lvcreate -y -n flat -L 8m data; mkfs.ext4 -q /dev/data/thin
""",
    "first": """
vgcreate shared {shared}; lvcreate -y -n first -V 32m -L 64m -T shared/pool; lvcreate -y -n second -V 16m -T shared/pool
lvcreate -y -n flat -L 8m shared; mkfs.ext4 -q -U {first} /dev/shared/first; mkfs.ext4 -q /dev/shared/second
""",
    "raid": "vgcreate raid {raid0} {raid1}; lvcreate -y -n v -L 16m --type raid1 -m 1 raid; mkfs.ext4 -q /dev/raid/v",
    "vault": """
cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --offset 4096 {disk} /etc/key; udevadm settle
systemctl start systemd-cryptsetup@vault; mkfs.ext4 -q -U {vault} /dev/mapper/vault
""",
}


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS) as made:
        one, two = made.nodes
        setup = f"enforcer setup --cluster lab --etcd {made.lab.etcd_urls[0]}"
        made.sh(one, f"{setup} --new")
        made.sh(two, setup)
        pace.until(120, lambda: "node-2" in made.sh(one, "enforcer node list"), "node-1 does not see node-2")
        for node in made.nodes:
            for path, text in FILES.items():
                node.put(path, text)
            made.sh(node, "cd /srv; mkdir thin first second raid vault")
            made.rebuild(node, "initramfs-tools")
        made.on_all(made.boot)
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def create(site, name):
    """Make a stack on node-1, and mount it."""
    commands = CREATE[name].format(**{**AT, **UUIDS, "disk": AT["vault"]})
    site.sh(site.nodes[0], f"{commands}\nudevadm settle; mount /srv/{name}")


def write(site, node, name):
    return site.sh(node, f"head -c 300000 /dev/urandom >> /srv/{name}/f; md5sum /srv/{name}/f")


def umount(site, node, words):
    """Confirm the plan as the command advises it. Returns its output, whose last line has the exit code."""
    refused = site.sh(node, f"enforcer umount {words}", check=False)
    return site.sh(node, f"{refused[refused.rindex('enforcer umount') :]}; echo exit $?", check=False)


def move(site, name, source, target, start):
    content = write(site, source, name)
    assert umount(site, source, f"--release /srv/{name}").endswith("exit 0")
    assert not site.lab.etcd.leases()
    with site.writes_of(source) as written:
        site.sh(target, f"{start} /srv/{name}")
        assert site.sh(target, f"md5sum /srv/{name}/f") == content
    assert written == {}


def test_a_thin_volume_on_md_moves_there_and_back_twice_with_its_data(site):
    one, two = site.nodes
    create(site, "thin")
    refused = "! enforcer mount /srv/thin"  # node-1 tells of the new stack after its next look
    pace.until(180, lambda: "stays down: the md array" in site.sh(two, refused), "node-2 does not know the stack")
    move(site, "thin", one, two, "enforcer mount")
    assert site.stacks(one) == set()
    move(site, "thin", two, one, "systemctl start")
    move(site, "thin", one, two, "systemctl start")
    move(site, "thin", two, one, "enforcer mount")


def test_without_the_option_the_stack_runs_on_and_the_advised_command_releases_it(site):
    one, _ = site.nodes
    said = umount(site, one, "/srv/thin")
    assert "the thin pool data/pool still runs" in said and "to release it: enforcer umount --release /srv/thin" in said
    assert said.endswith("exit 0") and site.stacks(one) >= {"data-pool-tpool", "md:data"} and site.lab.etcd.leases()
    site.sh(one, "lvchange -ay data/flat; systemd-run --unit=reader sh -c 'exec sleep infinity < /dev/data/flat'")
    said = umount(site, one, "--release /srv/thin")
    assert "data/flat is open in reader.service" in said and said.endswith("exit 1")
    assert site.stacks(one) == {"md:data"}
    site.sh(one, "systemctl stop reader")
    assert umount(site, one, "--release /srv/thin").endswith("exit 0")
    assert site.stacks(one) == set() and not site.lab.etcd.leases()


def test_a_pool_with_a_second_volume_in_use_is_not_stopped_and_the_command_names_it(site):
    one, two = site.nodes
    create(site, "first")
    site.sh(one, "mount /srv/second")
    content, keeps = write(site, one, "first"), "shared/second is mounted at /srv/second"
    plan = json.loads(site.sh(one, "enforcer umount --release --plan --json /srv/first"))
    assert len(plan["steps"]) == 1 and plan["keeps_lease"] == [f"the thin pool shared/pool is not stopped: {keeps}"]
    said = umount(site, one, "--release /srv/first")
    assert keeps in said and said.endswith("exit 1")
    write(site, one, "second")
    assert umount(site, one, "--release /srv/second").endswith("exit 0")
    site.sh(one, "test -b /dev/shared/flat")
    assert site.sh(two, "enforcer mount /srv/first > /dev/null 2>&1; md5sum /srv/first/f") == content
    assert umount(site, two, "--release /srv/first").endswith("exit 0")


@pytest.mark.parametrize("name", ["raid", "vault"])
def test_a_raid_volume_and_an_encrypted_disk_move_there_and_back(site, name):
    one, two = site.nodes
    create(site, name)
    move(site, name, one, two, "enforcer mount")
    move(site, name, two, one, "systemctl start")
    assert umount(site, one, f"--release /srv/{name}").endswith("exit 0")
    assert not site.sh(one, "systemctl list-units --failed --plain --no-legend")
