# SPDX-License-Identifier: GPL-2.0-or-later
"""A holder boots while its store is late. Its lines are plain, and its services lack ``RequiresMountsFor``.

The cases run in their order.
"""

from __future__ import annotations

import json
import shlex

import pytest

from tools.lab import pace
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.systems.stack_site import stack_site

WWN = 0x5000C50015EA7B00
DISKS = [SharedDisk(name, 64 << 20, WWN + number) for number, name in enumerate(("data", "wal", "idle", "own"))]
DATA, WAL, IDLE, OWN = (f"/dev/disk/by-id/wwn-{disk.wwn:#x}" for disk in DISKS)
ODD = "/srv/a b-%i$HOME"
FSTAB = f"""\
{DATA} /srv/v ext4 defaults 0 2
{WAL} /srv/v/wal ext4 defaults 0 2
/srv/v/www {ODD.replace(" ", chr(92) + "040")} none bind
{IDLE} /srv/idle ext4 noauto
{OWN} /srv/own ext4 defaults
"""
POLICY = """
[[rule]]
id = "shared"
mode = "enforce"
on = ["mount", "swap", "write-open", "dm-load"]
match = { device = "wwn-0x5000c50015ea7b*" }
"""
SERVICES = {
    "seen": "exec 3>> /srv/v/seen.log; echo seen >&3; exec sleep infinity",
    "unseen": "echo unseen >> /srv/v/unseen.log; echo unseen >> /srv/v/wal/unseen.log; exec sleep infinity",
    "broken": "echo broken >> /run/starts; false",
    "sbd": "echo sbd >> /run/starts; false",
}
UNIT = "[Service]\nExecStart=sh -ec '{}'\n[Install]\nWantedBy=multi-user.target\n"
BELOW = "unshare -m sh -c 'mount --bind / /mnt; cd /mnt; {}'"
SEALED = {"/srv/v", ODD}
OF_ADMINISTRATOR = {"/srv/own"}


@pytest.fixture(scope="module")
def site(request):
    with stack_site(request.config.getoption("--kernel"), DISKS, 1) as made:
        (node,) = made.nodes
        node.put("/etc/fstab", FSTAB)
        node.put("/etc/enforcer/policy.d/10-site.toml", POLICY)
        node.put("/etc/tmpfiles.d/site.conf", "d /srv/v/spool\n")
        for name, command in SERVICES.items():
            node.put(f"/etc/systemd/system/{name}.service", UNIT.format(command))
        made.sh(node, f"for each in {DATA} {WAL} {IDLE} {OWN}; do mkfs.ext4 -q $each; done")
        made.sh(node, f"mkdir /srv/v /srv/idle /srv/own {shlex.quote(ODD)}; chattr +i /srv/own; touch /srv/v/old")
        made.sh(node, "systemctl daemon-reload; mount /srv/v; mkdir /srv/v/wal /srv/v/www; mount -a")
        made.sh(node, f"systemctl enable {' '.join(SERVICES)}; systemctl start seen")
        store = f'[store]\nkind = "etcd"\ncluster = "lab"\nendpoints = {json.dumps(made.lab.etcd_urls)}\n'
        node.put("/etc/enforcer/enforcer.toml", store)
        made.sh(node, "systemctl enable --now enforcerd")
        pace.until(120, lambda: "seen.service" in users(node), lambda: users(node), every_s=2)
        yield made


@pytest.fixture(autouse=True)
def diagnosis(request, site):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        print(site.diagnosis())


def users(node):
    noted = node.run("enforcer status > /dev/null; cat /etc/udev/enforcer-lines.json", 120).out
    return json.loads(noted)["users"].get("/srv/v", []) if noted else []


def boot_without_store(site):
    """Boot until the service that nobody has seen has failed."""
    (node,) = site.nodes
    site.lab.etcd.resume()
    if node.alive:
        site.switch_off(node)
    site.lab.etcd.pause()
    node.append = f"root=/dev/disk/by-id/virtio-root.{node.name} rw"
    node.start(wait=False)
    Node.wait_up(node, 600)
    await_state(node, "unseen", "failed")
    return node


def state(node, unit):
    return node.run(f"systemctl is-active {unit}", 120).out.strip()


def await_state(node, unit, wanted, seconds=180):
    pace.until(seconds, lambda: state(node, unit) == wanted, lambda: f"{unit} is {state(node, unit)}", every_s=2)


def flagged(site, node):
    """List the immutable directories of the root filesystem, also below a mount."""
    rows = (row.split(" ", 1) for row in site.sh(node, BELOW.format("lsattr -d srv/*")).splitlines())
    return {f"/{path}" for flags, path in rows if "i" in flags}


def hidden(site, node):
    return site.sh(node, BELOW.format('find srv -mindepth 2 ! -path "*/packages/*"')).splitlines()


def test_the_services_work_and_nothing_lies_below_the_mount_point(site):
    node = boot_without_store(site)
    assert flagged(site, node) == SEALED | OF_ADMINISTRATOR
    assert state(node, "seen") == "inactive" and "seen.service" in site.sh(node, "systemctl list-jobs")
    site.lab.etcd.resume()
    site.sh(node, "systemctl is-system-running --wait", check=False)
    await_state(node, "unseen", "active")
    assert site.sh(node, "cat /srv/v/seen.log /srv/v/wal/unseen.log; ls -d /srv/v/spool").split() == [
        *("seen", "seen", "unseen", "/srv/v/spool")
    ]
    assert hidden(site, node) == ["srv/v/old"] and flagged(site, node) == OF_ADMINISTRATOR
    assert "-i-" not in site.sh(node, "unshare -m sh -c 'mount --bind /srv/v /mnt; lsattr -d /mnt /mnt/wal'")
    starts = site.sh(node, "cat /run/starts").split()
    assert starts.count("sbd") == 1 and 1 < starts.count("broken") <= 1 + 4  # once for each of the four mounts
    assert "ordering cycle" not in site.sh(node, "journalctl -b -p warning")


def test_a_boot_with_enforcer_off_clears_the_flags_that_a_crash_has_left(site):
    node = boot_without_store(site)
    assert flagged(site, node) == SEALED | OF_ADMINISTRATOR
    site.sh(node, "sync")
    node.power_off()
    site.boot(node, "enforcer=off")
    assert flagged(site, node) == OF_ADMINISTRATOR
    site.sh(node, "systemctl stop seen unseen; rm -r /srv/v/*.log /srv/v/spool")


def test_a_known_user_waits_five_minutes_and_starts_after_a_mount_by_hand(site):
    node = boot_without_store(site)
    await_state(node, "seen", "failed", 400)
    starts = site.sh(node, "systemctl show -P InactiveExitTimestampMonotonic enforcer-await@srv-v seen").split()
    assert 300e6 < int(starts[1]) - int(starts[0]) < 360e6
    site.sh(node, "sed -i /bind/d /etc/fstab; systemctl stop 'enforcer-prepare@*'; systemctl daemon-reload")
    pace.until(60, lambda: flagged(site, node) == {"/srv/v", "/srv/own"}, "a line that has gone is sealed", every_s=2)
    site.lab.etcd.resume()
    pace.until(180, lambda: node.run("mount /srv/v", 120).ok, "the mount is refused", every_s=5)
    await_state(node, "seen", "active")
    assert hidden(site, node) == ["srv/v/old"] and flagged(site, node) == OF_ADMINISTRATOR
    assert "-i-" in site.sh(node, "lsattr -d /srv/v/wal")
    site.sh(node, "mount /srv/v/wal")
    await_state(node, "unseen", "active")


def test_enforcer_off_and_the_removal_clear_the_flag(site):
    node = boot_without_store(site)
    assert "/srv/v" in flagged(site, node)
    site.sh(node, "systemctl stop seen; enforcer off --yes")
    assert flagged(site, node) == OF_ADMINISTRATOR
    site.sh(node, "enforcer on; systemctl start --no-block /srv/v")
    pace.until(60, lambda: "/srv/v" in flagged(site, node), "the line waits without a seal", every_s=2)
    site.sh(node, "systemctl stop 'enforcer-prepare@*'; dpkg -r mount-enforcer")
    assert flagged(site, node) == OF_ADMINISTRATOR and hidden(site, node) == ["srv/v/old"]
    assert not site.sh(node, "systemctl list-units --no-legend 'enforcer*'")
