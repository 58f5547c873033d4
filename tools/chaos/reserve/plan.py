# SPDX-License-Identifier: GPL-2.0-or-later
"""The steps of a run with reservations, made from a seed before anything runs.

One deck holds the faults of a whole run. A fault that ends with a boot has one card, because a boot takes a minute.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import islice

from tools.chaos.san.plan import dealt
from tools.lab.san.fabric import ISCSI, NVME
from tools.lab.san.stacks import Layer

STACKS = (
    (Layer.BARE, ISCSI),
    (Layer.BARE, NVME),
    (Layer.VOLUME, ISCSI),
    (Layer.VOLUME, NVME),
    (Layer.PARTITION, ISCSI),
)


@dataclass(frozen=True, slots=True)
class Fault:
    """How often a run has it, and which stacks it can hit."""

    cards: int
    transports: tuple[str, ...] = (ISCSI, NVME)
    layers: tuple[Layer, ...] = tuple(Layer)


FAULTS = {
    "pause-node": Fault(5),
    "cut-link": Fault(5),
    "stop-keeper": Fault(3),
    "power-off": Fault(1),
    "queued-writes": Fault(2),
    "held-write": Fault(1, (ISCSI,), (Layer.BARE,)),
    "lost-abort": Fault(1, (NVME,), (Layer.BARE,)),
    "kill-evictor": Fault(2, (ISCSI,)),  # on NVMe it may lose an abort
    "old-key": Fault(3, (ISCSI,)),
    "old-key-deposed": Fault(2, (ISCSI,)),
    "dead-at-grant": Fault(3),
    "new-login": Fault(5),
    "kill-enforcerd": Fault(3),
    "store-away": Fault(2),
    "uneven-return": Fault(2),
    "busy-holder": Fault(2),
    "path-loses-key": Fault(2, (ISCSI,), (Layer.BARE,)),  # on the others, the rival's path would lose its key too
    "hand-over": Fault(4),
    "controller-switch": Fault(2, (ISCSI,)),
    "switch-in-takeover": Fault(2, (ISCSI,)),
    "array-restores": Fault(2, (ISCSI,)),
    "array-forgets": Fault(5),
    "forgets-and-dies": Fault(1),
}
STEPS = sum(fault.cards for fault in FAULTS.values())


@dataclass(frozen=True, slots=True)
class Step:
    """The fault hits the node that writes to the stack."""

    number: int
    node: int
    stack: int  # place in STACKS
    fault: str
    portal: int
    waits: bool  # in a takeover, the rival's mount waits; else it is tried again
    rival_leaves: bool  # after a takeover, the rival unmounts before the deposed node goes on
    rival_beside: bool  # the rival writes to the second volume of a group; else the node does

    def __str__(self) -> str:
        layer, transport = STACKS[self.stack]
        beside = f" (beside {'the rival' if self.rival_beside else 'its own'})" if layer is Layer.VOLUME else ""
        return f"node-{self.node}, {layer} on {transport}{beside}: {self.fault}"


def plan(seed: int, steps: int, only: Collection[str] = ()) -> list[Step]:
    """Make the first steps of a seed. With ``only``, these faults come equally often, and no others."""
    return list(islice(_steps(random.Random(seed), only), steps))


def _steps(rng: random.Random, only: Collection[str]) -> Iterator[Step]:
    stacks = {
        name: dealt(rng, {n: 1 for n, (layer, by) in enumerate(STACKS) if by in f.transports and layer in f.layers})
        for name, f in FAULTS.items()
    }
    deck = dict.fromkeys(only, 1) or {name: fault.cards for name, fault in FAULTS.items()}
    for number, name in enumerate(dealt(rng, deck), 1):
        node, portal = rng.choice((1, 2)), rng.choice((1, 2))
        waits, leaves, beside = (rng.random() < share for share in (0.5, 0.4, 0.7))
        yield Step(number, node, next(stacks[name]), name, portal, waits, leaves, beside)
