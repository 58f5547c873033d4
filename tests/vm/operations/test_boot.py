# SPDX-License-Identifier: GPL-2.0-or-later
"""Lines of fstab on a Debian 13, with systemd's and the package's own time limits. The cases run in their order.

Every filesystem is marked as having errors, and has a wrong link count that only a full fsck repairs.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator

import pytest

from tools.lab import debian, pace
from tools.lab.lab import Lab
from tools.lab.machines.disk import Made, SharedDisk
from tools.lab.machines.vm import Node
from tools.lab.systems import packaged, server
from tools.lab.systems.packaged import Site

NAMES = ("late", "slow", "old", "held")
WWNS = {name: packaged.OWN + number for number, name in enumerate(NAMES)}
BY_ID = {name: f"/dev/disk/by-id/wwn-{wwn:#x}" for name, wwn in WWNS.items()}
OLD, HELD = f"{WWNS['old']:x}", f"{WWNS['held']:x}"
FSTAB = f"""
LABEL=late /srv/late ext4 x-enforcer 0 2
/dev/slow /srv/slow ext4 _netdev,x-enforcer 0 2
{BY_ID["old"]} /srv/old ext4 _netdev,x-systemd.requires=enforcer-prepare@srv-old.service 0 2
{BY_ID["held"]} /srv/held ext4 noauto,x-enforcer 0 2
"""
MOUNTED = "mountpoint /srv/late && mountpoint /srv/slow && mountpoint /srv/old"
POLICY = f"""
[[rule]]
id = "slow"
mode = "enforce"
on = ["mount", "write-open"]
match = {{ device = ["/dev/slow", "wwn-{WWNS["slow"]:#x}"] }}
prepare = [{{ run = ["/usr/local/sbin/bring", "{{target}}"], timeout = "2min" }}]

[[rule]]
id = "shared"
mode = "enforce"
on = ["mount", "write-open"]
match = {{ device = ["wwn-0x5000c500*"] }}
"""
# The device of the line /srv/slow is not there until this step has run.
BRING = f"""#!/bin/sh
rm /run/fail-once 2> /dev/null && exit 1
echo "$1" >> /run/brought
sleep "$(cat /etc/step-seconds)"
mkdir -p /run/udev/rules.d
echo 'ENV{{ID_WWN}}=="{WWNS["slow"]:#x}", SYMLINK+="slow"' > /run/udev/rules.d/90-slow.rules
udevadm control --reload && udevadm trigger {BY_ID["slow"]}
"""
USER = """[Unit]
RequiresMountsFor=/srv/late
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=mountpoint /srv/late
[Install]
WantedBy=multi-user.target
"""
WAITS = "journalctl -b -u enforcer-prepare@srv-late | grep 'waits for the lease store'"


def debugfs(disk: SharedDisk, *requests: str, write: bool = False) -> str:
    command = ["debugfs", *(["-w"] if write else []), "-f", "-", str(disk.image)]
    return subprocess.run(command, input="\n".join(requests), capture_output=True, text=True, check=True).stdout


def is_repaired(site: Site, name: str) -> bool:
    return "Links: 2 " in debugfs(site.lab.disks[NAMES.index(name)], "stat lost+found")


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    """The package is installed and enabled, and the machine is off."""
    luns = [SharedDisk(name, 32 << 20, wwn=wwn, filesystems=(Made("ext4"),)) for name, wwn in WWNS.items()]
    lab = Lab(request.config.getoption("--kernel"), 1, luns)
    try:
        node = debian.switched_off(lab, debian.image("trixie", packaged.DEPENDS), "debian", lab.nodes.pop().networks)
        lab.nodes.append(node)
        lab.start()
        server.connect(node)
        made = Site(node, lab)
        made.install()
        made.configure()
        node.put("/etc/enforcer/policy.d/10-site.toml", POLICY)
        node.put("/usr/local/sbin/bring", BRING)
        node.put("/etc/systemd/system/user.service", USER)
        node.put("/etc/fstab", FSTAB)
        made.sh(f"rm {' '.join(server.PATIENT)} && chmod 755 /usr/local/sbin/bring && echo 100 > /etc/step-seconds")
        made.sh("enforcer policy check && systemctl --no-reload enable enforcerd user.service")
        switch_off(made)
        for lun in luns:
            debugfs(lun, f"ssv volume_name {lun.name}", "sif lost+found links_count 7", "ssv state 2", write=True)
        yield made
    finally:
        lab.stop()


def switch_off(site: Site) -> None:
    site.node.spawn("systemctl poweroff")
    site.node.wait_gone(300)


def boot_without_store(site: Site) -> None:
    """Return when the mounts wait for the store."""
    assert site.lab.etcd is not None
    site.lab.etcd.kill()
    site.node.start(wait=False)
    Node.wait_up(site.node, 600)  # Debian's own method waits for the end of the boot
    until(site, 300, WAITS)


def until(site: Site, within_s: float, command: str) -> None:
    try:
        pace.until(within_s, lambda: site.node.run(command, 120).rc == 0, command, every_s=5)
    finally:
        print(site.sh("journalctl -b -o short-monotonic --no-pager | grep -iE 'enforcer|fsck|srv|remote|ordering'"))


def test_a_late_store_a_slow_step_and_dirty_filesystems_end_checked_and_mounted(site: Site) -> None:
    assert site.lab.etcd is not None and not any(is_repaired(site, name) for name in NAMES)
    boot_without_store(site)
    store_comes = time.monotonic() + 180
    assert site.sh("systemctl show --value -p DefaultDeviceTimeoutUSec,DefaultTimeoutStartUSec") == "1min 30s\n1min 30s"
    site.sh("systemctl daemon-reload && systemctl restart enforcerd")
    time.sleep(max(0.0, store_comes - time.monotonic()))
    site.sh("! mountpoint /srv/late")
    site.lab.etcd.start()
    until(site, 400, "systemctl is-system-running | grep -v starting")
    site.sh(f"{MOUNTED} && systemctl is-active user.service remote-fs.target && systemctl is-system-running")
    assert [name for name in NAMES if is_repaired(site, name)] == ["late", "slow", "old"]
    assert len(site.leases()) == 3 and site.sh("cat /run/brought") == "/srv/slow"
    assert "ordering cycle" not in site.sh("journalctl -b _PID=1")


def test_a_reload_and_a_restart_of_the_daemon_unmount_nothing(site: Site) -> None:
    before = site.leases()
    site.sh(f"systemctl daemon-reload && systemctl restart enforcerd user.service && {MOUNTED}")
    assert site.leases() == before and site.sh("cat /run/brought") == "/srv/slow"


def test_a_filesystem_that_another_node_holds_is_neither_checked_nor_mounted(site: Site) -> None:
    assert site.lab.etcd is not None
    # The record of a lease of this node serves as the pattern for the other node's.
    key, record = next(each for each in site.lab.etcd.leases().items() if OLD in each[0])
    value = json.dumps({**record.value, "boot_id": "2" * 32})
    site.lab.etcd.put(key.replace("node-1", "node-2").replace(OLD, HELD), value)
    before = site.lab.disks[-1].sha256()
    site.sh("! systemctl start /srv/held && ! mountpoint /srv/held")
    said = site.sh("journalctl -b -u 'systemd-fsck@*'; enforcer explain last")
    print(said)
    assert "/srv/held is not mounted" in said and "node-2" in said
    assert site.lab.disks[-1].sha256() == before


def test_a_shutdown_does_not_wait_for_the_store(site: Site) -> None:
    site.sh("echo 0 > /etc/step-seconds")
    switch_off(site)
    boot_without_store(site)
    switch_off(site)
    boot_without_store(site)
    assert "timed out" not in site.sh("journalctl -b -1 _PID=1")


def test_without_a_store_the_boot_goes_on_and_the_mounts_follow_when_it_is_back(site: Site) -> None:
    assert site.lab.etcd is not None
    until(site, 400, "systemctl is-active systemd-user-sessions")
    site.sh("! mountpoint /srv/late && ! systemctl is-active user.service emergency.target")
    site.sh("touch /run/fail-once")  # the SAN is later still
    site.lab.etcd.start()
    until(site, 300, f"{MOUNTED} && systemctl is-active user.service")
    site.sh("journalctl -b -u enforcer-prepare@srv-slow | grep 'waits for another try'")
