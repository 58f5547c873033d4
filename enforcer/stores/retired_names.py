# SPDX-License-Identifier: GPL-2.0-or-later
"""The other names of nodes that a store has retired by itself. The marks that they have left on disks bear those."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from enforcer.model.lease import NodeRecord
from enforcer.stores.interface import LeaseStore, TellsNearby, look


@runtime_checkable
class _TellsRetired(Protocol):
    """A look at such a store."""

    def retired(self) -> Sequence[NodeRecord]:
        """List the retired nodes that had other names. Their records have nothing else."""


async def nodes_with_retired(store: LeaseStore) -> Sequence[NodeRecord]:
    """List the nodes as ``LeaseStore.nodes`` does, and the retired ones too. Raises StoreUnavailable."""
    seen = await look(store) if isinstance(store, TellsNearby) else store
    return [*await seen.nodes(), *(seen.retired() if isinstance(seen, _TellsRetired) else ())]
