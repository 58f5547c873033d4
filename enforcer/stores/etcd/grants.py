# SPDX-License-Identifier: GPL-2.0-or-later
"""What one transaction of etcd writes for a grant: all records of the set, and what had to go for it, or nothing."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.model.lease import Guarantee
from enforcer.model.lease_names import is_name
from enforcer.stores.claims import Ruling
from enforcer.stores.etcd.connection.api import delete, put
from enforcer.stores.etcd.connection.client import Json
from enforcer.stores.etcd.records import Layout, write_fence, write_lease, write_turn


def turn_key(layout: Layout, lun: str) -> str:
    """The record that every grant on this LUN writes. Every job may have a new name, so all names share one."""
    return layout.names_turn if is_name(lun) else layout.turn(lun)


def grant_ops(
    layout: Layout, ruling: Ruling, promised: Guarantee, facts: Mapping[str, str], since: str, base: int = 0
) -> list[Json]:
    """The operations for what ``ruling`` lets its claimant have; ``since``: RFC 3339, UTC; ``base``: of the epoch."""
    me = ruling.me
    ours = {layout.resource(lease.resource, me.node): lease for lease in ruling.leases(0, since, promised, facts)}
    gone = [layout.resource(h.lease.resource, h.lease.holder.node) for h in ruling.taken_over]
    puts = [put(key, write_lease(lease, base)) for key, lease in ours.items()]
    turns = [put(key, write_turn(me.node, base)) for key in {turn_key(layout, r.lun) for r in ruling.wanted}]
    facts_of_silence = [
        put(layout.fence(node, boot_id), write_fence(f"taken over by {me.node}", promised=True))
        for node, boot_id in sorted(ruling.silenced)
    ]
    return [*(delete(key) for key in dict.fromkeys(gone) if key not in ours), *puts, *turns, *facts_of_silence]
