# SPDX-License-Identifier: GPL-2.0-or-later
"""The finding boot-starts-stack of the real daemon: with the hold, and with the site's own settings."""

from __future__ import annotations

from lab_hold import ARRAY, CACHED, DRACUT, IMAGE, POOL, SAN, STARTERS, THIN, rule, wwn

from enforcer._hold.exposure import Exposure
from enforcer._hold.listing import COMMAND, SCRIPT
from tools.rig.labels import Volume, lvm_id

CODE = "boot-starts-stack"
MDADM, LVM, DEVICES = "etc/mdadm/mdadm.conf", "etc/lvm/lvm.conf", "etc/lvm/devices/system.devices"
SNAPSHOT = (Volume("origin"), Volume("old"), Volume("snapshot_0", "snapshot", ("origin", "old")))
NO_LVM = {LVM: "activation { auto_activation_volume_list = [] }"}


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
    assert {*node.hold().found()} == every and all(IMAGE in each["message"] for each in node.findings())
    assert node.build().found() == []


def test_a_stack_is_no_finding_unless_its_disk_is_enforced_and_the_node_can_start_it(node):
    node.mirror(node.disk("sda"))
    assert node.policy(rule("audit", "wwn-*")).found() == []
    assert node.policy(SAN).found() == [(CODE, "books")]
    assert node.has({"etc/udev/rules.d/64-md-raid-assembly.rules": ""}).found() == []
    node.in_image = {"scripts/local-block/mdadm": "#"}
    assert IMAGE in node.build().exposed()


def test_a_look_that_fails_is_a_finding_until_one_succeeds(node, monkeypatch):
    node.disk("sda")
    with monkeypatch.context() as broken:
        broken.setattr(Exposure, "findings", lambda _: 1 / 0)
        assert node.policy(SAN).found() == [(CODE, "")]
    assert node.policy(SAN).found() == []


def test_a_stack_that_another_node_has_just_created_is_found(node):
    node.disk("sda")
    assert node.exposed() == ""
    node.mirror("sda")
    assert "books" in node.exposed()


def test_an_initramfs_with_an_older_list_is_a_finding_only_if_that_lets_a_stack_start(node):
    node.group(node.disk("sda")), node.disk("sdb")
    for older, starts in {
        rule("enforce", wwn("sda")): False,
        rule("enforce", wwn("sdb")): True,
        rule("off", "lv:vg/plain") + SAN: False,
        rule("off", "vg:vg") + SAN: True,
    }.items():
        node.policy(older).hold().build()
        assert (IMAGE in node.policy(SAN).hold().exposed()) is starts, older


def test_the_hold_does_not_count_with_a_bad_image_an_older_kernel_without_it_or_the_switch(node):
    node.mirror(node.disk("sda"))
    before = (node.build().root / IMAGE).read_bytes()
    node.hold().build()
    for files, said in (
        ({IMAGE: before[:-200]}, "cannot be read: it is cut short"),
        ({"usr/lib/modules/6.1/modules.dep": "", "boot/initramfs-6.1.img": before}, "initramfs-6.1.img may start"),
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


def test_the_hold_does_not_count_if_dracut_activates_past_it(node):
    node.group(node.disk("sda"))
    node.has({"proc/cmdline": "rd.auto=1"}).hold()
    assert node.build(DRACUT).exposed() == ""
    assert "drop rd.auto" in node.build({**DRACUT, LVM: 'devices { filter = ["a|.*|"] }'}).exposed()


def test_a_stack_that_starts_together_with_the_root_stays_a_finding(node):
    node.group(node.disk("sda"), [Volume("root", "thin", ("pool",)), *THIN, Volume("apart", "raid1")])
    node.boots_from(node.activate_thin("root"))
    (found,) = node.hold().build().findings()
    assert "starts vg/thin together with a volume that is exempt" in found["message"]
    node.group("sda", [Volume("root", "thin", ("pool",)), Volume("a"), *POOL, Volume("apart", "raid1")])
    assert node.exposed() == ""
