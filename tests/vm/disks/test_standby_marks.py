# SPDX-License-Identifier: GPL-2.0-or-later
"""The holder's own marks are no obstacle to a takeover. A rule on the standby is one, and the holder says so."""

from __future__ import annotations

import time

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import lvm
from tools.lab.uses.ways import MOUNT_POINT

pytestmark = pytest.mark.disruptive

KEEP_OFF = (
    '[[rule]]\nid = "keep-off"\non = ["mount", "dm-load"]\nverdict = "refuse"\nmode = "enforce"\nmatch.device = "{}"\n'
)
CHECKED_S = 30  # two checks, and the rounds that carry their result


def findings(cluster: Cluster, node: Node) -> dict[str, dict]:
    """One of the lab's LUNs has no rule on purpose."""
    found = cluster.ask(node, "status")["findings"]
    return {each["code"]: each for each in found if each["code"] not in ("protection-gap", "lun-without-rule")}


@pytest.mark.parametrize("mark", ["mmp", "system-id"])
def test_a_standby_is_ready_despite_the_holders_mark_and_not_with_a_rule_against_the_disk(
    story: Story, cluster: Cluster, one: Node, two: Node, mark: str
) -> None:
    device, lun = one.device(cluster.ext4), cluster.ext4.wwid.replace("naa.", "wwn-0x")
    if mark == "mmp":
        story.works(one, f"wipefs -a {device} && mkfs.ext4 -qF -O mmp {device}", 240)
    else:
        for node in cluster.nodes:
            lvm.configure_all(node)
            node.put("/etc/lvm/lvmlocal.conf", 'global { system_id_source = "uname" }\n')
        create = f"wipefs -a {device} && vgcreate -qy shop {device} && lvcreate -qy -L8M -n books shop"
        device = "/dev/shop/books"
        story.works(one, f"{create} && mkfs.ext4 -qF {device}", 240)
    story.works(one, f"mount {device} {MOUNT_POINT}", 240)
    since = cluster.ext4.mark()
    time.sleep(CHECKED_S)
    assert [findings(cluster, node) for node in cluster.nodes] == [{}, {}]

    two.put("/run/policy.d/05-keep-off.toml", KEEP_OFF.format(lun))
    cluster.ask(two, "policy-reload")
    pace.until(CHECKED_S, lambda: "standby-not-ready" in findings(cluster, one), lambda: findings(cluster, two))
    for node, words in ((one, "status"), (two, "status"), (one, "status --cluster")):
        shown = node.run(cluster.cli(words).replace("COLUMNS=110", "COLUMNS=80"), 120).out
        print(shown)
        assert all(each in " ".join(shown.split()) for each in ("could not take over", lun, "node-2", "keep-off"))
    story.works(two, "rm /run/policy.d/05-keep-off.toml")
    cluster.ask(two, "policy-reload")
    pace.until(CHECKED_S, lambda: not findings(cluster, one), lambda: findings(cluster, one))
    assert not cluster.ext4.writes_of(two, since=since)
    story.works(one, f"umount {MOUNT_POINT}", 240)
