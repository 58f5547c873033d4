# SPDX-License-Identifier: GPL-2.0-or-later
"""What lies beside the straight road: late answers, late rules, uses of before, callers without a right to ask."""

from __future__ import annotations

import time

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import GATE_DOWN
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

HAMMER = """
import ctypes, os
children = []
for number in range(8):
    where = f"/run/h{number}".encode()
    os.makedirs(where, exist_ok=True)
    child = os.fork()
    if not child:
        libc = ctypes.CDLL(None)
        failed = 0
        for _ in range(150):
            if libc.mount(b"none", where, b"tmpfs", 0, None):
                failed += 1
            else:
                libc.umount2(where, 0)
        os._exit(min(failed, 255))
    children.append(child)
result = [os.WEXITSTATUS(os.waitpid(child, 0)[1]) for child in children]
"""

#: Each thread makes filesystems through fsconfig(2), without an option, and mounts none of them.
PREEMPTED = """
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
FSOPEN, FSCONFIG, CMD_CREATE = 430, 431, 6  # arch/x86/entry/syscalls/syscall_64.tbl, include/uapi/linux/mount.h
children = []
for _ in range(8):
    child = os.fork()
    if not child:
        failed = 0
        for _ in range(1500):
            fs = libc.syscall(FSOPEN, b"tmpfs", 0)
            failed += bool(libc.syscall(FSCONFIG, fs, CMD_CREATE, None, None, 0))
            os.close(fs)
        os._exit(min(failed, 255))
    children.append(child)
result = [os.WEXITSTATUS(os.waitpid(child, 0)[1]) for child in children]
"""


@pytest.mark.quick
def test_types_without_a_device_never_fail_however_many_mount_at_once(two: Node) -> None:
    assert two.py(HAMMER, 120) == [0] * 8


def test_skipped_programs_do_not_make_the_node_strict(story: Story, two: Node, cluster: Cluster) -> None:
    """A kernel that preempts tasks inside the kernel skips tracing programs, and some of them end a mount's note."""
    story.works(
        two,
        "mountpoint -q /sys/kernel/debug || mount -t debugfs none /sys/kernel/debug;"
        "cp /sys/kernel/debug/sched/preempt /run/preempt; echo full > /sys/kernel/debug/sched/preempt",
    )
    try:
        assert two.py(PREEMPTED, 300) == [0] * 8
    finally:
        story.works(two, "sed 's/.*(//; s/).*//' /run/preempt > /sys/kernel/debug/sched/preempt")
    kernel = cluster.ask(two, "status")["kernel"]
    assert kernel["misses"] > 0, "no program was skipped, so this shows nothing"
    assert not kernel["strict"], kernel
    dev = two.device(cluster.xfs)
    story.works(two, f"/run/attempt open {dev}")
    cluster.wait_free(two, dev)


def test_a_caller_that_may_not_mount_takes_no_lease_by_trying(story: Story, two: Node, cluster: Cluster) -> None:
    dev, before = two.device(cluster.xfs), cluster.now_ns(two)
    outcome = two.run(
        f"setpriv --reuid 65534 --regid 65534 --clear-groups /run/attempt mount {dev} {ways.MOUNT_POINT} xfs"
    )
    assert "errno 1 " in outcome.out, outcome
    assert cluster.new_records(two, before, timeout_s=1) == []
    assert cluster.state_of(two, dev)["state"] != "live"


def test_a_device_that_becomes_guarded_while_mounted_is_leased(story: Story, two: Node, cluster: Cluster) -> None:
    dev = two.device(cluster.private)
    story.works(two, f"mkfs.ext4 -qF {dev} && mount {dev} {ways.MOUNT_POINT}")
    assert cluster.state_of(two, dev)["state"] == "unguarded"
    two.put(
        "/run/policy.d/20-late.toml", '[[rule]]\nid = "late"\non = ["mount"]\nmatch = { device = "wwn-0x5000d1*" }\n'
    )
    try:
        cluster.ask(two, "policy-reload")
        pace.until(20, lambda: cluster.state_of(two, dev).get("state") == "live", "it is not leased")
        story.works(two, f"umount {ways.MOUNT_POINT}")
        cluster.wait_free(two, dev)
    finally:
        two.run("rm /run/policy.d/20-late.toml")
        cluster.ask(two, "policy-reload")


def test_a_bad_policy_is_not_loaded_and_the_old_one_stays(two: Node, cluster: Cluster) -> None:
    two.put("/run/policy.d/20-bad.toml", '[[rule]]\nid = "bad"\non = ["mont"]\n')
    try:
        before = cluster.ask(two, "status")["generation"]
        answer = cluster.ask(two, "policy-reload")
        assert answer["exit"] == 6 and "20-bad.toml:3" in str(answer["error"]), answer
        assert cluster.ask(two, "status")["generation"] == before
    finally:
        two.run("rm /run/policy.d/20-bad.toml")


def test_a_writer_of_before_keeps_its_lease_over_a_restart(story: Story, two: Node, cluster: Cluster) -> None:
    dev = story.part(two, 2)
    story.works(two, GATE_DOWN)
    writer = two.spawn(f"exec sleep 600 9<>{dev}")
    time.sleep(1)
    cluster.start_daemon(two)
    cluster.ready(two)
    pace.until(20, lambda: cluster.state_of(two, dev).get("state") == "live", "it is not leased")
    token = cluster.state_of(two, dev)["token"]
    story.works(two, "kill -9 $(cat /run/enforcer/enforcerd.lock); sleep 0.5; rm -f /run/enforcer/control.sock")
    cluster.start_daemon(two)
    cluster.ready(two)
    time.sleep(8)
    pace.until(20, lambda: cluster.state_of(two, dev).get("state") == "live", "it is not leased any more")
    assert cluster.state_of(two, dev)["token"] == token, "another node could have had it meanwhile"
    writer.kill()
    cluster.wait_free(two, dev)


def test_a_permit_that_comes_too_late_permits_nothing(story: Story, one: Node, two: Node, cluster: Cluster) -> None:
    theirs, dev = one.device(cluster.xfs), two.device(cluster.xfs)
    story.works(one, f"mount -t xfs {theirs} {ways.MOUNT_POINT}")
    before = cluster.now_ns(two)
    waiting = two.spawn(f"exec /run/attempt open {dev}")
    assert waiting.runs_after(1.5)
    two.run(f"kill -STOP {waiting.pid}")
    story.works(one, f"umount {ways.MOUNT_POINT}")
    pace.until(20, lambda: cluster.state_of(two, dev).get("state") == "live", "nothing is granted")
    cluster.wait_free(two, dev, 40)
    story.works(one, f"mount -t xfs {theirs} {ways.MOUNT_POINT}")
    two.run(f"kill -CONT {waiting.pid}")
    assert waiting.wait(30) == 1, waiting.output()
    records = cluster.new_records(two, before)  # one more if it was given up before it went on
    assert {record["effect"] for record in records} == {"refuse"}, records
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, theirs)


def test_a_table_that_another_node_changed_is_read_again(story: Story, one: Node, two: Node, cluster: Cluster) -> None:
    disk, theirs = two.device(cluster.disk), one.device(cluster.disk)
    story.works(two, f"test ! -e /sys/class/block/{disk.removeprefix('/dev/')}3")
    story.works(one, f"echo ',,L' | sfdisk -q --append {theirs}")
    cluster.wait_free(one, theirs)
    story.works(two, f"mkfs.ext4 -qF {story.part(two)}")
    story.works(two, f"test -e /sys/class/block/{disk.removeprefix('/dev/')}3")
    cluster.wait_free(two, story.part(two))
    story.works(one, f"sfdisk -q --delete {theirs} 3")
    cluster.wait_free(one, theirs)


def test_an_aborted_connection_ends_the_daemon_and_opens_nothing(two: Node, cluster: Cluster) -> None:
    old = two.run("cat /run/enforcer/enforcerd.lock").out.strip()
    two.run("for c in /sys/fs/fuse/connections/*/abort; do echo 1 > $c; done")
    pace.until(10, lambda: not two.run(f"kill -0 {old}").ok, "the daemon goes on")
    assert two.run(f"/run/attempt open {two.device(cluster.xfs)}").rc == 1
    cluster.start_daemon(two)
    cluster.ready(two)


def test_a_lun_stays_multi_attached_when_the_other_node_falls_silent(one: Node, two: Node, cluster: Cluster) -> None:
    one.run(
        "kill -9 $(cat /run/enforcer/enforcerd.lock) $(pgrep -f [e]nforcer.keeper); rm -f /run/enforcer/control.sock"
    )

    def silent() -> bool:
        return {n["node"]: n["live"] for n in cluster.ask(two, "who").get("nodes", [])}.get("node-1") is False

    pace.until(60, silent, "the session of node-1 does not end")
    time.sleep(4)
    assert two.run(f"/run/attempt open {two.device(cluster.forgotten)}").rc == 1
    cluster.start(one)
    cluster.ready(one)
