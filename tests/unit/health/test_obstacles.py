# SPDX-License-Identifier: GPL-2.0-or-later
"""What a standby publishes of its obstacles within each store's limits, and for how long a shutdown is information."""

from __future__ import annotations

import time

import pytest

from enforcer.health import peers, standby
from enforcer.model import node_state
from enforcer.model.node_state import GuardLevel, LunGuard, NodeState
from enforcer.model.obstacles import Obstacle, ObstacleCause

LUNS = [f"wwn-0x{number:032x}" for number in range(300)]
GUARDS = dict.fromkeys(LUNS, LunGuard(GuardLevel.ENFORCE))


def published(holders):
    obstacles = (
        Obstacle(lun, holder, ObstacleCause.POLICY, "why " * 30, "remedy " * 20, "/srv")
        for lun, holder in zip(LUNS, holders, strict=False)
    )
    chosen = standby.obstacles_to_publish({"obstacles": [each._asdict() for each in obstacles]}, ())
    return node_state.write(NodeState("boot", guards=GUARDS, obstacles=chosen), LUNS)


def test_a_small_store_keeps_the_message_of_a_single_obstacle():
    (kept,) = node_state.read(node_state.shortened(published(["one"]), LUNS), LUNS).obstacles
    assert kept.why and kept.remedy


@pytest.mark.parametrize("is_small", [False, True])
def test_with_hundreds_of_obstacles_each_holder_still_learns_of_one_and_the_guards_stay(is_small):
    text = published(["one"] * 298 + ["two", "three"])
    state = node_state.read(node_state.shortened(text, LUNS) if is_small else text, LUNS)
    assert state.guards == GUARDS and len(text) < 6000
    (found,) = standby.holder_findings([("spare", [x for x in state.obstacles if x.holder == "three"])], {}, [])
    assert f"spare could not take over {LUNS[-1]}" in found.message
    assert found.remedy == ("for the remedy, on spare: enforcer status" if is_small else "remedy " * 20)


def test_an_obstacle_of_a_later_version_is_still_a_warning():
    text = published(["one"]).replace('"policy"', '"later"').replace('"/srv"', '"/srv",7')
    (found,) = standby.holder_findings([("spare", node_state.read(text, LUNS).obstacles)], {}, [])
    assert found.code == "standby-not-ready"


@pytest.mark.parametrize(
    ("minutes_ago", "code"),
    [(14.9, "peer-shut-down"), (-1, "peer-shut-down"), (15.1, "peer-silent"), (-600, "peer-silent")],
)
def test_a_clean_shutdown_is_information_for_15_minutes_even_by_a_clock_that_is_ahead(minutes_ago, code):
    me = peers.PeerNode("one", True, luns=frozenset(LUNS), state=NodeState("a", guards=GUARDS))
    state = NodeState("b", guards=GUARDS, shutdown_s=int(time.time() - 60 * minutes_ago))
    gone = peers.PeerNode(
        "two", False, luns=frozenset(LUNS), state=node_state.read(node_state.write(state, LUNS), LUNS)
    )
    (found,) = peers.findings_for_node(me, [gone])
    assert (found.code, "retire" in found.remedy) == (code, code == "peer-silent")
