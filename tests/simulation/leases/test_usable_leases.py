# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease admits writers after its checks, or beside a use that was seen after its grant, and for no other reason."""

import time

import pytest
from lab_site import TTL_S, check, end, hold, records, refusal, works

from enforcer.daemon.checks.marks import MarkChecker
from enforcer.keeper import watchdog_feeding
from tools.rig import labels
from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.machine.disks import Disks
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import STRANGER, Setup


@pytest.fixture
def scans(monkeypatch):
    """Let the first node's scans take so many seconds each, and show their first moment. Later ones are quick."""

    def take(*seconds, can_read_again=True):
        pending, quick = list(seconds), Disks.scan_uses

        def uses(disks):
            if disks._kernel.node != "node-0":
                return quick(disks)
            with disks._kernel.conditions.under(Fault("slow-look", 0.001)):
                found = quick(disks)
                sleep(pending.pop(0) if pending else 0)
            for used in () if can_read_again else found.values():
                used._sources.clear()
            return found

        monkeypatch.setattr(Disks, "scan_uses", uses)

    return take


def check_at_installation(story):
    result = runs.run(story, Setup(ttl_s=TTL_S, install_s=1))
    print(result.trace)
    assert not result.complaints, "\n".join(result.complaints.values())


def disk(site):
    return site.nodes[0].boot.kernel.block.disks()[0]


def is_usable(site):
    return site.nodes[0].boot.kernel.gate.live(disk(site))


def is_leased(site):
    return bool(site.judges.left_over("res"))


def end_a_use_beside_a_reader(site):
    """The first scan sees an fsck. It ends, and a reader keeps the kernel from showing that."""
    begin(site, Step("read", for_s=1000))
    Use(site, Step("fsck", for_s=1.4))
    sleep(7)


def test_a_use_that_has_ended_lets_no_writer_past_a_foreign_mark(scans):
    def story(site):
        end_a_use_beside_a_reader(site)
        with site.luns[0].marked(0, STRANGER):
            assert until(lambda: is_leased(site), 10), "the finding takes a lease"
            sleep(2)
            assert not is_usable(site)
            assert refusal(site, "open")["veto"] == "ext4-mmp"
        site.luns[0].labels.clear()
        assert works(site, "open")

    scans(10, 30)
    check_at_installation(story)


def test_a_use_that_has_ended_raises_no_alarm_when_another_node_has_the_disk(scans):
    def story(site):
        end_a_use_beside_a_reader(site)
        hold(site, "mount", 1)
        sleep(15)
        assert works(site, "open", 1), site.nodes[1].refusals
        assert [each for node in site.nodes for each in records(node) if each.get("kind") == "conflict"] == []

    scans(10, 30)
    check_at_installation(story)


def test_no_scan_brings_a_use_back_after_the_kernel_has_shown_its_disk_closed(scans):
    def story(site):
        Use(site, Step("fsck", for_s=1.4))
        sleep(11)
        begin(site, Step("read", for_s=1000))
        assert not until(lambda: is_leased(site), 15)
        assert works(site, "mount", 1)

    scans(15, 30)
    check_at_installation(story)


def test_a_use_that_ends_during_the_scan_of_its_release_keeps_no_lease(scans):
    def story(site):
        older = hold(site, "open")
        assert until(lambda: is_leased(site), 10)
        for _ in range(2):  # the first may be that of a round
            assert site.nodes[0].conditions.wait_for("seen", 30)
        end(older)
        assert until(lambda: not is_leased(site), 6)

    scans(0, *[4] * 9)
    check_at_installation(story)


def test_a_use_that_goes_on_makes_its_lease_usable_without_another_scan(scans):
    def story(site):
        hold(site, "open")
        assert until(lambda: is_leased(site), 15)
        assert until(lambda: is_usable(site), 1)

    scans(10, 1000)
    check_at_installation(story)


def test_a_use_that_cannot_be_read_again_keeps_the_watchdog_hungry_until_the_next_scan_proves_it(scans):
    def story(site):
        hold(site, "open")
        assert until(lambda: is_leased(site), 15)
        sleep(2)
        assert not is_usable(site) and watchdog_feeding.has_guarded_use(site.nodes[0].boot.kernel.gate.tables)
        assert until(lambda: is_usable(site), 25)

    scans(10, 10, 10, can_read_again=False)
    check_at_installation(story)


@pytest.mark.parametrize("scan_s", [1, 20])
def test_the_mark_of_an_older_use_refuses_no_other_program_on_its_node(scans, scan_s):
    def story(site):
        hold(site, "open", twist="mmp")
        sleep(7)
        assert works(site, "open"), site.nodes[0].refusals

    scans(scan_s, 1000)
    check_at_installation(story)


def test_a_dead_mark_on_a_slow_disk_is_read_twice_and_no_more(monkeypatch):
    def story(site):
        long_ago = int(time.time()) - 500
        site.luns[0].labels[0] = labels.ext4_with_mmp("node-0", long_ago, long_ago)
        assert works(site, "open"), site.nodes[0].refusals

    quick = MarkChecker._read
    monkeypatch.setattr(MarkChecker, "_read", lambda *given, **named: (sleep(8.3), quick(*given, **named))[1])
    check(story)


def test_a_live_mark_with_this_nodes_name_refuses_if_no_scan_finds_its_writer_here(scans):
    def story(site):
        wrong = world.wrong  # that judge takes each mark with a node's name for that node's
        world.wrong = lambda judge, text: judge == "false-veto" or wrong(judge, text)
        begin(site, Step("read", for_s=1000))
        with site.luns[0].marked(0, "node-0"):  # by a clone
            sleep(7)
            assert "when the scan of all processes has ended" in refusal(site, "open")["remedy"]
            assert "scan" not in refusal(site, "open")["remedy"]

    scans(40)
    check_at_installation(story)
