# SPDX-License-Identifier: GPL-2.0-or-later
"""This node as a client of the lease store: its identity there, and the leases it may request."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from enforcer.daemon.leases.session_liveness import SessionLiveness
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Denied, HeldLease, Holder, Lease, LeaseStatus, Liveness
from enforcer.stores.interface import LeaseStore

NO_STORE = "no lease store for a multi-attached device"


class LeaseClient:
    """The lease store, with this node's identity and session in it."""

    def __init__(
        self,
        store: LeaseStore,
        me: Holder,
        deadline_ns: Callable[[], int | None],
        *,
        facts: Mapping[str, str] | None = None,
        multi_attached: Callable[[str], bool] | None,
    ) -> None:
        """Bind the store to this node's identity.

        ``deadline_ns()``: boot clock until which the node's session is live, None for a store without sessions.
        ``facts``: shown to users with every lease of this node. ``multi_attached(lun)``, for a single-node store: True
        if other nodes see the LUN. Such a store cannot keep them apart.
        """
        self.store, self.me, self.session = store, me, SessionLiveness(deadline_ns)
        self.facts, self._multi_attached = facts or {}, multi_attached

    def is_mine(self, held: HeldLease) -> bool:
        """Return True for a lease of this node in this boot, whichever session took it."""
        holder = held.lease.holder
        return (holder.node, holder.boot_id) == (self.me.node, self.me.boot_id)

    def wishes_of_others(self, leases: Iterable[HeldLease]) -> list[Lease]:
        """List the wishes of other nodes that are alive."""
        wishes = (held for held in leases if held.lease.resource.lun == WISHES and not self.is_mine(held))
        return [held.lease for held in wishes if held.liveness is Liveness.LIVE]

    def check_store_scope(self, luns: Collection[str]) -> Denied | None:
        """Return a refusal if the store knows only this node, and other nodes see one of these LUNs."""
        if self._multi_attached is None or not any(self._multi_attached(lun) for lun in luns):
            return None
        return Denied(LeaseStatus.UNKNOWN, NO_STORE, remedy='configure [store] kind = "etcd"', needs_shared_store=True)
