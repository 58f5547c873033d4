# SPDX-License-Identifier: GPL-2.0-or-later
"""A standby that has missed the key of a live holder does not evict it. Storage that forgets costs no takeover."""

import pytest
from lab_site import TTL_S, ask, away, check, edit_settings, end, hold, leases, refusal, works, writable

from tools.simulation.conditions import Fault
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.wirings import findings, give_gateway

CODE = "reservations-separate"
NOTICED_S = TTL_S + 15


def _noticed(site):
    """Give the standby its own gateway, and wait for its finding about a use on the other node."""
    give_gateway(site, site.nodes[1])
    use = hold(site, "open")
    assert until(lambda: CODE in findings(site.nodes[1]), NOTICED_S, every_s=2)
    return use


def _repair(site):
    for lun in site.luns:
        lun.gateways.clear()


def _wait_until_preemptible(taker):
    assert until(lambda: any(lease["liveness"] == "preemptible" for lease in leases(taker)), 3 * TTL_S, every_s=1)


def _forget(site):
    """Let the storage forget. The holder's promise is then broken until it notices, and it may say so."""
    wrong, expected = world.wrong, ("without the reservation that its lease promises", "has lost this node's res")
    world.wrong = lambda judge, text: any(each in text for each in expected) or wrong(judge, text)
    site.luns[0].array.forget()


def _stop_daemon(node):
    node.boot.running["daemon"].stopped_until_s = world.now + 1000


@pytest.mark.parametrize(("stack", "lio"), [("disks", False), ("partitions", True), ("multipath", True)])
def test_the_holder_is_not_evicted_until_it_is_fenced(stack, lio):
    def story(site):
        one, two = site.nodes
        _noticed(site)
        assert site.luns[0].name in findings(two)[CODE] and "node-0" in findings(two)[CODE]
        with away(one):
            _wait_until_preemptible(two)
            reason = refusal(site, "open", 1)["reason"]
            assert "separate reservations" in reason and "fence confirm node-0" in reason
            assert writable(one) and not site.luns[0].gateways[two.name].changes()
            one.power_off()
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert works(site, "open", 1)

    check(story, takeover="reserve", stack=stack, lio=lio)


def test_a_cluster_manager_evicts_the_holder_from_none_of_its_luns():
    def story(site):
        one, two = site.nodes
        give_gateway(site, two)
        site.luns[0].gateways.clear()
        hold(site, "open", disk=0)
        hold(site, "open", disk=1)
        assert until(lambda: CODE in findings(two), NOTICED_S, every_s=2)
        assert site.luns[0].name not in findings(two)[CODE]
        assert "separate reservations" in two.boot.verb("evict", node=one.name)["error"]
        assert writable(one) == ["sda", "sdb"]

    check(story, takeover="reserve")


def test_it_is_remembered_over_reboots_of_both_nodes_and_holds_for_a_lease_that_was_never_compared():
    def story(site):
        one, two = site.nodes
        end(_noticed(site))
        play(site, [Step("power", 0), Step("power", 1)])
        sleep(TTL_S + 2 * READY_S)
        assert CODE in findings(two)
        hold(site, "open")
        with away(one):
            _wait_until_preemptible(two)
            assert "separate reservations" in refusal(site, "open", 1)["reason"]

    check(story, takeover="reserve")


def test_the_finding_ends_when_the_key_is_seen_and_stays_away_after_a_restart():
    def story(site):
        two = site.nodes[1]
        _noticed(site)
        _repair(site)
        assert until(lambda: CODE not in findings(two), 35, every_s=2)
        site.nodes[0].power_off()
        play(site, [Step("restart", 1)])
        sleep(READY_S)
        assert CODE not in findings(two)

    check(story, takeover="reserve")


def test_a_holder_that_died_before_the_repair_is_evicted_if_its_key_shows():
    def story(site):
        one, two = site.nodes
        _noticed(site)
        one.power_off()
        _wait_until_preemptible(two)
        _repair(site)
        assert works(site, "open", 1) and CODE not in findings(two)

    check(story, takeover="reserve")


def test_the_finding_ends_with_the_setting():
    def story(site):
        two = site.nodes[1]
        _noticed(site)
        edit_settings(two, '"wwn-*"', f'"{site.luns[1].name}"')
        play(site, [Step("restart", 1)])
        sleep(READY_S)
        assert findings(two) == {}

    check(story, takeover="reserve")


def test_the_finding_ends_when_the_other_node_is_retired():
    def story(site):
        one, two = site.nodes
        end(_noticed(site))
        assert until(lambda: not site.etcd.records("res/"), 10)
        one.power_off()
        sleep(TTL_S + READY_S)
        assert CODE in findings(two)
        ask(two, "node-retire", node=one.name)
        assert until(lambda: CODE not in findings(two), 10, every_s=1)

    check(story, takeover="reserve")


@pytest.mark.parametrize("dies_after_s", [-1, 1])
def test_a_holder_that_dies_as_the_storage_forgets_is_taken_over_by_a_node_that_never_saw_its_key(dies_after_s):
    def story(site):
        one, two = site.nodes
        with two.conditions.under(Fault("hung-disks", aim="keys")):
            hold(site, "open")
            _stop_daemon(one)
            if dies_after_s < 0:
                one.power_off()
                sleep(-dies_after_s)
            _forget(site)
        sleep(max(0, dies_after_s))
        one.power_off()
        sleep(NOTICED_S)
        assert works(site, "open", 1) and CODE not in findings(two)

    check(story, takeover="reserve")


def test_a_holder_whose_daemon_hangs_while_the_storage_forgets_is_taken_over_also_by_a_new_daemon():
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        sleep(5)
        _stop_daemon(one)
        _forget(site)
        play(site, [Step("kill-daemon", 1)])
        sleep(NOTICED_S + READY_S)
        one.power_off()
        _wait_until_preemptible(two)
        assert works(site, "open", 1) and CODE not in findings(two)

    check(story, takeover="reserve")


def test_a_holder_that_notices_the_loss_of_its_key_is_not_suspected():
    def story(site):
        two = site.nodes[1]
        with two.conditions.under(Fault("hung-disks", aim="keys")):
            hold(site, "open")
            sleep(3)
            _forget(site)
        sleep(NOTICED_S)
        assert list(findings(two)) == ["cannot-take-over"]  # its lease promises nothing any more

    check(story, takeover="reserve")


def test_a_read_that_fails_is_no_miss():
    def story(site):
        one, two = site.nodes
        with two.conditions.under(Fault("hung-disks", aim="keys")):
            hold(site, "open")
            sleep(NOTICED_S)
            one.power_off()
            _forget(site)
        _wait_until_preemptible(two)
        assert works(site, "open", 1) and CODE not in findings(two)

    check(story, takeover="reserve")


def test_a_standby_reads_the_keys_once_for_each_new_writer():
    def story(site):
        def reads():
            return sum(who.startswith("node-1,") for who, _ in site.luns[0].array.commands)

        before = reads()
        hold(site, "open")
        sleep(NOTICED_S)
        # READ KEYS and READ RESERVATION. The check of its takeover sends both too, and REPORT CAPABILITIES.
        assert reads() - before == 2 + 3

    check(story, takeover="reserve")
