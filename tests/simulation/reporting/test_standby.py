# SPDX-License-Identifier: GPL-2.0-or-later
"""The holder of a disk says beforehand that its standby could not take over, and says nothing if it could."""

import random

import pytest
from lab_site import TTL_S, ask, check, edit_settings, end, hold, leases, restart, works

from enforcer.cli.views import headline
from enforcer.daemon.reservations.fitness import ReservationFitness
from enforcer.daemon.standby.readiness import StandbyReadiness
from enforcer.health import peers
from enforcer.policy.rules import RULE_USES
from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.episodes.standby import NEWS_S, unready_standby
from tools.simulation.judges.quiet import settle
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.storage import SECTORS, Setup

RULE = (
    '[[rule]]\nid = "keep-off"\non = ["{}"]\nverdict = "refuse"\nmode = "enforce"\nmatch = {{ device = "wwn-*"{} }}\n'
)


def findings(node, verb="status"):
    return ask(node, verb)["findings"]


def codes(node):
    return [each["code"] for each in findings(node)]


def warning(site):
    """Wait for the holder's only finding."""
    assert until(lambda: findings(site.nodes[0]), NEWS_S, every_s=5)
    (found,) = findings(site.nodes[0])
    assert (found["code"], found["severity"], found["subject"]) == ("standby-not-ready", "warning", "node-1")
    return found


def add_rule(node, text):
    (node.place / "policy.d/10-keep-off.toml").write_text(text)
    ask(node, "policy-reload")


def complaints(mistake, stack, takeover):
    def story(site):
        settle(site)
        unready_standby(site, random.Random(0), mistake)

    return runs.run(story, Setup(stack, takeover, ttl_s=TTL_S)).complaints


@pytest.mark.parametrize(
    ("mistake", "stack", "takeover"),
    [
        ("no-rule", "volumes", "none"),
        ("dead-paths", "partitions", "cut"),
        ("dead-paths", "multipath", "none"),
        ("lost-member", "md", "reserve"),
        ("holder-without-takeover", "disks", "cut"),
        ("standby-without-takeover", "btrfs", "reserve"),
        ("standby-without-takeover", "multipath", "reserve"),
        ("rule-for-a-caller", "disks", "none"),
        ("rule-for-a-type", "multipath", "reserve"),
    ],
)
def test_a_failover_is_refused_if_and_only_if_the_holder_has_reported_an_obstacle(mistake, stack, takeover):
    assert not complaints(mistake, stack, takeover)


def test_the_simulation_fails_a_refused_failover_that_no_finding_has_named(monkeypatch):
    monkeypatch.setattr(StandbyReadiness, "status", lambda _: {})
    assert list(complaints("refusing-rule", "disks", "none")) == ["unannounced"]


def test_one_warning_names_all_disks_the_node_and_a_remedy_that_ends_it():
    def story(site):
        one, two = site.nodes
        uses = [hold(site, "mount", 0, disk) for disk in (0, 1)]
        sleep(15)
        add_rule(two, RULE.format("mount", ""))
        found = warning(site)
        assert found["disks"] == [lun.name for lun in site.luns]
        assert found["message"].startswith("node-1 could not take over wwn-")
        assert "10-keep-off.toml:1 on node-1" in found["remedy"]
        assert codes(two) == ["cannot-take-over"] * 2
        for node in site.nodes:
            (shown,) = {(x["node"], x["code"], x["remedy"]) for x in findings(node, "cluster-status")}
            assert shown == ("node-1", "cannot-take-over", found["remedy"])
        add_rule(two, "")
        assert until(lambda: not findings(one), 21, every_s=3)
        end(uses[0])
        assert works(site, "mount", 1)

    check(story)


def test_a_standby_that_accepts_an_obstacle_does_not_disturb_the_holder():
    def story(site):
        two = site.nodes[1]
        edit_settings(two, "[paths]", f'findings.accept = ["cannot-take-over:{site.luns[0].name}"]\n[paths]')
        add_rule(two, RULE.format("mount", ""))
        for disk in (0, 1):
            hold(site, "mount", 0, disk)
        assert warning(site)["disks"] == [site.luns[1].name]

    check(story)


@pytest.mark.parametrize(("mounts", "expected"), [(True, ["standby-not-ready"]), (False, [])])
def test_a_rule_against_mounts_counts_only_if_the_holder_mounts_whatever_took_the_lease(mounts, expected):
    def story(site):
        add_rule(site.nodes[1], RULE.format("mount", ', fstype = "ext4"'))
        hold(site, "open")
        if mounts:
            hold(site, "mount")
        sleep(NEWS_S)
        assert [each["facts"]["kind"] for each in leases(site.nodes[0])] == ["write-open"]
        assert codes(site.nodes[0]) == expected

    check(story)


@pytest.mark.parametrize(
    ("exception", "expected"),
    [
        ('mode = "enforce"\nmatch.subject.comm = "mount"', []),
        ('mode = "enforce"\nmatch.subject.comm = "backup"', ["standby-not-ready"]),
        ('mode = "off"\nmatch.subject.exe = "/usr/bin/backup"', ["standby-not-ready"]),
    ],
)
def test_an_exception_for_another_caller_hides_no_refusal_of_everybody(exception, expected):
    def story(site):
        first = f'[[rule]]\nid = "but"\non = ["mount"]\nmatch.device = "wwn-*"\n{exception}\n'
        add_rule(site.nodes[1], first + RULE.format("mount", ""))
        use = hold(site, "mount")
        sleep(NEWS_S)
        assert codes(site.nodes[0]) == expected
        end(use)
        assert works(site, "mount", 1) == (not expected)

    check(story)


def test_a_trial_on_one_lun_hides_no_missing_takeover_of_another():
    def story(site):
        trial = f'[[rule]]\nid = "trial"\non = {list(map(str, RULE_USES))}\nmode = "audit"\n'
        for node in site.nodes:
            add_rule(node, f'{trial}match.device = "{site.luns[1].name}"\n')
        edit_settings(site.nodes[0], 'cut = "3s"', "")
        restart(site)
        sleep(10)
        hold(site, "mount")
        sleep(NEWS_S)
        assert codes(site.nodes[0]) == ["partly-audit", "standby-not-ready"]

    check(story, takeover="cut")


def test_changes_of_other_devices_make_the_standby_ask_the_storage_no_more(monkeypatch):
    asked, against = [], ReservationFitness.reason_unfit
    monkeypatch.setattr(
        ReservationFitness, "reason_unfit", lambda *args, **more: asked.append(1) or against(*args, **more)
    )

    def story(site):
        hold(site, "mount")
        sleep(15)
        before, block = len(asked), site.nodes[1].boot.kernel.block
        for _ in range(2):
            disk = block.disks()[1]
            block.remove(disk)
            sleep(6)
            block.restore(disk)
            sleep(6)
        assert len(asked) == before == 2, "once by each node"

    check(story, takeover="reserve")


def test_the_check_of_a_healthy_standby_changes_nothing_and_finds_a_later_fault_within_ten_minutes():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        sleep(15)
        begin = len(world.trace)
        sleep(NEWS_S)
        assert not findings(one) and not findings(two)
        assert not [line for line in world.trace[begin:] if " etcd " in line or " array " in line]
        block = two.boot.kernel.block
        with two.conditions.under(Fault("disk-down")):
            block.set_down(block.disks()[0], True)  # which makes no event
            assert until(lambda: findings(one), 600 + NEWS_S, every_s=20)
            assert "it has no live path on node-1" in warning(site)["message"]
            block.revive(block.disks()[0])
            assert until(lambda: not findings(one), 60, every_s=5)

    check(story, takeover="reserve", ttl_s=30)


def test_a_lease_without_the_reservation_that_the_standby_counts_on():
    def story(site):
        wrong = world.wrong
        world.wrong = lambda judge, text: judge == "unreserved" or wrong(judge, text)
        edit_settings(site.nodes[0], 'reservation = ["wwn-*"]', "")
        restart(site)
        sleep(10)
        hold(site, "mount")
        assert "add it to reservation in [lost] on node-0" in warning(site)["remedy"]

    check(story, takeover="reserve")


def test_a_holder_that_says_itself_why_its_lease_lacks_the_takeover_has_no_second_finding():
    def story(site):
        one, two = site.nodes
        wrong = world.wrong
        world.wrong = lambda judge, text: judge == "unreserved" or wrong(judge, text)
        edit_settings(one, "reservation =", "# reservation =")
        restart(site)
        sleep(10)
        hold(site, "mount")
        edit_settings(one, "# reservation =", "reservation =")
        restart(site)
        sleep(NEWS_S)
        assert (codes(one), codes(two)) == (["no-takeover"], ["cannot-take-over"])

    check(story, takeover="reserve")


def test_a_standby_with_fence_agents_but_none_for_the_holder():
    def story(site):
        edit_settings(site.nodes[1], "[fencing.node-0]", "[fencing.node-7]")
        restart(site, 1)
        hold(site, "mount")
        assert "node-1 has no fence agent for node-0" in warning(site)["message"]

    check(story, agents="on-demand")


def test_a_partition_that_the_standby_does_not_know():
    def story(site):
        block = site.nodes[1].boot.kernel.block
        block.remove(block.target(site.luns, 1))
        hold(site, "mount", 0, 0)
        hold(site, "mount", 0, 1)
        found = warning(site)
        assert (found["disks"], found["remedy"]) == ([f"{site.luns[0].name}/p2"], "on node-1: partx --update /dev/sda")

    check(story, stack="partitions")


def test_a_lun_that_has_grown_only_for_the_holder():
    def story(site):
        hold(site, "mount")
        block = site.nodes[0].boot.kernel.block
        block.machine.write(block.machine.dirs["sda"] / "size", f"{2 * SECTORS}\n")
        block.announce("change", block.disks()[0])
        assert f"but only {512 * SECTORS} on node-1" in warning(site)["message"]

    check(story)


def test_a_node_that_has_just_shut_down_is_only_information(monkeypatch):
    monkeypatch.setattr(peers, "_SHUTDOWN_S", 60)  # each virtual second costs CPU

    def story(site):
        one, two = site.nodes
        ask(two, "shutdown-notice")
        two.power_off()
        sleep(TTL_S + 10)
        for verb in ("status", "cluster-status"):
            status = ask(one, verb)
            assert (status["health"], [x["code"] for x in status["findings"]]) == ("ok", ["peer-shut-down"])
            assert "retire" not in str(status["findings"])
        assert str(headline.node_headline(ask(one, "status"))) == "Protected, but another node has just shut down"
        sleep(40)
        assert codes(one) == ["peer-silent"]
        two.power_on()
        sleep(TTL_S + 10)
        assert not findings(one)
        two.power_off()
        sleep(TTL_S + 10)
        assert codes(one) == ["peer-silent"], "a crash is a warning at once"

    check(story)
