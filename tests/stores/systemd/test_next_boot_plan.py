# SPDX-License-Identifier: GPL-2.0-or-later
"""The check of the next boot agrees with the boot that the real systemd plans, without the note and with it."""

from __future__ import annotations

import re
from types import SimpleNamespace

import pytest
from lab_boot import PREPARE, installed

from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.check import SiteSettings, early_uses
from enforcer.boot.fstab.note import LEASED, LOCAL, MANAGED, BootNote
from enforcer.boot.generator import ungated
from enforcer.daemon.boot_hold import services
from enforcer.install import layout
from enforcer.model.disks.resource import Device, DevNum

DISK = Device(DevNum(8, 240), "sdx", (), ("/dev/sdx", "wwn-0x5000c50015ea71ac"))
MOUNT = "srv-db.mount"


SHARED = '[store]\nkind = "etcd"\n'


def noting(node, disks, **more):
    node.put("etc/enforcer/enforcer.toml", SHARED)
    node.put(note.FILE, BootNote({"/dev/sdy": LOCAL, **disks}, **more).text())
    return node


def started(node):
    return set(re.findall(r"Action: (\S+) -> start", node.plan))


def required_by(node, unit):
    found = [unit]
    for each in found:
        found += {name for name in node.of(each, "Requires") if name.endswith(".mount")} - {*found}
    return found


@pytest.mark.parametrize(
    "fstab",
    [
        "ID=wwn-0x5000c50015ea71ac /srv/db ext4 defaults",
        "/dev/sdx /srv/db ext4 nofail\n/srv/db/home /export none bind",
        "/dev/sdx /srv/db ext4 noauto\ntmpfs /srv/db/cache tmpfs nofail",
        "/dev/sdx /srv/db ext4 noauto\n/dev/sdy /other ext4 x-systemd.after=/srv/db",
        "/dev/sdx /srv/db ext4 noauto,auto 0 0\r",
        "/dev/sdx /srv/db ext4 x-systemd.automount",
        "/dev/sdx /srv/db ext4 x-systemd.wanted-by=boot.target",
        "/dev/sdx /srv/db ocfs2 defaults",
    ],
    ids=range(8),
)
def test_the_check_knows_what_systemd_starts_and_what_stops_its_boot(fstab):
    with installed() as node:
        node.boot(fstab)
        uses = early_uses(node.top, SiteSettings(), [DISK], lambda *_: True)
        assert bool(uses) == (f"Action: {MOUNT} -> start" in node.plan)
        assert any(use.fails_with for use in uses) == (MOUNT in required_by(node, "local-fs.target"))
    if uses:
        with installed() as node:
            noting(node, {"/dev/sdx": LEASED}).boot(fstab)
            assert f"Action: {PREPARE} -> start" in node.plan and MOUNT not in required_by(node, "local-fs.target")
            assert not early_uses(node.top, SiteSettings(), [DISK], lambda *_: True)


@pytest.mark.parametrize(
    ("unit", "text", "is_left"),
    [
        ("srv-db-n.automount", "[Automount]\nWhere=/srv/db/n", True),
        ("a.service", "[Unit]\nAfter=srv-db.mount\nBefore=network.target\n[Service]\nExecStart=/bin/true", True),
        ("a.mount", "[Unit]\nDefaultDependencies=no\nBefore=basic.target\n[Mount]\nWhat=/srv/db/a\nOptions=bind", True),
        ("a.socket", "[Socket]\nListenStream=/export/socket", True),
        ("a.service", "[Unit]\nRequiresMountsFor=/export\n[Service]\nExecStart=/bin/true", False),
    ],
    ids=range(5),
)
def test_a_line_stays_early_if_waiting_would_make_an_ordering_cycle(unit, text, is_left):
    with installed() as node:
        node.put(f"etc/systemd/system/{unit}", text)
        node.put("etc/systemd/system/boot.target.d/more.conf", f"[Unit]\nWants={unit}")
        node.boot("/dev/sdx /srv/db ext4 x-systemd.growfs,usrquota 0 2\n/srv/db/home /export none bind")
        manager = SimpleNamespace(get=lambda unit, key, *_: node.of(unit, key.replace("tPath", "t Path")))
        needed = services.find_service_usage(
            node.top, tables.read(node.top / "etc/fstab"), {}, manager, BootNote()
        ).needed
        assert needed.get("/srv/db") == (unit if is_left else None)
    with installed() as node:
        node.put(f"etc/systemd/system/{unit}", text)
        node.put("etc/systemd/system/boot.target.d/more.conf", f"[Unit]\nWants={unit}")
        noting(node, {"/dev/sdx": LEASED}, needed=needed)
        node.boot("/dev/sdx /srv/db ext4 x-systemd.growfs,usrquota 0 2\n/srv/db/home /export none bind")
        assert node.is_local(MOUNT) == is_left


@pytest.mark.parametrize("options", ["defaults", "_netdev", "context=a\\040b,x-systemd.after=dev-a\\x2db.device", ""])
def test_a_plain_line_waits_if_it_is_noted_as_leased_or_not_at_all_and_keeps_its_options(options):
    with installed() as node:
        lines = f"/dev/sdx /srv/db ext4 {options}\n/dev/sdy /local ext4 defaults\n/dev/sdz /new ext4 defaults"
        noting(node, {"/dev/sdx": LEASED}).boot(lines)
        assert [node.is_local(unit) for unit in (MOUNT, "local.mount", "new.mount")] == [False, True, False]
        assert PREPARE in node.of(MOUNT, "Requires") and MOUNT in node.of("remote-fs.target", "Requires")
        (kept,) = node.of(MOUNT, "Options")
        assert kept.startswith(options.replace("\\040", " ").partition(",")[0]) and node.said == ""
        assert ("dev-a\\x2db.device" in node.of(MOUNT, "After")) == ("after" in options)


def test_a_new_line_does_not_wait_if_the_system_or_the_store_needs_it_or_its_disk():
    with installed() as node:
        lines = "/dev/sda / btrfs\n/dev/sda /home btrfs\n/dev/sdb /boot xfs\n/dev/sdc /srv xfs\n"
        noting(node, {}, needed={"/var/lib/etcd": "etcd"}).boot(f"{lines}/srv/etcd /var/lib/etcd none bind")
        assert not [unit for unit in started(node) if unit.startswith(("enforcer-prepare", "enforcer-seal@"))]


def test_the_data_of_the_store_is_not_sealed_even_if_its_line_has_the_option():
    with installed() as node:
        noting(node, {}, needed={"/srv/db": "etcd"}).boot("/dev/sdx /srv/db ext4 x-enforcer\n/dev/sdz /new ext4")
        assert {unit for unit in started(node) if unit.startswith("enforcer-seal@")} == {"enforcer-seal@new.service"}


def test_under_the_hold_the_limit_of_a_local_device_runs_only_once_an_early_daemon_has_started():
    with installed() as node:
        node.put(layout.EARLY[1:], layout.early().text)
        node.put("etc/systemd/system/boot.target.d/more.conf", "[Unit]\nWants=enforcerd.service")
        node.put("etc/udev/enforcer-hold.conf", "")
        node.put("etc/udev/enforcer-hold.json", '{"waiting": []}')
        more = "/dev/sdc /boot ext4 defaults 0 2\n/dev/sdd /srv ext4 x-initrd.mount"
        noting(node, {}).boot(f"/dev/sda / ext4\n/dev/sdb /tmp ext4\n/dev/sdy /local ext4 defaults 0 2\n{more}")
        assert [x for x in "bcdy" if "enforcerd.service" in node.of(f"dev-sd{x}.device", "After")] == [*"cdy"]


def test_under_the_hold_the_stop_of_an_early_daemon_waits_for_no_unlocked_device():
    with installed() as node:
        node.put(layout.EARLY[1:], layout.early().text)
        node.put("etc/systemd/system/boot.target.d/more.conf", "[Unit]\nWants=enforcerd.service")
        node.put("etc/udev/enforcer-hold.conf", "")
        node.put("etc/udev/enforcer-hold.json", '{"waiting": []}')
        noting(node, {"/dev/sdy": LOCAL, "/dev/mapper/data": LOCAL})
        node.boot("/dev/mapper/data /srv ext4", crypttab="data /dev/sdy none luks")
        assert "enforcerd.service" not in node.of("dev-mapper-data.device", "After")


def test_under_the_hold_a_daemon_may_follow_the_filesystem_of_its_log():
    with installed() as node:
        node.put(layout.EARLY[1:], layout.early().text)
        node.put(layout.NOT_EARLY[1:], "[Unit]\nRequiresMountsFor=/local/log")
        node.put("etc/systemd/system/boot.target.d/more.conf", "[Unit]\nWants=enforcerd.service")
        node.put("etc/udev/enforcer-hold.conf", "")
        node.put("etc/udev/enforcer-hold.json", '{"waiting": []}')
        noting(node, {"/dev/sdy": LOCAL}).boot("/dev/sda / ext4\n/dev/sdy /local ext4 defaults 0 2")
        assert {"local.mount", "enforcerd.service"} <= {*started(node)}


def test_a_line_stays_early_if_a_drop_in_puts_a_local_line_after_it():
    fstab, needed = "/dev/sdx /srv/db ext4 defaults 0 2\n/dev/sdy /local ext4 defaults 0 2", None
    for _ in range(2):
        with installed() as node:
            node.put("etc/systemd/system/local.mount.d/a.conf", "[Unit]\nRequiresMountsFor=/srv/db")
            (noting(node, {"/dev/sdx": LEASED, "/dev/sdy": LOCAL}, needed=needed) if needed else node).boot(fstab)
            manager = SimpleNamespace(get=lambda unit, key, *_, at=node: at.of(unit, key.replace("tPath", "t Path")))
            needed = services.find_service_usage(
                node.top, tables.read(node.top / "etc/fstab"), {}, manager, BootNote()
            ).needed
            assert needed == {"/srv/db": "local.mount"}


def test_a_leased_line_still_waits_after_a_typo_has_hidden_the_store():
    with installed() as node:
        noting(node, {"/dev/sdx": LEASED})
        node.put("etc/enforcer/.enforcer.toml.last", '[store]\nkind = "etcd"\n')
        node.put("etc/enforcer/enforcer.toml", '[stor]\nkind = "etcd"\n')
        node.boot("/dev/sdx /srv/db ext4 defaults 0 2")
        assert "enforcer-prepare@srv-db.service" in started(node)


def test_without_the_gate_a_leased_line_is_left_out_and_one_that_the_note_does_not_know_is_not():
    with installed() as node:
        noting(node, {"/dev/sdx": LEASED}).boot("/dev/sdx /srv/db ext4\n/dev/sdz /new ext4", "enforcer=off")
        assert MOUNT not in started(node) and node.is_local("new.mount") and "leaves the line out" in node.said
        (at_removal,) = ungated.dangers(node.top / "etc")
        assert "/srv/db" in at_removal


@pytest.mark.parametrize(
    "options", ["defaults", "_netdev", "x-enforcer", "x-systemd.automount", "x-systemd.wanted-by=boot.target"]
)
def test_beside_pacemaker_no_line_starts_a_managed_disk_and_no_target_waits_for_another_leased_one(options):
    with installed() as node:
        lines = f"/dev/sdx /srv/db ext4 {options}\n/srv/db/a /export none bind\n/dev/sdw none swap sw\n"
        disks = {"/dev/sdx": MANAGED, "/dev/sdw": MANAGED, "/dev/sdz": LEASED}
        noting(node, disks, pacemaker=True).boot(f"{lines}/dev/sdz /other ext4 _netdev\n/other/a /a none bind")
        assert not started(node) & {MOUNT, "srv-db.automount", "export.mount", "dev-sdw.swap"}
        assert {"other.mount", "a.mount", "enforcer-prepare@other.service"} <= started(node)
        for target in ("local-fs.target", "remote-fs.target"):
            assert not {"other.mount", "a.mount"} & (node.of(target, "After") | node.of(target, "Requires"))


@pytest.mark.parametrize("options", ["_netdev", "defaults"])
def test_a_unit_file_on_a_held_stack_waits_without_an_ordering_cycle(options):
    with installed() as node:
        node.put(f"etc/systemd/system/{MOUNT}", f"[Mount]\nWhat=/dev/vg/thin\nWhere=/srv/db\nOptions={options}")
        node.put("etc/systemd/system/boot.target.d/more.conf", f"[Unit]\nWants={MOUNT}")
        noting(node, {}, units={"/srv/db": ("/dev/vg/thin", "", "noauto")}).boot("")
        assert PREPARE in node.of(MOUNT, "Requires") & node.of("dev-vg-thin.device", "After") & started(node)
