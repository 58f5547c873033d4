# SPDX-License-Identifier: GPL-2.0-or-later
"""The entries that a node with a state publishes."""

from __future__ import annotations

from enforcer.model import node_state
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.node_state import GateState, GuardLevel, LunGuard, NodeState


def entries(
    boot_id: str, gate: GateState = GateState.ON, obstacles=(), **guards: GuardLevel | LunGuard
) -> frozenset[str]:
    """Make them for a node that guards these LUNs so."""
    by_lun = {lun: each if isinstance(each, LunGuard) else LunGuard(each) for lun, each in guards.items()}
    state = node_state.write(NodeState(boot_id, gate, guards=by_lun, obstacles=obstacles), guards)
    return PublishedFacts(frozenset(guards), version="0.6.0", state=state).entries()
