# SPDX-License-Identifier: GPL-2.0-or-later
"""An md array belongs to one node, whichever members each node comes upon first. The storage's log is the judge."""

from __future__ import annotations

import contextlib
import json
import tomllib

import lab_zfs
import pytest
from lab_pools import scene

from tools.lab import pace
from tools.lab.cluster import CHECKOUT
from tools.lab.promise import promise

CREATE = "mdadm -C /dev/md0 -R -l1 -n2 --assume-clean --homehost any --name books"
MKFS = "mkfs.ext4 -qF -E lazy_itable_init=0 /dev/md0"
WRITE = "mount /dev/md0 $M; touch $M/$(hostname); sync $M"
STOP = "umount $M || true; mdadm --stop --scan"
ALL = ("A", "B", "pool")
IN_USE = "(md array books)"
#: Puts back the entry that an array has had before its start. The gate must be unlocked.
AS_UNSTARTED = f"""PYTHONPATH={CHECKOUT} python3 -c '
from pathlib import Path
from enforcer.kernel import abi, tables
gate = tables.open_pinned(Path("/sys/fs/bpf/enforcer"))
entry = abi.GuardTableEntry(state=abi.GuardState.UNGUARDED, flags=abi.GuardFlag.UNSTARTED)
gate.guard.put(9 << 20 | {{minor}}, entry)'"""


@contextlib.contextmanager
def _made(cluster, count=2, options=""):
    with scene(cluster, count, 16) as s:
        s.on_both(lambda node: node.run("modprobe raid1", check=True))
        s.works(s.one, f"{CREATE} {options} $A $B; {MKFS}; {STOP}")
        s.wait_holders()
        yield s
        s.on_both(lambda node: node.alive and s.works(node, STOP))


@pytest.fixture
def s(cluster):
    """A stopped mirror on A and B."""
    with _made(cluster) as made:
        yield made


def _empty(array):
    """Return the command that provides an array without members. ``STOP`` passes those over, so it may exist."""
    return f"test -e /sys/block/{array} || echo {array} > /sys/module/md_mod/parameters/new_array"


def _whole(s, node):
    assert "[UU]" in s.works(node, "cat /proc/mdstat")


@pytest.mark.ci
def test_the_first_member_decides_who_gets_the_whole_mirror(s):
    """The commands are those of udev's rule and of mdadm-last-resort, in the order that gave each node one half."""
    marks = s.mark()
    s.works(s.one, "mdadm --incremental $A")
    for member in "BA":
        assert "in use on node-1" in s.refused(s.two, f"mdadm --incremental ${member}")[0]
    s.works(s.one, "mdadm --incremental $B; mount /dev/md127 $M; touch $M/one; sync $M")
    _whole(s, s.one)
    assert s.holders() == dict.fromkeys(ALL, s.one.name)
    assert s.writers(marks) == {s.one}


@pytest.mark.parametrize("version", ["0.90", "1.0", "1.1"])
def test_every_version_of_the_superblock_names_its_array(cluster, version):
    with scene(cluster, 2, 16) as s:
        s.works(s.one, f"modprobe raid1; mdadm -C /dev/md0 -R -l1 -n2 --assume-clean -e {version} $A $B")
        uuid = s.works(s.one, "mdadm --detail --export /dev/md0 | sed -n s/^MD_UUID=//p").strip().replace(":", "")
        assert s.leases()["pool"]["resource"] == f"name:pool:md-{uuid}"
        of_kernel = (
            "from enforcer.storage.pools import md; from pathlib import Path; print(*md.members(Path('/')).values())"
        )
        assert s.works(s.one, f'cd {CHECKOUT}; python3 -c "{of_kernel}"').split().count(uuid) == 2
        s.works(s.one, STOP)
        s.wait_holders()


def test_a_disks_own_lease_never_admits_md(s):
    s.works(s.one, "mdadm --assemble --run /dev/md0 $A")
    marks = s.mark()
    hold = s.two.spawn(f"exec 9<>{s.names[s.two]['B']}; exec sleep 600")
    pace.until(30, lambda: s.holders().get("B") == s.two.name, s.holders)
    by_sysfs = f"""{_empty("md1")}; cd /sys/block/md1/md
        echo 1.2 > metadata_version; number=/sys/block/${{B#/dev/}}/dev"""
    assert IN_USE in s.refused(s.two, "mdadm --assemble --run /dev/md0 $B")[0]
    renamed = "cp /usr/sbin/mdadm /run/raidtool; /run/raidtool --assemble --run /dev/md0 $B"
    assert IN_USE in s.refused(s.two, renamed)[0]
    for write in ("cat $number > new_dev", "echo $(cat $number) > new_dev"):  # copy_file_range, and write
        assert "the disk has only its own" in s.refused(s.two, f"{by_sysfs}; {write}")[0]
    s.cluster.stop_daemon(s.two)
    assert not s.run(s.two, "mdadm --assemble --run /dev/md0 $B").ok
    s.cluster.ready(s.two, daemon=s.cluster.start_daemon(s.two))
    assert s.two not in s.writers(marks)

    s.works(s.one, STOP)
    s.wait_holders(s.two, "B")
    s.works(s.two, f"mdadm --assemble /dev/md0 $A $B; {WRITE}")
    hold.kill()


def test_a_member_that_has_left_cannot_be_brought_up_elsewhere_but_can_be_wiped(s):
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; {WRITE}; mdadm /dev/md0 --fail $B")
    s.refused(s.two, "mdadm --assemble --run /dev/md0 $B")
    assert IN_USE in s.explained(s.two)
    s.works(s.one, "mdadm /dev/md0 --remove $B; umount $M")
    s.wait_holders(s.one, ("A", "pool"))
    said = s.on_terminal(s.two, "mdadm --assemble --run /dev/md0 $B")
    assert "in use on node-1" in said and IN_USE in said, said
    s.works(s.two, "wipefs -qa $B; mdadm -C /dev/md0 -R -l1 -n2 -e1.2 $B missing")
    assert len(s.cluster.leases(s.one)) == 4


def test_the_array_goes_to_another_node_while_a_former_member_has_another_use(s):
    s.works(s.one, "mdadm -A /dev/md0 $A $B; mdadm /dev/md0 --fail $B; until mdadm /dev/md0 --remove $B; do :; done")
    s.works(s.one, "mdadm --zero-superblock $B; mkfs.ext4 -qF $B; mount $B $M; mdadm --stop /dev/md0")
    s.wait_holders(s.one, "B")
    s.works(s.two, f"mdadm --assemble --run /dev/md0 $A; {WRITE}")


def test_a_former_member_that_was_wiped_under_its_old_lease_blocks_nothing(s):
    """The lease of B has never gone, so it dates from the time when B was a member."""
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; {WRITE}")
    tool = s.hold(s.one, "B")
    s.works(s.one, f"mdadm /dev/md0 --fail $B; {STOP}; wipefs -qa $B")
    s.wait_holders(s.one, "B")
    marks = s.mark()
    s.works(s.two, f"mdadm --assemble --run /dev/md0 $A; {WRITE}")
    assert s.writers({"A": marks["A"]}) == {s.two}
    assert not s.writers({"B": marks["B"]})
    tool.kill()


def test_a_member_that_is_opened_after_the_stop_keeps_the_outdated_half_from_other_nodes(s):
    """The lease of A is a new one, which md has never used."""
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; mdadm /dev/md0 --fail $B; {WRITE}; {STOP}")
    s.wait_holders()
    tool = s.hold(s.one, "A")
    marks = s.mark()
    assemble = 'printf "DEVICE $A $B\\nARRAY /dev/md0 name=books\\n" > /run/md.conf; mdadm -ARc /run/md.conf /dev/md0'
    s.refused(s.two, f"{assemble}; {WRITE}")
    assert not s.writers(marks)
    tool.kill()
    s.wait_holders()
    s.works(s.two, f"{assemble}; {WRITE}; test -e $M/node1")


def test_a_command_that_the_kernel_has_refused_the_good_member_does_not_get_the_outdated_one(s, spoils):
    """The daemon dies while B and the array are leased, so the guard alone would give B to md."""
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; mdadm /dev/md0 --fail $B; {WRITE}; {STOP}")
    s.wait_holders()
    s.works(s.two, 'printf "DEVICE $A $B\\nARRAY /dev/md0 name=books\\n" > /run/md.conf; mdadm --incremental $B')
    for array in ("md0", "md1"):  # without a daemon, mdadm cannot open a new one
        s.works(s.two, f"{_empty(array)}; true 9<>/dev/{array}")
    s.cluster.stop_daemon(s.two, "KILL")
    s.works(s.two, STOP)
    marks = s.mark()
    done = s.run(s.two, f"mdadm -ARc /run/md.conf /dev/md0; {WRITE}")
    assert not done.ok and "failed to add" in done.out, done.out
    assert "mdadm: added" in s.run(s.two, "mdadm -Av --readonly /dev/md1 $B").out, "this one was refused nothing"
    s.works(s.two, STOP)

    # The shell becomes mdadm, so one thread is refused A without a daemon, and asks the next daemon for B.
    names = s.names[s.two]
    s.works(s.two, "mkfifo /run/refused /run/go")
    probe = f"true 9<>{names['A']}; echo > /run/refused; cat /run/go"
    s.two.spawn(f"{probe}; export MDADM_NO_UDEV=1; exec mdadm --assemble --run /dev/md0 {names['B']}")
    s.works(s.two, "cat /run/refused")
    s.start(s.two)
    s.works(s.two, "echo > /run/go")
    pace.until(30, lambda: "refused without this daemon" in str(s.refusals(s.two)), lambda: s.refusals(s.two))
    s.wait_holders()
    assert not s.writers(marks)
    s.works(s.two, f"mdadm -ARc /run/md.conf /dev/md0; {WRITE}; test -e $M/node1")


def test_drain_stops_the_array(s):
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; {WRITE}; {s.cluster.cli('drain')}")
    assert s.holders() == {}


def test_a_rule_lets_a_snapshot_run_beside_its_origin(cluster, spoils):
    with _made(cluster, 3) as s:
        s.works(s.two, "dd if=$A of=$C bs=1M iflag=direct oflag=direct")
        s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; {WRITE}")
        s.refused(s.two, "mdadm --assemble --run /dev/md0 $C")
        assert "pool_lease = false" in s.explained(s.two)
        s.switch_off_pool_lease(s.two, "C")
        s.works(s.two, f"mdadm --assemble --run /dev/md0 $C; {WRITE}")
        assert s.holders() == dict.fromkeys(ALL, s.one.name) | {"C": s.two.name}


def test_an_array_of_arrays_has_a_lease_too(cluster, spoils):
    """The upper array may come before the daemon has seen the lower one start, as with udev."""
    with _made(cluster, 4) as s:
        s.works(s.one, "mdadm -A /dev/md1 $A $B; mdadm -C /dev/md2 -R -l1 -n2 -e1.2 --assume-clean $C $D")
        s.works(s.one, "mdadm -C /dev/md3 -R -l1 -n2 -e1.2 --assume-clean --name top --homehost any /dev/md1 /dev/md2")
        s.works(s.one, "mdadm /dev/md3 --fail /dev/md2; mdadm /dev/md3 --remove /dev/md2; mdadm --stop /dev/md2")
        pace.until(30, lambda: len(cluster.leases(s.one)) == 4, lambda: cluster.leases(s.one))
        upper = "mdadm -A --run /dev/md3 /dev/md2"
        assert "md array top" in s.refused(s.two, f"mdadm -A /dev/md2 $C $D; {upper}")[0]

        s.works(s.two, f"{cluster.cli('unlock')}; {AS_UNSTARTED.format(minor=2)}")
        by_sysfs = f"{_empty('md4')}; cd /sys/block/md4/md"
        s.refused(s.two, f"{by_sysfs}; echo 1.2 > metadata_version; echo 9:2 > new_dev")
        assert "md array top" in s.refused(s.two, f"{AS_UNSTARTED.format(minor=2)}; {upper}")[0]
        s.works(s.one, "mdadm --stop /dev/md3")


def test_a_local_array_joins_another_before_the_daemon_has_seen_it_start(cluster, spoils):
    with scene(cluster, 0, 16) as s:
        s.works(s.one, "modprobe raid1; truncate -s 16M /run/member; losetup /dev/loop7 /run/member")
        create = "mdadm -C -R -l1 -n2 -e1.2"
        s.works(s.one, f"{create} /dev/md1 /dev/loop7 missing; {cluster.cli('unlock')}")
        s.works(s.one, f"{AS_UNSTARTED.format(minor=1)}; {create} /dev/md3 /dev/md1 missing")
        assert s.holders() == {}


def test_a_container_of_ddf_belongs_to_one_node(cluster):
    with scene(cluster, 2, 96) as s:
        s.works(s.one, "modprobe raid1; wipefs -a $A $B; mdadm -C /dev/md0 -R -e ddf -n2 $A $B; mdadm --stop /dev/md0")
        s.wait_holders()
        s.works(s.one, "mdadm --incremental $A")
        assert "in use on node-1" in s.refused(s.two, "mdadm --incremental $B")[0]
        s.works(s.one, STOP)
        s.wait_holders()


def test_the_who_command_and_a_first_policy_name_the_array_with_its_disks(s):
    s.works(s.one, "mdadm --assemble /dev/md0 $A $B")
    luns = [f"wwn-0x{disk.wwn:016x}" for disk in s.disks.values()]
    (pool,) = json.loads(s.works(s.two, s.cluster.cli("who books --json")))["pools"]
    assert (pool["kind"], pool["name"], pool["holder"], pool["disks"]) == ("md", "books", "node-1", luns)
    assert [f"/dev/{name}" for name in pool["devices"]] == list(s.names[s.two].values())
    shown = s.works(s.two, s.cluster.cli("who books"))
    print(shown)
    assert any(line.split()[:3] == ["books", "md", "node-1"] for line in shown.splitlines()), shown
    rules = tomllib.loads(s.works(s.two, s.cluster.cli("policy generate") + " 2>/dev/null"))["rule"]
    assert [rule["match"]["device"] for rule in rules if rule["id"] == "books"] == [luns]


def test_btrfs_is_not_split_between_nodes_that_see_one_member_each(cluster, spoils):
    with scene(cluster, 2, 160) as s:
        s.works(s.one, "modprobe btrfs; mkfs.btrfs -qKM -d raid1 -m raid1 $A $B; btrfs device scan --forget")
        s.wait_holders()
        _one_member_each(s)
        s.works(s.one, "mount -t btrfs -o degraded $A $M")
        assert "(btrfs " in s.refused(s.two, "mount -t btrfs -o degraded $B $M")[0]
        s.works(s.one, "umount $M")
        s.wait_holders()
        s.works(s.two, "mount -t btrfs -o degraded $B $M; umount $M")


_LVM = "--config 'devices/use_devicesfile=0 activation{udev_sync=0 udev_rules=0 monitoring=0} backup/backup=0'"
_START_HALF = f"vgchange {_LVM} -ay --activationmode partial life"
_STOP_GROUP = f"vgchange {_LVM} -an life"


def _create_mirror(s, kind):
    s.on_both(lambda node: node.run("modprobe -a dm_raid raid1 dm_mirror", check=True))
    s.works(s.one, f"vgcreate {_LVM} life $A $B; lvcreate {_LVM} -yZn --type {kind} -m1 --nosync -L8M -n books life")


@pytest.mark.parametrize("kind", ["raid1", "mirror", "mirror --mirrorlog core"])
def test_lvm_raid_is_not_split_between_nodes_that_see_one_member_each(cluster, spoils, kind):
    with scene(cluster, 2, 32) as s:
        _create_mirror(s, kind)
        s.works(s.one, _STOP_GROUP)
        s.wait_holders()
        _one_member_each(s)
        s.works(s.one, _START_HALF)
        assert "(LVM RAID life/books)" in " ".join(s.refused(s.two, _START_HALF))
        s.works(s.one, _STOP_GROUP)
        s.wait_holders()
        s.works(s.two, f"{_START_HALF}; {_STOP_GROUP}")


def test_an_old_mirror_that_is_repaired_in_use_keeps_other_nodes_from_its_lost_half(cluster, spoils):
    """dmeventd runs this repair, which leaves a linear volume if the group has no room for a new leg."""
    with scene(cluster, 2, 32) as s:
        s.preamble = "export DM_DISABLE_UDEV=1 LV=/dev/mapper/life-books"
        _create_mirror(s, "mirror --mirrorlog core")
        s.works(s.one, "dmsetup mknodes; mkfs.ext4 -qF -E lazy_itable_init=0 $LV; mount $LV $M; sync $M")
        _one_member_each(s)
        s.works(s.one, f"lvconvert {_LVM} --repair --use-policies life/books; touch $M/new; sync $M")
        assert " linear " in s.works(s.one, "dmsetup table life-books")
        pace.until(30, lambda: len(cluster.leases(s.one)) == 2, lambda: cluster.leases(s.one))  # the legs' have gone
        assert "(LVM RAID life/books)" in " ".join(s.refused(s.two, _START_HALF))
        s.works(s.one, "touch $M/newer; umount $M")
        s.wait_holders()
        s.works(s.one, f"mount $LV $M; umount $M; {_STOP_GROUP}")


def _one_member_each(s):
    s.works(s.one, "echo 1 > /sys/block/${B#/dev/}/device/delete")
    s.works(s.two, "echo 1 > /sys/block/${A#/dev/}/device/delete")


def test_a_mirror_is_taken_over_by_a_cut_with_nobody_typing(s, spoils):
    promise(s.one, s.cluster)
    s.works(s.one, f"mdadm --assemble /dev/md0 $A $B; {WRITE}")
    assert {lease["guarantee"] for lease in s.leases().values()} == {"cut"}
    s.one.spawn("while :; do date > /run/pool/busy; sync /run/pool/busy; sleep 0.2; done")
    s.one.link(False)
    s.works(s.two, "until mdadm --assemble /dev/md0 $A $B; do sleep 1; done")
    marks = s.mark()
    s.works(s.two, f"{WRITE}; test -e $M/node1")
    _whole(s, s.two)
    assert s.holders() == dict.fromkeys(ALL, s.two.name)
    assert s.writers(marks) == {s.two}
    s.one.power_off()


def test_a_member_that_promises_nothing_keeps_the_whole_from_being_taken_over(s, spoils):
    """B has its lease from before the promise. So node-1 could go on with B alone, and node-2 must not run A."""
    hold = s.one.spawn(f"exec 9<>{s.names[s.one]['B']}; exec sleep 600")
    s.wait_holders(s.one, "B")
    promise(s.one, s.cluster)
    s.works(s.one, "mdadm --assemble --run /dev/md0 $A")
    assert s.leases()["pool"]["guarantee"] == "cut"
    s.works(s.one, "mdadm /dev/md0 --add $B")
    assert {name: lease["guarantee"] for name, lease in s.leases().items()} == {"A": "cut", "B": "none", "pool": "none"}
    hold.kill()
    s.one.power_off()
    pace.until(3 * s.cluster.ttl_s + 30, lambda: s.leases()["A"]["liveness"] == "silent", s.leases, every_s=1)
    assert "stranded" in s.refused(s.two, "mdadm --assemble --run /dev/md0 $A")[0]


@pytest.mark.parametrize("times", [3, pytest.param(20, marks=pytest.mark.soak)])
def test_of_two_nodes_whose_udev_finds_the_members_at_once_one_gets_all(s, spoils, times):
    s.on_both(lambda node: lab_zfs.start_udev(node, mdadm_rules=True))
    order = {s.one: "$A $B", s.two: "$B $A"}
    boot = """unset MDADM_NO_UDEV; for disk in {}; do echo add > /sys/block/${{disk#/dev/}}/uevent; done; udevadm settle
        mdadm --run /dev/md127 || true; mount /dev/md127 $M; touch $M/$(hostname); sync $M"""
    won = []
    for _ in range(times):
        marks = s.mark()
        done = s.on_both(lambda node: s.run(node, boot.format(order[node])))
        (winner,) = [node for node in done if done[node].ok]
        _whole(s, winner)
        assert s.holders() == dict.fromkeys(ALL, winner.name)
        assert s.writers(marks) == {winner}
        s.works(winner, STOP)
        s.wait_holders()
        won.append(winner.name)
    print(won)
