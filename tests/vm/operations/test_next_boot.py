# SPDX-License-Identifier: GPL-2.0-or-later
"""A Debian 13 whose fstab mounts a shared disk with "defaults", and binds a folder of it. The cases run in their order.

Its network starts after the local filesystems, as with NetworkManager or ifupdown.
"""

from __future__ import annotations

import json
import subprocess

import pytest

from enforcer.model.disks import disk_facts
from tools.lab import debian, pace
from tools.lab.lab import Lab
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.servers.ports import free_ports
from tools.lab.systems import packaged, server

LUN = f"wwn-{packaged.OWN:#x}"
FSTAB = f"/dev/disk/by-id/{LUN} /srv/db ext4 defaults 0 2\n/srv/db/home /export none bind 0 0\n"
MOUNTED = "mountpoint /srv/db && mountpoint /export"
SERVICE = "[Unit]\n{}\n[Service]\nExecStart=sh -c 'cd /export && exec sleep infinity'\n"
FILES = {
    "/etc/fstab": FSTAB,
    "/etc/enforcer/policy.d/10-site.toml": "[[rule]]"
    + packaged.POLICY.split("[[rule]]")[2].replace("enforce", "audit"),
    "/etc/systemd/system/systemd-networkd.service.d/late.conf": "[Unit]\nAfter=local-fs.target\n",
    "/etc/systemd/system/hasty.service": SERVICE.format(""),
    "/etc/systemd/system/patient.service": SERVICE.format("RequiresMountsFor=/export"),
}


@pytest.fixture(scope="module")
def site(request):
    disk = SharedDisk("db", 32 << 20, wwn=packaged.OWN, filesystems=(Made("ext4"),))
    lab = Lab(request.config.getoption("--kernel"), 1, [disk])
    image = debian.image("trixie", (*packaged.DEPENDS, "openssh-server", "python3-apt"))
    with debian.machine_in(lab, image, lab.nodes.pop().networks) as node:
        server.connect(node)
        made = packaged.Site(node, lab)
        made.install()
        made.configure()
        for name, text in FILES.items():
            node.put(name, text)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", lab.workdir / "id"], check=True)
        # Not root: only other users are kept out until the boot has ended.
        made.sh("useradd -m -p '*' admin && mkdir -p /home/admin/.ssh /srv/db /export")
        node.put("/home/admin/.ssh/authorized_keys", (lab.workdir / "id.pub").read_bytes())
        made.sh("mount /srv/db && mkdir /srv/db/home && mount /export && systemctl enable --now enforcerd")
        made.sh("systemctl start hasty patient")
        pace.until(120, made.leases, "the lease of the mounted disk")
        yield made


def switch_off(site):
    site.node.spawn("systemctl poweroff")
    site.node.wait_gone(300)


def boots_to_a_login_without_a_write(site):
    before = site.lab.disks[0].sha256()
    site.node.start(wait=False)
    Node.wait_up(site.node, 600)  # Debian's own method demands that no unit fails
    assert site.sh("systemctl is-system-running --wait; true") == "degraded"
    (port,) = free_ports(1)
    forward = f"hostfwd_add etcd tcp:127.0.0.1:{port}-{site.node.networks[0].address.partition('/')[0]}:22"
    assert not site.node.qmp("human-monitor-command", {"command-line": forward})
    known = site.lab.workdir / "known_hosts"
    known.write_text(f"[127.0.0.1]:{port} {site.node.get('/etc/ssh/ssh_host_ed25519_key.pub').decode()}")
    options = ["-Fnone", "-oBatchMode=yes", "-oIdentitiesOnly=yes", f"-oUserKnownHostsFile={known}", f"-p{port}"]
    command = ["ssh", *options, "-i", site.lab.workdir / "id", "admin@127.0.0.1", "cat /proc/mounts"]
    mounts = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=True, timeout=300).stdout
    assert b"/proc" in mounts and b"/srv/db" not in mounts and b"/export" not in mounts
    site.sh("sync")
    assert site.lab.disks[0].sha256() == before


def test_promote_enforces_the_plain_line_and_the_node_reboots_and_has_both_mounted(site):
    site.sh("enforcer policy promote db")
    assert site.node.get("/etc/fstab").decode() == FSTAB
    said = site.sh(f"{MOUNTED} && systemctl is-active patient hasty && enforcer status")
    assert "boot-fails" not in said and "boot-unmounted" not in said
    site.node.reboot(600)
    site.sh(MOUNTED)
    assert len(site.leases()) == 1 and "ordering cycle" not in site.sh("journalctl -b _PID=1")


def test_if_the_daemon_cannot_start_the_node_writes_nothing_and_reaches_a_login(site):
    site.node.put("/etc/enforcer/policy.d/20-broken.toml", "[[rule")
    site.sh("rm /var/lib/enforcer/last-policy.json")  # or the daemon would start with the policy that loaded last
    switch_off(site)
    boots_to_a_login_without_a_write(site)
    site.sh("systemctl is-failed enforcerd && rm /etc/enforcer/policy.d/20-broken.toml")
    site.sh(f"systemctl start /export && {MOUNTED}")


def test_if_another_node_holds_the_disk_the_node_writes_nothing_and_reaches_a_login(site):
    ((key, record),) = site.lab.etcd.leases().items()
    switch_off(site)
    assert not site.leases()
    site.lab.etcd.put(key.replace("node-1", "node-2"), json.dumps({**record.value, "boot_id": "2" * 32}))
    boots_to_a_login_without_a_write(site)
    print(site.sh("export COLUMNS=80; enforcer status; enforcer status --cluster"))
    assert "node-2" in site.sh("enforcer explain last")


def test_the_removal_names_the_disk_and_leaves_a_record_for_the_other_nodes(site):
    print(said := site.sh("dpkg -r mount-enforcer"))
    assert f"can write unasked to {LUN}" in said and "not notified" not in said
    (record,) = site.lab.etcd.records("/enforcer/lab/seen/").values()
    assert json.loads(disk_facts.read(tuple(record.value["luns"])).state)["removed"] is True
