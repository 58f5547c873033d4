# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole run: it starts the site, plays the steps, and ends all that it has started."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tools.chaos.kubernetes.events import EVENTS
from tools.chaos.kubernetes.scene import Scene
from tools.chaos.kubernetes.site import NAMES, Site
from tools.chaos.kubernetes.step import Step


def run(steps: Iterable[Step], place: Path, say: Callable[[str], None]) -> None:
    """``place`` gets the logs. Raises Broken at the first broken promise, and NoKubernetes."""
    with ExitStack() as stack:
        site = Site(place, stack)
        # The threads end after the machines, which may keep them waiting, and before the servers, which they may start.
        threads = stack.enter_context(ThreadPoolExecutor(len(NAMES) + 1))
        try:
            site.start()
            for step in steps:
                say(str(step))
                scene = Scene(site, step, threads, say)
                scene.begin()
                EVENTS[step.event](scene)
                scene.end()
        finally:
            site.over.set()
        say(f"{site.judge.mounts} mounts, {site.answered(429)} answers with 429, {site.answered(410)} with 410")
