# SPDX-License-Identifier: GPL-2.0-or-later
"""Pacemaker starts after the lease store, and stops before the drain. Neither waits for ever."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path

import pytest

from enforcer.boot import main, pacemaker


@dataclass
class Node:
    """Stands for the clock, the daemon and systemd. Until ``over_s``, the store is away and the unit has a job."""

    state: str
    over_s: float
    now_s: float = 0.0
    limit_s: float = 90.0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    def ask(self, _verb, _fields):
        return {"waits_for": "the lease store: no answer" * (self.now_s < self.over_s)}

    def state_in_job(self, _unit):
        return self.state * (self.now_s < self.over_s)

    def extend_timeout(self, seconds):
        self.limit_s = self.now_s + seconds


@pytest.mark.parametrize(
    ("verb", "state", "over_s", "waited_s"),
    [
        ("start", "inactive", 40, 40),
        ("start", "inactive", math.inf, 180),
        ("start", "", math.inf, 0),
        ("stop", "deactivating", 600, 600),
        ("stop", "active", math.inf, 30),
        ("stop", "", math.inf, 0),
    ],
)
def test_it_waits_only_for_a_job_of_pacemaker(monkeypatch, verb, state, over_s, waited_s):
    node = Node(state, over_s)
    monkeypatch.setattr(pacemaker, "time", node)
    assert main.run(["pacemaker", verb], [], node, node, Path("/nonexistent")) == 0
    assert node.now_s == waited_s and (verb == "start" or node.limit_s > waited_s)
