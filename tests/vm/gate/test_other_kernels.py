# SPDX-License-Identifier: GPL-2.0-or-later
"""A kernel lacks something that the object uses. The name is changed in the object, which has the same effect."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest

from tools.lab import pace, variants
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.packaging import bpf

pytestmark = pytest.mark.disruptive

PINS, UPCALL = "/sys/fs/bpf/enforcer", "/run/enforcer/upcall/served"
GAP = "the upcall mount is not protected from umount: the kernel lacks the field mnt_id_absent of struct mount"
LACKS = [
    ("s_bdev", "s_none", "the field s_none of struct super_block"),
    ("mnt_id", "mnt_no", "the field mnt_no of struct mount"),  # in a function that a program calls
    ("bpf_put_file", "bpf_put_none", "the kfunc bpf_put_none"),
    ("/sb_remount", "/sb_nothing", "the hook or function sb_nothing (for check_remount)"),
    ("/bdev_add", "/bdev_not", "the hook or function bdev_not (for forget_at_birth)"),
]
IN_FORCE = """
import ctypes, os
bpf, result = ctypes.CDLL("libbpf.so.1"), []
for kind in ("link", "prog", "map"):
    at = ctypes.c_uint32()
    while getattr(bpf, f"bpf_{kind}_get_next_id")(at, ctypes.byref(at)) == 0:
        result.append(f"{kind} {at.value}")
"""


def doctor(node: Node, before: str = "") -> tuple[int, dict[str, dict[str, Any]]]:
    """Exit status, and the rows by name."""
    command = f"cd {CHECKOUT}; {before} {sys.executable} -m enforcer.cli.main doctor --json"
    done = node.run(command, 180)
    assert done.out, done
    said = json.loads(done.out)
    return done.rc, {row["name"]: row for row in (*said["prerequisites"], *said["checks"])}


def test_doctor_loads_the_object_and_leaves_the_running_gate_as_it_is(cluster: Cluster, one: Node) -> None:
    tables = f"cat {PINS}/maps/config {PINS}/maps/selves"
    before, loaded = one.run(tables, check=True).out, one.py(IN_FORCE)
    code, rows = doctor(one)
    assert code == 0 and rows["trial load"]["ok"] and "protection" not in rows, rows
    pace.until(20, lambda: one.py(IN_FORCE) == loaded, "the trial has left something in the kernel")
    assert one.run(tables).out == before
    assert cluster.ask(one, "status")["kernel"]["protection_gap"] == "" and cluster.alarms() == {}


def test_without_root_doctor_says_that_it_could_not_load(one: Node) -> None:
    code, rows = doctor(one, "setpriv --reuid 65534 --regid 65534 --clear-groups")
    assert (code, rows["trial load"]["sentence"]) == (5, "not tried: only root can load the programs")


@pytest.mark.parametrize(("old", "new", "named"), LACKS)
def test_doctor_names_what_the_kernel_lacks(one: Node, old: str, new: str, named: str) -> None:
    variants.use(one, variants.renamed(old, new))
    code, rows = doctor(one)
    assert (code, rows["trial load"]["sentence"]) == (5, f"the kernel refused the programs: it lacks {named}")


def test_the_daemon_names_the_field_too_and_the_pinned_gate_stays(cluster: Cluster, one: Node) -> None:
    old, new, named = LACKS[0]
    variants.use(one, variants.renamed(old, new))
    cluster.stop_daemon(one)
    done = one.run(f"cd {CHECKOUT}; {sys.executable} -m enforcer.daemon.main", 180)
    assert done.rc == 5 and named in done.err, done
    assert one.run(f"/run/attempt open {one.device(cluster.xfs)}").rc == 1
    one.run(f"umount {bpf.OBJECT}", check=True)
    cluster.ready(one, daemon=cluster.start_daemon(one))


@pytest.fixture
def lacking(cluster: Cluster, two: Node) -> Node:
    """node-2, with protection, and with a daemon that finds no unique mount ids."""
    if not cluster.ask(two, "status")["kernel"]["protection_gap"]:
        variants.use(two, variants.renamed("mnt_id_unique", "mnt_id_absent"))
        two.run("sed -i /^protect/d /etc/enforcer/enforcer.toml", check=True)
        cluster.stop_daemon(two)
        cluster.ready(two, daemon=cluster.start_daemon(two))
    return two


def test_without_unique_mount_ids_log_status_and_doctor_say_what_is_not_protected(
    cluster: Cluster, lacking: Node
) -> None:
    assert GAP in lacking.run("cat /run/enforcerd.log").out
    assert GAP in " ".join(lacking.run(cluster.cli("status"), 60).out.split())
    code, rows = doctor(lacking)
    assert (code, rows["protection"]["sentence"]) == (0, GAP)


def test_without_unique_mount_ids_the_self_test_passes(cluster: Cluster, lacking: Node) -> None:
    code, found = cluster.selftest(lacking)
    assert (code, [row for row in found["ways"] if not row["ok"]]) == (0, [])


def test_without_unique_mount_ids_the_pins_stay_mounted_and_other_mounts_are_left_alone(
    cluster: Cluster, lacking: Node
) -> None:
    cluster.stop_daemon(lacking)  # now only the pins hold the gate, and the id of the upcall mount is free
    done = lacking.run("umount -l /sys/fs/bpf")
    assert done.rc and lacking.run(f"test -e {PINS}").ok, done
    lacking.run("unshare -m umount -l /sys/fs/bpf", check=True)
    for kind in ("tmpfs", "bpf"):
        lacking.run(f"mount -t {kind} none /run/m && umount /run/m", check=True)
    cluster.ready(lacking, daemon=cluster.start_daemon(lacking))


def test_without_unique_mount_ids_a_lease_outlasts_the_upcall_mount_and_ends_with_the_umount(
    cluster: Cluster, one: Node, lacking: Node
) -> None:
    device, other = lacking.device(cluster.ext4), f"mount -t ext4 {one.device(cluster.ext4)} /run/m"
    lacking.run(f"mount -t ext4 {device} /run/m", 60, check=True)
    assert not one.run(other, 60).ok
    lacking.run(f"umount -l {UPCALL}", check=True)
    assert not one.run(other, 60).ok
    pace.until(120, lambda: lacking.run(f"mountpoint {UPCALL}").ok, "the keeper restarts no daemon", every_s=1)
    cluster.ready(lacking)
    assert not one.run(other, 60).ok
    lacking.run("umount /run/m", 60, check=True)
    cluster.wait_free(lacking, device)
    one.run(f"{other} && umount /run/m", 60, check=True)
