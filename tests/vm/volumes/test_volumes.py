# SPDX-License-Identifier: GPL-2.0-or-later
"""What LVM's commands may do to a group that both nodes use. The storage's log is the witness."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tools.lab import pace
from tools.lab.ends import DAEMON_KILLED, GATE_DOWN
from tools.lab.uses import lvm
from tools.lab.uses.volumes import POLICY, touches

MOUNT = "mount /dev/vg/x /run/m && head -c 1M /dev/urandom > /run/m/f && sync && md5sum < /run/m/f"
READ_ANEW = "echo 3 > /proc/sys/vm/drop_caches; md5sum < /run/m/f"
WRITE = "dd if=/dev/urandom of=/dev/mapper/vg-{} bs=4k count=1 conv=notrunc,fsync,nocreat"


def names(vg, node):
    return vg.works(node, "lvs --noheadings -o lv_name vg").split()


def restart(cluster, node):
    cluster.ready(node, daemon=cluster.start_daemon(node))


def sectors(vg):
    return sum(int(word.split("+")[1]) for lease in vg.leases() for word in lease.get("extents", "").split())


def test_activating_takes_and_writes_nothing(vg, cluster):
    vg.works(cluster.nodes[0], "lvcreate -qan -Zn -L 4M -n x vg && lvcreate -qan -Zn -i 2 -L 4M -n striped vg")
    vg.wait_free()
    marks = vg.marks()
    for node in cluster.nodes:
        since_ns = cluster.now_ns(node)
        vg.works(node, "vgchange -qay vg && test -b /dev/vg/x -a -b /dev/vg/striped")
        assert not any(record["token"] for record in cluster.new_records(node, since_ns, least=2))
        assert not vg.leases() and not vg.writes(node, marks)
    vg.works(cluster.nodes[0], "mkfs.ext4 -qF /dev/vg/striped && mount /dev/vg/striped /run/m")
    assert sectors(vg) == 4 << 11


def test_no_sector_is_written_by_two_nodes(vg, cluster, one, two):
    vg.make("x")
    written, marks = vg.works(one, MOUNT), vg.marks()
    vg.load_policy(two, POLICY + 'mode = "audit"')
    vg.works(two, "lvremove -qy vg/x")
    vg.load_policy(two, POLICY)
    said = vg.refused(two, "lvcreate -qy -Wy -L 8M -n new vg $A")
    assert "vg/new lies where node-1 uses vg/x, which its group has lost; the lease was taken by mount" in said
    assert "vgcfgrestore --file FILE vg, or end" in said
    assert not vg.data_writes(two, marks) and names(vg, two) == []
    assert vg.works(one, READ_ANEW) == written
    assert "node-1 uses x, which the group has lost" in vg.works(two, cluster.cli("who vg:vg"))
    pace.until(20, lambda: any("has lost it" in r["reason"] for r in cluster.records(one)), "node-1 is not told")


@pytest.mark.parametrize("each", [12, pytest.param(60, marks=pytest.mark.soak)])
def test_no_change_of_metadata_is_lost(vg, cluster, one, each):
    before = int(vg.works(one, "vgs --noheadings -o seqno vg"))

    def create(node):
        vg.works(node, f"for n in $(seq {each}); do lvcreate -qan -Zn -l 1 -n {node.name}_$n vg || exit; done", 900)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(create, cluster.nodes))
    assert len(names(vg, one)) == 2 * each
    assert int(vg.works(one, "vgs --noheadings -o seqno vg")) == before + 2 * each


def asking(vg, node, volume):
    """An lvremove that has read the group, and waits for a yes."""
    command = node.spawn(vg.shell(node, f"mkfifo /run/yes; exec lvremove vg/{volume} <>/run/yes"))
    pace.until(60, lambda: "really want" in command.output(), "lvremove does not ask")
    return command


def test_a_command_that_was_refused_once_stays_refused(vg, cluster, one, two):
    vg.make("x", "y")
    first, since_ns, marks = asking(vg, one, "x"), cluster.now_ns(two), vg.marks()
    second = asking(vg, two, "y")
    reason = cluster.new_records(two, since_ns)[0]["reason"]
    assert re.fullmatch(r"vg is being changed on node-1 \(lvremove\) since \S+; not changed here", reason)
    assert "vg is being changed on node-1 (lvremove)" in vg.works(two, cluster.cli("who vg:vg"))
    vg.works(one, "echo y > /run/yes")
    assert first.wait() == 0
    vg.wait_free()
    vg.works(two, DAEMON_KILLED)
    restart(cluster, two)
    vg.works(two, "echo y > /run/yes")
    assert second.wait() != 0
    assert not vg.writes(two, marks) and names(vg, one) == ["y"]


@pytest.mark.ci
def test_an_old_map_is_not_written_through(vg, cluster, one, two):
    vg.make("gone", "x", "origin")
    reader = one.spawn("exec sleep 900 3</dev/vg/gone 4</dev/vg/x 5</dev/vg/origin")  # so the maps stay as they are
    vg.works(two, "lvremove -qy vg/gone && pvmove -qi0 -n x $A $B && lvcreate -qy -L 16M -n z vg $A")
    vg.works(two, "lvcreate -qs -L 2M -n snap vg/origin && lvchange -an vg/origin")
    vg.wait_free()
    marks = vg.marks()
    for name, remedy in (
        ("gone", "dmsetup remove vg-gone"),
        ("x", "lvchange --refresh vg/x"),
        ("origin", "lvchange --refresh vg/origin"),
    ):
        assert vg.refused(one, WRITE.format(name)) == f"the map of vg/{name} is older than its group: {remedy}"
    assert not vg.writes(one, marks)

    def old():
        return {v["name"] for v in cluster.ask(two, "group", name="vg")["volumes"] if v["old_on"] == ["node-1"]}

    pace.until(30, lambda: old() == {"gone", "x", "origin"}, "node-2 does not learn which maps are old")
    assert reader.runs_after(0)
    vg.works(one, "lvchange --refresh vg/x && mount /dev/vg/x /run/m")


def test_a_volume_that_became_part_of_a_pool_is_not_written_through_its_old_map(vg, one, two):
    vg.make("data", "meta")
    vg.works(two, "modprobe dm_thin_pool && lvconvert -qy --type thin-pool --poolmetadata vg/meta vg/data")
    vg.works(two, "lvcreate -qy -V 4M -T vg/data -n thin && lvrename -q vg/data pool && vgchange -qan vg")
    vg.wait_free()
    marks = vg.marks()
    for name in ("data", "meta"):
        assert f"the map of vg/{name} is older than its group" in vg.refused(one, WRITE.format(name))
    assert vg.refused(one, WRITE.format("meta")).endswith(": dmsetup remove vg-meta")
    assert not vg.writes(one, marks)
    vg.works(one, "modprobe dm_thin_pool && dmsetup remove vg-data vg-meta")
    vg.works(one, "lvchange -qay vg/thin && " + WRITE.format("thin"))


def test_the_origin_of_a_thin_snapshot_is_not_written_through_its_old_map(vg, one, two):
    vg.make("x")
    vg.works(two, "modprobe dm_thin_pool && lvcreate -qy -L 8M -T vg/pool && lvchange -qpr vg/x && lvchange -qan vg/x")
    vg.works(two, "lvcreate -qs vg/x --thinpool vg/pool -n snap && mount /dev/vg/snap /run/m && umount /run/m")
    vg.works(two, "vgchange -qan vg")
    vg.wait_free()
    marks = vg.marks()
    assert "the map of vg/x is older than its group" in vg.refused(one, WRITE.format("x"))
    assert not vg.writes(one, marks)


def test_a_map_in_use_gets_no_table_that_nobody_has_judged(vg, cluster, one, two):
    vg.make("x", "y")
    vg.works(one, MOUNT)
    vg.works(two, "mount /dev/vg/y /run/m")
    reload = "dmsetup table vg-y | dmsetup reload vg-x"
    assert "older than its group" in vg.refused(one, reload)
    vg.works(one, DAEMON_KILLED)
    assert not vg.run(one, reload).ok
    assert not vg.works(one, "dmsetup table --inactive vg-x").strip()


def test_what_another_node_uses_is_not_removed_or_rebuilt(vg, one, two):
    vg.make("x")
    vg.works(one, MOUNT)
    marks = vg.marks()
    for command, not_done in (
        ("lvremove -y vg/x", "removed"),
        ("lvm vgremove -f vg", "removed"),
        ("lvreduce -f -L 4M /dev/vg/x", "reduced"),
        ("pvmove -i0 $A", "moved"),
        ("lvcreate -s -L 2M -n snap /dev/mapper/vg-x", "changed"),
    ):
        assert re.match(rf"vg/x is in use on node-1 since \S+; not {not_done}: run ", vg.refused(two, command))
    assert not vg.writes(two, marks)


def test_the_lease_follows_a_volume_that_grows_and_moves_in_use(vg, cluster, one, two):
    vg.make("x", "y")
    written, before = vg.works(one, MOUNT), vg.places_of(one, "x")
    vg.works(two, "mount /dev/vg/y /run/m && lvextend -qL +2M vg/x $A")
    vg.works(one, "lvchange --refresh vg/x && lvextend -qL +2M vg/x $B")
    assert sectors(vg) == (12 + 8) << 11
    vg.works(one, "lvreduce -qf -L 9M vg/x")
    pace.until(20, lambda: sectors(vg) == (9 + 8) << 11, "the lease keeps sectors that the volume has lost")
    vg.works(one, "pvmove -qi0 -n x $A $B")
    pace.until(20, lambda: sectors(vg) == (9 + 8) << 11, "the lease stays where the volume was")
    marks = vg.marks()
    vg.works(two, "lvcreate -qy -L 8M -n z vg $A:0-7 && lvchange --refresh vg/x")
    assert any(touches(write, before) for write in vg.data_writes(two, marks))
    assert "in use on node-1" in vg.refused(two, WRITE.format("x"))
    assert vg.works(one, READ_ANEW) == written
    assert not [r for node in cluster.nodes for r in cluster.records(node) if r["kind"] in ("conflict", "alarm")]


@pytest.mark.parametrize(
    ("module", "create", "words"),
    [
        ("dm_thin_pool", "-L 16M -V 8M -T vg/pool -n v", "vg/pool is active on node-1; a thin pool is for one node"),
        ("dm_raid raid1", "--type raid1 --nosync -L 8M -n v vg", "a volume with RAID is for one node at a time"),
    ],
)
def test_what_writes_by_itself_is_active_on_one_node(vg, cluster, one, two, module, create, words):
    vg.make("x")
    for node in cluster.nodes:
        vg.works(node, f"modprobe -a {module}")
    vg.works(two, MOUNT)
    vg.works(one, f"lvcreate -qy {create} && mkfs.ext4 -qF /dev/vg/v")
    marks, own = vg.marks(), vg.places_of(two, "x")
    assert words in vg.refused(two, "lvchange -ay vg/v")
    assert all(touches(write, own) for write in vg.data_writes(two, marks))
    vg.works(one, "vgchange -qan vg")
    pace.until(30, lambda: len(vg.leases()) == 1, "node-1 keeps leases")
    vg.works(two, "lvchange -ay vg/v && mount /dev/vg/v /mnt")


def test_what_was_active_and_mounted_before_the_gate_takes_only_its_volume(vg, cluster, one, two):
    vg.make("x", "y")
    vg.works(two, "mount /dev/vg/y /run/m")
    vg.works(one, f"{GATE_DOWN}; vgchange -qan vg && vgchange -qay vg && {MOUNT}")
    restart(cluster, one)
    pace.until(30, lambda: sectors(vg) == 16 << 11, "x is not leased")
    vg.works(one, "lvextend -qL +1M vg/x $A")
    assert sectors(vg) == 17 << 11
    assert not [r for r in cluster.records(one) if r["kind"] == "conflict"]


def test_an_old_map_that_was_in_use_before_the_gate_is_a_conflict_on_both_nodes(vg, cluster, one, two):
    vg.make("x")
    one.spawn("exec sleep 900 3</dev/mapper/vg-x")  # so the map stays as it is
    vg.works(two, "lvremove -qy vg/x && lvcreate -qy -L 8M -n z vg $A")
    vg.works(two, "mkfs.ext4 -qF /dev/vg/z && mount /dev/vg/z /run/m")
    vg.works(one, GATE_DOWN)
    one.spawn("exec sleep 900 3<>/dev/mapper/vg-x")
    restart(cluster, one)
    for node in cluster.nodes:
        pace.until(30, lambda n=node: any(r["kind"] == "conflict" for r in cluster.records(n)), "no conflict is told")


def test_a_group_on_a_partition_of_a_multipath_map(vg, cluster, one, two):
    for node in cluster.nodes:
        paths = " ".join(f"{path} 1000" for path in node.paths(cluster.twin))
        table = f"0 {cluster.twin.size_bytes // 512} multipath 0 0 1 1 round-robin 0 2 1 {paths}"
        make = "dmsetup create --noudevsync {} --uuid {} --table '{}' && dmsetup mknodes"
        vg.works(node, "modprobe -a dm_multipath dm_round_robin && " + make.format("mp", "mpath-1", table))
        if node is one:
            vg.works(one, "echo 4MiB,64MiB | sfdisk -q --no-reread --no-tell-kernel /dev/mapper/mp")
        vg.works(node, make.format("mp1", "part1-mpath-1", "0 131072 linear /dev/mapper/mp 8192"))
        vg.works(node, f"sed -i 's,/dev/sd[^|]*,/dev/mapper/mp1,' {lvm.PLACE}/lvm.conf")
    vg.works(one, "vgcreate -qy san /dev/mapper/mp1")
    for node in cluster.nodes:
        volume = f"/dev/san/{node.name}"
        vg.works(node, f"lvcreate -qy -L 8M -n {node.name} san && mkfs.ext4 -qF {volume} && mount {volume} /run/m")
    assert {lease.get("extents") for lease in vg.leases()} >= {"10240+16384", "26624+16384"}


def test_a_group_that_the_settings_name_is_active_on_one_node(vg, cluster, one, two):
    vg.works(one, "lvcreate -qan -Zn -L 4M -n x vg")
    vg.works(one, """printf '[lvm]\nwhole_groups = ["v*"]\n' >> /etc/enforcer/enforcer.toml""")
    cluster.stop_daemon(one)
    restart(cluster, one)
    vg.works(one, "vgchange -qay vg && " + WRITE.format("x"))
    assert "one node at a time" in vg.refused(two, "vgchange -qay vg && " + WRITE.format("x"))
    assert json.loads(vg.works(two, cluster.cli("who --json VG:vg")))["group"]["whole"]
    vg.works(one, "vgchange -qan vg")
    vg.wait_free()
    vg.works(two, WRITE.format("x"))
