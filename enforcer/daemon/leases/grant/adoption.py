# SPDX-License-Identifier: GPL-2.0-or-later
"""Re-adopts, at the daemon's start, the leases that this node held before."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.leases.grant.usable import make_usable
from enforcer.daemon.leases.ledger import LeaseLedger
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.proofs import InUse, NoBlocks
from enforcer.model import lifecycle
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Lease
from enforcer.model.lease_names import is_name
from enforcer.util.clock import boot_ns

AdoptionNote = tuple[str, Mapping[str, object]]  # the sentence and the facts of a note in the audit log


async def adopt_with_facts(ledger: LeaseLedger, uses: UseCounts, paths: PathChecks) -> list[AdoptionNote]:
    """Re-adopt this boot's leases, and return the notes. See Leases.adopt_with_facts."""
    old = await ledger.store.forget_old_boots()
    ours = [lease for lease in await ledger.store.adopt() if is_disk(lease.resource)]
    notes: list[AdoptionNote] = [
        (f"{lease.resource} was held by an earlier boot of this node and is released", {}) for lease in old
    ]
    on_luns: dict[str, list[Lease]] = {}
    for lease in ours:
        on_luns.setdefault(lease.resource.lun, []).append(lease)
    async for leases in in_batches(on_luns.values()):
        notes += map(_adoption_note, _adopt_lun(ledger, uses, leases))
    paths.schedule_recheck(dev for lease in ours for dev in ledger.devices.entries.devices_keeping(lease.resource))
    return notes


def _adopt_lun(ledger: LeaseLedger, uses: UseCounts, stored: list[Lease]) -> list[Lease]:
    """Adopt all leases of one LUN at once, because a use counts for the narrowest of them.

    A lease that was released since the store listed it may be another node's.
    """
    holdings = ledger.held
    leases = [lease for lease in stored if not holdings.is_outdated(lease)]
    new = [lease for lease in leases if lease.resource not in holdings]  # somebody may have asked meanwhile
    for lease in new:  # the others may have got stricter terms, which are still on their way to the store
        holdings.apply_event(lease.resource, lifecycle.Adopted(lease.token, idle=True), lease)
    ledger.publish()
    for held in (holdings[lease.resource] for lease in leases):
        held.uncounted = held.readopted = True  # perhaps: what an earlier daemon knew of that is gone with it
    for resource in (lease.resource for lease in new):
        devices = ledger.devices.entries.devices_keeping(resource)
        reads = holdings[resource].lease.mode is Mode.PR
        used = any(uses.permitted_count(dev) if reads else uses.writer_counts(dev)[0] for dev in devices)
        make_usable(ledger, resource, NoBlocks() if is_pool(resource.lun) else InUse(boot_ns() if used else None))
    ledger.publish()
    return new


def _adoption_note(lease: Lease) -> AdoptionNote:
    facts = {"resources": [str(lease.resource)], "token": lease.token, "mode": str(lease.mode)}
    return f"{lease.resource} is re-adopted with token {lease.token}", facts


def is_disk(resource: ResourceId) -> bool:
    """Return True for the resource of a disk, or of a pool, which goes with its disks.

    Names belong to ``daemon/named_leases/``, wishes to ``daemon/leases/wishes.py``.
    """
    return is_pool(resource.lun) or (not is_name(resource.lun) and resource.lun != WISHES)
