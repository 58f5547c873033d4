# SPDX-License-Identifier: GPL-2.0-or-later
"""A rule on umounts: a plain umount says who is in the way, and is never refused."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

RULE = f"""
[[rule]]
id = "leave"
on = ["umount"]
match = {{ target = "{ways.MOUNT_POINT}" }}
on_umount = "WHAT"
"""


def load(cluster: Cluster, node: Node, what: str) -> None:
    """The lab's policy, with the rule before all others; without it if there is nothing to do."""
    first = RULE.replace("WHAT", what) if what else ""
    node.put("/run/policy.d/10-san.toml", cluster.policy.replace("[[rule]]", first + "[[rule]]", 1))
    assert "generation" in cluster.ask(node, "policy-reload")


@pytest.fixture
def mounted(story: Story, one: Node, cluster: Cluster) -> Iterator[str]:
    """A mount of node-1 that somebody has his working directory in."""
    dev = story.part(one)
    story.works(one, f"mount -t ext4 {dev} {ways.MOUNT_POINT}")
    story.works(one, f"cd {ways.MOUNT_POINT} && (setsid sleep 1000 >/dev/null 2>&1 & echo $! >/run/sleeper)")
    yield dev
    load(cluster, one, "")
    one.run(f"kill $(cat /run/sleeper); umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, dev)


@pytest.mark.parametrize("what", ["report", "stop"])
def test_a_plain_umount_names_the_blockers_and_the_kernel_refuses_it(
    mounted: str, what: str, story: Story, cluster: Cluster, one: Node
) -> None:
    """Nobody manages the program, so nobody stops it."""
    load(cluster, one, what)
    for _ in range(5):  # on a busy machine the caller's time may be over before anybody is found
        since = cluster.now_ns(one)
        outcome = one.run(f"script -qec 'umount {ways.MOUNT_POINT}' /dev/null")
        assert not outcome.ok and "busy" in outcome.out + outcome.err
        if "in time" not in outcome.out:
            break
    assert "in the way" in outcome.out and "sleep" in outcome.out, outcome
    told = [r for r in cluster.new_records(one, since) if r["kind"] == "umount"]
    assert [(each["rule"], each["effect"]) for each in told] == [("leave", "permit")]
    assert "sleep" in told[0]["reason"] and told[0]["source_path"] == mounted
    story.works(one, "kill $(cat /run/sleeper)")
    story.works(one, f"umount {ways.MOUNT_POINT}")
