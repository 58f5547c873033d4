# SPDX-License-Identifier: GPL-2.0-or-later
"""multipathd has the permit for a table with a new path, and its node reserves the LUN before that table is loaded."""

import pytest
from lab_site import check, end, hold, refusal, works

from tools.simulation.conditions import Fault
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.stories.story import hit


def delay_a_table(site, delay_s):
    """Let a path return, and hold its table up after the permit. Returns the map."""
    block = site.nodes[0].boot.kernel.block
    (mapped,) = (each for each in block.devices.values() if each.name == "dm-0")
    begin(site, Step("disk-gone", for_s=2, disk=1))
    assert until(lambda: len(mapped.below) == 1, 1)
    hit(site, Fault("slow-callers", delay_s))
    assert len(mapped.below) == 1
    return mapped


@pytest.mark.parametrize("has_joined_before", [False, True])
def test_a_path_that_the_join_has_missed_carries_no_write_until_it_is_registered(has_joined_before):
    def story(site):
        if has_joined_before:
            assert works(site, "open")
        mapped = delay_a_table(site, 4)
        begin(site, Step("disk-down", for_s=0.5, disk=1))
        use = hold(site, "open")
        sleep(15)
        assert len(mapped.below) == len(site.luns[0].array.keys) == 2
        end(use)

    check(story, stack="multipath", takeover="reserve")


def test_a_table_whose_paths_are_all_registered_delays_no_use():
    def story(site):
        mapped = delay_a_table(site, 4)
        hold(site, "open")
        assert len(mapped.below) == 1
        assert until(lambda: len(mapped.below) == 2, 4)

    check(story, stack="multipath", takeover="reserve")


def test_a_load_that_hangs_refuses_the_use_until_it_ends():
    def story(site):
        mapped = delay_a_table(site, 50)
        begin(site, Step("disk-down", for_s=0.5, disk=1))
        assert "a table with an unregistered path is still being loaded" in refusal(site, "open")["reason"]
        assert until(lambda: not site.judges.left_over("res"), 1), "a second try would pass under that lease"
        assert until(lambda: len(mapped.below) == 2, 50)
        assert works(site, "open")

    check(story, stack="multipath", takeover="reserve")
