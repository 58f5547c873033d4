# SPDX-License-Identifier: GPL-2.0-or-later
"""The installed generator beside systemd's own, and the boot that the real systemd plans from both."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_boot import PREPARE, Node, installed

from enforcer.boot.fstab import tables

ROOT = Path(__file__).resolve().parents[3]
OLD_OPTION = f"x-systemd.requires={PREPARE}"


@pytest.fixture
def node() -> Iterator[Node]:
    with installed() as made:
        yield made


def shown(page: str) -> str:
    (line,) = (line for line in (ROOT / page).read_text().splitlines() if line.startswith("/dev/"))
    return line


@pytest.mark.parametrize(
    "line",
    [
        *map(shown, ("docs/installing.md", "docs/preparing.md", "policy/examples/iscsi-lvm/fstab")),
        f"/dev/vg-1/data /srv/db ext4 _netdev,{OLD_OPTION} 0 2",
        f"/dev/sdx /srv/db ext4 {OLD_OPTION} 0 2",
        "/dev/sdx /srv/db ext4 x-enforcer,x-systemd.after=remote-fs.target 0 2",
        "UUID=0a-1B\t//srv/./db/ ext4 x-enforcer 0 1",
        'LABEL="a\\040b/ü%i" /srv/db auto nofail,x-enforcer 0 2 # remark',
        "PARTLABEL=.x\\134y /srv/db ext4 x-systemd.automount,x-enforcer 0 2",
    ],
)
def test_device_check_and_mount_wait_for_the_preparation_and_the_local_filesystems_do_not(node: Node, line: str):
    node.boot(line)
    (device,) = node.of(node.fsck(), "BindsTo")
    assert all(PREPARE in node.of(unit, "After") for unit in (device, node.fsck(), "srv-db.mount"))
    assert all(PREPARE in node.of(unit, "Requires") for unit in (node.fsck(), "srv-db.mount"))
    (command,) = node.of(node.fsck(), "Command Line")
    assert "enforcer.boot.main check" in command and node.of(PREPARE, "TimeoutStartSec") == {"infinity"}
    assert not node.is_local("srv-db.mount") and "srv-db.automount" not in node.of("local-fs.target", "Requires")
    assert {"srv-db.mount", "srv-db.automount"} & (
        node.of("remote-fs.target", "Requires") | node.of("remote-fs.target", "Wants")
    )
    assert "enforcerd.service" not in node.of("srv-db.mount", "Requires") | node.of(PREPARE, "Requires")
    assert node.said == ""


def test_lines_that_need_ours_wait_too_and_other_lines_stay_local(node: Node) -> None:
    node.boot(
        "/dev/sdx /srv/db ext4 x-enforcer 0 0\n/srv/db/www /www none bind\n/dev/sdy /www/logs ext4\n"
        "/dev/sdx /again ext4 defaults\n/dev/sdz /srv/db2 ext4 defaults 0 2"
    )
    units = ("www.mount", "www-logs.mount", "again.mount", "srv-db2.mount")
    assert [unit for unit in units if node.is_local(unit)] == ["srv-db2.mount"]


@pytest.mark.parametrize(
    "lines",
    [
        "x-enforcer\noverlay /other overlay lowerdir=/srv/db/a:/b,x-systemd.requires-mounts-for=/srv/db/a",
        "x-enforcer\n/dev/sdy /other ext4 x-systemd.requires=/srv/db/",
        "x-enforcer\n/dev/sdy /other ext4 x-systemd.after=srv-db.mount",
        "x-enforcer\n/dev/sdy /other ext4 x-systemd.requires=/dev/sdx",
        "x-enforcer,x-systemd.before=/other\n/dev/sdy /other ext4 defaults",
    ],
    ids=range(5),
)
def test_a_line_that_an_option_puts_after_ours_waits_too(node: Node, lines: str) -> None:
    node.boot(f"/dev/sdx /srv/db ext4 {lines}")
    assert not node.is_local("other.mount") and "other.mount" in node.of("remote-fs.target", "Requires")


@pytest.mark.parametrize("options", ["x-systemd.automount", "_netdev,x-systemd.automount"])
def test_an_automount_below_ours_does_not_hold_up_the_local_filesystems(node: Node, options: str) -> None:
    node.boot(f"/dev/sdx /srv/db ext4 x-enforcer\n/dev/sdy /srv/db/old ext4 {options}")
    assert not node.is_local("srv-db-old.automount") and "Action: srv-db-old.automount" in node.plan
    assert "umount.target" in node.of("srv-db-old.automount", "Conflicts")


def test_the_steps_of_a_line_start_when_the_line_above_it_is_mounted(node: Node) -> None:
    node.boot("/dev/sdx /srv/db ext4 x-enforcer 0 2\n/dev/sdy /srv/db/wal ext4 x-enforcer 0 2")
    assert "srv-db.mount" in node.of("enforcer-prepare@srv-db-wal.service", "After")


@pytest.mark.parametrize(
    "below",
    [
        "/dev/sdx /srv/db/wal btrfs x-enforcer",
        "/dev/sdy /srv/db/wal ext4 x-enforcer\n/dev/sdx /srv/db/wal/old btrfs x-enforcer",
        "/dev/sdy /srv/db/wal ext4 x-enforcer\n"
        "/dev/sdx /again btrfs x-systemd.requires=enforcer-prepare@srv-db-wal.service",
    ],
    ids=range(3),
)
def test_steps_do_not_wait_for_a_mount_whose_device_waits_for_them(node: Node, below: str) -> None:
    node.boot(f"/dev/sdx /srv/db btrfs x-enforcer\n{below}")
    assert "Action: srv-db.mount" in node.plan and "Action: srv-db-wal.mount" in node.plan


def test_an_early_target_starts_a_line_without_waiting_for_it(node: Node) -> None:
    node.boot("/dev/sdx /srv/db ext4 x-enforcer,x-systemd.wanted-by=sysinit.target")
    assert "Action: srv-db.mount" in node.plan and "srv-db.mount" not in node.of("sysinit.target", "After")


def test_a_line_of_crypttab_waits_and_so_does_the_filesystem_in_it(node: Node) -> None:
    node.boot("/dev/mapper/db /srv/db ext4 defaults", crypttab="db /dev/sdx none x-enforcer\nown /dev/sdy")
    assert "enforcer-prepare@dev-mapper-db.service" in node.of("systemd-cryptsetup@db.service", "Requires")
    assert node.of("cryptsetup.target", "Requires") == {"systemd-cryptsetup@own.service"}
    assert "systemd-cryptsetup@db.service" in node.of("remote-fs.target", "Wants") and not node.is_local("srv-db.mount")


@pytest.mark.parametrize(
    "line", ["/dev/sdy /srv/db/key", "/srv/db/image", "/dev/sdy - header=/srv/db/h", "/dev/sdy k:/dev/sdx"]
)
def test_a_line_of_crypttab_that_needs_ours_waits_too(node: Node, line: str) -> None:
    node.boot("/dev/sdx /srv/db ext4 x-enforcer\n/dev/mapper/b /b ext4 defaults", crypttab=f"b {line}")
    assert "Action: systemd-cryptsetup@b.service" in node.plan and not node.is_local("b.mount")


def test_a_name_that_crypttab_has_twice_costs_no_line_of_fstab_its_steps(node: Node) -> None:
    node.boot("/dev/sdz /srv/db ext4 x-enforcer", crypttab="db /dev/sdx none x-enforcer\ndb /dev/sdy none x-enforcer")
    assert any(unit.startswith("enforcer-prepare@") for unit in node.of("srv-db.mount", "Requires"))


def test_a_line_with_noauto_is_not_started(node: Node) -> None:
    node.boot("/dev/sdx /srv/db ext4 noauto,x-enforcer 0 2")
    assert f"Action: {PREPARE}" not in node.plan and "Action: srv-db.mount" not in node.plan
    assert "Action: remote-fs.target" in node.plan


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        ("/dev/sdx /var ext4 x-enforcer 0 2", "/var/lib/enforcer is needed"),
        ("/dev/sdx /opt ext4 x-enforcer 0 2", "/opt/not-mounted is needed"),
        ("/dev/sdx none swap x-enforcer", "swap starts before"),
        ("/dev/sdx /data ext4 x-enforcer\n/data/file none swap sw", "line 2 needs it, and swap"),
        ("/dev/sdx /data btrfs x-enforcer\n/dev/sdx / btrfs defaults", "line 2 needs it"),
        ("/dev/sdx /data ext4 x-enforcer,x-systemd.before=local-fs.target", "puts it before the network"),
        ("/dev/sdx /data ext4 x-enforcer,x-systemd.required-by=local-fs.target", "puts it before the network"),
        ("/dev/sdx /var/log/journal ext4 x-enforcer", "/var/log/journal is needed"),
        ("/dev/sdx /var/lib/systemd ext4 x-enforcer", "/var/lib/systemd is needed"),
        ("/dev/sdx /data ext4 x-enforcer,x-systemd.before=systemd-journal-flush.service", "before the network"),
        ("/dev/sdx /data ext4 x-enforcer,x-systemd.before=network.target", "before the network"),
        ("/dev/sdx data ext4 x-enforcer", "not an absolute path"),
        (f"/dev/sdx /{'a' * 240} ext4 x-enforcer", "too long"),
    ],
    ids=range(13),
)
def test_a_line_that_cannot_wait_is_named_and_left_alone_and_the_others_work(node: Node, lines: str, why: str) -> None:
    node.boot(f"{lines}\nrubbish\n\udcff \\ \0 x-enforcer\n/dev/sdy /srv/db ext4 x-enforcer 0 2")
    assert node.said.startswith("enforcer-fstab-generator: /etc/fstab:1 does not wait") and why in node.said
    assert set(re.findall(r"Action: (enforcer-prepare@\S+)", node.plan)) == {PREPARE}


def test_units_are_named_as_systemd_names_them() -> None:
    paths = ["/", "/.a/.b", "/a-b/c d", "//a/./b/", "/ü\udcff", "/a\\b%i$x:_@", "/a\nb"]
    names = subprocess.run(["systemd-escape", "--path", *paths], capture_output=True, text=True, check=True).stdout
    assert [tables.unit_name(path) for path in paths] == names.split()
