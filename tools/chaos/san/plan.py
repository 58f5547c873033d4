# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of a run on the SAN, made from a seed before anything runs.

Faults, stacks and second faults are dealt from decks, so a run of 60 steps has each of them. Slow ones have few cards.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count, islice
from typing import TypeVar

from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.stacks import Layer

T = TypeVar("T")
STEPS = 60
STACKS = (*((layer, ISCSI) for layer in Layer), (Layer.BARE, NVME), (Layer.PARTITION, NVME))
FAULTS = {
    "portal-off": 3,
    "all-portals-off": 3,
    "logout": 3,
    "delete-path": 3,
    "restart-multipathd": 2,
    "reset-nvme": 1,
    "grow": 2,
    "remap": 2,
    "restart-array": 1,
}
ONLY_FOR = {"restart-multipathd": ISCSI, "reset-nvme": NVME}
NONE, POWER_OFF = "none", "power-off"
SECOND_FAULTS = {
    NONE: 6,
    "kill-enforcerd": 6,
    "stop-enforcerd": 3,
    "kill-keeper": 2,
    "stop-keeper": 2,
    "kill-leader": 2,
    "freeze-etcd": 3,
    "cut-link": 3,
    "pause-node": 2,
    POWER_OFF: 1,
}
NO_COMMANDS = ("pause-node", POWER_OFF)  # meanwhile nothing can be done in the node


@dataclass(frozen=True, slots=True)
class Step:
    """Both faults hit the node that has the stack mounted."""

    number: int
    node: int
    stack: int  # place in STACKS
    fault: str
    second: str
    second_outlasts: bool  # the second fault begins before the first one, and ends after it
    umounts: bool  # the node unmounts while the faults last
    portal: int

    def __str__(self) -> str:
        layer, transport = STACKS[self.stack]
        faults = (self.second, self.fault) if self.second_outlasts else (self.fault, self.second)
        said = ", meanwhile ".join(name for name in (*faults, "umount" if self.umounts else NONE) if name != NONE)
        return f"node-{self.node}, {layer} on {transport}: {said}"


def plan(seed: int, steps: int) -> list[Step]:
    """Make the first steps of a seed."""
    return list(islice(_steps(random.Random(seed)), steps))


def dealt(rng: random.Random, deck: Mapping[T, int]) -> Iterator[T]:
    """Deal the cards of a deck, and shuffle it anew at its end."""
    cards = [card for card, times in deck.items() for _ in range(times)]
    while True:
        yield from rng.sample(cards, len(cards))


def _steps(rng: random.Random) -> Iterator[Step]:
    stacks = {
        fault: dealt(rng, {n: 1 for n, (_, by) in enumerate(STACKS) if ONLY_FOR.get(fault, by) == by})
        for fault in FAULTS
    }
    for number, fault, second in zip(count(1), dealt(rng, FAULTS), dealt(rng, SECOND_FAULTS), strict=False):
        outlasts = second not in NO_COMMANDS and rng.random() < 0.35
        node, umounts, portal = rng.choice((1, 2)), rng.random() < 0.4, rng.choice((1, 2))
        yield Step(number, node, next(stacks[fault]), fault, second, outlasts, umounts, portal)
