# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian 13 node runs its own etcd, with the data on a LUN. It has a leased line and local stacks, all plain."""

from __future__ import annotations

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7900
DISKS = [SharedDisk(name, 512 << 20, WWN + n) for n, name in enumerate(("etcd", "data", "md", "thin", "new"))]
AT = {disk.name: f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS}
RULE = """[[rule]]
id = "{}"
mode = "{}"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match = {{ device = ["wwn-{:#x}"] }}
"""
CREATE = """
systemctl stop etcd; rm -rf /var/lib/etcd/*; mkdir /srv/data /srv/md /srv/thin
mdadm --create /dev/md/own --run -l 1 -n 1 --force {md}; udevadm wait /dev/md/own
vgcreate own {thin}; lvcreate -y -n v -V 48m -L 80m -T own/pool
for each in {etcd} {data} /dev/md/own /dev/own/v; do mkfs.ext4 -q $each; done
cat > /etc/fstab << END
{etcd} /var/lib/etcd ext4 defaults 0 0
{data} /srv/data ext4 defaults 0 0
UUID=$(blkid -s UUID -o value /dev/md/own) /srv/md ext4 defaults 0 0
/dev/own/v /srv/thin ext4 defaults 0 0
END
vgcreate new {new}; lvcreate -y -n v -V 48m -L 80m -T new/pool; vgchange -an new
systemctl daemon-reload; mount -a; chown etcd: /var/lib/etcd; systemctl enable --now etcd
""".format(**AT)
LOCAL = "for each in /var/lib/etcd /srv/md /srv/thin; do mountpoint $each; done"
STARTED = "systemctl show --value -p ActiveEnterTimestampMonotonic {}"


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS, 1, more=("etcd-server",)) as made:
        (node,) = made.nodes
        made.sh(node, CREATE)
        node.unplug(DISKS[-1], 120)
        node.put("/etc/enforcer/policy.d/10-site.toml", RULE.format("data", "enforce", WWN + 1))
        made.sh(node, "enforcer setup --cluster lab --new --etcd http://127.0.0.1:2379")
        made.rebuild(node, "initramfs-tools")
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def test_with_its_store_down_the_node_gets_its_local_stacks_and_the_rest_follows_the_store(site):
    (node,) = site.nodes
    site.sh(node, "systemctl disable etcd")
    site.switch_off(node)
    node.append = f"root=/dev/disk/by-id/virtio-root.{node.name} rw"
    with site.writes_of(node) as written:
        node.start(wait=False)
        waits = "journalctl -b -u 'enforcer-prepare@*' | grep -q 'data waits for the lease store'"
        Node.wait_up(node, 600)  # the boot does not end while the line waits
        pace.until(600, lambda: node.run(waits, 120).ok, "the line does not wait", every_s=3)
        site.sh(node, f"{LOCAL}; ! mountpoint /srv/data && ! ls /dev/new/v")
    assert not written.keys() & {"data", "new"}
    site.sh(node, "systemctl enable --now etcd")
    pace.until(
        240,
        lambda: node.run("mountpoint /srv/data && ls /dev/new/v").ok,
        "the line or the new pool is missing",
        every_s=3,
    )


def test_the_data_of_etcd_does_not_wait_even_when_the_note_is_outdated_and_all_other_lines_do(site):
    (node,) = site.nodes
    site.sh(node, "systemctl stop enforcerd; echo '# edited' >> /etc/enforcer/policy.d/10-site.toml")
    assert site.boot(node) == "running"
    site.sh(node, f"{LOCAL}; mountpoint /srv/data; ! journalctl -b _PID=1 | grep 'ordering cycle'")
    etcd, local, md = (
        int(site.sh(node, STARTED.format(x))) for x in ("var-lib-etcd.mount", "local-fs.target", "srv-md.mount")
    )
    assert etcd < local < md
    assert site.sh(node, "enforcer status").startswith("Local only:")  # it has no peer
