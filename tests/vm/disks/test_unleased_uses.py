# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that a peer uses without a lease: that of its system, or one that it does not guard."""

import pytest

from enforcer.model.disks.disk_facts import uses_in
from tools.lab import pace
from tools.lab.uses import ways

pytestmark = [pytest.mark.disruptive, pytest.mark.usefixtures("spoils")]

OFF = """
[[rule]]
id = "off"
mode = "off"
on = ["mount", "swap", "write-open", "dm-load", "loop"]
match.device = "wwn-*"
"""
M = ways.MOUNT_POINT


def published(cluster):
    return uses_in(cluster.lab.etcd.records("/enforcer/lab/seen/")["/enforcer/lab/seen/node-1"].value["luns"])


def refusal(story, cluster, node):
    since_ns, since = cluster.now_ns(node), story.mark()
    assert not node.run(f"mount {story.part(node)} {M}").ok
    story.untouched(node, since)
    return next(each for each in cluster.new_records(node, since_ns) if each.get("effect") == "refuse")


def unguard(cluster, node):
    node.put("/run/policy.d/05-off.toml", OFF, 0o644)
    cluster.ask(node, "policy-reload")


def test_the_system_lun_of_a_peer_is_refused_until_that_is_proven_off(story, cluster, one, two):
    """The root of a guest is in its memory, so /boot stands for it. As at a boot, no lease is taken for the mount."""
    unguard(cluster, one)
    story.works(one, f"mkdir -p /boot && mount {story.part(one)} /boot")
    pace.until(30, lambda: [use.system for use in published(cluster)] == [True], lambda: published(cluster))
    story.works(one, "rm /run/policy.d/05-off.toml")
    cluster.ask(one, "policy-reload")
    for node in (one, two):
        pace.until(30, lambda node=node: cluster.ask(node, "status")["health"] != "critical", "a finding stays")
    assert "the system of node-1 lives on" in refusal(story, cluster, two)["reason"]
    print(two.run(cluster.cli("status --cluster"), 120).out)
    story.works(two, f"mount {story.part(two, 2)} {M} && umount {M}")
    one.power_off()
    pace.until(60, lambda: "may still write" in refusal(story, cluster, two)["reason"], "it stays live", every_s=3)
    command = refusal(story, cluster, two)["remedy"].partition("enforcer ")[2].partition(";")[0]
    story.works(two, cluster.cli(command), 120)
    story.works(two, f"e2fsck -p {story.part(two)}; mount {story.part(two)} {M}")


def test_an_unguarded_use_refuses_only_while_it_can_write(story, cluster, one, two):
    part, other = story.part(one), story.part(one, 2)
    unguard(cluster, one)
    story.works(one, f"mkdir /run/r && blockdev --setro {other} && mount -o ro {other} /run/r")
    table = f"0 $(blockdev --getsz {part}) linear {part} 0"
    story.works(one, f'dmsetup create --noudevsync idle --table "{table}" && dmsetup mknodes')
    story.works(one, f"mount /dev/mapper/idle {M}")
    pace.until(30, lambda: published(cluster), "the mount is not published")
    story.works(two, "sleep 3")  # a round
    assert [use.resource.path for use in published(cluster)] == [("p1",)]
    assert "node-1 uses" in refusal(story, cluster, two)["reason"]
    story.works(one, f"umount {M}")
    story.works(two, f"mount {story.part(two)} {M}")
