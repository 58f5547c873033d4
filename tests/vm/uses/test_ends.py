# SPDX-License-Identifier: GPL-2.0-or-later
"""Whatever ends a use is let through, also when the node has lost its session and may begin no other use."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import KEEPER_KILLED
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

MD = ways.Way(
    "mdadm",
    "modprobe -a md_mod raid0 && exec 9<>{dev} && mdadm --build /dev/md78 --level=0 --force --raid-devices=1 {dev}",
    "mdadm --stop /dev/md78",
)


@pytest.fixture
def in_use(story: Story, two: Node, cluster: Cluster) -> Iterator[dict[str, ways.Way]]:
    """A use of each kind, on a device of its own: node-2's name of the device, and how the use was begun."""
    used = {
        story.part(two, 1): ways.SWAP,
        story.part(two, 2): ways.RAW[3],
        two.device(cluster.ext4): ways.MOUNTS[0],
        two.device(cluster.xfs): ways.RAW[2],
        two.device(cluster.twin): MD,
    }
    story.works(two, f"mkswap -q {story.part(two, 1)}")
    cluster.wait_free(two, story.part(two, 1))
    for dev, way in used.items():
        story.works(two, way.started(dev))
    yield used
    two.spawn("exec /bin/bash /run/start-keeper")
    for dev in used:
        cluster.wait_free(two, dev)
    story.works(two, f"until /run/attempt open {story.part(two, 1)}; do sleep 0.5; done")  # it has a session again
    cluster.wait_free(two, story.part(two, 1))
    story.works(two, f"mkfs.ext4 -qF {story.part(two, 1)}")
    cluster.wait_free(two, story.part(two, 1))


def test_every_use_can_be_ended_after_the_session_has_run_out(
    in_use: dict[str, ways.Way], two: Node, cluster: Cluster
) -> None:
    two.run(KEEPER_KILLED, check=True)
    pace.until(60, lambda: cluster.ask(two, "status")["keeper"]["deadline_in_s"] < 0, "its deadline does not pass")
    ended = {way.name: two.run(way.ended(dev)) for dev, way in in_use.items()}
    assert {name: said for name, said in ended.items() if not said.ok} == {}


def test_swapoff_leaves_no_count_behind(story: Story, two: Node, cluster: Cluster) -> None:
    dev = story.part(two, 2)
    story.works(two, f"mkswap -q {dev}")
    cluster.wait_free(two, dev)
    for _ in range(3):
        story.works(two, ways.SWAP.started(dev))
        story.works(two, ways.SWAP.ended(dev))
    state = cluster.state_of(two, dev)
    assert (state["uses"], state["inflight"]) == (0, 0), state
    story.works(two, f"mkfs.ext4 -qF {dev}")
    cluster.wait_free(two, dev)


def test_a_program_that_only_touches_a_device_neither_takes_it_nor_leaves_a_count(two: Node, cluster: Cluster) -> None:
    """utimensat(2) by somebody else than the owner: the kernel asks the guard whether he may write to the device."""
    dev = two.device(cluster.xfs)
    two.run(f"chmod a+rw {dev} && setpriv --reuid=1000 --regid=1000 --clear-groups touch -h {dev}", check=True)
    state = cluster.state_of(two, dev)
    assert (state["state"], state["uses"], state["inflight"]) == ("free", 0, 0), state


def test_uses_names_the_cure_for_a_filesystem_that_was_unmounted_while_frozen(story, two, cluster) -> None:
    dev = two.device(cluster.ext4)
    story.works(two, f"mount {dev} /mnt && fsfreeze -f /mnt && umount /mnt")
    (said,) = json.loads(two.run(cluster.cli(f"uses --json {dev}"), 120).out)["unnamed"]
    assert "frozen" in said and cluster.state_of(two, dev)["state"] == "live"
    story.works(two, said.rpartition(": ")[2])
    cluster.wait_free(two, dev)


def test_a_drain_unmounts_fuse2fs(story, two, cluster) -> None:
    dev = two.device(cluster.ext4)
    story.works(two, f"fuse2fs {dev} /mnt && mountpoint /mnt")
    story.works(two, f"{cluster.cli('drain --wait 30')} && ! mountpoint /mnt", 120)
    cluster.wait_free(two, dev)
