# SPDX-License-Identifier: GPL-2.0-or-later
"""The system of a Debian 13 node lies on LUNs that one mask enforces, and boots with the hold on.

The root is a volume on a multipath LUN, in a group that also has a thin pool. The cases run in their order.
"""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7300
ROOT = SharedDisk("root", 6400 << 20, WWN, paths=2, partitions=",\n")
SPLIT = SharedDisk("split", 128 << 20, WWN + 1, paths=2, partitions=",48M\n,\n")
DISKS = [
    ROOT,
    SPLIT,
    *(SharedDisk(name, 128 << 20, WWN + 2 + n) for n, name in enumerate(("log0", "log1", "off", "new"))),
]
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS}
ON = 'on = ["mount", "swap", "write-open", "dm-load", "loop"]'
FILES = {
    # dracut does not know Debian's names for these rules, and would create no map for a partition.
    "/etc/dracut.conf.d/san.conf": 'install_items+=" $(echo /usr/lib/udev/{kpartx_id,rules.d/*{path,part}*}) "\n',
    "/etc/multipath.conf": "defaults {\n find_multipaths strict\n}\n",
    "/etc/multipath/wwids": f"/3{WWN:x}/\n/3{WWN + 1:x}/\n",
    "/etc/enforcer/policy.d/10-site.toml": f"""
[[rule]]
id = "own"
mode = "off"
{ON}
match = {{ device = ["wwn-{WWN + 4:#x}"] }}

[[rule]]
id = "san"
mode = "enforce"
{ON}
match = {{ device = ["wwn-{WWN >> 8:#x}*"] }}
""",
}
CREATE = """
multipathd reconfigure; udevadm wait --settle {split}-part2
mdadm --create /dev/md/log --run -l 1 -n 2 --assume-clean {log0} {log1}
mdadm --create /dev/md/off --run -l 1 -n 1 --force {off}
udevadm wait /dev/md/log /dev/md/off; mdadm --detail --scan >> /etc/mdadm/mdadm.conf
vgcreate new {new}; lvcreate -y -n tmp -L 16m new; lvcreate -y -n v -V 16m -L 32m -T new/pool
for each in /dev/md/log /dev/md/off /dev/new/tmp {split}-part1 {split}-part2; do mkfs.ext4 -q $each; done
mkdir /srv/off /srv/data; mount /dev/md/log /mnt; cp -a /var/log/. /mnt; umount /mnt
cat > /etc/fstab << END
UUID=$(blkid -s UUID -o value /dev/md/log) /var/log ext4 defaults 0 2
UUID=$(blkid -s UUID -o value {split}-part1) /tmp ext4 defaults 0 2
/dev/md/off /srv/off ext4 defaults 0 2
END
systemctl daemon-reload; mount -a; python3 -m enforcer.install.package configure; vgchange -an new
""".format(**AT)
MOVE_ROOT = """
qemu-img convert -O raw node1.qcow2 root.raw
loop=$(losetup -f --show -o 1M "$1"); trap 'losetup -d $loop' EXIT
export LVM_SYSTEM_DIR=; options="--driverloaded n --devices $loop -An"
vgcreate $options own $loop; lvcreate $options -an -Zn -n root -L 6g own
dd if=root.raw of="$1" bs=1M seek=2 conv=sparse,notrunc,fsync status=none; rm root.raw
"""
MOUNTED = "findmnt / | grep own-root && mountpoint /var/log && mountpoint /tmp && mountpoint /srv/off"
OWN_STACKS = {"md:log", "md:off"}
POOLS = {"own-pool-tpool", "own-data", "new-pool-tpool", "new-v"}  # this node is their home


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS, 1) as made:
        set_up(made)
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def set_up(site):
    """Start the daemon, and so the hold, while the root is on a local disk. The initramfs is from before that."""
    (node,) = site.nodes
    for path, text in FILES.items():
        node.put(path, text)
    site.sh(node, CREATE)
    site.rebuild(node, "initramfs-tools")
    store = f'[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = {json.dumps(site.lab.etcd_urls)}\n'
    node.put("/etc/enforcer/enforcer.toml", store)
    site.sh(node, "systemctl enable --now enforcerd; until test -e /etc/udev/enforcer-hold.conf; do sleep 1; done")
    site.switch_off(node)
    subprocess.run(["sh", "-ec", MOVE_ROOT, "sh", ROOT.image], cwd=site.lab.workdir, check=True)


def boot(site, switches=""):
    return site.boot(site.nodes[0], switches, root="/dev/mapper/own-root")


def await_findings(site, subjects, naming=""):
    def found():
        status = json.loads(site.nodes[0].run("enforcer status --json", 120).out)
        return {each["subject"]: each["message"] for each in status["findings"] if each["code"] == "boot-starts-stack"}

    def are_there():
        return (now := found()).keys() == subjects and all(naming in message for message in now.values())

    pace.until(120, are_there, found, every_s=2)
    return found()


def test_an_initramfs_from_before_the_hold_boots_a_root_that_is_newer_than_the_list_and_is_a_finding(site):
    (node,) = site.nodes
    assert boot(site) == "running"
    site.sh(node, f"{MOUNTED}; lvcreate -y -n flat -L 8m own; lvcreate -y -n data -V 16m -L 32m -T own/pool")
    await_findings(site, {site.initramfs}, "own/data")  # the finding is there before the daemon has seen this volume


@pytest.mark.parametrize(("tool", "switches"), [("initramfs-tools", ""), ("dracut", "rd.lvm.lv=own/root rd.auto=1")])
def test_the_initramfs_starts_only_the_system_and_the_pools_come_back_after_the_gate(site, tool, switches):
    (node,) = site.nodes
    site.rebuild(node, tool)
    await_findings(site, set())
    assert boot(site, switches) == "running"
    site.sh(node, f"{MOUNTED} && ls /dev/own/flat /dev/new/tmp")
    assert re.findall(r"^(?:own|new)-\S+", node.get("/run/lab/at-switch-root").decode(), re.M) == ["own-root"]
    assert site.stacks(node) == OWN_STACKS | POOLS
    assert site.sh(node, "journalctl -b -q -u 'enforcer-stack@*' | grep -c 'starting the volume'") == "2"


def test_a_snapshot_of_the_root_would_start_with_it_and_so_stays_a_finding(site):
    (node,) = site.nodes
    site.sh(node, "lvcreate -y -s -n before -L 64m own/root")
    assert "own/before" in await_findings(site, {"own"})["own"]
    site.sh(node, "lvremove -y own/before")
    await_findings(site, set())


def test_without_bpf_lsm_the_system_boots_also_with_a_line_that_the_list_does_not_know(site):
    (node,) = site.nodes
    site.rebuild(node, "initramfs-tools")
    site.sh(
        node, 'systemctl stop enforcerd; echo "UUID=$(blkid -s UUID -o value /dev/new/tmp) /var/tmp ext4" >> /etc/fstab'
    )
    site.sh(node, f"echo '{AT['split']}-part2 /srv/data ext4 nofail,x-systemd.device-timeout=60' >> /etc/fstab")
    assert boot(site, "lsm=capability") == "degraded"
    site.sh(node, f"{MOUNTED} && mountpoint /var/tmp && ! mountpoint /srv/data && systemctl is-failed enforcerd")
    assert site.stacks(node) == OWN_STACKS


def test_a_line_without_the_option_waits_for_a_gate_that_starts_after_the_local_filesystems(site):
    (node,) = site.nodes
    boot(site)
    site.sh(node, f"{MOUNTED} && mountpoint /var/tmp")
    records = map(json.loads, site.sh(node, "cat /var/log/enforcer/audit.jsonl").splitlines())
    assert any(each["kind"] == "mount" and f"wwn-{SPLIT.wwn:#x}/p2" in json.dumps(each) for each in records)
