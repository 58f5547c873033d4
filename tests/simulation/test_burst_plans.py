# SPDX-License-Identifier: GPL-2.0-or-later
"""Seeds with volumes have bursts, and a burst complains if a free volume is refused."""

from lab_site import TTL_S

from tools.simulation import plans, runs
from tools.simulation.episodes.bursts import Burst, hold_burst
from tools.simulation.judges.quiet import settle
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import STRANGER, Setup

USES = tuple(Step("mount", disk=volume) for volume in range(3))


def _run(burst, *, marked=None):
    def story(site):
        sleep(READY_S)
        settle(site)
        if marked is None:
            return hold_burst(site, burst)
        with site.luns[0].marked(site.nodes[0].boot.kernel.block.target(site.luns, marked).start, STRANGER):
            return hold_burst(site, burst)

    return runs.run(story, Setup("volumes", ttl_s=TTL_S, volumes=len(USES)))


def test_a_burst_lets_only_its_blocked_volume_be_refused():
    result = _run(Burst(USES, obstacle="marked", blocked=1))
    assert (result.complaints, result.counts["uses"], result.counts["refused"]) == ({}, 2, 1)
    assert list(_run(Burst(USES), marked=1).complaints) == ["stuck"]


def test_the_seeds_with_volumes_plan_each_kind_of_burst():
    bursts = [burst for seed in range(1, 100) for burst in plans.make(seed, stack="volumes").bursts]
    assert {burst.failover for burst in bursts} == {"", "move", "power", "away"}
    assert {burst.obstacle for burst in bursts} == {"", "held", "marked"}
    assert any(use.twist == "kill" for burst in bursts for use in burst.uses)
    faults = {(step.what, step.cue) for burst in bursts for step in (*burst.at_begin, *burst.at_end)}
    assert faults >= {(what, cue) for what in ("kill-daemon", "lost-answers") for cue in ("grant", "release")}
