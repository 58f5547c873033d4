# SPDX-License-Identifier: GPL-2.0-or-later
"""A rule on ``loop`` decides whether a loop device may lie on a disk, also if the lease of the disk is here."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from tools.lab.cluster import Cluster
from tools.lab.ends import DAEMON_KILLED
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

LOOP, ATTACHED = "/dev/loop6", "/sys/block/loop6/loop"
NO_LOOPS = """
[[rule]]
id    = "no-loops"
mode  = "{mode}"
on    = ["loop"]
match = {{ device = ["wwn-0x5000c50015ea71ad*"] }}
verdict = "refuse"
"""
RULES = "[[rule]]"
REFUSED = "operation not permitted"

# LOOP_SET_FD by the 32-bit entry, as a 32-bit losetup does it
ATTACH_32 = r"""
#include <fcntl.h>
int main(int argc, char **argv)
{
	long ret, loop = open(argv[1], O_RDWR), below = open(argv[2], O_RDWR);

	if (loop < 0 || below < 0)
		return 99;
	__asm__ volatile("int $0x80" : "=a"(ret) : "a"(54), "b"(loop), "c"(0x4C00), "d"(below) : "memory");
	return -ret;
}
"""


def load(cluster: Cluster, node: Node, mode: str) -> None:
    """The lab's policy, with the rule before all others; without it if there is no mode."""
    first = NO_LOOPS.format(mode=mode) if mode else ""
    node.put("/run/policy.d/10-san.toml", cluster.policy.replace(RULES, first + RULES, 1))
    said = cluster.ask(node, "policy-reload")
    assert "generation" in said, said


def records(cluster: Cluster, node: Node, since_ns: int, *, least: int) -> list[tuple[str, str]]:
    """Effect and rule of each request for a loop device; ``least``: of all requests."""
    found = cluster.new_records(node, since_ns, least=least)
    return [(r["effect"], r["rule"]) for r in found if r["kind"] == "loop"]


@pytest.fixture
def disk(story: Story, two: Node, cluster: Cluster) -> Iterator[str]:
    """node-2's name for the LUN that the rule names. Afterwards it is free, and the rule is gone."""
    dev = two.device(cluster.ext4)
    cluster.wait_free(two, dev)
    yield dev
    if not cluster.ask(two, "status"):
        cluster.start_daemon(two)
        cluster.ready(two)
    load(cluster, two, "")
    two.run(f"losetup -d {LOOP}; rm -f /run/first /run/second")
    cluster.wait_free(two, dev)


@pytest.mark.parametrize(("options", "requests"), [("", 2), ("--read-only", 1)])  # to open for writing is one, too
def test_a_rule_refuses_loop_devices_and_nothing_else(
    disk: str, options: str, requests: int, story: Story, two: Node, cluster: Cluster
) -> None:
    load(cluster, two, "enforce")
    before = cluster.now_ns(two)
    outcome = two.run(f"losetup {options} {LOOP} {disk}")
    assert not outcome.ok and REFUSED in outcome.err.lower(), outcome
    story.works(two, f"test ! -e {ATTACHED}")
    assert records(cluster, two, before, least=requests) == [("refuse", "no-loops")]
    story.works(two, f"mount {disk} {ways.MOUNT_POINT} && umount {ways.MOUNT_POINT}")
    load(cluster, two, "")
    story.works(two, f"losetup {options} {LOOP} {disk} && test -e {ATTACHED}")


def test_a_loop_device_gets_no_other_disk_that_a_rule_keeps_from_it(
    disk: str, story: Story, two: Node, cluster: Cluster
) -> None:
    """LOOP_CHANGE_FD, which a loop device takes if it is read-only and the other one is as large."""
    load(cluster, two, "enforce")
    change = f"""
import fcntl, os
result = []
with open("/run/second", "wb") as second:
    second.truncate({cluster.ext4.size_bytes})
for below in ("/run/second", "{disk}"):
    loop, file = os.open("{LOOP}", os.O_RDONLY), os.open(below, os.O_RDONLY)
    try:
        fcntl.ioctl(loop, 0x4C06, file)
        result.append(0)
    except OSError as error:
        result.append(error.errno)
    os.close(file)
    os.close(loop)
"""
    story.works(two, f"truncate -s {cluster.ext4.size_bytes} /run/first && losetup --read-only {LOOP} /run/first")
    assert two.py(change) == [0, 1], "EPERM for the disk, and a file is no matter of the rule"


def test_in_mode_audit_it_is_recorded_and_goes_on(disk: str, story: Story, two: Node, cluster: Cluster) -> None:
    load(cluster, two, "audit")
    before = cluster.now_ns(two)
    story.works(two, f"losetup {LOOP} {disk}")
    assert records(cluster, two, before, least=2) == [("would-refuse", "no-loops")]


@pytest.mark.parametrize(("mode", "goes_on"), [("enforce", False), ("audit", True), ("", True)])
def test_while_nobody_answers_a_rule_that_refuses_is_kept(
    disk: str, mode: str, goes_on: bool, story: Story, two: Node, cluster: Cluster
) -> None:
    load(cluster, two, mode)
    story.works(two, DAEMON_KILLED)
    outcome = two.run(f"losetup --read-only {LOOP} {disk}")  # an open for writing would need a lease
    assert outcome.ok == goes_on, outcome
    assert goes_on or REFUSED in outcome.err.lower(), outcome


def test_a_32_bit_program_is_refused_too(disk: str, story: Story, two: Node, cluster: Cluster) -> None:
    source, program = cluster.lab.workdir / "attach32.c", cluster.lab.workdir / "attach32"
    source.write_text(ATTACH_32)
    subprocess.run(["gcc", "-Wall", "-Werror", "-static", "-no-pie", "-o", str(program), str(source)], check=True)
    ways.bring(two, program)
    load(cluster, two, "enforce")
    assert two.run(f"/run/attach32 {LOOP} {disk}").rc == 1, "EPERM"
    load(cluster, two, "")
    story.works(two, f"/run/attach32 {LOOP} {disk}")
