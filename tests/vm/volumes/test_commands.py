# SPDX-License-Identifier: GPL-2.0-or-later
"""No command of LVM takes a volume that another node uses, however it is chosen. The storage's log is the witness."""

from __future__ import annotations

import re

import pytest

from tools.lab import pace
from tools.lab.uses import lvm
from tools.lab.uses.volumes import touches

MOUNT = "mount /dev/vg/x /run/m && head -c 1M /dev/urandom > /run/m/f && sync && md5sum < /run/m/f"
READ_ANEW = "echo 3 > /proc/sys/vm/drop_caches; md5sum < /run/m/f"
IN_USE = r"vg/x is in use on node-1 since \S+; not \w+"
BY_NAME = "name the volumes instead, as in lvremove vg/NAME"
TAKERS = {  # and how the refusal goes on
    "vgremove -ff -S vg_name=vg": BY_NAME,
    "lvremove -y @old": BY_NAME,
    "lvremove -yS lv_name=x": BY_NAME,
    "lvremove -y --sel lv_name=x": BY_NAME,
    r"printf '#!/sbin/lvm\nlvremove -y vg/x\n' > /run/script; lvm /run/script": BY_NAME,
    "echo lvremove -y vg/x | lvm; false": BY_NAME,
    "LVM_VG_NAME=vg lvremove -y x": "",
    "lvremove -y --devicesfile '' --no-udev-sync vg/x": "",
    "lvresize -fyL4M vg/x": "",
    "lvconvert -y --type thin-pool --poolmetadata x vg/other": "",
    "lvchange -pr @old": "as in lvchange vg/NAME",
    "vgsplit -n other vg new": "",
    "pvmove -i0 $A:0-7": "",
    "vgmerge far vg": "",
    "vgimportclone -n copy $A $B": "",
    "vgchange -u vg": "vgchange -u needs all volumes of vg",
    "pvchange -u $B": "pvchange -u needs all volumes of vg",
    "vgexport vg": "vgexport needs all volumes of vg",
    "vgcfgrestore -yf /run/empty vg": "",
    "pvremove -ffy $B": "vgreduce vg DISK",
}
NEIGHBOURS = (
    "lvm pvscan --cache -aay --autoactivation event $A",
    "lvm vgchange -aay --autoactivation event vg && lvm vgchange --monitor n",
    "lvchange -ay --config 'activation{volume_list=[\"vg\"]}' vg && vgchange --setautoactivation n vg",
    "vgchange --addtag pacemaker vg && lvchange --deltag old --addtag new @old",
    "lvcreate -qy -aly -Wy --si 4096k --na new --set-auto-activation n --addtag pve-vm-100 vg",
    "vgcfgbackup -f /run/backup vg && lvrename vg new del-new && lvresize -fl +1 vg/del-new",
    "lvremove -f --config 'devices{issue_discards=1}' vg/del-new && vgcfgrestore -yf /run/backup vg",
    "pvmove -i1 -bn other $A $B && while lvs -a vg | grep -q pvmove; do sleep 1; done",
    "pvresize -y $A && pvchange -xy $A && vgck --updatemetadata vg && vgreduce --removemissing vg",
    "LVM_VG_NAME=vg lvremove -y new other && vgreduce vg $B && pvremove $B",
)


@pytest.fixture
def discarding(vg, cluster):
    """LVM discards what it removes."""
    for node in cluster.nodes:
        vg.works(node, f"sed -i 's/^devices {{/& issue_discards=1/' {lvm.PLACE}/lvm.conf")
    return vg


def test_no_selection_method_takes_a_volume_in_use(discarding, cluster, one, two):
    vg = discarding
    vg.works(two, "modprobe dm_thin_pool && vgcfgbackup -qf /run/empty vg")
    vg.make("x", "other")
    far, second_path = two.paths(cluster.twin)
    vg.works(two, f"""sed -i 's,filter=.,&"r|{second_path}|"\\,,' {lvm.PLACE}/lvm.conf""")
    vg.works(two, f"vgcreate -qy -s 1M far {far} && lvchange -q --addtag old vg/x && vgchange -qan vg")
    written, marks = vg.works(one, MOUNT), vg.marks()
    for command, words in TAKERS.items():
        said = vg.refused(two, command)
        assert not vg.writes(two, marks), command
        assert re.match(IN_USE, said) and words in said, (command, said)
    assert vg.works(one, READ_ANEW) == written

    shown = vg.run(two, "script -qec 'lvremove -y @old' /dev/null </dev/null").out
    print(shown)
    (line,) = re.findall("enforcer: .*", shown)
    assert line.count("vg/x") == 1 and BY_NAME in line and "/dev/sd" not in line

    own = vg.places_of(one, "x")
    vg.works(one, "umount /run/m")
    vg.wait_free()
    vg.works(two, "lvremove -y @old && vgchange -an vg")
    assert any(each.kind == "trim" and touches((disk, each), own) for disk, each in vg.writes(two, marks))
    vg.works(two, "vgsplit -n other vg new && vgmerge vg new && vgchange -u vg && vgexport vg && vgimport vg")
    vg.works(two, "pvremove -ffy $B")


def test_what_is_understood_works_beside_a_volume_in_use(discarding, one, two):
    vg = discarding
    vg.make("x", "other")
    vg.works(one, "lvchange -q --addtag old vg/x")
    written, marks, own = vg.works(one, MOUNT), vg.marks(), vg.places_of(one, "x")
    for command in NEIGHBOURS:
        vg.works(two, command)
    assert not [write for write in vg.writes(two, marks) if touches(write, own)]
    assert vg.works(one, READ_ANEW) == written


@pytest.mark.parametrize("seen_before", [True, False])
def test_a_node_that_has_lost_a_disk_takes_no_volume_on_it(discarding, cluster, one, two, seen_before):
    vg = discarding
    vg.works(two, "lvcreate -qan -Zn -L 4M -n unused vg $B")
    vg.works(one, "lvcreate -qy -L 8M -n x vg $B && mkfs.ext4 -qF /dev/vg/x")
    vg.works(one, MOUNT)
    two.unplug(vg.disks[1])
    if not seen_before:
        cluster.stop_daemon(two)
        cluster.ready(two, daemon=cluster.start_daemon(two))
    marks = vg.marks()
    for command in ("vgreduce --removemissing --force vg", "lvremove -y vg/x"):
        said = vg.refused(two, command)
        assert not vg.writes(two, marks) and re.match(IN_USE, said), said
    vg.works(two, "lvremove -y vg/unused")
    vg.works(one, "umount /run/m")
    vg.wait_free()
    vg.works(two, "vgreduce --removemissing --force vg")
    vg.wait_free()


def test_a_name_means_what_it_means_under_the_lease(discarding, cluster, one, two):
    """A question keeps the metadata. node-1 waits to rename x, and node-2 waits behind it to remove the new name."""
    vg = discarding
    vg.make("x", "idle")
    vg.works(one, MOUNT)
    asking = two.spawn(vg.shell(two, "mkfifo /run/yes; exec lvremove vg/idle <>/run/yes"))
    pace.until(60, lambda: "really want" in asking.output(), "lvremove does not ask")
    marks, since_ns = vg.marks(), cluster.now_ns(two)
    rename = one.spawn(vg.shell(one, "lvrename vg/x y"))
    pace.until(30, lambda: cluster.ask(one, "status")["waiting"], "node-1 does not wait")
    late = two.spawn(vg.shell(two, """lvremove -y --config 'global/locking_dir="/run/beside"' vg/y"""))
    pace.until(30, lambda: cluster.ask(two, "status")["waiting"], "node-2 does not wait")
    asking.kill()
    assert rename.wait() == 0
    assert late.wait() != 0 and not vg.writes(two, marks)
    assert cluster.new_records(two, since_ns)[0]["reason"].startswith("vg/y is in use on node-1")


def test_a_group_that_is_leased_whole_is_not_changed_on_its_free_disk(vg, cluster, one, two):
    vg.works(one, "lvcreate -qan -Zn -L 4M -n a vg $A && lvcreate -qan -Zn -L 4M -n b vg $B")
    for node in cluster.nodes:
        vg.works(node, """printf '[lvm]\nwhole_groups = ["vg"]\n' >> /etc/enforcer/enforcer.toml""")
        cluster.stop_daemon(node)
        cluster.ready(node, daemon=cluster.start_daemon(node))
    for name in "ab":  # whichever disk LVM opens first
        vg.works(one, f"lvchange -qay vg/{name}")
        marks = vg.marks()
        assert "node-1" in vg.refused(two, f"lvremove -y vg/{name}")
        assert not vg.writes(two, marks)
        vg.works(one, "vgchange -qan vg")
        vg.wait_free()
    vg.works(two, "lvremove -y vg/a vg/b")
