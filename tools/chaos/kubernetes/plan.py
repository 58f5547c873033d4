# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of a seed. The same seed gives the same steps, and a longer plan begins with the shorter one."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator

from tools.chaos.kubernetes.events import EVENTS
from tools.chaos.kubernetes.faults import FAULTS
from tools.chaos.kubernetes.site import NAMES, TTL_S
from tools.chaos.kubernetes.step import Step

STEPS = max(len(EVENTS), len(FAULTS))  # so many have each event and each fault


def plan(seed: int, steps: int = STEPS) -> list[Step]:
    dice = random.Random(seed)
    events, faults = _dealt(EVENTS, dice), _dealt(FAULTS, dice)
    made = []
    for number in range(1, steps + 1):
        holder, rival = dice.sample(NAMES, 2)
        lasts_s = dice.randint(TTL_S // 3, 2 * TTL_S)
        after_s = dice.randrange(lasts_s)
        made.append(Step(number, next(events), next(faults), holder, rival, lasts_s, after_s, dice.getrandbits(32)))
    return made


def _dealt(names: Iterable[str], dice: random.Random) -> Iterator[str]:
    """Yield all names in a random order, again and again."""
    deck = list(names)
    while True:
        yield from dice.sample(deck, len(deck))
