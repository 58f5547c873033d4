# SPDX-License-Identifier: GPL-2.0-or-later
"""Which layers ``enforcer umount --release`` stops, on a made-up node with the real look at sysfs and /proc."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_release import A, Node

from enforcer.model.disks.resource import DevNum
from enforcer.storage import mounts
from enforcer.storage.pools.zfs import ZfsConfig
from enforcer.umount import node_stacks, release_planner
from enforcer.umount.plan import ReleasePlan, UmountPlan, UmountStep, shown

ARRAY = "mdadm --stop /dev/md0"


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(node_stacks, "_PROBE_S", 0)
    return Node(tmp_path)


def names(commands):
    """Return the volumes that the commands deactivate, and the other commands."""
    return [word for each in commands for word in (each.split()[3:] if each.startswith("lvchange") else [each])]


def test_a_thin_volume_on_an_array_stops_from_the_top_with_the_idle_volumes_of_its_group(node):
    commands, keeps = node.array().thin_pool("md0").plan("vg-v")
    assert (names(commands), keeps) == (["vg/idle", "vg/v", "vg/pool", "vg/flat", ARRAY], [])
    assert commands[0] == "lvchange -y -an vg/idle vg/v"


def test_a_plain_volume_with_a_lease_of_its_own_stays_active_beside_a_pool_and_below_a_filesystem(node):
    assert names(node.thin_pool("sda").plan("vg-v")[0]) == ["vg/idle", "vg/v", "vg/pool"]
    assert node.plan("vg-flat") == node.plan("sdb") == ([], [])


def test_a_group_that_is_leased_whole_stops_with_all_its_volumes_or_not_at_all(node):
    node.is_whole = True
    node.map("vg-a", "linear", "sda").map("vg-b", "linear", "sda").map("other-c", "linear", "sdb")
    assert node.plan("vg-a") == (["lvchange -y -an vg/a vg/b"], [])
    keeps = ["the volume group vg is not stopped: vg/b is mounted at /b"]
    assert node.mount("vg-b", "/b").plan("vg-a") == ([], keeps)


def test_a_pool_with_a_second_volume_in_use_runs_on_with_all_below_it(node):
    keeps = ["the thin pool vg/pool is not stopped: vg/idle is mounted at /second"]
    assert node.array().thin_pool("md0").mount("vg-idle", "/second").plan("vg-v") == ([], keeps)


def test_a_use_that_only_the_kernel_counts_keeps_the_array_but_not_the_pool_beside_it(node):
    node.array().thin_pool("md0").opened.append("vg-flat")
    commands, (keeps,) = node.plan("vg-v")
    assert names(commands) == ["vg/idle", "vg/v", "vg/pool"] and "is not stopped: vg/flat is open" in keeps


def test_a_copy_of_the_mount_in_another_namespace_keeps_the_stack_after_the_umount(node):
    copy = node.array().mount("md0", "/srv").mounted.pop()
    planned = release_planner.plan([copy.dev], (), node.look(elsewhere=[copy]), 1.0)
    assert not planned.steps and planned.keeps[0].endswith("/dev/md0 is mounted at /srv in another mount namespace")


def test_an_encrypted_device_below_the_filesystem_is_closed_but_one_beside_it_is_a_use(node):
    node.thin_pool("sda").map("secret", "crypt", "vg-v", uuid="CRYPT-LUKS2-1-secret")
    assert names(node.plan("secret")[0]) == ["dmsetup remove secret", "vg/idle", "vg/v", "vg/pool"]
    assert node.plan("vg-idle") == ([], ["the thin pool vg/pool is not stopped: /dev/mapper/secret lies on it"])


def test_multipath_maps_and_partitions_stay_below_a_plain_map_and_an_array(node):
    node.map("mpatha", "multipath", "sda", uuid="mpath-35000c500a1b2c3d1")
    node.disks.mapper.multipath[node.dev("mpatha")] = [node.dev("sda")]
    assert node.map("hand", "linear", "mpatha", uuid="").plan("hand") == (["dmsetup remove hand"], [])
    node.md(0, bytes(16), "sdb")
    node.part("md0", 1, "259:0", name="md0p1"), node.part("md0", 2, "259:1", name="md0p2")
    assert node.plan("md0p1") == ([ARRAY], [])
    assert node.mount("md0p2", "/b").plan("md0p1")[0] == []


@pytest.mark.parametrize(("target", "parts"), [("raid", "rmeta_0 rimage_0"), ("cache", "corig cdata cmeta")])
def test_a_raid_or_cached_volume_stops_with_its_parts(node, target, parts):
    for part in parts.split():
        node.map(f"vg-v_{part}", "linear", "sda")
    assert node.map("vg-v", target, *node.maps).plan("vg-v") == (["lvchange -y -an vg/v"], [])


def test_a_snapshot_is_not_stopped_while_its_origin_is_in_use(node):
    node.map("vg-v-real", "linear", "sda").map("vg-s-cow", "linear", "sda")
    node.map("vg-v", "snapshot-origin", "vg-v-real").map("vg-s", "snapshot", "vg-v-real", "vg-s-cow")
    assert names(node.plan("vg-s")[0]) == ["vg/s", "vg/v"]
    assert node.mount("vg-v", "/origin").plan("vg-s")[0] == []


def test_a_bcache_takes_its_cache_along_unless_another_device_has_it_too(node):
    node.write(node.dirs["sdb"] / "bcache/set/stop", "")
    node.virtual("bcache0", "251:0"), node.stack("bcache0", "sda", "sdb")
    stop = "echo 1 > /sys/block/bcache0/bcache/stop"
    assert node.plan("bcache0")[0] == [stop, "echo 1 > /sys/dev/block/8:16/bcache/set/stop"]
    node.virtual("bcache1", "251:128"), node.stack("bcache1", "sdb")
    assert node.plan("bcache0")[0] == [stop]


def test_a_stack_without_a_lease_here_an_outdated_one_and_the_systems_are_left_alone(node):
    node.array()
    node.system = {node.dev("md0"): "holds /var"}
    assert node.plan("md0") == (
        [],
        ["the md array /dev/md0 is not stopped: the system needs /dev/md0, which holds /var"],
    )
    node.system, node.told = {}, {"outdated": frozenset({"/dev/md0"})}
    assert node.plan("md0")[0] == [] and "is outdated" in node.plan("md0")[1][0]
    node.told = {}
    assert node.plan("md0") == ([ARRAY], [])
    node.leases = {}
    assert node.plan("md0") == ([], [])


def test_a_disk_as_the_target_stops_nothing_and_names_what_lies_on_it(node):
    planned = release_planner.plan([node.array().dev("sda")], (), node.look(), 1.0)
    assert (planned.steps, planned.keeps) == ((), ("/dev/md0 lies on it",))


@pytest.mark.parametrize(
    ("agent", "values", "stopped"),
    [
        ("LVM-activate", {"vgname": "vg"}, []),
        ("Filesystem", {"device": "/dev/vg/v"}, []),
        ("Filesystem", {"device": "/dev/mapper/vg-idle"}, []),
        ("Raid1", {"raiddev": "/dev/md0"}, ["vg/idle", "vg/v", "vg/pool", "vg/flat"]),
        ("mdraid", {"md_dev": "/dev/md/0"}, ["vg/idle", "vg/v", "vg/pool", "vg/flat"]),
    ],
)
def test_what_pacemaker_manages_or_needs_runs_on(node, agent, values, stopped):
    commands, keeps = node.array().thin_pool("md0").pacemaker(agent, **values).plan("vg-v")
    assert names(commands) == stopped and len(keeps) == 1 and "Pacemaker manages it (cluster resource r)" in keeps[0]


def test_a_stack_beside_pacemakers_stops_unless_its_agent_has_started_it_or_it_does_not_answer(node):
    assert node.array().pacemaker("LVM-activate", vgname="other").plan("md0") == ([ARRAY], [])
    node.told = {"by_pacemaker": frozenset({A})}
    assert node.plan("md0") == ([], ["the md array /dev/md0 is not stopped: Pacemaker has started it"])
    node.told, node.cib = {}, None
    assert node.plan("md0")[0] == [] and "Pacemaker does not tell" in node.plan("md0")[1][0]


def test_a_zfs_pool_is_exported_with_its_last_dataset_unless_it_is_pacemakers(node, monkeypatch):
    def plan():
        look = node.look([DevNum(0, 50)])
        planned = release_planner.plan((), [*look.zfs_pools(["tank"])], look, 1.0)
        return [shown(step.command) for step in planned.steps], planned.keeps, planned.resources

    monkeypatch.setattr(node.disks.zfs, "configs", lambda: {b"tank": ZfsConfig(None, (b"/dev/sda",))})
    monkeypatch.setattr(mounts, "device_at", lambda *_: [node.dev("sda")])
    node.mounted = [mounts.Mount(n, DevNum(0, 50 + n), b"/%d" % n, "zfs", b"tank/%d" % n, b"rw") for n in range(2)]
    assert plan() == ([], ("the ZFS pool tank is not exported: tank/1 is mounted at /1",), {A})
    node.mounted.pop()
    assert plan() == (["zpool export tank"], (), {A})
    assert node.pacemaker("ZFS", pool="tank") and plan()[0] == []


def test_the_digest_covers_the_steps_of_the_release_but_not_its_reasons():
    plain = UmountPlan("/srv", (UmountStep(("umount", "/srv"), 1.0),))
    assert replace(plain, release=ReleasePlan(keeps=("a use",))).digest == plain.digest
    assert replace(plain, release=ReleasePlan((UmountStep(("mdadm", "--stop"), 1.0),))).digest != plain.digest
