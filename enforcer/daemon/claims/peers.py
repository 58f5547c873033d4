# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the claims of other nodes in their records, and remembers which LUNs they have listed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set

from enforcer.daemon.claims.stored import Sets
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_claims import Claim
from enforcer.model.lease import NodeRecord
from enforcer.model.node_state import Guard

MOST_GONE = 20_000  # LUNs that no node lists any more; the volumes of a cloud come and go for ever


def claims_on(names: Mapping[str, str], records: Iterable[NodeRecord], unsaid: Claim) -> dict[str, dict[str, Claim]]:
    """List them by LUN and node. A node of 0.6.0 claims each disk that it does not guard, in the way ``unsaid``.

    ``names``: the LUN for each name that a node may list it by.
    """
    newest = {each.holder.node: each for each in sorted(records, key=lambda each: each.live) if each.luns}
    found: dict[str, dict[str, Claim]] = {}
    for node, record in newest.items():
        told = disk_facts.read(record.luns)
        claims = dict.fromkeys(_unguarded(told), unsaid) if told.claims is None else told.claims
        for name in claims.keys() & names.keys():
            found.setdefault(names[name], {})[node] = claims[name]
    return found


def has_claim_on(lun: str, record: NodeRecord) -> bool:
    """Tell whether a node may claim a LUN, in any way."""
    return record.luns_unknown or bool(claims_on({lun: lun}, [record], Claim.LASTING))


def _unguarded(told: disk_facts.Published) -> list[str]:
    """A node with very many LUNs publishes no state. Nothing would ever end a refusal for that."""
    if (state := node_state.read(told.state, told.luns | told.former)) is None:
        return []
    return [lun for lun in told.luns if lun not in state.guards or state.guards[lun].whole in (Guard.OFF, Guard.PARTS)]


def ever_listed(before: Sets, seen: Sets, members: Set[str], mine: Set[str]) -> Sets:
    """Add what the members list now, and forget retired nodes. Too many LUNs are forgotten oldest first."""
    gone = [lun for lun in before if lun not in seen and lun not in mine]
    kept = (*gone[-MOST_GONE:], *sorted(mine & before.keys()), *seen)
    nodes = {lun: frozenset({*before.get(lun, ()), *seen.get(lun, ())} & members) for lun in kept}
    return {lun: some for lun, some in nodes.items() if some}
