# SPDX-License-Identifier: GPL-2.0-or-later
"""Limits the new leases of a node whose settings name another cluster than the one in which it stays.

The settings may be right, and the memory wrong. Then the nodes that share its disks are in the other cluster, and do
not see its leases. So it leases only the LUNs that another member of the remembered cluster has listed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from enforcer.model.disks.disk_facts import LEFT
from enforcer.model.disks.resource import Device, ResourceId
from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.model.request_clock import during
from enforcer.model.steps import STORE
from enforcer.settings.sections import ClusterChange, StoreKind
from enforcer.storage.identity.names import is_node_only
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError


class RememberedCluster:
    """Restricts new leases to the LUNs of the remembered cluster.

    ``change()``: the unconfirmed change of the cluster that the settings ask for now, if any.
    """

    def __init__(self, store: LeaseStore, me: Holder, change: Callable[[], ClusterChange | None]) -> None:
        self._store = store
        self._me = me
        self._change = change

    async def check(self, device: Device, wanted: Collection[ResourceId], left_s: float) -> Denied | None:
        """Refuse new leases of these resources of a device, unless their LUNs belong to this cluster."""
        change = self._change()
        # With CSI only the holder sees a disk. And no other node can mean a name that only this one knows.
        if change is None or self._store.name == StoreKind.KUBERNETES or all(is_node_only(r.lun) for r in wanted):
            return None
        try:
            async with asyncio.timeout(left_s):
                listed = await during(STORE, self._listed_luns())
        except (EnforcerError, TimeoutError) as error:
            return Denied(LeaseStatus.UNKNOWN, str(error) or "the lease store did not answer", remedy=change.remedy)
        listed.update(*(names for names in (*device.twins, *device.renamed) if not listed.isdisjoint(names)))
        for lun in sorted(r.lun for r in wanted if r.lun not in listed and not is_node_only(r.lun)):
            reason = f"the settings name {change.named}, and no other node of {change.remembered} has {lun}"
            return Denied(LeaseStatus.UNKNOWN, reason, remedy=change.remedy)
        return None

    async def _listed_luns(self) -> set[str]:
        me = self._me
        own = {me.boot_id, *(me.after or ())}
        others = (x for x in await self._store.nodes() if x.holder.node != me.node and x.holder.boot_id not in own)
        return {entry for record in others if LEFT not in record.luns for entry in record.luns}
