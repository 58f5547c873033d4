# SPDX-License-Identifier: GPL-2.0-or-later
"""The records of nodes that have published their states. A guard is written as its letter."""

from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Holder, NodeRecord
from enforcer.model.node_state import GuardLevel, NodeState, summarize_guards

GUARDED = {"wwn-a": "e", "wwn-b": "e"}


def state_of(guards, asked=(), **fields):
    asked = [*map(ResourceId.parse, asked)]
    return NodeState(
        "boot",
        guards=summarize_guards(((ResourceId.parse(x), GuardLevel(y)) for x, y in guards.items()), asked),
        **fields,
    )


def record(node, guards, *, policy="p", live=True, boot="boot", tells=True, system=(), **fields):
    luns = frozenset(name.partition("/")[0] for name in guards) - set(system)
    state = node_state.write(state_of(guards, **fields), luns) if tells else ""
    entries = disk_facts.PublishedFacts(luns, version="0.6.0", state=state).entries()
    return NodeRecord(Holder(node, boot, "session"), policy, tuple(entries), live)
