# SPDX-License-Identifier: GPL-2.0-or-later
"""The list of the stories, and the helpers that they share."""

from __future__ import annotations

from collections.abc import Callable

from tools.simulation.conditions import Fault
from tools.simulation.play import calm
from tools.simulation.scheduler import until
from tools.simulation.site import Site
from tools.simulation.storage import Setup

_Story = Callable[[Site], None]
STORIES: dict[str, tuple[_Story, Setup]] = {}


def story(setup: Setup) -> Callable[[_Story], None]:
    """Enter a story under its name. The calm follows it."""

    def enter(told: _Story) -> None:
        def whole(site: Site) -> None:
            told(site)
            calm(site)

        STORIES[told.__name__.strip("_").replace("_", "-")] = whole, setup

    return enter


def hit(site: Site, fault: Fault, node: int = 0) -> None:
    """Let a fault last until it has hit something."""
    with site.nodes[node].conditions.under(fault):
        assert until(lambda: fault.hits, 30, every_s=0.001), f"{fault} has met nothing"
