# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the claims of other nodes in their records, and remembers which LUNs they have listed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set

from enforcer.daemon.claims.claim_file import Sets
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.lease import NodeRecord
from enforcer.model.node_state import GuardLevel

MAX_GONE = 20_000  # LUNs that no node lists any more; the volumes of a cloud come and go for ever


def claims_on(
    names: Mapping[str, str], records: Iterable[NodeRecord], default_kind: ClaimKind
) -> dict[str, dict[str, ClaimKind]]:
    """List the claims by LUN and node.

    A node of 0.6.0 claims each disk that it does not guard, with the kind ``default_kind``. ``names`` gives the LUN for
    each name that a node may list it by.
    """
    newest = {each.holder.node: each for each in sorted(records, key=lambda each: each.live) if each.luns}
    found: dict[str, dict[str, ClaimKind]] = {}
    for node, record in newest.items():
        published = disk_facts.read(record.luns)
        claims = dict.fromkeys(_unguarded(published), default_kind) if published.claims is None else published.claims
        for name in claims.keys() & names.keys():
            found.setdefault(names[name], {})[node] = claims[name]
    return found


def has_claim_on(lun: str, record: NodeRecord) -> bool:
    """Return True if a node may have a claim of any kind on a LUN."""
    return record.luns_unknown or bool(claims_on({lun: lun}, [record], ClaimKind.LASTING))


def _unguarded(published: disk_facts.PublishedFacts) -> list[str]:
    """List the LUNs that a node does not guard.

    A node with very many LUNs publishes no state. Nothing would ever end a refusal for that.
    """
    if (state := node_state.read(published.state, published.luns | published.former)) is None:
        return []
    return [
        lun
        for lun in published.luns
        if lun not in state.guards or state.guards[lun].whole in (GuardLevel.OFF, GuardLevel.PARTS)
    ]


def ever_listed(before: Sets, seen: Sets, members: Set[str], mine: Set[str]) -> Sets:
    """Add what the members list now, and forget retired nodes. Too many LUNs are forgotten oldest first."""
    gone = [lun for lun in before if lun not in seen and lun not in mine]
    kept = (*gone[-MAX_GONE:], *sorted(mine & before.keys()), *seen)
    nodes = {lun: frozenset({*before.get(lun, ()), *seen.get(lun, ())} & members) for lun in kept}
    return {lun: some for lun, some in nodes.items() if some}
