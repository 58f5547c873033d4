# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the running nodes before a node joins. It changes nothing."""

from __future__ import annotations

import contextlib
import time
from datetime import datetime

from enforcer.model.lease import NodeRecord
from enforcer.settings import StoreSettings
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.objects import ObjectClient
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession

_MAX_NODES = 20  # each node of a rollout checks, and the records of all would be many megabytes
_CLOCKS_DIFFER_S = 60.0


async def live_nodes(store: StoreSettings) -> list[NodeRecord]:
    """Read the records of some nodes that have renewed lately.

    No lease may depend on that. Raises StoreUnavailable.
    """
    api = KubernetesApi(store)
    try:
        await api.authenticate()
        sessions = await ObjectClient(api, "NodeSession", "node").all_decoded(NodeSession.read, NodeSession.read)
        records = ObjectClient(api, "NodeDisk", "node")
        names = [each.holder.node for each in sessions if _has_renewed(each)][:_MAX_NODES]
        found = [await records.get_decoded(name, NodeDisk.read, NodeDisk.read) for name in names]
    finally:
        await api.close()
    return [NodeRecord(each.holder, each.policy, each.entries, live=True) for each in found if each]


def _has_renewed(session: NodeSession) -> bool:
    with contextlib.suppress(ValueError, OverflowError):
        age_s = time.time() - datetime.fromisoformat(session.renewed).timestamp()
        return age_s < session.ttl_s + _CLOCKS_DIFFER_S and not session.retired
    return False
