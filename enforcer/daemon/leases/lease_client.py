# SPDX-License-Identifier: GPL-2.0-or-later
"""This node as a client of the lease store: who it is there, and what it may ask for."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from enforcer.daemon.leases.session_life import SessionLife
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Denied, HeldLease, Holder, Lease, Liveness, Standing
from enforcer.stores.interface import LeaseStore

NO_STORE = "no lease store for a multi-attached device"


class LeaseClient:
    """Knows the store, and this node's session in it."""

    def __init__(
        self,
        store: LeaseStore,
        me: Holder,
        deadline_ns: Callable[[], int | None],
        *,
        facts: Mapping[str, str] | None = None,
        multi_attached: Callable[[str], bool] | None,
    ) -> None:
        """``deadline_ns()``: boot clock until which the node's session is live, None for a store without sessions.

        ``facts``: what every lease of this node tells people. ``multi_attached(lun)``, for a store that knows this node
        alone: do other nodes see the LUN? Such a store cannot keep them apart.
        """
        self.store, self.me, self.session = store, me, SessionLife(deadline_ns)
        self.facts, self._multi_attached = facts or {}, multi_attached

    def is_mine(self, held: HeldLease) -> bool:
        """True for a lease of this node in this boot, whichever session took it."""
        holder = held.lease.holder
        return (holder.node, holder.boot_id) == (self.me.node, self.me.boot_id)

    def wishes_of_others(self, leases: Iterable[HeldLease]) -> list[Lease]:
        """List the wishes of other nodes that are alive."""
        wishes = (held for held in leases if held.lease.resource.lun == WISHES and not self.is_mine(held))
        return [held.lease for held in wishes if held.liveness is Liveness.LIVE]

    def may_not_ask(self, luns: Collection[str]) -> Denied | None:
        """The refusal if the store knows this node alone and other nodes see one of these LUNs."""
        if self._multi_attached is None or not any(self._multi_attached(lun) for lun in luns):
            return None
        return Denied(Standing.UNKNOWN, NO_STORE, remedy='configure [store] kind = "etcd"', needs_shared_store=True)
