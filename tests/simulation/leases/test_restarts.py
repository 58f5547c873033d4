# SPDX-License-Identifier: GPL-2.0-or-later
"""Daemons end and start, and etcd goes out of reach. A lease lasts as long as its use."""

from lab_site import TTL_S, ask, away, check, edit_settings, end, hold, leases, refusal, restart, works, writable

from tools.simulation.judges.messages import OTHER_CLUSTER
from tools.simulation.play import READY_S, begin
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step


def test_a_mount_keeps_its_lease_and_token_while_the_daemon_is_dead_for_three_ttls():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        (before,) = leases(two)
        outage = begin(site, Step("kill-daemon", for_s=3 * TTL_S))
        while outage.is_alive():
            assert "in use on node-0" in refusal(site, "mount", 1)["reason"]
            assert writable(one) == ["sda"]
            sleep(TTL_S / 2)
        sleep(READY_S)
        (disk,) = (each for each in ask(one, "who")["devices"] if each["name"] == "sda")
        assert (disk["state"], disk["token"]) == ("live", before["token"])

    check(story)


def test_a_daemon_that_starts_without_its_store_says_so_and_refuses():
    def story(site):
        node = site.nodes[0]
        with away(node):
            restart(site)
            assert until(lambda: ask(node, "status")["store"]["detail"], 30)
            status = ask(node, "status")
            assert status["enforcing"] and not status["store"]["reachable"]
            record = refusal(site, "open")
            assert "store" in record["reason"] and record["remedy"]
        assert until(lambda: works(site, "open"), 30)

    check(story)


def test_a_daemon_that_ends_releases_what_was_just_unmounted():
    def story(site):
        one, two = site.nodes
        daemon = one.boot.running["daemon"]
        end(hold(site, "mount"))
        assert site.etcd.records("res/")
        one.boot.terminate()
        assert until(lambda: not daemon.alive, 30, every_s=0.01)
        assert "daemon" not in one.boot.running and leases(two) == []

    check(story)


def test_the_waiver_ends_when_the_node_learns_of_its_fencing():
    """Nobody has taken the lease yet, but anybody could."""

    def story(site):
        one, two = site.nodes
        site.judges.refused_own_disk = lambda *_: None  # this judge does not expect a running node to be fenced
        hold(site, "mount")
        with away(one):
            assert until(lambda: leases(two)[0]["liveness"] == "stranded", 2 * TTL_S, every_s=1)
            ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
            assert works(site, "open"), "it cannot know yet"
        assert until(lambda: not works(site, "open"), 30, every_s=1)
        assert "fenced" in refusal(site, "open")["reason"]

    check(story)


def test_a_holder_that_loses_the_name_of_its_cluster_stays_in_it_and_is_not_cut():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        hold(site, "mount", 1, disk=1)
        edit_settings(one, 'cluster = "sim"\n', "")
        one.conditions.note(OTHER_CLUSTER)
        restart(site)
        sleep(site.setup.ttl_s + 2)  # a session that nobody renews has ended by now
        assert writable(one) == ["sda"]
        assert [(lease["guarantee"], lease["liveness"]) for lease in leases(two)] == [("cut", "live")] * 2
        assert "in use on node-1" in refusal(site, "mount", disk=1)["reason"]
        assert "in use on node-0" in refusal(site, "mount", 1)["reason"]
        assert any("enforcer store confirm" in each["remedy"] for each in ask(one, "status")["findings"])

    check(story, takeover="cut", ttl_s=30)
