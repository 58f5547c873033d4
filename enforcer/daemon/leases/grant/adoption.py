# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes up, at the daemon's start, the leases that this node held before."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.base.portions import in_portions
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.ledger import Ledger
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.proofs import InUse, NoBlocks
from enforcer.model import lifecycle
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Lease
from enforcer.model.lease_names import is_name
from enforcer.util.clock import boot_ns

Adoption = tuple[str, Mapping[str, object]]  # the sentence and the facts of a note in the audit log


async def take_up(ledger: Ledger, uses: Uses, paths: PathChecks) -> list[Adoption]:
    """See Leases.take_up."""
    old = await ledger.store.forget_old_boots()
    ours = [lease for lease in await ledger.store.adopt() if is_disk(lease.resource)]
    told: list[Adoption] = [
        (f"{lease.resource} was held by an earlier boot of this node and is released", {}) for lease in old
    ]
    on_luns: dict[str, list[Lease]] = {}
    for lease in ours:
        on_luns.setdefault(lease.resource.lun, []).append(lease)
    async for leases in in_portions(on_luns.values()):
        told += map(_adoption, _take_up(ledger, uses, leases))
    paths.ask_again(dev for lease in ours for dev in ledger.devices.entries.counted_for(lease.resource))
    return told


def _take_up(ledger: Ledger, uses: Uses, told: list[Lease]) -> list[Lease]:
    """All leases of one LUN, at once: a use counts for the narrowest of them. One that was given back since the
    store told of it may be another node's."""
    holdings = ledger.held
    leases = [lease for lease in told if not holdings.outdated(lease)]
    new = [lease for lease in leases if lease.resource not in holdings]  # somebody may have asked meanwhile
    for lease in new:  # the others may have got stricter terms, which are still on their way to the store
        holdings.happened(lease.resource, lifecycle.Adopted(lease.token, idle=True), lease)
    ledger.publish()
    for held in (holdings[lease.resource] for lease in leases):
        held.uncounted = held.readopted = True  # perhaps: what an earlier daemon knew of that is gone with it
    for resource in (lease.resource for lease in new):
        devices = ledger.devices.entries.counted_for(resource)
        reads = holdings[resource].lease.mode is Mode.PR
        used = any(uses.permitted(dev) if reads else uses.writing(dev)[0] for dev in devices)
        make_usable(ledger, resource, NoBlocks() if is_pool(resource.lun) else InUse(boot_ns() if used else None))
    ledger.publish()
    return new


def _adoption(lease: Lease) -> Adoption:
    facts = {"resources": [str(lease.resource)], "token": lease.token, "mode": str(lease.mode)}
    return f"{lease.resource} is re-adopted with token {lease.token}", facts


def is_disk(resource: ResourceId) -> bool:
    """Names belong to ``daemon/named_leases/leases.py``, wishes to ``daemon/leases/wishes.py``.

    A pool goes with its disks.
    """
    return is_pool(resource.lun) or (not is_name(resource.lun) and resource.lun != WISHES)
