# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs learn what is mounted and gone, whichever way it was mounted, also while the daemon is started anew."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

EVENTS = "/run/events"
PID = "$(cat /run/enforcer/enforcerd.lock)"


class Reader:
    """``enforcer events --json`` on one node."""

    def __init__(self, cluster: Cluster, node: Node) -> None:
        self.node, self.read = node, 0
        self.process = node.spawn(f"{cluster.cli('events --json')} >{EVENTS} 2>{EVENTS}.err")
        self.until("live")

    def until(self, event: str) -> dict[str, Any]:
        """The next one of that name."""
        limit = pace.Limit(60)
        while not limit.over():
            lines = self.node.run(f"cat {EVENTS}").out.splitlines()
            for place, line in enumerate(lines[self.read :], self.read + 1):
                told: dict[str, Any] = json.loads(line)
                if told["event"] == event:
                    self.read = place
                    return told
            time.sleep(0.3)
        raise pace.TooLate(f"no {event} in {self.node.run(f'tail -n 5 {EVENTS} {EVENTS}.err').out}")


@pytest.fixture
def reader(story: Story, cluster: Cluster, one: Node) -> Iterator[Reader]:
    made = Reader(cluster, one)
    yield made
    made.process.kill()


def test_each_mount_method_is_reported_with_its_end(story: Story, one: Node, cluster: Cluster, reader: Reader) -> None:
    dev = story.part(one)
    story.works(one, f"mkfs.ext4 -qF {dev}")
    for way in ways.MOUNTS[:4]:
        story.works(one, way.started(dev))
        mounted = reader.until("mounted")
        assert (mounted["targets"], mounted["by"]["program"]) == ([ways.MOUNT_POINT], way.comm), way.name
        assert (mounted["fstype"], mounted["by"]["uid"]) == ("ext4", 0)
        assert mounted["read_only"] is ("ro" in way.begin.split())
        story.works(one, way.ended(dev))
        gone = reader.until("gone")
        assert (gone["id"], gone["why"]) == (mounted["id"], "unmounted")
    cluster.wait_free(one, dev)
    assert reader.until("lease-gone")["why"] == "given back"


def test_a_lazy_umount_is_no_end_as_long_as_a_file_is_open(story: Story, one: Node, reader: Reader) -> None:
    dev = story.part(one)
    story.works(one, f"mount {dev} {ways.MOUNT_POINT}")
    mounted = reader.until("mounted")
    holder = one.spawn(f"exec sleep 600 9>{ways.MOUNT_POINT}/open")
    story.works(one, f"while ! test -e {ways.MOUNT_POINT}/open; do sleep 0.1; done; umount -l {ways.MOUNT_POINT}")
    hidden = reader.until("mounted")
    assert (hidden["id"], hidden["targets"]) == (mounted["id"], [])
    holder.kill()
    assert reader.until("gone")["id"] == mounted["id"]


def test_what_ends_while_the_daemon_is_away_is_reported_by_the_next(
    story: Story, one: Node, two: Node, cluster: Cluster, reader: Reader
) -> None:
    dev = story.part(one)
    story.works(one, f"mount {dev} {ways.MOUNT_POINT}")
    mounted = reader.until("mounted")
    _shown(two, cluster, [ways.MOUNT_POINT])
    one.run(f"kill -9 {PID}; umount {ways.MOUNT_POINT}")
    cluster.ready(one, daemon=cluster.start_daemon(one))
    gone = reader.until("gone")
    assert (gone["id"], gone["missed"]) == (mounted["id"], True)
    _shown(two, cluster, [])
    cluster.wait_free(one, dev)


def test_a_rule_runs_its_commands_in_the_order_of_the_events(
    story: Story, one: Node, cluster: Cluster, telling: None
) -> None:
    dev = story.part(one)
    for _ in range(2):  # the mount point of so short a mount is known only from mount(2)
        story.works(one, f"{ways.BY_MOUNT2} {dev} {ways.MOUNT_POINT} && umount {ways.MOUNT_POINT}")
    limit, expected = pace.Limit(60), [f"{event} {ways.MOUNT_POINT}" for event in ("mounted", "gone")] * 2
    while (told := one.run("cat /run/told").out.splitlines()) != expected:
        if limit.over():
            raise pace.TooLate(told, one.run("tail -n 3 /var/log/enforcer/audit.jsonl").out)
        time.sleep(0.3)
    cluster.wait_free(one, dev)


@pytest.fixture
def telling(story: Story, cluster: Cluster, one: Node) -> Iterator[None]:
    """The rule about the LUNs names a slow command for both events."""
    one.put("/run/tell", '#!/bin/sh\nsleep 1\necho "$1 $2" >>/run/told\n', 0o755)
    command = '= ["/run/tell", "{event}", "{target}"]'
    rule = f'id      = "san"\non_mounted {command}\non_gone {command}\n'
    one.put("/run/policy.d/10-san.toml", cluster.policy.replace('id      = "san"\n', rule))
    assert "generation" in cluster.ask(one, "policy-reload")
    yield
    one.put("/run/policy.d/10-san.toml", cluster.policy)
    cluster.ask(one, "policy-reload")


def _shown(node: Node, cluster: Cluster, targets: list[str]) -> None:
    """Another node says soon that node-1 has exactly this mounted."""
    limit, found = pace.Limit(30), None
    while found != targets:
        if limit.over():
            raise pace.TooLate(found)
        nodes = {each["node"]: each for each in cluster.ask(node, "cluster-mounts")["nodes"]}
        assert nodes["node-1"]["told_by"] == "node"
        found = [target for mount in nodes["node-1"]["mounts"] for target in mount["targets"]]
        time.sleep(0.3)
