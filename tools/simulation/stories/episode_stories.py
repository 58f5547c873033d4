# SPDX-License-Identifier: GPL-2.0-or-later
"""Each episode as a story, with details that no change of the seeds moves."""

from __future__ import annotations

import random

from tools.simulation.episodes import episodes
from tools.simulation.judges.quiet import settle
from tools.simulation.site import Site
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story


def _play(site: Site, name: str, details: int) -> None:
    settle(site)
    episodes.EPISODES[name].play(site, random.Random(details))


@story(Setup(takeover="cut", ttl_s=12))
def _adopted_use(site: Site) -> None:
    _play(site, "adopted-use", 0)


@story(Setup(ttl_s=12))
def _double_use(site: Site) -> None:
    _play(site, "double-use", 0)


@story(Setup(takeover="cut", ttl_s=12))
def _new_path_of_a_disk(site: Site) -> None:
    _play(site, "new-path", 1)


@story(Setup("multipath", "cut", ttl_s=12))
def _new_path_of_a_map(site: Site) -> None:
    _play(site, "new-path", 0)


@story(Setup("partitions", ttl_s=12))
def _resized_partition(site: Site) -> None:
    _play(site, "resized-partition", 0)


@story(Setup(takeover="cut", ttl_s=12))
def _lasting_edit(site: Site) -> None:
    _play(site, "lasting-edit", 0)


@story(Setup("md", "reserve", ttl_s=12, lio=True))
def _separate_gateways(site: Site) -> None:
    _play(site, "separate-gateways", 0)


@story(Setup(takeover="reserve", ttl_s=12))
def _hidden_paths(site: Site) -> None:
    _play(site, "hidden-paths", 0)


@story(Setup("multipath", "reserve", ttl_s=12))
def _controller_switch(site: Site) -> None:
    _play(site, "controller-switch", 0)
