# SPDX-License-Identifier: GPL-2.0-or-later
"""The boot of the crash kernel, as the real systemd plans it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from lab_boot import installed

from enforcer.boot.fstab import note
from enforcer.install import layout

SETTINGS = "etc/enforcer/enforcer.toml"
BARRED = "!/proc/vmcore untested"
DISKS = {"/dev/own": note.LOCAL, "/dev/leased": note.LEASED, "/dev/managed": note.MANAGED}
FSTAB = """/dev/var /var ext4 defaults
/dev/boot /boot ext4 defaults
/dev/own /var/crash ext4 defaults 0 2
tmpfs /scratch tmpfs defaults
/dev/leased /leased ext4 defaults 0 2
/leased/www /www none bind
/dev/managed /managed ext4 defaults
/dev/new /new ext4 x-systemd.automount
tank/a /tank zfs x-systemd.requires=enforcer-zfs-import@tank.service"""


@pytest.fixture
def node():
    with installed() as made:
        made.put(SETTINGS, '[store]\nkind = "etcd"\n')
        made.put(note.FILE, note.BootNote(DISKS).text())
        made.put("proc/vmcore", "")
        yield made


def started(node, kinds="mount|automount"):
    return set(re.findall(rf"Action: (\S+)\.(?:{kinds}) -> start", node.plan))


def enable(node, unit, text=""):
    if text:
        node.put(f"etc/systemd/system/{unit}", text)
    link = node.top / "etc/systemd/system" / ("local-fs.target.requires" if text else "remote-fs.target.wants") / unit
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(f"../{unit}")


def test_every_unit_of_ours_is_skipped():
    units = {
        path: file for path, file in layout.shipped(Path("/usr")).items() if Path(path).parent == Path(layout.UNITS)
    }
    assert units and [x for x, file in units.items() if "\nConditionPathExists=!/proc/vmcore\n" not in file.text] == []


def test_only_the_lines_of_the_system_and_the_local_ones_start(node):
    node.boot(FSTAB)
    names = {"var", "boot", "var-crash", "scratch", "leased", "www", "managed", "new", "tank"}
    assert started(node) & names == {"var", "boot", "var-crash", "scratch"}
    assert "systemd-fsck@dev-leased" not in started(node, "service") and node.said.count("leaves out") == 5


def test_without_a_note_no_disk_is_known_to_be_local(node):
    (node.top / note.FILE).unlink()
    node.boot(FSTAB)
    assert {"var", "scratch"} <= started(node) and not {"var-crash", "leased"} & started(node)


def test_unit_files_crypttab_and_pools_are_left_out_too(node):
    for name in ("own", "leased"):
        enable(node, f"{name}.mount", f"[Mount]\nWhat=/dev/{name}\nWhere=/{name}\n")
    enable(node, "leased-a.automount", "[Automount]\nWhere=/leased/a\n")
    enable(node, "dev-new.swap", "[Swap]\nWhat=/dev/new\n")
    enable(node, "enforcer-zfs-import@tank.service")
    node.boot("/dev/mapper/a /a ext4 defaults", crypttab="a /dev/managed\nb /dev/own")
    units = started(node, "mount|automount|swap|service")
    assert {"own", "systemd-cryptsetup@b"} <= units
    assert not {"leased", "leased-a", "dev-new", "a", "systemd-cryptsetup@a", "enforcer-zfs-import@tank"} & units


def test_a_service_cannot_pull_a_leased_line_in(node):
    enable(node, "db.service", "[Unit]\nDefaultDependencies=no\nWants=leased.mount\n[Service]\nExecStart=/bin/true\n")
    node.boot(FSTAB)
    assert BARRED in node.of("leased.mount", "AssertPathExists")


@pytest.mark.parametrize("alone", [False, True])
def test_a_local_line_whose_steps_do_not_run_starts_but_cannot_fail_the_boot(node, alone):
    if alone:
        node.put(SETTINGS, "")
        (node.top / note.FILE).unlink()
    node.boot("/dev/own /own ext4 x-enforcer\n/dev/leased /leased ext4 defaults")
    assert "own" in started(node) and "own.mount" not in node.of("local-fs.target", "Requires")
    assert ("leased" in started(node)) == alone
