# SPDX-License-Identifier: GPL-2.0-or-later
"""Asks the store which leases of this boot were taken over.

That a lease is missing proves nothing: the store may have been restored, or somebody may have deleted the record. The
proof is a later grant on its LUN that this boot has not got. The store remembers the last one, also after its holder
has left. A store that does not must show that this boot is fenced, or that a copy of the machine has replaced it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.takeovers.lease_notes import LeaseNotes
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Lease
from enforcer.stores.interface import ForgetsGrants
from enforcer.util.errors import LeaseLost, NoSession


async def find_taken_over(client: LeaseClient, notes: LeaseNotes, suspects: Collection[ResourceId]) -> list[ResourceId]:
    """Select those of these noted leases that were taken over. Raises EnforcerError."""
    try:
        return await _proven(client, notes, suspects)
    except LeaseLost as error:
        if isinstance(error, NoSession):
            raise
        return list(suspects)  # an external store may tell a fenced boot nothing else, so it would never learn more


async def _proven(client: LeaseClient, notes: LeaseNotes, suspects: Collection[ResourceId]) -> list[ResourceId]:
    store, me = client.store, client.me
    if isinstance(store, ForgetsGrants):
        return _missing(suspects, await _own_leases(client)) if await store.is_deposed() else []
    grants = await store.last_grants()
    own = await _own_leases(client)  # afterwards, so that it shows a grant whose answer is still on its way here
    found = [each for each in _missing(suspects, own) if _has_later_grant(each.lun, grants, notes, own)]
    uncertain = {each for each in found if each in notes.leases and notes.leases[each].doubted}
    if uncertain and (me.node, me.boot_id) not in await store.fences():
        return [each for each in found if each not in uncertain]
    return found


async def _own_leases(client: LeaseClient) -> list[Lease]:
    return [held.lease for held in await client.store.leases() if client.is_mine(held)]


def _missing(suspects: Collection[ResourceId], own: Collection[Lease]) -> list[ResourceId]:
    stored = {lease.resource for lease in own}
    return [resource for resource in suspects if stored.isdisjoint(resource.with_ancestors())]


def _has_later_grant(
    lun: str, grants: Mapping[str, tuple[str, int]], notes: LeaseNotes, own: Collection[Lease]
) -> bool:
    """Return True if a LUN has a later grant that this boot has not got.

    A copy of this machine has its name, so only the token shows whose grant it is. A damaged record has no node.
    """
    node, token = grants.get(lun, ("", 0))
    is_own = any((lease.resource.lun, lease.token) == (lun, token) for lease in own)
    return bool(node) and token > notes.harmless_token(lun) and not is_own
