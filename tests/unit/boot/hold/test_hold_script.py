# SPDX-License-Identifier: GPL-2.0-or-later
"""The script that udev runs, in a real shell on a made-up machine."""

from __future__ import annotations

import shutil

import pytest
from lab_hold import ARRAY

from enforcer.boot.hold import udev
from enforcer.boot.hold.hold_list import LIST, DeviceKeys, HoldList, pattern
from tools.rig.labels import lvm_id

ALL = HoldList(("hold:naa.*",))
NEEDED = "run/systemd/generator/enforcer.needed"
NAA = "naa.6" + "a" * 31


def listed(host, entries=ALL):
    return host.has({LIST: entries.text()})


@pytest.mark.parametrize("shell", [("sh",), ("bash",), ("busybox", "sh")], ids=" ".join)
def test_the_script_and_the_daemon_make_the_same_key_for_each_kind_of_disk(host, shell):
    if not shutil.which(shell[0]):
        pytest.skip(f"{shell[0]} is not installed")
    whole = host.multipath(host.disk("sda"), host.disk("sdb", lun="sda"))
    host.scsi("sdc", "8:32", wire="session1", wwid="t10.ACME  a/b $(c) [*]\\ü ")
    host.scsi("sdd", "8:48", wire="end_device-0:0", wwid="eui.1")
    host.plain("nvme0n1", "259:0", "pci0/nvme0", wwid="eui.2\n", device__transport="pcie\n")
    host.plain("nvme1n1", "259:1", "virtual/nvme-subsys1", wwid="uuid.3\n", device__nvme1__transport="tcp\n")
    host.plain("vda", "254:0", serial="data\0\0")
    host.plain("rbd0", "252:0", "rbd/0", device__image_id="ab\n", device__pool_id="2\n")
    keys = {
        "sda": f"{NAA}/0/fc",
        whole: f"{NAA}/0/fc",
        host.kpartx(whole, 2): f"{NAA}/2/fc",
        "sdc": "t10.ACME  a/b $(c) [*]\\\xc3\xbc/0/iscsi",
        host.partition("sdd", 1): "eui.1/1/sas",
        "nvme0n1": "eui.2/0/local",
        "nvme1n1": "uuid.3/0/nvme-fabrics",
        "vda": "virtio.data/0/local",
        "rbd0": "rbd.2.ab/0/rbd",
    }
    for name, key in keys.items():
        assert udev.disk_key(host.root, host.number(name)) == key
        entries = HoldList((f"hold:{pattern(key)}",))
        assert listed(host, entries).event(name, shell=shell)["HOLD"] == entries.verdict(DeviceKeys(key)) == "hold", (
            name
        )


def test_both_take_the_first_rule_that_fits_and_the_content_before_the_disk(host):
    host.disk("sda")
    for rules, verdict in {
        "": "free",
        "hold:naa.6b*": "free",
        "hold:naa.6[!b]?a*/*/fc": "hold",
        "free:naa.*/0/* hold:*/*/*": "free",
        "free:naa.*/1/* hold:*/*/*": "hold",
        "hold:naa.* hide:uuid/1": "hide",
        "hold:naa.* free:uuid/1": "free",
        "free:naa.* hold:uuid/1": "hold",
    }.items():
        entries = HoldList((*rules.split(),))
        said = listed(host, entries).event("sda", ID_FS_UUID_ENC="1")["HOLD"]
        assert said == entries.verdict(DeviceKeys(f"{NAA}/0/fc", "1")) == verdict, rules


def test_the_hold_passes_up_through_volumes_but_not_through_a_layer_that_needs_a_lease(host):
    host.group(host.disk("sda"))
    plain, thin = host.activate("plain"), host.activate_thin()
    others = host.map("c", "CRYPT-LUKS2-1-c", "sda"), host.assemble(host.disk("sdb"))
    assert listed(host).verdicts(plain, thin, *others) == "hold hold free free"
    listed(host, HoldList((f"free:lvm/{lvm_id('vg')}{lvm_id('plain')}*", *ALL.rules)))
    assert host.verdicts(plain, thin) == "free hold"


def test_a_disk_waits_for_the_gate_once_for_each_boot(host):
    uevent = host.dirs[host.disk("sda")] / "uevent"
    assert "WAITS" not in listed(host).event("sda", DM_MULTIPATH_DEVICE_PATH="1")
    assert host.event("sda")["WAITS"] == "1"
    host.event(host.disk("sdb")), host.remove("sdb")
    udev.release(host.root)
    assert uevent.read_text() == "add"
    for name in ("sda", host.disk("sdc")):
        assert host.event(name) == {"HOLD": "hold"}
    uevent.write_text("")
    udev.release(host.root)
    assert uevent.read_text() == ""


def test_only_one_switch_of_the_kernel_ends_the_hold_and_one_ends_the_wait(host):
    listed(host).disk("sda")
    for switches, expected in {
        "enforcer=off": ("hold", None),
        'ro enforcer="off" quiet': ("hold", None),
        "enforcer=audit": ("hold", "1"),
        "enforcer.hold=offline xenforcer=off": ("hold", "1"),
        "ro enforcer.hold=off": (None, None),
    }.items():
        found = host.has({"proc/cmdline": f"{switches}\n"}).event("sda")
        assert (found.get("HOLD"), found.get("WAITS")) == expected, switches


def test_without_a_list_nothing_is_held(host):
    assert host.event(host.disk("sda")) == {}


def test_a_line_that_starts_the_system_is_exempt_although_it_is_newer_than_the_list(host):
    host.disk("sda"), host.mirror(host.disk("sdb"))
    listed(host).has({NEEDED: "/dev/disk/by-uuid/1 /dev/md/books\n"})
    assert host.event("sda", DEVLINKS="/dev/a /dev/disk/by-uuid/1") == host.event("sdb") == {"HOLD": "free"}
    assert host.event("sda", DEVLINKS="/dev/disk/by-uuid/12")["HOLD"] == "hold"
    # The list knows the system's array, so this is another one of the same name.
    assert listed(host, HoldList(ALL.rules, known=("/dev/md/books",))).verdicts("sdb") == "hold"


def activations(host, entries, verdict, group="VG"):
    """Tell an lvm that only takes notes of a disk of the group vg. Returns the arguments of each lvchange."""
    volumes = 'for x in A B C; do case $* in *\\"$x\\"*) echo "  $x:VG:-wi-------" ;; esac; done'
    answers = f"pvscan) echo \"LVM_VG_NAME_COMPLETE='vg'\" ;; pvs) echo '  {group}' ;; lvs) {volumes} ;;"
    answers += f' *) echo "$*" >> {host.root}/log'
    listed(host, entries).has({"log": "", "usr/sbin/lvm": f"#!/bin/sh\ncase $1 in {answers} ;; esac\n"})
    (host.root / "usr/sbin/lvm").chmod(0o755)
    host.script("volumes", "/dev/sda", verdict, "1")
    return (host.root / "log").read_text().split("lvchange ")[1:]


def test_plain_volumes_follow_the_gate_except_in_a_group_that_is_leased_whole(host):
    assert activations(host, ALL, "hold") == []
    udev.release(host.root)
    (said,) = activations(host, ALL, "hold")
    assert said.startswith("-aay") and "lv_layout=[linear]" in said and said.endswith(" vg\n")
    assert activations(host, HoldList(whole=("v*",)), "hold") == []


@pytest.mark.parametrize("verdict", ["hide", "hold"], ids=["listed", "added later"])
def test_before_the_gate_a_disk_of_the_system_group_starts_only_the_exempt_volumes(host, verdict):
    own, exempt = activations(host, HoldList(system=("A", "B"), exempt=("C",), groups=("VG",)), verdict)
    assert " -ay " in own and own.endswith('lv_uuid="A" || lv_uuid="B"\n')
    assert " -aay " in exempt and exempt.endswith('--select lv_uuid="C"\n')


def test_an_exempt_volume_starts_once_for_each_boot_because_it_may_have_moved_to_another_node(host):
    entries = HoldList(exempt=("C",), groups=("VG",))
    assert len(activations(host, entries, "hide")) == 1
    assert activations(host, entries, "hide") == activations(host, entries, "free") == []


def test_a_root_that_the_list_does_not_know_is_started_by_its_name(host):
    host.has({"proc/cmdline": "root=/dev/mapper/vg-other ro\n"})
    (said,) = activations(host, ALL, "hold")
    assert said.endswith('lv_dm_path="/dev/mapper/vg-other"\n')
    assert activations(host, HoldList(ALL.rules, known=("/dev/mapper/vg-other",)), "hold") == []


def test_a_disk_without_metadata_may_be_the_last_of_the_root_but_a_new_disk_starts_nothing(host):
    entries = HoldList(system=("A",), groups=("VG",), whole=("*",))
    (said,) = activations(host, entries, "hide", group="")
    assert said.endswith('lv_uuid="A"\n')
    (host.root / udev.RUN / "started.A").unlink()
    udev.release(host.root)
    assert activations(host, entries, "hold", group="") == []
    assert len(activations(host, entries, "hide", group="")) == 1  # a listed member, which the network has brought


@pytest.mark.parametrize("root", ['root=UUID="1"', '"root=UUID=1"', 'root="UUID=1"', "root=UUID=2 root=UUID=1"])
def test_the_last_root_counts_and_its_quotes_do_not(host, root):
    host.has({"proc/cmdline": f"{root} ro\n"})
    assert activations(host, HoldList(ALL.rules, known=("/dev/disk/by-uuid/1",)), "hold") == []
    assert len(activations(host, ALL, "hold")) == 1


def test_a_root_by_the_name_of_the_kernel_frees_no_disk_because_that_name_may_be_of_another_one_today(host):
    listed(host).disk("sda")
    host.has({"proc/cmdline": "root=/dev/sda\n"})
    assert host.event("sda")["HOLD"] == "hold"
    host.has({"proc/cmdline": "root=/dev/md0\n"})
    assert host.event("sda", ID_FS_TYPE="linux_raid_member", ID_FS_LABEL="peer:0")["HOLD"] == "hold"


def test_a_line_of_the_system_frees_its_filesystem_but_no_member_of_a_stack_that_has_its_name_today(host):
    listed(host).disk("sda")
    host.has({NEEDED: "/dev/sda\n"})
    assert host.event("sda", ID_FS_TYPE="ext4")["HOLD"] == "free"
    assert {host.event("sda", ID_FS_TYPE=x)["HOLD"] for x in ("linux_raid_member", "LVM2_member", "bcache")} == {"hold"}


def test_the_crash_kernel_waits_for_no_gate_and_starts_only_plain_volumes(host):
    assert listed(host).has({"proc/vmcore": ""}).event(host.disk("sda")) == {"HOLD": "hold"}
    (said,) = activations(host, ALL, "hold")
    assert "lv_layout=[linear]" in said


def test_both_hold_a_disk_that_no_rule_fits_unless_its_content_is_known_to_be_local(host):
    host.mirror(host.disk("sda"))
    for rules, private, verdict in (((), (), "hold"), ((), (str(ARRAY),), "free"), (("free:naa.*",), (), "free")):
        entries = HoldList(rules, unseen=("yes",), private=private)
        found = listed(host, entries).event("sda")
        assert found["HOLD"] == entries.verdict(DeviceKeys(f"{NAA}/0/fc", str(ARRAY))) == verdict
        assert ("NEW" in found) == (verdict == "hold")
    assert listed(host, HoldList(ALL.rules, unseen=("yes",), private=(str(ARRAY),))).verdicts("sda") == "hold"


@pytest.mark.parametrize("layer", ["disk", "partition"])
def test_on_a_disk_without_an_identity_only_an_unknown_stack_is_held(host, layer):
    host.plain("vda", "254:0")
    member = "vda" if layer == "disk" else host.partition("vda", 1)
    unseen = HoldList(unseen=("yes",))
    assert listed(host, unseen).verdicts("vda", member) == "free free"
    host.label(member, b"", "ext4", "1234")
    assert host.verdicts(member) == "free"
    host.mirror(member)
    assert host.event(member).items() >= {"HOLD": "hold", "NEW": "keyless"}.items()
    for entries in (HoldList(unseen=("yes",), private=(str(ARRAY),)), HoldList()):
        assert listed(host, entries).verdicts(member) == "free"


def test_a_stack_on_a_loop_file_is_not_held(host):
    host.virtual("loop0", "7:0")
    host.mirror("loop0")
    assert listed(host, HoldList(unseen=("yes",))).verdicts("loop0") == "free"


def test_systemd_starts_the_script_through_a_shell(host):
    listed(host).has({"usr/bin/systemd-run": '#!/bin/sh\nprintf "%s\\n" "$@"\n'})
    (host.root / "usr/bin/systemd-run").chmod(0o755)
    words = host.script("arrived", DEVNAME="/dev/sda", ENFORCER_HOLD="hold", ENFORCER_ON_DISK="1").split()
    assert words[words.index("volumes") - 2] == "/bin/sh"


def test_a_member_with_neither_an_identity_nor_a_uuid_is_not_held(host):
    """No list could ever call it local."""
    host.plain("vda", "254:0")
    host.label("vda", b"", "isw_raid_member", "")
    assert listed(host, HoldList(unseen=("yes",))).verdicts("vda") == "free"


@pytest.mark.parametrize(("disk", "starts"), [("vda", True), ("sda", False)])
def test_the_volume_of_var_starts_on_a_disk_without_an_identity_whose_group_has_new_uuids(host, disk, starts):
    """virt-sysprep changes them. Only the daemon could free the disk, and it needs /var."""
    host.plain("vda", "254:0")
    host.disk("sda")
    host.group(disk)
    var = "/dev/mapper/vg-var"
    listed(host, HoldList(unseen=("yes",), known=(var,))).has({NEEDED: f"{var}\n"})
    host.has({"usr/bin/lvm": '#!/bin/sh\necho "$@"\n'})
    host.has({"usr/bin/systemd-run": '#!/bin/sh\nuntil [ "$1" = /bin/sh ]; do shift; done\nexec "$@"\n'})
    for name in ("lvm", "systemd-run"):
        (host.root / "usr/bin" / name).chmod(0o755)
    judged = {f"ENFORCER_{name}": value for name, value in host.event(disk).items()}
    assert judged["ENFORCER_HOLD"] == "hold"
    assert (f'lv_dm_path="{var}"' in host.script("arrived", DEVNAME=f"/dev/{disk}", **judged)) == starts
