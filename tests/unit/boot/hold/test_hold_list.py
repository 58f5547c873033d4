# SPDX-License-Identifier: GPL-2.0-or-later
"""The real daemon writes the list, and the real script judges by it."""

from __future__ import annotations

import json

import pytest
from lab_hold import ARRAY, SAN, SECTORS, THIN, rule, wwn

from enforcer.boot.fstab import layers
from enforcer.boot.hold import switch
from enforcer.boot.hold.hold_list import LIST, SCRIPT, dashed
from enforcer.settings import StoreKind
from tools.rig.labels import Volume, lvm_id

WITH_ROOT = (Volume("root"), Volume("var"), *THIN)


def uuids(*volumes):
    return {dashed(lvm_id(name)) for name in volumes}


POLICIES = {  # the verdicts for a disk on Fibre Channel, its two partitions, and a disk on iSCSI
    SAN: "hold hold hold hold",
    rule("enforce", wwn("sda")): "hold hold hold free",
    rule("enforce", "wwn-0x6b*"): "free free free hold",
    rule("enforce", f"{wwn('sda')}-part2"): "free free hold free",
    rule("enforce", match='transport = "iscsi"'): "free free free hold",
    rule("audit", "wwn-*"): "free free free free",
    rule("off", wwn("sdb")) + SAN: "hold hold hold free",
    rule("audit", wwn("sdb")) + SAN: "hold hold hold free",
    rule("off", f"{wwn('sda')}-part1") + SAN: "hold free hold hold",
    SAN + rule("off", wwn("sdb")): "hold hold hold hold",
}


@pytest.mark.parametrize("has_seen", [True, False])
def test_the_enforced_disks_are_held_also_if_the_daemon_has_never_seen_them(node, has_seen):
    if not has_seen:
        node.start()
    names = node.disk("sda"), node.partition("sda", 1), node.partition("sda", 2), node.disk("sdb", wire="session1")
    for policy, verdicts in POLICIES.items():
        found = node.policy(policy).hold().verdicts(*names)
        if has_seen:
            assert found == verdicts, policy
        else:  # only a rule that fits frees it
            assert all(x == "hold" for x, y in zip(found.split(), verdicts.split(), strict=True) if y == "hold")
    assert node.policy(rule("off", "wwn-*")).hold().verdicts(*names) == "free free free free"


def test_a_disk_that_no_mask_of_sysfs_can_name_is_listed_stays_while_it_is_absent_and_leaves_with_its_rule(node):
    def verdict_when_it_returns():
        node.findings()
        node.scsi("sda", "8:0", wire="rport-3:0-1", serial="S 1", wwid="t10.ACME    DISK  S 1")
        verdict = node.verdicts("sda")
        node.remove("sda")
        return verdict

    node.scsi("sda", "8:0", wire="rport-3:0-1", serial="S 1", wwid="t10.ACME    DISK  S 1")
    node.policy(rule("enforce", "scsi-ACME*")).hold().remove("sda")
    node.start()
    assert verdict_when_it_returns() == "hold"
    node.policy(rule("audit", "scsi-ACME*"))
    assert verdict_when_it_returns() == "free"


def test_a_shared_disk_without_a_rule_is_held_because_the_default_enforces(node):
    node.disk("sda"), node.disk("sdb")
    (node.lab.where / "policy.d/90-default.toml").unlink()
    node.shared.append(wwn("sda"))
    assert node.policy().hold().verdicts("sda", "sdb") == "hold free"


def test_the_partition_of_the_root_is_exempt_and_the_others_of_its_lun_are_not(node):
    node.boots_from(node.partition(node.disk("sda"), 1))
    node.partition("sda", 2)
    node.start().partition("sda", 3)
    for mask in ("wwn-*", wwn("sda")):
        node.policy(rule("enforce", mask)).hold()
        assert node.verdicts("sda", "sda1", "sda2", "sda3") == "free free hold hold"


def test_a_root_on_multipath_is_exempt_on_each_path(node):
    whole = node.multipath(node.disk("sda"), node.disk("sdb", lun="sda"))
    root, data = node.kpartx(whole, 1), node.kpartx(whole, 2)
    node.boots_from(root)
    node.hold()
    assert node.verdicts("sda", "sdb", node.disk("sdc", lun="sda"), whole, root, data) == "free " * 5 + "hold"


def test_a_root_on_md_is_exempt_also_with_a_member_that_it_gets_later(node):
    node.boots_from(node.assemble(node.disk("sda"), node.disk("sdb")))
    node.hold().mirror(node.disk("sdc"))
    assert node.verdicts("sda", "sdb", "sdc", "md0", node.disk("sdd")) == "free free free free hold"
    assert node.found() == []


def test_the_disks_that_start_the_system_and_that_of_the_store_are_exempt_also_after_a_start_without_them(node):
    names = [f"sd{letter}" for letter in "abcdef"]
    for name in names:
        node.link(node.disk(name), f"disk/by-label/{name}")
    node.set("store", device="/dev/disk/by-label/sde")
    fstab = (
        "LABEL=sda /boot xfs\nLABEL=sdb /a xfs x-initrd.mount\n/dev/mapper/c /var xfs\nLABEL=sdf /srv xfs x-enforcer"
    )
    node.hold().has({"etc/fstab": fstab, "etc/crypttab": "c LABEL=sdc", "proc/cmdline": "resume=LABEL=sdd\n"})
    node.findings()
    assert node.verdicts(*names) == "free " * 5 + "hold"
    for name in names:
        node.remove(name)
    node.start().findings()
    assert node.verdicts(*map(node.disk, names)) == "free " * 5 + "hold"


@pytest.mark.parametrize("on_md", [False, True])
def test_the_volumes_of_the_system_are_exempt_and_the_rest_of_their_group_is_not(node, on_md):
    disk = node.assemble(node.disk("sda")) if on_md else node.disk("sda")
    node.group(disk, WITH_ROOT)
    root, var = node.activate("root"), node.activate("var")
    node.boots_from(root)
    node.hold().has({"etc/fstab": "/dev/mapper/vg-var /var xfs defaults"}).findings()
    assert node.verdicts(disk, root, var, node.activate("plain")) == "hide free free hold"
    assert {*node.listing().system, *node.listing().exempt} == uuids("root", "var")


def test_a_group_of_the_system_on_a_local_disk_is_left_alone(node):
    node.plain("vda", "254:0", serial="system")
    node.group("vda", WITH_ROOT)
    node.boots_from(node.activate("root"))
    assert node.hold().verdicts("vda", node.activate("plain")) == "free free" and node.found() == []


def test_a_volume_that_a_rule_in_mode_off_names_is_exempt_although_it_has_never_run_here(node):
    node.group(node.disk("sda"))
    plain = node.start().activate("plain")
    for mask, exempt in (("lv:vg/plain", ["plain"]), ("vg:vg", ["plain", "thin", "pool"])):
        node.policy(rule("off", mask), SAN).hold()
        assert {*node.listing().exempt} == uuids(*exempt) and node.verdicts("sda", plain) == "hide free"


def test_a_multipath_map_that_a_rule_in_mode_off_names_is_exempt(node):
    whole = node.multipath(node.disk("sda"), node.disk("sdb", lun="sda"))
    assert node.policy(rule("off", "dm:mpatha"), SAN).hold().verdicts(whole, node.disk("sdc")) == "free hold"


def test_a_rule_for_a_group_holds_its_disk_also_while_no_volume_runs_and_no_other_node_reports_it(node):
    node.group(node.disk("sda"))
    node.activate("plain")
    node.policy(rule("enforce", "vg:vg")).hold().remove("dm-0")
    node.start().findings()
    assert node.verdicts("sda") == "hold"
    node.remove("sda")
    node.start().findings()
    assert node.verdicts(node.disk("sda")) == "hold" and "NEW" not in node.event("sda")
    node.policy().start().findings()  # a round proves it private again
    assert node.verdicts("sda") == "free"


def test_an_array_that_a_rule_in_mode_off_names_is_exempt_also_while_it_is_stopped_and_as_long_as_the_rule(node):
    node.assemble(node.disk("sda"), node.disk("sdb"))
    node.policy(rule("off", "/dev/md0"), SAN).hold().remove("md0")
    node.start().findings()
    assert node.verdicts("sda", "sdb", node.disk("sdc")) == "free free hold"
    node.policy(SAN).findings()
    assert node.verdicts("sda", "sdb") == "hold hold"


def test_an_array_is_held_with_all_its_members_if_one_is_enforced(node):
    node.mirror(node.disk("sda"), node.disk("sdb"))
    assert node.policy(rule("enforce", wwn("sda"))).hold().verdicts("sda", "sdb") == "hold hold"


def test_a_daemon_that_only_records_leaves_the_list_alone(node):
    node.disk("sda")
    before = node.hold().listing()
    node.start(audit_only=True).findings()
    node.stop()
    assert node.listing() == before and node.verdicts("sda") == "hold"


def test_the_daemon_switches_the_hold_on_once_something_can_be_refused_unless_it_was_declined(node):
    node.mirror(node.disk("sda"))
    node.policy("[defaults]\nmulti_attached = 'audit'\n", rule("audit", "wwn-*")).findings()
    assert not switch.is_on(node.root)
    assert node.policy(SAN).found() == [] and node.verdicts("sda") == "hold"
    switch.decline(node.root), switch.turn_off(node.root)
    assert node.start().found() == [("boot-starts-stack", "books")] and node.verdicts("sda") == "free"


def test_a_node_without_the_script_gets_no_list(node):
    node.mirror(node.disk("sda"))
    (node.root / SCRIPT).unlink()
    assert node.found() == [("boot-starts-stack", "books")] and not switch.is_on(node.root)


def test_a_lone_node_has_no_hold_and_no_finding_also_if_it_was_in_a_cluster(node):
    node.mirror(node.disk("sda"))
    node.build().hold().set("store", kind=StoreKind.SQLITE)
    assert node.start().found() == [] and node.verdicts("sda") == "free"
    (node.root / LIST).unlink()
    said = node.run("setup", "--hold", "--yes")
    assert said.code and "no other node" in said.err and not (node.root / LIST).exists() and node.found() == []


def test_the_stop_of_the_daemon_takes_a_new_line_of_fstab_into_the_list(node):
    node.link(node.disk("sda"), "disk/by-uuid/1")
    node.hold().findings()
    node.has({"etc/fstab": "UUID=1 /var xfs defaults"}).stop()
    assert node.verdicts("sda") == "free"


def test_the_daemon_replaces_a_damaged_memory(node):
    node.mirror(node.disk("sda"))
    before = node.has({"etc/fstab": "/dev/a /var xfs nofail"}).hold().listing()
    for text in (
        "{",
        '{"disks": [], "own": 1, "lines": {"/dev/a": [[1]]}}',
        '{"own": {}, "disks": {"": {"lun": "", "names": [], "volume_names": [], "entries": {"rules": ["?:*"]}}}}',
        '{"disks": {}, "own": {"/dev/a": {"rules": ["other:*"]}}}',
    ):
        node.has({layers.FILE: text, LIST: ""})
        assert node.found() == [] and node.listing() == before, text


def test_a_check_judges_the_list_that_it_has_just_written(node):
    node.mirror(node.disk("sda"))
    node.hold().findings()
    assert node.has({LIST: ""}).found() == []


def test_the_audit_log_names_the_held_disks_once_for_each_start(node):
    node.disk("sda"), node.disk("sdb")
    node.policy(rule("enforce", wwn("sda"))).hold().findings()
    node.start().findings()
    node.stop()
    records = [line for line in (node.lab.where / "log/audit.jsonl").open() if json.loads(line)["kind"] == "hold"]
    assert len(records) == 2 and all(wwn("sda") in line and wwn("sdb") not in line for line in records)


def test_the_layers_below_a_line_with_a_uuid_are_still_known_when_its_stack_does_not_run(node):
    node.group(node.assemble(node.disk("sda")))
    node.udev("md0", MD_DEVNAME="books")
    node.link(node.activate_thin(), "disk/by-uuid/1")
    node.has({"etc/fstab": "UUID=1 /srv xfs x-enforcer"}).hold()
    for name in ("dm-3", "dm-2", "dm-1", "dm-0", "md0"):  # the daemon stops before it hears of that
        node.remove(name)
    assert node.start().found() == []
    assert node.ask("hold-layers", device="/dev/disk/by-uuid/1")["layers"] == [
        [layers.MD, "/dev/md/books", str(ARRAY), False],
        [layers.VOLUME, "vg/thin", *uuids("thin"), False],
    ]


def test_the_pool_of_an_enforced_thin_volume_is_held_with_it(node):
    node.group(node.disk("sda"))
    node.shared.append(wwn("sda"))
    node.policy("[defaults]\nmulti_attached = 'allow'\n", rule("enforce", "lv:vg/thin")).hold()
    assert {*node.listing().exempt} == uuids("plain")


@pytest.mark.parametrize(("mask", "verdict"), [("vg:vg", "free"), ("lv:vg/plain", "hold")])
def test_only_a_rule_in_mode_off_for_its_whole_group_frees_an_array(node, mask, verdict):
    node.group(node.assemble(node.disk("sda")))
    node.activate("plain")
    assert node.policy(rule("off", mask), SAN).hold().verdicts("sda") == verdict


def test_a_line_whose_device_may_lie_in_a_stopped_stack_is_a_finding_and_frees_no_stack(node):
    node.mirror(node.disk("sda"))
    node.has({"etc/fstab": "UUID=77 /srv xfs defaults 0 2\n"})
    assert node.found() == [("boot-unmounted", "/srv")] and node.verdicts("sda") == "hold"


def test_an_early_line_on_an_enforced_disk_is_exempt(node):
    node.link(node.disk("sda"), "disk/by-uuid/1")
    assert node.has({"etc/fstab": "UUID=1 /tmp xfs defaults"}).hold().verdicts("sda") == "free"


def test_a_snapshot_that_no_rule_names_leaves_its_origin_exempt(node):
    origin = 'segment0 {\nstart_extent = 0\nextent_count = 1\ntype = "thin"\norigin = "thin"\n}'
    node.group(node.disk("sda"), (*THIN, Volume("backup", "thin", ("pool",), origin)))
    node.policy(rule("off", "lv:vg/thin"), SAN).hold()
    assert {*node.listing().exempt} == uuids("thin")


def test_a_device_that_the_shutdown_stops_before_the_daemon_still_waits_at_the_next_boot(node):
    node.group(node.disk("sda"))
    node.link(plain := node.activate("plain"), "disk/by-uuid/1")
    node.has({"etc/fstab": "UUID=1 /srv xfs x-enforcer"}).hold().remove(plain)
    node.start().findings()
    node.stop()
    assert layers.read_file(node.root)["waiting"] == ["/dev/disk/by-uuid/1"]


@pytest.mark.parametrize("files", [{"proc/cmdline": "resume=/dev/sda1\n"}, {"etc/fstab": "/dev/sda1 / ext4\n"}])
def test_a_member_of_an_array_stays_held_if_it_gets_the_name_of_a_device_of_the_system(node, files):
    members = [node.partition(node.disk(name), 1) for name in ("sda", "sdb")]
    node.link(members[0], "any"), node.mirror(*members)
    node.hold().has(files).start()
    node.findings()
    assert node.verdicts(*members) == "hold hold"


def test_only_an_enforced_volume_waits_for_the_gate(node):
    node.group(node.disk("sda"))
    node.link(node.activate("plain"), "vg/plain")
    node.has({"etc/fstab": "/dev/vg/plain /srv ext4 nofail\n"})
    assert layers.read_file(node.hold().root)["waiting"] == ["/dev/vg/plain"]
    assert layers.read_file(node.policy(rule("off", "lv:vg/plain"), SAN).hold().root)["waiting"] == []


def test_a_new_array_on_a_disk_without_an_identity_is_held_until_the_daemon_finds_it_local(node):
    node.hold().stop()
    node.plain("vda", "254:0", size=str(SECTORS), uevent="")
    node.mirror("vda")
    assert node.verdicts("vda") == "hold"
    node.start().findings()
    assert (node.dirs["vda"] / "uevent").read_text() == "add" and node.verdicts("vda") == "free"


@pytest.mark.parametrize(("is_system", "verdict"), [(True, "free"), (False, "hold")])
def test_a_group_on_a_sas_disk_without_an_identity_starts_if_it_is_the_systems(node, is_system, verdict):
    """VMware's controller "LSI Logic SAS" shows such disks. The gate refuses all but the system's."""
    node.write(node.scsi("sda", "8:0", wire="end_device-0:0", size=SECTORS) / "device/state", "running\n")
    node.write(node.dirs["sda"] / "uevent", "")
    node.group("sda")
    if is_system:
        node.boots_from(node.activate("plain"))
    assert node.hold().verdicts("sda") == verdict
    node.findings()
    assert not (node.dirs["sda"] / "uevent").read_text()  # udev would only hold it again
