# SPDX-License-Identifier: GPL-2.0-or-later
"""Each judge complains when its promise is broken behind the product's back, and a failure shrinks."""

import logging
import socket
from dataclasses import replace

import pytest

from enforcer.kernel.abi import GuardState, GuardTableEntry
from tools.simulation import runs, wirings
from tools.simulation.judges.messages import AFTER_S
from tools.simulation.machine.block import File
from tools.simulation.machine.uses import Use
from tools.simulation.plans import Plan
from tools.simulation.play import READY_S, calm, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.storage import Setup


def _write_unasked(site, disk):
    block = site.nodes[1].boot.kernel.block
    block.files.append(File(block.disks()[disk], writes=True))


def two_writers(site):
    _write_unasked(site, 0)


def no_lease(site):
    _write_unasked(site, 1)


def old_cache(site):
    site.nodes[0].boot.kernel.block.disks()[0].outdated = True
    Use(site, Step("open"))


def evicted(site):
    site.luns[0].array.register("stranger", None, 7, None)
    site.luns[0].array.reserve("stranger", 7, 1)


def false_veto(site):
    sleep(5)
    site.luns[0].mark_ext4(0, mounted=True)


def warning(site):
    site.nodes[0].boot.users.spawn(logging.warning, "a scan of all processes takes longer than 5 s")


def late_answer(site):
    site.nodes[1].boot.running["daemon"].stopped_until_s = 60
    Use(site, Step("mount", 1))


def void_permit(site):
    site.nodes[1].boot.kernel.gate.tables.guard.put = lambda *_: None


def left_key(site):
    site.luns[1].array.register("stranger", None, 7, None)


def stuck(site):
    block = site.nodes[0].boot.kernel.block
    block.set_down(block.disks()[1], True)


def own_disk(site):
    boot = site.nodes[0].boot
    boot.kill("daemon", 5)
    boot.kernel.gate.tables.guard.clear()
    Use(site, Step("open"))


def no_end(site):
    site.nodes[1].boot.running["daemon"].stopped_until_s = 200
    play(site, [Step("restart", 1)])


def unreserved(site):
    site.nodes[1].settings = replace(site.nodes[1].settings, lost=replace(site.nodes[1].settings.lost, reservation=()))
    play(site, [Step("restart", 1)])


def unchecked(site):
    """The daemon's request for a lease has only just reached etcd."""
    Use(site, Step("open", 1, disk=1))
    assert until(lambda: site.etcd.records(f"res/{site.luns[1].name}"), 1, every_s=0.0001)
    kernel = site.nodes[1].boot.kernel
    kernel.gate.tables.guard.put(kernel.block.disks()[1].dev.to_kernel(), GuardTableEntry(state=GuardState.LIVE))


def foreign_mark(site):
    """The daemon reads the disk as it was before the mark."""
    site.luns[1].read = lambda _, length: bytes(length)
    play(site, [Step("stranger", disk=1, for_s=2), Step("open", 1, at_s=1, disk=1)])


def simulation(site):
    socket.socket()


BREAKS = (two_writers, no_lease, old_cache, evicted, false_veto, warning, late_answer, void_permit, left_key, stuck)


def _complaints(breaks):
    def story(site):
        sleep(READY_S)
        Use(site, Step("mount", for_s=3))
        sleep(1)
        breaks(site)
        calm(site)

    return runs.run(story, Setup(takeover="reserve" if breaks is unreserved else "none")).complaints


def test_nobody_complains_about_a_plain_mount():
    assert not _complaints(lambda _: None)


@pytest.mark.parametrize("breaks", [*BREAKS, own_disk, no_end, unreserved, unchecked, foreign_mark, simulation])
def test_the_judge_of_that_name_complains(breaks):
    assert breaks.__name__.replace("_", "-") in _complaints(breaks)


def test_nobody_complains_about_a_refusal_for_a_live_mark():
    def refused(site):
        play(site, [Step("stranger", disk=1, for_s=5), Step("open", 1, at_s=1, disk=1)])
        assert site.counts["vetoes"] == 1

    assert not _complaints(refused)


def test_a_lost_session_excuses_no_eviction_of_a_later_use():
    def breaks(site):
        play(site, [Step("expire"), Step("mount", at_s=15, for_s=5)])
        sleep(3)
        evicted(site)

    assert "evicted" in _complaints(breaks)


def test_a_few_lost_reads_excuse_no_lost_session():
    def breaks(site):
        site.nodes[0].boot.running["keeper"].stopped_until_s = 60
        play(site, [Step("lossy", at_s=at_s, cue="read", twist="read", for_s=0.01) for at_s in range(0, 40, 6)])

    assert "evicted" in _complaints(breaks)


@pytest.mark.parametrize(("taken_over", "judges"), [(True, []), (False, ["warning"])])
def test_a_cut_explains_an_unreadable_group_for_as_long_as_the_disk_stays_cut(taken_over, judges):
    def story(site):
        sleep(READY_S)
        steps = [Step("mount", 1, for_s=26), Step("away", 1, at_s=1, for_s=24)]
        play(site, steps + [Step("mount", at_s=19, for_s=1)] * taken_over)
        sleep(2 * AFTER_S)
        assert site.nodes[1].boot.kernel.block.disks()[0].cut == taken_over
        site.nodes[1].boot.users.spawn(logging.warning, "the map 253:0 could not be compared with its group: ENXIO")
        sleep(1)

    assert list(runs.run(story, Setup(stack="volumes", takeover="cut", ttl_s=12)).complaints) == judges


@pytest.mark.parametrize(("node", "judges"), [(0, []), (1, ["unreserved"])])
def test_hidden_paths_excuse_a_missing_reservation_for_the_whole_boot_of_that_guest_only(node, judges):
    def story(site):
        sleep(READY_S)
        wirings.make_guest(site.nodes[0])
        wirings.give_second_paths(site, site.nodes[0])
        Use(site, Step("mount", for_s=1))  # the daemon warns only this once
        unreserved(site)
        sleep(2 * AFTER_S)
        Use(site, Step("mount", node, for_s=1))
        sleep(3)

    assert list(runs.run(story, Setup(takeover="reserve")).complaints) == judges


@pytest.mark.parametrize(("given_up", "judges"), [(True, []), (False, ["warning"])])
def test_only_a_boot_that_was_given_up_may_call_itself_fenced_while_it_has_a_session(given_up, judges):
    def story(site):
        sleep(READY_S)
        boot = site.nodes[0].boot
        site.judges.stops.given_up |= {boot.id} if given_up else set()
        boot.users.spawn(logging.warning, "the session is lost: this boot of node-0 was confirmed fenced")
        sleep(1)

    assert list(runs.run(story, Setup()).complaints) == judges


def test_a_failure_shrinks_to_the_steps_that_it_needs():
    """A cut trusts etcd's clock, so a session that ends early breaks its promise."""
    needed = Step("mount", for_s=9, at_s=READY_S), Step("expire", at_s=READY_S + 1)
    others = [Step(what, 1, at_s=READY_S, disk=1) for what in ("open", "reload", "slow-disks", "mount", "starve")]
    plan = Plan(1, Setup(takeover="cut", ttl_s=12), (*others[:2], needed[0], *others[2:], needed[1]))
    assert runs.shrink(plan, "broken-cut").steps == needed


@pytest.mark.parametrize(("after_s", "judges"), [(0.1, []), (5, ["exception"])])
def test_a_power_cut_blames_a_failed_task_only_if_its_owner_has_had_time_to_check(after_s, judges):
    async def fail():
        raise OSError("nobody has looked yet")

    def story(site):
        sleep(READY_S)
        loop = site.nodes[0].boot._loops["daemon"]
        loop.call_soon_threadsafe(loop.create_task, fail())
        sleep(after_s)
        site.nodes[0].power_off()

    assert list(runs.run(story, Setup()).complaints) == judges
