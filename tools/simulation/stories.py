# SPDX-License-Identifier: GPL-2.0-or-later
"""Orders of events that are written by hand. Each has shown a fault once, and no change of the seeds loses it."""

from __future__ import annotations

from collections.abc import Callable

from tools.simulation.conditions import Fault
from tools.simulation.play import READY_S, calm
from tools.simulation.scheduler import sleep, until
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.uses import Use

_Story = Callable[[Site], None]
STORIES: dict[str, tuple[_Story, Setup]] = {}


def _story(setup: Setup) -> Callable[[_Story], None]:
    """Enter a story under its name. The calm follows it."""

    def enter(story: _Story) -> None:
        def whole(site: Site) -> None:
            story(site)
            calm(site)

        STORIES[story.__name__.strip("_").replace("_", "-")] = whole, setup

    return enter


def _hit(site: Site, fault: Fault, node: int = 0) -> None:
    """Let a fault last until it has hit something."""
    with site.nodes[node].conditions.under(fault):
        assert until(lambda: fault.hits, 30, every_s=0.001), f"{fault} has met nothing"


@_story(Setup())
def _late_mount_record(site: Site) -> None:
    """The record of a mount reaches etcd after the umount."""
    sleep(2 * READY_S)
    Use(site, Step("mount", for_s=4))
    _hit(site, Fault("late-writes", 15, "mounts"))


@_story(Setup(takeover="cut", wait_s=10))
def _wish_under_a_cut(site: Site) -> None:
    """A caller waits for a disk. Its wish is no disk, so nothing warns that it cannot be cut."""
    sleep(READY_S)
    Use(site, Step("mount", for_s=5))
    sleep(1)
    waiting = Use(site, Step("mount", 1))
    assert until(lambda: site.etcd.records("res/wishes/"), 5)
    assert waiting.worked()
