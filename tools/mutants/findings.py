# SPDX-License-Identifier: GPL-2.0-or-later
"""Findings: each row lets a node say "Protected" although another one can write to its disk."""

from __future__ import annotations

from tools.mutants.row import Mutant

_PEERS = "tests/unit/health/test_peers.py"

MUTANTS = (
    Mutant(
        "peer-audit-unseen",
        "A peer in mode audit can write unasked.",
        "enforcer/health/peers.py",
        "_NOT_ENFORCED = (GuardLevel.OFF, GuardLevel.AUDIT)",
        "_NOT_ENFORCED = (GuardLevel.OFF,)",
        f"{_PEERS}::test_both_nodes_name_the_peer_and_the_disk",
    ),
    Mutant(
        "state-of-an-old-boot",
        "The state of an earlier boot is not believed.",
        "enforcer/health/peers.py",
        "state if state is not None and state.boot_id == newest.holder.boot_id else None,",
        "state,",
        f"{_PEERS}::test_a_node_that_may_not_enforce_is_never_taken_for_protected",
    ),
    Mutant(
        "part-not-answered",
        "A node lists each part that another one lists, so that they can be compared.",
        "enforcer/model/node_state.py",
        " or ResourceId(lun, path) in asked",
        "",
        f"{_PEERS}::test_both_nodes_name_a_part_that_only_one_of_them_guards",
    ),
    Mutant(
        "silent-peer-believed",
        "A node without a session may run without its gate.",
        "enforcer/health/peers.py",
        '    if not peer.live:\n        return "has no session"\n',
        "",
        f"{_PEERS}::test_a_node_that_may_not_enforce_is_never_taken_for_protected",
    ),
)
