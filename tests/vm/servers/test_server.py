# SPDX-License-Identifier: GPL-2.0-or-later
"""The shipped examples on a Debian server with systemd: iSCSI, LVM, PostgreSQL, libvirt and Podman are the real ones.

The cases run in their order on one machine. Each finds /srv/db mounted, and leaves it so.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tools.lab import pace
from tools.lab.debian import Debian
from tools.lab.servers import iscsi
from tools.lab.systems.server import Server, server

EXAMPLES = "/usr/share/doc/mount-enforcer/policy/examples"
DATABASE = "postgresql@17-db.service"
AS_THE_EXAMPLES_SAY = f"""set -e
pg_dropcluster --stop 17 main
iscsiadm -m node -T {iscsi.TARGET} -o update -n node.startup -v manual
iscsiadm -m node -T {iscsi.TARGET} --login
until disk=$(ls /dev/disk/by-path/*iscsi*); do sleep 1; done
vgcreate -q --setautoactivation n vg_db $disk
lvcreate -qy -l 100%FREE -n data vg_db
mkfs.ext4 -q /dev/vg_db/data
mkdir /srv/db; mount /dev/vg_db/data /srv/db
pg_createcluster 17 db --datadir /srv/db/pg --start-conf manual -- --wal-segsize=1 --no-sync
umount /srv/db; vgchange -an vg_db; iscsiadm -m node --logout
cd {EXAMPLES}
sed s/iqn.2026-01.org.example:db/{iscsi.TARGET}/ iscsi-lvm/20-db.toml > /etc/enforcer/policy.d/20-db.toml
cp postgresql/21-db-umount.toml /etc/enforcer/policy.d/
cat iscsi-lvm/fstab >> /etc/fstab
install -D -m 644 postgresql/on-srv-db.conf /etc/systemd/system/{DATABASE}.d/on-srv-db.conf
systemctl enable {DATABASE}
"""
# A whole operating system: it says that it is up, and switches off when the power button is pressed (ACPI 6.5, 4.8.3).
BOOT_SECTOR = bytes.fromhex(
    "ba0206 b80001 ef"  # out PM1_EN, PWRBTN_EN
    "baf803 b021 ee"  # "!" to the serial port
    "fb f4 ba0006 ed f6c401 74f5"  # sleep until the next tick, as long as PM1_STS has no PWRBTN_STS
    "ba0406 b80020 ef"  # out PM1_CNT, SLP_EN
).ljust(510, b"\0") + bytes.fromhex("55aa")
DOMAIN = """<domain type='qemu'><name>{name}</name><memory unit='MiB'>16</memory>
<os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features><seclabel type='none'/>
<devices><disk type='file'><driver type='raw'/><source file='{place}/{name}.img'/><target dev='hda'/></disk>
<serial type='file'><source path='/var/log/libvirt/{name}.said'/></serial>
<controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"""
RUN = "podman run -d --network none --stop-signal KILL"
IDLE = "--rootfs /var/box /busybox sleep 100000"


def sh(node: Debian, command: str) -> str:
    return node.run(command, 600, check=True).out.strip()


def sql(node: Debian, statement: str) -> str:
    return sh(node, f"cd /; runuser -u postgres -- /usr/lib/postgresql/17/bin/psql -Atc '{statement}'")


def plan(node: Debian) -> dict[str, Any]:
    return json.loads(sh(node, "enforcer umount --wait 600 --plan --json /srv/db"))


def carry_out(node: Debian, planned: dict[str, Any]) -> dict[str, Any]:
    done = node.run(f"enforcer umount --wait 600 --json --confirm {planned['digest']} /srv/db", 600)
    outcome = json.loads(done.out)["outcome"]
    assert outcome, done
    return outcome


def leases(site: Server) -> list[str]:
    return list(site.etcd.leases())


def all_is_given_back(site: Server) -> None:
    pace.until(120, lambda: not site.node.run("iscsiadm -m session").ok, "it is still logged in", every_s=2)
    pace.until(60, lambda: not leases(site), lambda: leases(site))


def mount_again(node: Debian) -> None:
    sh(node, "systemctl start /srv/db")
    pace.until(120, lambda: node.run(f"systemctl is-active {DATABASE}").ok, "the database does not start", every_s=2)


def booted(node: Debian, name: str) -> None:
    pace.until(300, lambda: b"!" in node.get(f"/var/log/libvirt/{name}.said"), f"{name} does not boot", every_s=2)


def running(node: Debian) -> set[str]:
    """Virtual machines and containers."""
    return set(sh(node, "virsh list --name; podman ps --format '{{.Names}}'").split())


@pytest.fixture(scope="module")
def site() -> Iterator[Server]:
    with server() as made:
        sh(made.node, AS_THE_EXAMPLES_SAY)
        made.node.reboot(600)
        yield made


def test_one_line_of_fstab_logs_in_activates_and_mounts_at_boot(site: Server) -> None:
    assert sh(site.node, "findmnt -no SOURCE /srv/db") == "/dev/mapper/vg_db-data"
    assert "/srv/db was prepared" in site.node.get("/var/log/enforcer/audit.jsonl").decode()
    assert len(leases(site)) == 1
    assert sql(site.node, "create table kept as select 42") == "SELECT 1"


def test_a_shutdown_waits_for_no_time_limit_and_releases_the_lease(site: Server) -> None:
    node = site.node
    node.spawn("systemctl poweroff")
    node.wait_gone(300)
    left = leases(site)
    node.start(timeout_s=600)
    wrong = node.run("journalctl -b -1 _PID=1 | grep -iE 'timed out|ordering cycle|failed with result|failed unmount'")
    assert left == []
    assert [line for line in wrong.out.splitlines() if "usr-lib-modules" not in line] == []  # that mount is the lab's
    assert "/srv/db was taken back" in node.get("/var/log/enforcer/audit.jsonl").decode()
    assert sql(node, "table kept") == "42"


def test_a_stop_of_the_daemon_leaves_the_filesystem_and_the_database_alone(site: Server) -> None:
    run = f"systemctl show -p InvocationID -p ActiveState /srv/db {DATABASE}"
    before = sh(site.node, run)
    sh(site.node, "systemctl stop enforcerd && systemctl start enforcerd")
    assert sh(site.node, run) == before


def test_a_plain_umount_stops_postgresql_and_the_next_mount_starts_it(site: Server) -> None:
    node = site.node
    done = node.run("script -qec 'umount /srv/db' /dev/null", 120)
    if "in time" in done.out:
        raise pace.TooLate(done.out)
    assert done.ok, done
    assert node.run(f"systemctl is-active {DATABASE}").out == "inactive\n"
    all_is_given_back(site)
    mount_again(node)
    assert sql(node, "table kept") == "42"


def test_a_generated_policy_records_and_is_promoted_as_the_manual_says(site: Server) -> None:
    node, rules = site.node, "/etc/enforcer/policy.d"
    sh(node, "systemctl stop /srv/db")
    all_is_given_back(site)
    sh(node, "iscsiadm -m node --login && until vgchange -ay vg_db; do sleep 1; done")
    generated = sh(node, f"mv {rules} /root/ours; enforcer policy generate")
    node.put(
        f"{rules}/10-site.toml", "\n\n".join(each for each in generated.split("\n\n") if "looks local" not in each)
    )
    try:
        assert "# in fstab for /srv/db" in generated
        sh(node, "enforcer policy check --strict && systemctl restart enforcerd")
        sh(node, "vgchange -an vg_db && vgchange -ay vg_db && mount /dev/vg_db/data /mnt && umount /mnt")
        assert "Yes" in sh(node, "enforcer audit ready vg-vg_db")
        assert "is in force here" in sh(node, "enforcer policy promote vg-vg_db")
        assert "Nothing would change" in sh(node, "enforcer policy replay")
        assert "No two nodes overlapped" in sh(node, "enforcer audit timeline vg_db --html -")
    finally:
        sh(node, f"rm -r {rules}; mv /root/ours {rules}; enforcer policy reload")
        sh(node, "vgchange -an vg_db && iscsiadm -m node --logout")
        mount_again(node)


def test_the_timer_writes_figures_for_prometheus(site: Server) -> None:
    node, place = site.node, "/var/lib/prometheus/node-exporter"
    sh(node, f"mkdir -p {place}; systemctl start enforcer-metrics.timer")
    said = pace.until(60, lambda: node.run(f"cat {place}/enforcer.prom").out, "there is no file", every_s=2)
    sh(node, "systemctl stop enforcer-metrics.timer")
    assert "\nenforcer_leases_held 1\n" in said and "\nenforcer_renewal_age_seconds " in said


def make_guests(node: Debian) -> None:
    # libvirt probes each installed emulator once, when it is first asked about the host. Here that takes a minute.
    sh(node, "systemctl start libvirtd && virsh capabilities")
    for name, place in (("vm", "/srv/db"), ("other-vm", "/var/lib/libvirt/images")):
        node.put(f"{place}/{name}.img", BOOT_SECTOR.ljust(1 << 20, b"\0"), 0o666)
        node.put("/run/domain.xml", DOMAIN.format(name=name, place=place))
        sh(node, f"virsh define /run/domain.xml && virsh start {name}")
        booted(node, name)
    sh(node, "mkdir -p /var/box /srv/db/box && cp /bin/busybox /var/box")
    sh(node, f"{RUN} --name busy -v /srv/db/box:/data -w /data {IDLE}")
    sh(node, f"{RUN} --name idle -v /srv/db/box:/data {IDLE}")
    sh(node, f"{RUN} --name onlooker -v /srv:/host {IDLE}")


@pytest.fixture(scope="module")
def guests(site: Server) -> set[str]:
    """Three that are in the way, and two bystanders."""
    make_guests(site.node)
    return {"vm", "busy", "idle", "other-vm", "onlooker"}


def test_a_container_that_its_stop_would_remove_is_only_named(site: Server, guests: set[str]) -> None:
    sh(site.node, f"{RUN} --rm --name once -v /srv/db/box:/data {IDLE}")
    found = plan(site.node)
    sh(site.node, "podman stop once")
    assert found["in_the_way"] == ["container once uses it, but it could not be started again (--rm)"]


def test_after_a_failed_umount_all_guests_and_postgresql_run_again(site: Server, guests: set[str]) -> None:
    node = site.node
    before, planned = sh(node, "cat /run/libvirt/qemu/vm.pid"), plan(node)
    late = node.spawn(f"while kill -0 {before}; do sleep 0.2; done; cd /srv/db; exec sleep 10000")
    outcome = carry_out(node, planned)
    late.kill()
    assert "busy" in outcome["why"] and outcome["left"] == []
    assert running(node) == guests and sh(node, "cat /run/libvirt/qemu/vm.pid") != before
    assert sql(node, "table kept") == "42"
    booted(node, "vm")


def test_libvirt_and_podman_stop_the_blockers_and_nobody_else(site: Server, guests: set[str]) -> None:
    node = site.node
    outcome = carry_out(node, plan(node))
    assert outcome["unmounted"]
    assert running(node) == {"other-vm", "onlooker"}
    assert sh(node, "virsh domstate --reason vm") == "shut off (shutdown)"
    (copy,) = outcome["still_alive"]
    assert copy.startswith("/host/db in the mount namespace of container") and leases(site)
    sh(node, "podman restart onlooker")
    all_is_given_back(site)
    mount_again(node)
    for command in outcome["left"]:
        sh(node, command)
    assert running(node) == guests


def test_a_volume_that_no_rule_takes_back_does_not_keep_its_lease_over_a_shutdown(site: Server) -> None:
    node = site.node
    node.run("virsh destroy other-vm; virsh destroy vm")
    carry_out(node, plan(node))
    all_is_given_back(site)
    sh(node, "sed -i /undo_after_use/d /etc/enforcer/policy.d/20-db.toml && enforcer policy reload")
    sh(node, "systemctl stop blk-availability")  # it deactivates what happens to be closed when its turn comes
    mount_again(node)
    assert leases(site)
    node.spawn("systemctl poweroff")
    node.wait_gone(300)
    assert leases(site) == []
