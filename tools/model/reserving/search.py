# SPDX-License-Identifier: GPL-2.0-or-later
"""Breadth first through the reservation model, until no new state is left."""

from __future__ import annotations

import time
from collections.abc import Iterator

from tools.model.reserving import claims, daemon, failures, paths
from tools.model.reserving.state import NAMES, Scenario, World
from tools.model.search import Explored, Found, history
from tools.model.state import Violation


def explore(scenario: Scenario) -> Explored:
    """Every history from the scenario's start. ``phases`` counts the events that led to new states."""
    began, seen, start = time.process_time(), Explored(0), claims.writing(scenario.start, scenario)
    came: dict[World, tuple[World, str] | None] = {start: None}
    layer = [start]
    while layer and seen.found is None:
        following, seen.depth = [], seen.depth + 1
        for world in layer:
            for who, label, changed in _events(world, scenario):
                seen.transitions += 1
                after, way = claims.writing(changed, scenario), (world, f"{who}{label}")
                if came.setdefault(after, way) is not way:
                    continue
                following.append(after)
                seen.phases[label] += 1
                try:
                    claims.check(after, scenario)
                except Violation as wrong:
                    seen.found = seen.found or Found(str(wrong), history(came, after))
        layer = following
    seen.states, seen.complete, seen.seconds = len(came), seen.found is None, time.process_time() - began
    return seen


def _events(world: World, scenario: Scenario) -> Iterator[tuple[str, str, World]]:
    for label, after in failures.of_array(world):
        yield "", label, after
    for n in range(len(world.nodes)):
        for events in daemon.steps(world, n, scenario), paths.admitting(world, n), failures.of_node(world, n, scenario):
            for label, after in events:
                yield f"{NAMES[n]}: ", label, after
