# SPDX-License-Identifier: GPL-2.0-or-later
"""After its deadline, a node can open again what it writes to anyway, and nothing else."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.ends import DAEMON_KILLED, GATE_DOWN, KEEPER_KILLED
from tools.lab.machines.vm import Node
from tools.lab.promise import promise
from tools.lab.story import Story

pytestmark = pytest.mark.disruptive
WATCHDOG = '[lost]\ncut = "0s"\nhypervisor_pauses = "no"\nwatchdog = "/dev/watchdog0"\nwatchdog_timeout = "10s"\n'


@pytest.fixture(autouse=True)
def fresh(cluster: Cluster, one: Node) -> Iterator[None]:
    """Each case leaves mounts and stranded leases behind."""
    one.run("mkdir -p /run/a /run/b /run/c", check=True)
    yield
    cluster.anew()


@contextlib.contextmanager
def _past_deadline(cluster: Cluster, node: Node) -> Iterator[None]:
    node.link(False)
    try:
        pace.until(
            cluster.ttl_s + 15,
            lambda: (cluster.ask(node, "status")["keeper"]["deadline_in_s"] or -1) < 0,
            "the deadline does not pass",
        )
        yield
    finally:
        node.link(True)


def _opens(node: Node, dev: str) -> bool:
    return node.run(f"/run/attempt open {dev}").ok


def test_only_a_device_with_a_writable_use_can_be_opened_again(story: Story, cluster: Cluster, one: Node) -> None:
    mounted = story.part(one, 1)
    remounted = story.part(one, 2)
    read_only = one.device(cluster.ext4)
    raw = one.device(cluster.xfs)
    sibling = one.paths(cluster.twin)
    story.works(one, f"mount {mounted} /run/a && mount -o ro {read_only} /run/b && mount -o ro {remounted} /run/c")
    story.works(one, "mount -o remount,rw /run/c")
    writers = [one.spawn(f"exec sleep 600 9<>{dev}") for dev in (raw, sibling[0])]
    for dev in (raw, sibling[0]):
        pace.until(30, lambda dev=dev: cluster.state_of(one, dev)["state"] == "live", f"{dev} is not leased")

    with _past_deadline(cluster, one):
        assert [_opens(one, dev) for dev in (mounted, remounted, raw, sibling[0])] == [True] * 4
        since = cluster.now_ns(one)
        story.works(one, f"mkdir /run/d && /run/attempt mount {mounted} /run/d ext4")
        assert "its deadline is waived" in cluster.new_records(one, since)[0]["reason"]
        story.works(one, f"mkdir /run/e && /run/attempt fsconfig {mounted} /run/e ext4")
        assert cluster.alarms().get(one.name) is None

        assert not _opens(one, read_only), "its use cannot write"
        assert not _opens(one, sibling[1]), "it has the lease, and no use"
        assert not _opens(one, one.device(cluster.disk)), "it was not leased before the deadline either"
        story.works(one, "mount -o remount,ro /run/c")
        assert not _opens(one, remounted), "its use writes no more"

        story.works(one, DAEMON_KILLED)  # so nobody begins to give a lease back
        assert _opens(one, raw), "the kernel needs no daemon for it"
        writers[0].kill()
        writers[0].wait()
        assert not _opens(one, raw), "an open is not its own reason"


def test_the_members_of_a_btrfs_that_is_being_mounted_are_no_use_yet(story: Story, cluster: Cluster, one: Node) -> None:
    """btrfs opens them for writing before it asks. Another path to the LUN keeps the lease."""
    first, second = one.paths(cluster.twin)
    story.works(one, f"modprobe btrfs && mkfs.btrfs -qf --mixed {first}")
    one.spawn(f"exec sleep 600 9<>{second}")
    pace.until(30, lambda: cluster.state_of(one, second)["uses"], "the other path is not in use")
    with _past_deadline(cluster, one):
        assert cluster.state_of(one, first)["state"] == "live"
        mark = cluster.twin.mark()
        assert not one.run(f"/run/attempt fsconfig {first} /run/a btrfs").ok
        assert cluster.twin.writes_of(one, since=mark) == []


def test_a_btrfs_that_got_its_leases_while_it_was_mounted_has_the_waiver_on_each_member(
    story: Story, cluster: Cluster, one: Node
) -> None:
    members = [one.device(cluster.xfs), story.part(one, 1)]
    story.works(one, f"modprobe btrfs && mkfs.btrfs -qf --mixed {' '.join(members)}")
    for member in members:
        cluster.wait_free(one, member)
    story.works(one, f"/run/attempt fsconfig {members[0]} /run/a btrfs")
    with _past_deadline(cluster, one):
        assert [_opens(one, member) for member in members] == [True, True]
        story.works(one, f"mount {members[1]} /run/b")


def test_a_use_from_before_the_gate_has_the_waiver_while_it_lasts(story: Story, cluster: Cluster, one: Node) -> None:
    writable = story.part(one, 1)
    read_only = story.part(one, 2)
    story.works(one, GATE_DOWN, 120)
    story.works(one, f"mount {writable} /run/a && mount -o ro {read_only} /run/b")
    cluster.ready(one, 300, cluster.start_daemon(one))
    pace.until(20, lambda: len(cluster.leases(one)) == 2, "the mounts get no leases")
    with _past_deadline(cluster, one):
        assert _opens(one, writable)
        story.works(one, f"mount {writable} /run/c")
        assert not _opens(one, read_only)
        story.works(one, DAEMON_KILLED)  # so nobody sees the end of the use
        assert _opens(one, writable)
        story.works(one, "umount /run/a /run/c")
        assert not _opens(one, writable)
        assert not one.run(f"mount {writable} /run/a").ok


def _promise_cut(cluster: Cluster, node: Node) -> str:
    promise(node, cluster)
    return "kill -9 $(pgrep -f '[e]nforcer.revoker.main')"


def _promise_watchdog(cluster: Cluster, node: Node) -> str:
    settings = node.get("/etc/enforcer/enforcer.toml").decode()
    node.put("/etc/enforcer/enforcer.toml", settings.replace("[lost]\n", WATCHDOG))
    node.run(f"modprobe softdog soft_noboot=1 && {KEEPER_KILLED}", check=True)
    node.spawn("exec /bin/bash /run/start-keeper")
    pace.until(60, lambda: cluster.ask(node, "status")["lost"]["guarantee"] == "watchdog", "nothing is promised")
    return "true"


@pytest.mark.parametrize(("guarantee", "give"), [("cut", _promise_cut), ("watchdog", _promise_watchdog)])
def test_a_lease_that_promises_silence_has_no_waiver(
    story: Story, cluster: Cluster, one: Node, guarantee: str, give: Callable[[Cluster, Node], str]
) -> None:
    """The promise is not kept here, so the device is still there, and only the gate can refuse it."""
    dev = story.part(one, 1)
    break_promise = give(cluster, one)
    story.works(one, f"mount {dev} /run/a")
    assert [lease["guarantee"] for lease in cluster.leases(one)] == [guarantee]
    story.works(one, break_promise)
    with _past_deadline(cluster, one):
        story.works(one, "echo x > /run/a/f && sync /run/a/f")
        assert "errno 16 " in one.run(f"/run/attempt open {dev}").out
        assert "errno 16 " in one.run(f"/run/attempt mount {dev} /run/b ext4").out
