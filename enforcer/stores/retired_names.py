# SPDX-License-Identifier: GPL-2.0-or-later
"""Other names of nodes that a store has retired by itself.

The marks that those nodes have left on disks bear these names.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from enforcer.model.lease import NodeRecord
from enforcer.stores.interface import LeaseStore, TakesNearbySnapshots, read_snapshot


@runtime_checkable
class _HasRetiredNodes(Protocol):
    """A snapshot of a store that retires nodes by itself."""

    def retired_nodes(self) -> Sequence[NodeRecord]:
        """List the retired nodes that had other names. Their records have nothing else."""


async def nodes_with_retired(store: LeaseStore) -> Sequence[NodeRecord]:
    """List the nodes as ``LeaseStore.nodes`` does, and the retired ones too. Raises StoreUnavailable."""
    snapshot = await read_snapshot(store) if isinstance(store, TakesNearbySnapshots) else store
    return [*await snapshot.nodes(), *(snapshot.retired_nodes() if isinstance(snapshot, _HasRetiredNodes) else ())]
