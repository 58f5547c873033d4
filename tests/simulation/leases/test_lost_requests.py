# SPDX-License-Identifier: GPL-2.0-or-later
"""The network loses a request to etcd without a word, and works again afterwards."""

import pytest
from lab_site import TTL_S, away, check, hold, works, writable

from tools.simulation import network
from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import NO_SESSION
from tools.simulation.judges.quiet import QUIET_S, Attempt
from tools.simulation.machine.uses import Use
from tools.simulation.play import play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.stories.story import hit


def reboot_until_its_session_ends(site):
    one = site.nodes[0]
    one.power_off()
    one.power_on()
    assert until(lambda: one.name not in site.etcd.records("node/"), 2 * site.setup.ttl_s, every_s=0.001)


def keeps_the_disk_that_it_gets_first(site):
    assert until(lambda: works(site, "open"), 20, every_s=0.1)
    hold(site, "open")
    sleep(2 * TTL_S)
    assert writable(site.nodes[0]) == ["sda"]


@pytest.mark.parametrize("fault", ["away", "stuck-writes", "late-answers"])
def test_a_node_that_has_booted_again_is_not_switched_off_for_one_lost_write_of_its_session(fault):
    def story(site):
        one, two = site.nodes
        hold(site, "open")
        sleep(TTL_S)
        reboot_until_its_session_ends(site)
        hit(site, Fault(fault, 8, "record"))
        Use(site, Step("open", 1))  # it has the fence agent started
        assert until(lambda: one.name in site.etcd.records("node/"), 20)
        sleep(2 * TTL_S + 0.5)  # the first write, or its answer, arrives meanwhile
        assert not one.conditions.had((NO_SESSION,), 2 * TTL_S), "the session has not lasted"
        assert one.boot.host.on and works(site, "open", 1) and works(site, "open"), two.refusals

    check(story, agents="on-demand")


def test_a_session_that_has_taken_long_to_open_gets_no_disk_cut():
    def story(site):
        one = site.nodes[0]
        reboot_until_its_session_ends(site)
        hit(site, Fault("away", aim="record"))
        with one.conditions.under(Fault("away", aim="record")):
            sleep(7)
        keeps_the_disk_that_it_gets_first(site)

    check(story, takeover="cut")


def test_no_use_begins_under_a_session_that_is_nearly_over_when_it_opens():
    def story(site):
        one = site.nodes[0]
        reboot_until_its_session_ends(site)
        hit(site, Fault("away", aim="record"))
        with one.conditions.under(Fault("away", aim="record")):
            sleep(7)
        with one.conditions.under(Fault("away", aim="session")):  # its first renewal
            assert until(lambda: one.name in site.etcd.records("node/"), 20, every_s=0.001)
            use = Use(site, Step("open", for_s=1000))
            sleep(0.5)
        sleep(TTL_S)
        assert use.error or writable(one) == ["sda"]

    check(story, takeover="cut")


def test_a_session_that_is_found_again_after_lost_renewals_gets_no_disk_cut(monkeypatch):
    kind = network._kind
    monkeypatch.setattr(network, "_kind", lambda body: "renewal" if "ID" in body else kind(body))

    def story(site):
        one = site.nodes[0]
        reboot_until_its_session_ends(site)
        hit(site, Fault("late-answers", 8, "record"))
        with one.conditions.under(Fault("away", aim="renewal")) as outage:
            assert until(lambda: outage.hits, 10, every_s=0.01)
            sleep(6.5)
        keeps_the_disk_that_it_gets_first(site)

    check(story, takeover="cut")


def test_nothing_that_was_sent_while_a_session_was_opened_ends_it_later():
    def story(site):
        one = site.nodes[0]
        reboot_until_its_session_ends(site)
        hit(site, Fault("late-writes", 5, "record"))
        with one.conditions.under(Fault("stuck-writes", aim="record")):  # they arrive when a use begins
            sleep(0.1)
        site.network.let_arrive("late-writes")
        assert until(lambda: works(site, "open"), 20, every_s=0.1)
        hold(site, "open")
        sleep(TTL_S)
        assert writable(one) == ["sda"]

    check(story, takeover="cut", ttl_s=30)


def test_a_write_that_was_given_up_does_not_bring_an_ended_session_back():
    def story(site):
        reboot_until_its_session_ends(site)
        hit(site, Fault("late-writes", 5, "record"))
        assert until(lambda: site.nodes[0].name in site.etcd.records("node/"), 2, every_s=0.01)
        sleep(2.1)  # it has been renewed
        play(site, [Step("expire")])
        site.network.let_arrive("late-writes")
        sleep(0.01)
        assert site.nodes[0].name not in site.etcd.records("node/")

    check(story)


def test_a_session_that_ends_before_its_write_is_answered_is_opened_again_without_a_warning():
    def story(site):
        reboot_until_its_session_ends(site)
        hit(site, Fault("late-answers", 8, "record"))
        sleep(0.1)
        play(site, [Step("expire")])
        assert until(lambda: site.nodes[0].name in site.etcd.records("node/"), 3)

    check(story)


def test_an_outage_that_loses_all_tries_of_a_read_does_not_outlast_its_end():
    def story(site):
        one = site.nodes[0]
        sleep(QUIET_S)
        with away(one):
            assert until(lambda: one.conditions.lost_s("daemon", TTL_S) >= 4, TTL_S, every_s=0.001)
        sleep(2 * QUIET_S)  # a daemon that has read nothing for so long must join the cluster again
        Attempt(site, Step("mount")).must_work("stuck")

    check(story)
