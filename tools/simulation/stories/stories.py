# SPDX-License-Identifier: GPL-2.0-or-later
"""Orders of events that are written by hand. Each has shown a fault once, and no change of the seeds loses it."""

from __future__ import annotations

from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import OTHER_CLUSTER
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, begin, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import hit, story


@story(Setup())
def _late_mount_record(site: Site) -> None:
    """The record of a mount reaches etcd after the umount."""
    sleep(2 * READY_S)
    Use(site, Step("mount", for_s=4))
    hit(site, Fault("late-writes", 15, "mounts"))


@story(Setup(takeover="cut", wait_s=10))
def _wish_under_a_cut(site: Site) -> None:
    """A caller waits for a disk. Its wish is no disk, so nothing warns that it cannot be cut."""
    sleep(READY_S)
    Use(site, Step("mount", for_s=5))
    sleep(1)
    waiting = Use(site, Step("mount", 1))
    assert until(lambda: site.etcd.records("res/wishes/"), 5)
    assert waiting.worked()


@story(Setup(ttl_s=12))
def _renewal_outlives_its_boot(site: Site) -> None:
    """A node's last renewal reaches etcd again after its reboot. The new keeper must not take that for a namesake."""
    sleep(READY_S)
    hit(site, Fault("repeats", 8, "session"))
    play(site, [Step("power", for_s=0)])


@story(Setup(install_s=1))
def _older_use_ends_early(site: Site) -> None:
    """The first look sees a mount that ends before it has a lease. Then another node takes the disk."""
    older = Use(site, Step("mount", for_s=1.5))
    begin(site, Step("away", for_s=6))
    assert older.worked()
    sleep(READY_S)
    assert site.nodes[0].conditions.wait_for("record", 10)
    assert Use(site, Step("mount", 1, for_s=10)).worked()


@story(Setup(takeover="reserve"))
def _slow_look_sees_a_past_use(site: Site) -> None:
    """A look at all processes ends after a mount that it has seen. The next mount must get its reservation."""
    sleep(READY_S)
    conditions = site.nodes[0].conditions
    Use(site, Step("mount", for_s=30, until="seen"))
    sleep(1)
    with conditions.under(Fault("slow-look", 4)):
        play(site, [Step("reload")])
        assert conditions.wait_for("seen", 10)
        assert conditions.wait_for("read", 10)
        sleep(4)
        assert Use(site, Step("mount")).worked()


def _btrfs_follows_a_seen_writer(site: Site, after_s: float) -> None:
    """Let a slow look see a raw writer, and mount a btrfs after it. Its claim hides that the writer has ended."""
    sleep(READY_S)
    conditions = site.nodes[0].conditions
    Use(site, Step("open", for_s=30, until="seen"))
    sleep(1)
    with conditions.under(Fault("slow-look", 4)):
        play(site, [Step("reload")])
        assert conditions.wait_for("look", 10)
        sleep(after_s)
        with conditions.under(Fault("late-answers", 2.5, "grant")):
            assert Use(site, Step("fsconfig")).worked()


@story(Setup(takeover="reserve", stack="btrfs"))
def _btrfs_after_a_slow_look(site: Site) -> None:
    """The look has ended when the mount begins."""
    _btrfs_follows_a_seen_writer(site, 4.1)


@story(Setup(takeover="reserve", stack="btrfs"))
def _btrfs_during_a_slow_look(site: Site) -> None:
    """The look ends while the mount waits for its lease."""
    _btrfs_follows_a_seen_writer(site, 1.5)


@story(Setup(install_s=1))
def _counted_file_beside_an_older_one(site: Site) -> None:
    """A database has its disk open since before the installation. A connection opens it too, and ends first."""
    Use(site, Step("open", for_s=20))
    assert site.nodes[0].conditions.wait_for("attach", 2)
    assert Use(site, Step("open", for_s=10)).worked()


@story(Setup(takeover="cut", install_s=1))
def _older_use_with_an_unheard_grant(site: Site) -> None:
    """The lease of a mount from before the installation promises a cut. The node loses etcd before it hears of it."""
    conditions = site.nodes[0].conditions
    Use(site, Step("mount", for_s=60))
    with conditions.under(Fault("lost-answers", aim="grant")):
        assert until(lambda: site.etcd.records("res/"), 10, every_s=0.001)
    assert [lease["guarantee"] for lease in site.etcd.records("res/").values()] == ["cut"]
    with conditions.under(Fault("away")):
        assert until(lambda: Use(site, Step("mount", 1)).worked(), 50, every_s=3)


@story(Setup(takeover="cut", install_s=1))
def _older_use_with_the_grant_of_a_dead_daemon(site: Site) -> None:
    """That grant reaches etcd after the next daemon has adopted its leases. Then the node loses etcd."""
    conditions = site.nodes[0].conditions
    Use(site, Step("mount", for_s=60))
    hit(site, Fault("stuck-writes", aim="grant"))
    begin(site, Step("kill-daemon"))
    assert conditions.wait_for("record", 10)  # it joins the cluster
    assert all(conditions.wait_for("read", 1) for _ in range(5))  # it has adopted, and sent no grant yet
    with conditions.under(Fault("away")):
        assert not site.etcd.records("res/")
        site.network.let_arrive("stuck-writes")
        sleep(0.1)
        assert [lease["guarantee"] for lease in site.etcd.records("res/").values()] == ["cut"]
        assert until(lambda: Use(site, Step("mount", 1)).worked(), 50, every_s=3)


@story(Setup())
def _release_during_the_adoption(site: Site) -> None:
    """A release begins while a new daemon adopts its leases, and reaches etcd after the next mount."""
    conditions = site.nodes[0].conditions
    sleep(READY_S)
    begin(site, Step("kill-daemon"))
    hit(site, Fault("slow-look", 6))
    Use(site, Step("mount", for_s=10, until="rewrite rewrite"))
    hit(site, Fault("late-writes", 15, "rewrite"))  # no release runs during the first round
    hit(site, Fault("late-answers", 0.5, "rewrite"))
    assert conditions.wait_for("release", 1)  # this one only finds that the record was rewritten
    sleep(0.003)
    hit(site, Fault("stuck-writes", aim="release"))
    assert Use(site, Step("mount", for_s=2)).worked()


@story(Setup(takeover="reserve", stack="multipath"))
def _mount_during_the_first_look(site: Site) -> None:
    """A free LUN is mounted while the look at all processes still runs. It needs its reservation."""
    hit(site, Fault("slow-look", 30))
    sleep(2 * READY_S)
    assert Use(site, Step("mount")).worked()


@story(Setup())
def _overtaken_grant(site: Site) -> None:
    """Another node mounts and unmounts while a grant is on its way. Its clean record must not survive the grant."""
    sleep(READY_S)
    late = Use(site, Step("mount"))
    hit(site, Fault("overtaken-writes", 1, "grant"))
    assert Use(site, Step("mount", 1)).worked()
    assert late.worked()


@story(Setup(takeover="reserve"))
def _key_left_before_a_restart(site: Site) -> None:
    """The array fails the removal of a key, and the daemon ends before it tries again. The next one must do that."""
    sleep(READY_S)
    Use(site, Step("mount", for_s=1))
    sleep(0.5)
    assert site.nodes[0].conditions.wait_for("reserve", 2)
    begin(site, Step("disk-down", for_s=0.2))
    assert until(lambda: not site.etcd.records("res/"), 1, every_s=0.01) and site.luns[0].array.keys
    play(site, [Step("kill-daemon")])


@story(Setup(takeover="reserve", stack="btrfs"))
def _btrfs_at_the_start(site: Site) -> None:
    """btrfs opens its disk before it asks. At the daemon's start, that must not pass for an older use."""
    sleep(READY_S)
    begin(site, Step("kill-daemon"))
    assert site.nodes[0].conditions.wait_for("start", 2)
    mount = Use(site, Step("fsconfig"))
    hit(site, Fault("slow-look", 4))
    assert mount.worked()


@story(Setup(takeover="reserve", stack="partitions"))
def _two_nodes_reserve_at_once(site: Site) -> None:
    """One node has read that the LUN is not reserved. The other reserves it before that node gets to the roster."""
    sleep(READY_S)
    late = Use(site, Step("mount"))
    hit(site, Fault("overtaken-writes", 1, "roster"))
    assert Use(site, Step("mount", 1, for_s=3, disk=1)).worked()
    assert late.worked()


@story(Setup(stack="btrfs"))
def _btrfs_refused_without_daemon(site: Site) -> None:
    """The kernel refuses a btrfs with ENOMEM, and without the guard. The next daemon must record that as a refusal."""
    sleep(READY_S)
    begin(site, Step("kill-daemon", for_s=1))
    sleep(0.5)
    assert not Use(site, Step("mount")).worked()
    sleep(2)
    assert site.nodes[0].refusals == ["enforcerd did not answer and no lease is held here"]


@story(Setup(takeover="reserve", install_s=1))
def _hidden_older_use_promises_nothing(site: Site) -> None:
    """A counted file has hidden an older one from the first look. The lease must not promise a reservation."""
    conditions = site.nodes[0].conditions
    Use(site, Step("open", for_s=20))
    assert conditions.wait_for("attach", 2)
    assert Use(site, Step("open", for_s=0.5)).worked()
    with conditions.under(Fault("slow-look", 9)):
        assert Use(site, Step("open")).worked()
    assert [lease["guarantee"] for lease in site.etcd.records("res/").values()] == ["none"]


@story(Setup(takeover="reserve", ttl_s=12))
def _past_use_during_a_release(site: Site) -> None:
    """A node has left a LUN, and its release is late. A slow look then shows the past mount. That is no alarm."""
    sleep(READY_S)
    conditions = site.nodes[0].conditions
    Use(site, Step("mount", for_s=30, until="seen"))
    sleep(1)
    with conditions.under(Fault("slow-look", 4)), conditions.under(Fault("stuck-writes", aim="release")):
        play(site, [Step("reload")])
        sleep(14)


@story(Setup(takeover="reserve", stack="volumes"))
def _unreserved_use_beside_a_joiner(site: Site) -> None:
    """One node is about to reserve a LUN. The other cannot, and must not begin to write just before that."""
    sleep(READY_S)
    Use(site, Step("mount", for_s=3))
    hit(site, Fault("slow-disks", 4, "reserve"))
    Use(site, Step("mount", 1, for_s=5, disk=1))
    assert site.nodes[1].conditions.wait_for("keys", 1)
    play(site, [Step("disk-down", 1, for_s=0.004)])
    assert until(lambda: site.nodes[1].conditions.had(("unreserved",), 1), 1)


@story(Setup(takeover="reserve", stack="volumes"))
def _unreserved_use_beside_a_hung_joiner(site: Site) -> None:
    """The same, but the command that reserves hangs for six seconds."""
    sleep(READY_S)
    Use(site, Step("mount", for_s=3))
    assert site.nodes[0].conditions.wait_for("reserve", 1)
    sleep(0.002)
    with site.nodes[0].conditions.under(Fault("hung-disks", aim="reserve")):
        Use(site, Step("mount", 1, for_s=8, disk=1))
        assert site.nodes[1].conditions.wait_for("keys", 1)
        play(site, [Step("disk-down", 1, for_s=0.004)])
        sleep(6)
    assert site.nodes[1].conditions.had(("unreserved",), 7)


@story(Setup(takeover="reserve", stack="volumes", ttl_s=12))
def _daemon_dies_before_it_reserves(site: Site) -> None:
    """The next daemon adopts a lease that was never used. During its first look, that is no lost reservation."""
    sleep(READY_S)
    Use(site, Step("mount"))
    begin(site, Step("kill-daemon", cue="roster"))
    hit(site, Fault("slow-look", 30))


@story(Setup(takeover="cut"))
def _cluster_is_lost_from_the_settings(site: Site) -> None:
    """A holder's settings lose the name of the cluster, and keeper and daemon restart. Nobody else gets its disk."""
    sleep(READY_S)
    held = Use(site, Step("mount", for_s=60))
    sleep(READY_S)
    node = site.nodes[0]
    file = node.place / "enforcer.toml"
    file.write_text(file.read_text().replace('cluster = "sim"\n', ""))
    node.boot.read_settings()
    node.conditions.note(OTHER_CLUSTER)
    play(site, [Step("kill-keeper"), Step("kill-daemon")])
    sleep(40)
    assert not Use(site, Step("mount", 1)).worked()
    assert held.worked()
