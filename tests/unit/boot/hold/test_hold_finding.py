# SPDX-License-Identifier: GPL-2.0-or-later
"""The finding boot-starts-stack of the real daemon: with the hold, and with the site's own settings."""

from __future__ import annotations

import pytest
from lab_hold import ARRAY, CACHED, DRACUT, IMAGE, POOL, SAN, STARTERS, SYSTEM, THIN, rule

from enforcer.boot.hold.exposure import ExposureCheck
from enforcer.boot.hold.hold_list import COMMAND, LIST, SCRIPT
from enforcer.boot.hold.system_stacks import IN_IMAGE
from tools.rig.labels import Volume, lvm_id

CODE = "boot-starts-stack"
MDADM, LVM, DEVICES = "etc/mdadm/mdadm.conf", "etc/lvm/lvm.conf", "etc/lvm/devices/system.devices"
SNAPSHOT = (Volume("origin"), Volume("old"), Volume("snapshot_0", "snapshot", ("origin", "old")))
NO_LVM = {LVM: "activation { auto_activation_volume_list = [] }"}


@pytest.fixture(autouse=True)
def declined(node):
    """A case that wants the hold switches it on."""
    node.without_hold()


def test_each_stack_with_metadata_is_a_finding_until_the_hold_is_on_and_in_the_initramfs(node):
    node.mirror(node.disk("sda")), node.bcache(node.disk("sdb"))
    for disk, name, volumes in (
        ("sdc", "thin", THIN),
        ("sdd", "snap", SNAPSHOT),
        ("sde", "raid", [Volume("a", "raid1")]),
    ):
        node.group(node.disk(disk), volumes, name)
    node.group(node.disk("sdf"), [Volume("plain")])
    every = {(CODE, name) for name in ("books", str(CACHED), "thin", "snap", "raid")}
    assert {*node.build().found()} == every and {each["remedy"] for each in node.findings()} == {COMMAND}
    assert node.hold().found() == [(CODE, str(node.root / IMAGE))] and "may start raid/a, snap" in node.exposed()
    assert node.build().found() == []


def test_a_stack_is_no_finding_unless_its_disk_is_enforced_and_the_node_can_start_it(node):
    node.mirror(node.disk("sda"))
    assert node.policy(rule("audit", "wwn-*")).found() == []
    assert node.policy(SAN).found() == [(CODE, "books")]
    assert node.has({"etc/udev/rules.d/64-md-raid-assembly.rules": ""}).found() == []
    node.in_image = {"scripts/local-block/mdadm": "#"}
    assert IMAGE in node.build().exposed()


def test_a_check_that_fails_is_a_finding_until_one_succeeds(node, monkeypatch):
    node.disk("sda")
    with monkeypatch.context() as broken:
        broken.setattr(ExposureCheck, "findings", lambda _: 1 / 0)
        assert node.policy(SAN).found() == [(CODE, "")]
    assert node.policy(SAN).found() == []


def test_a_stack_that_another_node_has_just_created_is_found(node):
    node.disk("sda")
    assert node.exposed() == ""
    node.mirror("sda")
    assert "books" in node.exposed()


def test_an_image_without_this_versions_hold_is_a_finding_before_any_lun_has_a_stack(node):
    node.disk("sda")
    assert node.build().exposed() == "" and "lacks the hold" in node.hold().exposed()
    assert node.build().exposed() == ""
    assert "another version" in node.build({"usr/lib/enforcer/image": "# older"}).exposed()
    (node.root / SYSTEM).unlink()
    assert "another version" in node.build({LIST: "rules=''"}).exposed(), "as 0.6.0 has built it"


def test_unknown_devices_of_the_system_are_a_finding_only_if_the_image_lacks_the_hold(node):
    node.mirror(node.disk("sda"))
    node.hold().build()
    (node.root / SYSTEM).unlink()
    assert node.exposed() == ""
    assert "the devices of the system are unknown" in node.build().exposed()


def test_an_enforced_stack_that_the_image_starts_for_the_system_is_a_finding(node):
    node.mirror(node.disk("sda")), node.group(node.disk("sdb")), node.bcache(node.disk("sdc"))
    node.hold()
    for line, subjects in {
        "lv vg/thin": ["vg"],
        "lv vg": ["vg"],
        "md 11111111:22223333:44445555:55555555": ["books"],
        f"bcache {CACHED}": [str(CACHED)],
        f"lv vg/plain\nlv other/thin\nlv v\nmd 99\nroot {ARRAY}\nlv": [],
    }.items():
        assert [each["subject"] for each in node.build({IN_IMAGE: line}).ask("hold")["findings"]] == subjects, line


@pytest.mark.parametrize("in_image", [{}, DRACUT])
def test_an_enforced_stack_that_the_kernels_command_line_names_is_a_finding(node, in_image):
    node.mirror(node.disk("sda")), node.group(node.disk("sdb"))
    node.hold().build({**in_image, LVM: 'devices { filter = ["a|.*|"] }'})
    for switch, named in {
        "rd.lvm.vg=vg": "vg/thin, vg/pool",
        "rd.lvm.lv=vg/thin": "vg/thin",
        f"rd.md.uuid={ARRAY}": "the md array books",
        "rd.auto=1 rd.lvm.lv=own/root rd.lvm.lv=vg/plain rd.md.uuid=99": "",
    }.items():
        said = node.has({"proc/cmdline": switch}).exposed()
        assert f"{named}, which the kernel's command line names" in said if named else said == "", switch


def test_the_hold_does_not_count_with_a_bad_image_an_older_kernel_without_it_or_the_switch(node):
    node.mirror(node.disk("sda"))
    before = (node.build().root / IMAGE).read_bytes()
    node.hold().build()
    for files, said in (
        ({IMAGE: before[:-200]}, "cannot be read: it is cut short"),
        ({"usr/lib/modules/6.1/modules.dep": "", "boot/initramfs-6.1.img": before}, "6.1.img lacks the hold"),
        ({"proc/cmdline": "enforcer.hold=off\n"}, "take enforcer.hold=off off"),
    ):
        with node.having(files):
            assert said in node.exposed()
    assert node.has({"proc/cmdline": "enforcer=off enforcer=audit\n"}).exposed() == ""


def test_mdadm_conf_counts_only_if_its_copy_in_the_initramfs_says_the_same(node):
    node.mirror(node.disk("sda"))
    (node.root / SCRIPT).unlink()
    assert "udev may start" in node.build({MDADM: "AUTO -all"}).exposed() and "in mdadm.conf" in node.exposed()
    assert node.has({MDADM: "AUTO -all"}).exposed() == ""
    named = f"ARRAY /dev/md/books UUID={ARRAY}"
    for copy in ({}, {MDADM: named}, {MDADM: "AUTO -all", f"{MDADM}.d/a.conf": named}):
        assert IMAGE in node.build(copy).exposed(), copy


def test_the_settings_of_lvm_count_only_if_their_copy_in_the_initramfs_says_the_same(node):
    node.group(node.disk("sda"))
    node.udev("sda", "disk/by-id/shared")
    assert IMAGE in node.has(NO_LVM).build().exposed()
    for text, starts in {
        "activation { auto_activation_volume_list = [] }": False,
        'activation { auto_activation_volume_list = ["root", "vg/plain"] }': False,
        'activation { auto_activation_volume_list = ["vg/thin"] }': True,
        'activation { volume_list = ["root", "@tag"] }': False,
        'activation { volume_list = ["vg"] }': True,
        "global { event_activation = 0 }": False,
        'devices { global_filter = ["r|by-id/shared|"] }': False,
        'devices { filter = ["a|by-id/shared|", "r|.*|"] }': True,
        'devices { filter = ["r|/dev/vd|"] }': True,
        "activation { volume_list = [": True,
    }.items():
        assert bool(node.has({LVM: text}).build({LVM: text}).exposed()) is starts, text
    for disk in ("sda", "sdb"):
        files = {LVM: "devices { use_devicesfile = 1 }", DEVICES: f"IDTYPE=sys_wwid PVID={lvm_id(disk)}"}
        assert bool(node.has(files).build(files).exposed()) is (disk == "sda")


def test_a_group_whose_own_metadata_keeps_it_down_is_no_finding(node):
    node.disk("sda")
    for of_group, of_volume, starts in (
        ("", "", True),
        ('flags = ["NOAUTOACTIVATE"]', "", False),
        ("", 'flags = ["NOAUTOACTIVATE"]', False),
        ("", 'flags = ["ACTIVATION_SKIP"]', False),
        ('status = ["EXPORTED"]', "", False),
        ('lock_type = "sanlock"', "", False),
        ('system_id = "another-node"', "", False),
    ):
        node.group("sda", [Volume("a", "raid1", settings=of_volume)], settings=of_group)
        assert bool(node.exposed()) is starts, (of_group, of_volume)


def test_dracut_starts_what_its_switches_name_and_ignores_autoactivation(node):
    node.mirror(node.disk("sda")), node.group(node.disk("sdb"))
    node.has(dict.fromkeys(STARTERS, ""))
    for built_in, switches, started in (
        ("", "", []),
        ("rd.auto=1", "", ["vg/", "books"]),
        ("rd.auto=1", "rd.auto=0", []),
        ("", "rd.auto rd.md=0", ["vg/"]),
        ("rd.lvm.lv=root/root rd.md.uuid=99", "rd.auto", []),
        ("", "rd.lvm.vg=vg", ["vg/"]),
        ("rd.lvm.lv=vg/thin", f"rd.md.uuid={ARRAY}", ["vg/", "books"]),
    ):
        node.build({**DRACUT, **NO_LVM, "etc/cmdline.d/a.conf": built_in})
        said = node.has({"proc/cmdline": switches}).exposed()
        assert [name for name in ("vg/", "books") if name in said] == started, (built_in, switches)


def test_a_script_in_the_image_that_activates_volumes_is_a_finding_unless_the_settings_or_the_hold_stop_it(node):
    node.group(node.disk("sda"))
    no_events = {LVM: "global { event_activation = 0 }"}
    of_zfs = "/sbin/lvm vgscan\n        /sbin/lvm vgchange -aay --sysinit\n"
    for script, files, starts in (
        (of_zfs, no_events, True),
        (of_zfs, NO_LVM, False),
        ("lvm vgchange --sysinit \\\n  --activate y", NO_LVM, True),
        ("vgchange -a y", NO_LVM, True),
        ("vgchange -ay", {LVM: 'activation { volume_list = ["own"] }'}, False),
        ("# vgchange -ay\nvgchange -an; lvchange -ay $ROOT", no_events, False),
    ):
        assert bool(node.has(files).build({**files, "scripts/local-top/a": script}).exposed()) is starts, script
    assert IMAGE in node.build({**no_events, **DRACUT, "var/lib/dracut/hooks/pre-mount/10-a.sh": of_zfs}).exposed()
    assert node.hold().build({**no_events, "scripts/local-top/zfs": of_zfs}).exposed() == ""


@pytest.mark.parametrize("on_partition", [False, True])
def test_a_filter_counts_only_if_it_fits_the_names_in_the_image(node, on_partition):
    whole = node.multipath(node.disk("sda"), node.disk("sdb", lun="sda"))
    node.group(member := node.kpartx(whole, 1) if on_partition else whole)
    node.udev(member, "mapper/mpatha", **node.properties[member])
    for path in ("sda", "sdb"):
        node.udev(path, "disk/by-id/wwn-shared", "site/shared")
    for patterns, in_image, starts in (
        ('"r|^/dev/mapper/mpath|"', {}, True),
        ('"r|^/dev/mapper/mpath|"', {"usr/lib/udev/rules.d/56-multipath.rules": "#"}, False),
        ('"r|mpath|", "r|wwn-shared|"', {}, False),
        ('"r|mpath|", "r|/dev/site/|"', {}, True),
        ('"r|mpath|", "r|/dev/sd[ab]|"', {}, True),
        ('"r|mpath|", "r|/dev/sd|"', {}, False),
        ('"a|^/dev/vda|", "r|.*|"', {}, False),
    ):
        files = {LVM: f"devices {{ global_filter = [{patterns}] }}"}
        said = node.has(files).build(files | in_image).exposed()
        assert IMAGE in said if starts else said == "", patterns


def test_a_stack_that_starts_together_with_the_root_stays_a_finding(node):
    node.group(node.disk("sda"), [Volume("root", "thin", ("pool",)), *THIN, Volume("apart", "raid1")])
    node.boots_from(node.activate_thin("root"))
    (found,) = node.hold().build().findings()
    assert "starts vg/thin together with a volume that is exempt" in found["message"]
    node.group("sda", [Volume("root", "thin", ("pool",)), Volume("a"), *POOL, Volume("apart", "raid1")])
    assert node.exposed() == ""
