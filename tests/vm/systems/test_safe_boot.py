# SPDX-License-Identifier: GPL-2.0-or-later
"""Two Debian 13 nodes type only the commands of getting-started.md. The standby then reboots beside the writer.

Both have the same plain lines. The cases run in their order, and the storage's log is the judge of who has written.
"""

from __future__ import annotations

import json

import pytest

from tools.lab import pace
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.systems.stack_site import stack_site

pytestmark = pytest.mark.timeout(0)  # each step has its own limits
WWN = 0x5000C50015EA7A00
DISKS = [SharedDisk(name, 128 << 20, WWN + n) for n, name in enumerate(("md0", "md1", "lined", "bare", "late"))]
LATE = DISKS[-1]  # it is attached after the set-up
NAMELESS = SharedDisk("nameless", 64 << 20, pci_slot=0x10, filesystems=(Made("ext4"),))
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS} | {NAMELESS.name: NAMELESS.by_path}
POOL = (
    "vgcreate {0} {1}; lvcreate -y -n v -V 48m -L 80m -T {0}/pool; mkfs.ext4 -q /dev/{0}/v; mount /dev/{0}/v /srv/{0}\n"
)
MIRROR = """mdadm --create /dev/md/data --run -l 1 -n 2 -z 48M --bitmap=internal --assume-clean {md0} {md1}
udevadm wait /dev/md/data; mkfs.ext4 -q /dev/md/data; mount /dev/md/data /srv/md
""".format(**AT)
FSTAB = f"""/dev/lined/v /srv/lined ext4 defaults 0 2
/dev/md/data /srv/md ext4 noauto 0 2
{NAMELESS.by_path} /srv/nameless ext4 defaults 0 2
"""
PLACES = "/srv/md /srv/lined /srv/bare /srv/late /srv/nameless"
USES = (
    f"mdadm --assemble --run /dev/md/data {AT['md0']} {AT['md1']}",
    "vgchange -ay lined",
    "vgchange -ay bare",
    "mount /srv/nameless",
)
WRITER = f"""rm -f /run/stop
while [ ! -e /run/stop ]; do for each in {PLACES}; do head -c 3000 /dev/urandom >> $each/f; done; sync; sleep 20; done
"""
SUMS = f"for each in {PLACES}; do md5sum $each/f; done"


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), [*DISKS, NAMELESS]) as made:
        one, two = made.nodes
        for node in made.nodes:
            node.unplug(LATE, 120)
            node.put("/etc/fstab", FSTAB)
            made.sh(node, f"mkdir {PLACES}")
        made.sh(one, MIRROR + POOL.format("lined", AT["lined"]) + POOL.format("bare", AT["bare"]))
        made.sh(one, "mount /srv/nameless")
        two.put("/etc/mdadm/mdadm.conf", made.sh(one, "mdadm --detail --scan") + "\n")
        setup = f"enforcer setup --cluster lab --etcd {made.lab.etcd_urls[0]}"
        made.sh(one, f"{setup} --new")
        made.sh(two, setup)
        pace.until(120, lambda: "node-2" in made.sh(one, "enforcer node list"), "node-1 does not see node-2")
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def reboots_beside_the_writer(site, tool, switches="", while_off=lambda: None):
    one, two = site.nodes
    site.rebuild(two, tool)
    site.switch_off(two)
    while_off()
    writer = one.spawn(WRITER)
    with site.writes_of(one) as of_holder, site.writes_of(two) as of_standby:
        state = site.boot(two, switches)
        stacks = site.stacks(two)
    site.sh(one, "touch /run/stop")
    assert writer.wait(120) == 0 and of_holder.keys() == AT.keys()
    assert (of_standby, stacks) == ({}, set())
    failed = site.sh(two, "systemctl list-units --failed --plain --no-legend | cut -d ' ' -f 1")
    assert state == "degraded"
    check = site.sh(two, f"systemd-escape --path --template systemd-fsck@.service {NAMELESS.by_path}")
    assert sorted(failed.split()) == ["enforcer-prepare@srv-lined.service", check]


def test_the_standby_is_refused_each_disk_as_soon_as_its_set_up_has_ended(site):
    _, two = site.nodes
    with site.writes_of(two) as written:
        permitted = [use for use in USES if two.run(use, 300).ok]
    assert (permitted, written, site.stacks(two)) == ([], {}, set())
    assert "in use on node-1" in site.sh(two, "enforcer audit --json")


def test_the_set_up_leaves_fstab_as_it_is_and_nothing_to_do_for_the_boot(site):
    def check(node):
        found = json.loads(node.run("enforcer status --json", 300).out)["findings"]
        assert not [each for each in found if each["code"].startswith("boot-")]
        assert node.get("/etc/fstab").decode() == FSTAB

    site.on_all(check)


def test_with_initramfs_tools_the_standby_writes_nothing_also_to_a_pool_on_a_lun_that_it_has_never_seen(site):
    one, _ = site.nodes

    def add_lun():
        one.plug(LATE, 120)
        site.sh(one, f"udevadm wait {AT['late']}; {POOL.format('late', AT['late'])}")

    reboots_beside_the_writer(site, "initramfs-tools", while_off=add_lun)


@pytest.mark.parametrize(("tool", "switches"), [("zfs-initramfs", ""), ("dracut", "rd.auto=1")])
def test_with_the_other_tools_the_standby_writes_nothing(site, tool, switches):
    reboots_beside_the_writer(site, tool, switches)


def test_each_stack_then_moves_with_its_data(site):
    one, two = site.nodes
    sums = site.sh(one, SUMS)
    site.sh(one, f"umount {PLACES}; vgchange -an lined bare late; udevadm settle; mdadm --stop /dev/md/data")
    pace.until(120, lambda: not site.lab.etcd.leases(), site.lab.etcd.leases, every_s=1)
    site.sh(two, "systemctl start /srv/lined /srv/nameless; enforcer mount /srv/md")
    site.sh(two, "for each in bare late; do vgchange -ay $each; mount /dev/$each/v /srv/$each; done")
    assert site.sh(two, SUMS) == sums
