# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the etcd transaction of a grant: all records of the set, and the deletions for it."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.model.lease import Guarantee
from enforcer.model.lease_names import is_name
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import delete, put
from enforcer.stores.etcd.records import KeyLayout, write_fence, write_last_grant, write_lease
from enforcer.stores.exclusion import Ruling


def last_grant_key(layout: KeyLayout, lun: str) -> str:
    """Return the key that every grant on this LUN writes.

    Every job may have a new name, so all names share one key.
    """
    return layout.last_name_grant if is_name(lun) else layout.last_grant(lun)


def grant_ops(
    layout: KeyLayout, ruling: Ruling, promised: Guarantee, facts: Mapping[str, str], since: str, base: int = 0
) -> list[Json]:
    """Build the operations that grant what ``ruling`` allows.

    ``since``: RFC 3339, UTC. ``base``: of the epoch.
    """
    me = ruling.me
    ours = {layout.resource(lease.resource, me.node): lease for lease in ruling.leases(0, since, promised, facts)}
    gone = [layout.resource(h.lease.resource, h.lease.holder.node) for h in ruling.taken_over]
    puts = [put(key, write_lease(lease, base)) for key, lease in ours.items()]
    last_grants = [
        put(key, write_last_grant(me.node, base)) for key in {last_grant_key(layout, r.lun) for r in ruling.wanted}
    ]
    facts_of_silence = [
        put(layout.fence(node, boot_id), write_fence(f"taken over by {me.node}", promised=True))
        for node, boot_id in sorted(ruling.silenced)
    ]
    return [*(delete(key) for key in dict.fromkeys(gone) if key not in ours), *puts, *last_grants, *facts_of_silence]
