# SPDX-License-Identifier: GPL-2.0-or-later
"""A plain mount of a volume whose iSCSI session is not logged in, and whose group is not active."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.servers import iscsi
from tools.lab.story import Story
from tools.lab.uses import lvm, ways

VOLUME, HERE = "/dev/prepvg/data", "/run/prepared"
RULE = f"""
[[rule]]
id = "prep"
on = ["mount"]
match = {{ device = "vg:prepvg" }}
undo_after_use = true
prepare = [
  {{ iscsi = "{iscsi.TARGET}", portal = "{iscsi.PORTAL}" }},
  STEPS
]
"""
VOLUME_COMES = '{ lvm = "activate" }'
FAILS = '{ run = ["/run/fails", "{target}"] }, { lvm = "activate" }'


def rule(cluster: Cluster, node: Node, steps: str) -> None:
    first = RULE.replace("STEPS", steps) if steps else ""
    node.put("/run/policy.d/10-san.toml", cluster.policy.replace("[[rule]]", first + "[[rule]]", 1))
    assert "generation" in cluster.ask(node, "policy-reload")


def until(node: Node, command: str) -> None:
    pace.until(60, lambda: node.run(command).ok, lambda: (command, node.run(command)), every_s=0.5)


def prepared(cluster: Cluster, node: Node) -> list[str]:
    return [each["reason"] for each in cluster.records(node) if each["kind"] == "prepare"]


@pytest.fixture(scope="module")
def away(story: Story, cluster: Cluster) -> Callable[[], None]:
    """A volume with a filesystem, and nothing of it on node-1; what it gives waits until that is so again."""
    one, two = story.one, story.two
    iscsi.export(two)
    disk = iscsi.login(one)
    lvm.configure_all(one)
    one.put("/run/fails", "#!/bin/sh\necho no quorum in $1 >&2; exit 1\n", 0o755)
    story.works(one, f"mkdir -p {HERE}")
    story.works(one, f"pvcreate -qff -y {disk} && vgcreate -q prepvg {disk}")
    story.works(
        one, f"lvcreate -qy -Wn -Zn -L 40M -n data prepvg && mkfs.ext4 -qF {VOLUME} && lvchange -an prepvg/data"
    )
    cluster.wait_free(one, disk)

    def gone() -> None:
        until(one, f"! iscsiadm -m session && ! ls {VOLUME}")

    story.works(one, f"iscsiadm -m node -T {iscsi.TARGET} -u")
    gone()
    return gone


def test_one_plain_mount_brings_the_disk_here_and_the_last_umount_takes_it_away(
    away: Callable[[], None], story: Story, cluster: Cluster, one: Node
) -> None:
    rule(cluster, one, VOLUME_COMES)
    story.works(one, f"{ways.BY_MOUNT2} -t ext4 {VOLUME} {HERE} && cp /etc/passwd {HERE} && umount {HERE}")
    away()


def test_through_fsconfig_the_second_try_finds_what_the_first_one_has_started(
    away: Callable[[], None], story: Story, cluster: Cluster, one: Node
) -> None:
    """The kernel looks the device up before anybody could wait for it."""
    rule(cluster, one, VOLUME_COMES)
    mount = f"/run/attempt fsconfig {VOLUME} {HERE} ext4"
    first = one.run(f"script -qec '{mount}' /dev/null")
    assert not first.ok and "no such file" in first.out.lower(), first
    until(one, f"ls {VOLUME}")
    story.works(one, f"{mount} && umount {HERE}")
    away()


def test_a_step_that_fails_has_the_login_undone_and_the_record_says_which(
    away: Callable[[], None], story: Story, cluster: Cluster, one: Node
) -> None:
    rule(cluster, one, FAILS)
    since = cluster.now_ns(one)
    assert not one.run(f"{ways.BY_MOUNT2} -t ext4 {VOLUME} {HERE}").ok
    record = cluster.only_record(one, since)
    assert (record["source"], record["rule"]) == ("prepare", "prep")
    assert "step 2 of 3 failed" in record["reason"] and "no quorum" not in record["reason"]
    assert f"no quorum in {HERE}" in one.run(f"cat {record['reason'].rpartition(' ')[2]}").out
    away()


def test_ten_callers_at_once_have_it_done_once(
    away: Callable[[], None], story: Story, cluster: Cluster, one: Node
) -> None:
    rule(cluster, one, VOLUME_COMES)
    before = len(prepared(cluster, one))
    story.works(
        one,
        f"for i in 0 1 2 3 4 5 6 7 8 9; do mkdir -p {HERE}$i; "
        f'{ways.BY_MOUNT2} -t ext4 {VOLUME} {HERE}$i & all="$all $!"; done; '
        "for each in $all; do wait $each || exit 1; done",
        120,
    )
    assert len(prepared(cluster, one)) == before + 1
    story.works(one, f"umount {HERE}[0-9]")
    away()
