# SPDX-License-Identifier: GPL-2.0-or-later
"""A partition can be resized while it is in use, and a map can get another table. Neither comes to lie on sectors that
another node uses."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import DAEMON_KILLED
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

STARTS, FIRST, BOTH = (
    1 << 11,
    128 << 11,
    192 << 11,
)  # where the first partition begins, its size, that of both; in sectors
SECOND = (STARTS + FIRST) * 512  # where the second partition begins, in bytes
PERMIT_S = 10  # how long a permit keeps a lease that nobody uses

# BLKPG by the 32-bit entry, as a 32-bit program does it: its arguments lie below 4 GiB
RESIZE_32 = r"""
#include <fcntl.h>
#include <stdlib.h>
static struct { long long start, length; int number; char names[128]; } part;
static struct { int change, flags, size; unsigned int part; } wanted = { 3, 0, sizeof(part), 0 };
int main(int argc, char **argv)
{
	long ret, fd = open(argv[1], O_RDONLY);

	part.number = 1, part.start = atoll(argv[2]) * 512, part.length = atoll(argv[3]) * 512;
	wanted.part = (unsigned long)&part;
	__asm__ volatile("int $0x80" : "=a"(ret) : "a"(54), "b"(fd), "c"(0x1269), "d"(&wanted) : "memory");
	return -ret;
}
"""


@pytest.fixture(scope="module")
def resize_32(cluster: Cluster) -> str:
    """A 32-bit resizepart for node-2."""
    source, program = cluster.lab.workdir / "resize32.c", cluster.lab.workdir / "resize32"
    source.write_text(RESIZE_32)
    subprocess.run(["gcc", "-Wall", "-Werror", "-static", "-no-pie", "-o", str(program), str(source)], check=True)
    ways.bring(cluster.nodes[1], program)
    return f"/run/resize32 {{disk}} {STARTS} {BOTH}"


@pytest.fixture
def first(story: Story, two: Node, cluster: Cluster) -> Iterator[str]:
    """node-2 has the first partition mounted."""
    dev = story.part(two)
    story.works(two, f"mkfs.ext4 -qF {dev} && mount {dev} {ways.MOUNT_POINT}")
    yield dev
    story.works(two, f"umount {ways.MOUNT_POINT} && partx --update {two.device(cluster.disk)}")
    cluster.wait_free(two, dev)
    for part in (dev, story.part(two, 2)):
        story.works(two, f"mkfs.ext4 -qF {part}")
        cluster.wait_free(two, part)


@pytest.fixture
def second(story: Story, one: Node, cluster: Cluster) -> Iterator[str]:
    """node-1 has the second partition mounted."""
    dev = story.part(one, 2)
    story.works(one, f"mkfs.ext4 -qF {dev} && mount {dev} {ways.MOUNT_POINT}")
    yield dev
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, dev)


def _grows(story: Story, two: Node, cluster: Cluster, resize: str, why: str) -> None:
    """node-2 tries to make the first partition and its filesystem as long as both partitions."""
    disk, mark = two.device(cluster.disk), cluster.disk.mark()
    story.works(two, f"delpart {disk} 2")
    before = cluster.now_ns(two)
    resized = two.run(resize.format(disk=disk))
    two.run(f"resize2fs {disk}1; sync")
    written = [w for w in cluster.disk.writes_of(two, since=mark) if w.offset + w.count > SECOND]
    assert not written, f"node-2 wrote into what node-1 has mounted: {written[0]}"
    assert not resized.ok
    if not cluster.ask(two, "status"):
        cluster.start_daemon(two)
        cluster.ready(two)
    refusals = [r["reason"] for r in cluster.new_records(two, before) if r["effect"] == "refuse"]
    assert len(refusals) == 1 and why in refusals[0], refusals


def test_a_mounted_partition_does_not_grow_over_one_that_another_node_uses(
    first: str, second: str, story: Story, two: Node, cluster: Cluster
) -> None:
    _grows(story, two, cluster, f"resizepart {{disk}} 1 {BOTH}", "where the partition table on")


def test_nor_does_it_by_a_32_bit_program(
    first: str, second: str, resize_32: str, story: Story, two: Node, cluster: Cluster
) -> None:
    _grows(story, two, cluster, resize_32, "32-bit")


def test_nor_while_nobody_answers(first: str, second: str, story: Story, two: Node, cluster: Cluster) -> None:
    story.works(two, DAEMON_KILLED)
    _grows(story, two, cluster, f"resizepart {{disk}} 1 {BOTH}", "enforcerd did not answer")


def test_on_a_free_disk_it_grows_and_keeps_the_whole_disk(
    first: str, story: Story, one: Node, two: Node, cluster: Cluster
) -> None:
    disk = two.device(cluster.disk)
    story.works(two, f"delpart {disk} 2 && resizepart {disk} 1 {BOTH} && resize2fs {first}")
    time.sleep(PERMIT_S + 3)
    story.refused(one, ways.RAW[0], story.part(one, 2), "node-2")


@pytest.fixture
def unanswered(story: Story, two: Node, cluster: Cluster) -> Iterator[Node]:
    """node-2 without its daemon, with a map on a disk whose lease it has."""
    dev, limit = two.paths(cluster.twin)[0], pace.Limit(30)
    story.works(two, ways.RAW[3].started(dev))
    name = two.run("dmsetup info --columns --noheadings -o blkdevname lab").out.strip()
    while cluster.state_of(two, name).get("state") != "live":
        if limit.over():
            raise pace.TooLate("the map has no lease")
        time.sleep(0.3)
    story.works(two, DAEMON_KILLED)
    yield two
    if not cluster.ask(two, "status"):
        cluster.start_daemon(two)
        cluster.ready(two)
    story.works(two, ways.RAW[3].ended(dev))
    cluster.wait_free(two, dev)


def test_a_map_gets_no_other_table_while_nobody_answers(unanswered: Node, story: Story, cluster: Cluster) -> None:
    """The map has its disk open already, so the kernel opens nothing that the guard could refuse."""
    disk = unanswered.paths(cluster.twin)[0]
    reload = f'dmsetup reload --noudevsync lab --table "0 2048 linear {disk} 4096"'
    loaded = unanswered.run(reload)
    assert not loaded.ok and "busy" in loaded.err.lower(), loaded
    assert not unanswered.run("dmsetup table --inactive lab").out.strip()
    cluster.start_daemon(unanswered)
    cluster.ready(unanswered)
    story.works(unanswered, f"{reload} && dmsetup clear --noudevsync lab")


@pytest.fixture
def dead(story: Story, two: Node, cluster: Cluster) -> Iterator[Node]:
    """node-2 without its daemon."""
    story.works(two, DAEMON_KILLED)
    yield two
    cluster.start_daemon(two)
    cluster.ready(two)


def test_other_maps_are_made_as_ever_while_nobody_answers(dead: Node, story: Story, cluster: Cluster) -> None:
    """No guarded map is in use here, so no table can lead from one disk to another unseen."""
    dev = dead.device(cluster.private)
    story.works(dead, f"{ways.RAW[3].started(dev)} && {ways.RAW[3].ended(dev)}")
