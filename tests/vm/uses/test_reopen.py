# SPDX-License-Identifier: GPL-2.0-or-later
"""Opens that come again and again: a refused one is no use, and a tool that reopens a free device is not refused."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass

import pytest

from tools.lab import pace
from tools.lab.cluster import CHECKOUT, Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

PROGRAMS = 4
SHOUTED_S = 10  # a double use is told within this
GIVEN_BACK_S = 10
WATCH = """
[[rule]]
id    = "watch"
mode  = "audit"
on    = ["mount", "swap", "write-open", "dm-load", "loop"]
match = { device = ["wwn-0x5000c50015ea71ac*"] }
"""
LOUD = "IN USE ON TWO NODES"

REFUSED = f"""
import os
children = []
for _ in range({PROGRAMS}):
    child = os.fork()
    if not child:
        passed = 0
        for _ in range(opens // {PROGRAMS}):
            try:
                os.close(os.open(dev, os.O_RDWR))
                passed += 1
            except OSError:
                pass
        os._exit(min(passed, 255))
    children.append(child)
result = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
"""
# What the programs in the kernel count, read by this node's own Python from the pinned tables.
COUNTS = """
import sys
sys.path.insert(0, checkout)
from pathlib import Path
from enforcer.kernel.tables import open_pinned
from enforcer.model.disks.resource import DevNum
tables = open_pinned(Path("/sys/fs/bpf/enforcer"))
result = {}
for name in names:
    major, minor = open(f"/sys/class/block/{name}/dev").read().split(":")
    counts = tables.ledger.get(DevNum(int(major), int(minor)).to_kernel())
    result[name] = [counts.uses, counts.inflight] if counts else [0, 0]
"""


@dataclass(frozen=True)
class Tool:
    """Opens its devices several times, by itself or through the kernel. ``{a}`` and ``{b}`` are free when it begins."""

    name: str
    runs: str
    undone: str  # afterwards nothing uses {a} and {b}
    before: str = "true"  # once
    after: str = "true"


LVM = "export LVM_SYSTEM_DIR=/run/lvm-lab LVM_SUPPRESS_FD_WARNINGS=1; "
BTRFS = "modprobe btrfs && wipefs -qa {a} {b} && "
REPLACED = "timeout 30 sh -c 'until btrfs replace status -1 {dir} | grep finished; do sleep 0.2; done'"
TOOLS = (
    Tool(
        "mdadm --create",
        "mdadm --create /dev/md7 --run --level=1 --raid-devices=2 --assume-clean --bitmap=none {a} {b}",
        "mdadm --stop /dev/md7 && mdadm --zero-superblock {a} {b}",
        before="modprobe -a md_mod raid1",
    ),
    Tool(
        "btrfs device add",
        "btrfs device add -f {a} {dir}",
        "btrfs device remove {a} {dir}",
        before=BTRFS + "mkfs.btrfs -qf {big} && mount {big} {dir}",
        after="umount {dir}",
    ),
    Tool(  # it goes on in the background before the kernel opens the new disk
        "btrfs replace",
        "mkfs.btrfs -qf {a} && mount {a} {dir} && btrfs replace start -f 1 {big} {dir} && " + REPLACED,
        "umount {dir} && wipefs -qa {a} {big}",
        before=BTRFS + "true",
    ),
    Tool(
        "vgcreate, lvcreate",
        LVM + "vgcreate -qy lab {a} {b} && lvcreate -qy --noudevsync -Wn -Zn -L 80M -n volume lab",
        LVM + "vgchange -q --noudevsync -an lab; vgremove -qfy lab && pvremove -qy {a} {b}",
    ),
    Tool("wipefs, mkfs", "wipefs -qa {a} {b} && mkfs.ext4 -qF {a} && mkfs.ext4 -qF {b}", "true"),
)


def counts(node: Node, device: str) -> list[int]:
    """Uses, and opens in flight, as the kernel's table has them."""
    name = device.removeprefix("/dev/")
    found: dict[str, list[int]] = node.py(COUNTS, checkout=str(CHECKOUT), names=[name])
    return found[name]


def told(cluster: Cluster, node: Node, since: int, kind: str) -> list[str]:
    """The reasons of all records of that kind from number ``since`` on."""
    return [str(record["reason"]) for record in cluster.records(node)[since:] if record["kind"] == kind]


@pytest.fixture(scope="module")
def held(story: Story, cluster: Cluster) -> str:
    """node-1 has a partition mounted; its name on node-2."""
    one, two = cluster.nodes
    dev = story.part(one, 2)
    story.works(one, f"mkfs.ext4 -qF {dev} && mount {dev} {ways.MOUNT_POINT}")
    return story.part(two, 2)


@pytest.fixture(scope="module")
def free(story: Story, cluster: Cluster) -> dict[str, str]:
    """What the tools of node-2 use, by the names that their commands have for it."""
    two = cluster.nodes[1]
    found = {"a": story.part(two), "b": two.device(cluster.ext4), "big": two.device(cluster.xfs)}
    return {**found, "dir": ways.MOUNT_POINT}


@pytest.mark.parametrize("opens", [200, pytest.param(1000, marks=pytest.mark.soak)])
def test_refused_opens_are_no_use(held: str, story: Story, one: Node, two: Node, cluster: Cluster, opens: int) -> None:
    since = {node.name: len(cluster.records(node)) for node in cluster.nodes}
    one.put("/run/remounting", "")
    remount = f"mount -o remount,ro {ways.MOUNT_POINT} && mount -o remount,rw {ways.MOUNT_POINT}"
    remounts = one.spawn(f"while test -e /run/remounting; do {remount} || exit 1; sleep 0.2; done")
    began = time.monotonic()
    assert two.py(REFUSED, 900, dev=held, opens=opens) == [0] * PROGRAMS
    print(f"{opens} opens took {time.monotonic() - began:.0f} s")
    time.sleep(7)  # what was seen last would be told in the next round
    story.works(one, "rm /run/remounting")
    assert remounts.wait(20) == 0, remounts.output()
    for node in cluster.nodes:
        assert told(cluster, node, since[node.name], "conflict") == [], node.name
    assert counts(two, held) == [0, 0]


def test_refused_opens_neither_hide_nor_end_a_real_double_use(
    held: str, one: Node, two: Node, cluster: Cluster
) -> None:
    """A rule in audit mode has let a writer through."""
    since = {node.name: len(cluster.records(node)) for node in cluster.nodes}
    two.put("/run/policy.d/05-watch.toml", WATCH)
    assert "generation" in cluster.ask(two, "policy-reload")
    during, began = pace.Watch(), time.monotonic()
    writer = two.spawn(f"exec sleep 600 9<>{held}")
    try:
        for node in cluster.nodes:
            pace.until(60, lambda node=node: told(cluster, node, since[node.name], "conflict"), f"{node.name}: silence")
        assert pace.judged(time.monotonic() - began, SHOUTED_S, during)
        two.run("rm /run/policy.d/05-watch.toml", check=True)
        assert "generation" in cluster.ask(two, "policy-reload")
        assert two.py(REFUSED, 900, dev=held) == [0] * PROGRAMS
        for node in cluster.nodes:
            assert told(cluster, node, since[node.name], "conflict-over") == [], node.name
            assert any(LOUD in warning for warning in cluster.ask(node, "status")["warnings"]), node.name
    finally:
        writer.kill()
    for node in cluster.nodes:
        pace.until(60, lambda node=node: told(cluster, node, since[node.name], "conflict-over"), "it is not over")


def test_a_mount_that_waits_for_the_holder_is_no_use(
    free: dict[str, str], story: Story, one: Node, two: Node, cluster: Cluster
) -> None:
    """Before Linux 7.x btrfs has its disk open while the gate asks, and the rule of this LUN lets callers wait 12 s."""
    dev = one.device(cluster.xfs)
    since = {node.name: len(cluster.records(node)) for node in cluster.nodes}
    story.works(one, f"modprobe btrfs && mkfs.btrfs -qf {dev}")
    cluster.wait_free(one, dev)
    story.works(two, "modprobe btrfs")
    story.works(one, f"mkdir -p /run/btrfs && mount {dev} /run/btrfs")
    assert not two.run("/run/attempt fsconfig {big} {dir} btrfs".format(**free)).ok
    time.sleep(7)
    for node in cluster.nodes:
        assert told(cluster, node, since[node.name], "conflict") == [], node.name
    story.works(one, "umount /run/btrfs")
    cluster.wait_free(one, dev)


def test_a_program_that_only_reads_learns_how_it_may(held: str, two: Node, cluster: Cluster) -> None:
    since = cluster.now_ns(two)
    two.run("cp /usr/bin/sg_persist /run", check=True)  # the host's own needs no lease
    assert "busy" in two.run(f"/run/sg_persist --in -k {held} 2>&1").out.lower()
    remedy = cluster.only_record(two, since)["remedy"]
    way = "sg_persist --readonly"
    assert remedy.endswith(f"only to read: {way}")
    since = cluster.now_ns(two)
    assert "busy" not in two.run(f"/run/{way} --in -k {held} 2>&1").out.lower()  # QEMU's disks know no reservations
    time.sleep(1)
    assert cluster.new_records(two, since, least=0) == []


@pytest.mark.parametrize("runs", [3, pytest.param(20, marks=pytest.mark.soak)])
@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.name)
def test_a_tool_that_opens_free_devices_again_is_never_refused(
    free: dict[str, str], story: Story, two: Node, cluster: Cluster, tool: Tool, runs: int
) -> None:
    failed = []
    story.works(two, tool.before.format(**free), 120)
    for number in range(runs):
        outcome = two.run(tool.runs.format(**free), 120)
        if not outcome.ok:
            last = json.dumps(cluster.records(two)[-1])
            failed.append(f"run {number + 1}: {outcome.err or outcome.out}\n{last}")
        two.run(tool.undone.format(**free), 120)
        for dev in (free["a"], free["b"]):
            cluster.wait_free(two, dev, GIVEN_BACK_S)
    two.run(tool.after.format(**free), 120)
    for dev in (free["a"], free["b"], free["big"]):
        cluster.wait_free(two, dev, GIVEN_BACK_S)
        assert counts(two, dev) == [0, 0]
        assert cluster.state_of(two, dev)["uses"] == 0
    assert not failed, f"{len(failed)} of {runs}:\n" + "\n".join(failed)


def test_after_all_that_the_holder_releases_its_lease(held: str, story: Story, one: Node, cluster: Cluster) -> None:
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, story.part(one, 2))


def test_mdadm_creates_an_array_although_its_last_member_is_slow(story: Story, one: Node, cluster: Cluster) -> None:
    """The first member waits for the kernel much longer than another program's device would."""
    first = one.device(cluster.ext4)
    table = f"0 40000 delay {story.part(one, 2)} 0 0 {story.part(one, 2)} 0 3000"
    story.works(one, f"modprobe -a raid1 dm_delay && dmsetup create --noudevsync slow --table '{table}'")
    slow = story.works(one, "echo /dev/$(dmsetup info -c --noheadings -o blkdevname slow)").out.strip()
    story.works(one, f"mdadm --create /dev/md7 --run -l1 -n2 --assume-clean --bitmap=internal {first} {slow}", 120)
    cluster.anew()
