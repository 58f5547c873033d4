# SPDX-License-Identifier: GPL-2.0-or-later
"""Lease terms, and the rules for changing between shared and exclusive leases on one node.

A lease that is shared with other nodes covers a cluster filesystem and nothing else, also on the node that has it. So
an exclusive use of what is held shared here needs a new lease in the other mode: the store knows whether other nodes
have it, and this module checks whether this node uses it. Conversely, an exclusive lease covers a cluster filesystem
too, but would keep the other nodes out for as long as it is mounted. So a lease that is only left over from a mkfs is
released first.

A lease of readers covers readers and nothing else, in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.mark_exemptions import ORDINARY_CALLER, MarkCaller
from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.leases.holdings import Holdings
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.readers import Readers
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.lease import CLAIM, Denied, Handover, LeaseStatus
from enforcer.storage.filesystems import clusterfs
from enforcer.stores.exclusion import covering_mode

PostGrantCheck = Callable[[GrantReads], Awaitable[Denied | None]]
STALE_READER = "its reader may have seen another node's writes, or has several devices"
UMOUNT_FIRST = "umount it here, then try again"


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """The terms on which a lease is requested.

    ``counted``: the caller's own files that the kernel counts as open already.
    """

    mode: Mode = Mode.EX
    counted: int = 0
    handover: Handover | None = None  # under which the asker may write
    check: PostGrantCheck | None = None  # is made after the grant, before anybody can write
    reader_token: int = 0  # a reader is to become a writer: the token of the lease under which it has read
    raw: bool = False  # a block volume that pods share: the marks on it are theirs, and no objection
    asker: MarkCaller = ORDINARY_CALLER


EXCLUSIVE = LeaseTerms()


def mode_covers(have: Mode, wanted: Mode) -> bool:
    """Return True if the held mode covers the wanted one, so that nothing has to be requested."""
    return covering_mode(have, wanted) is have


class SharingChecks:
    """Checks a new use against the modes of the held leases. It changes nothing."""

    def __init__(self, held: Holdings, devices: LeaseEntries, uses: UseCounts, readers: Readers) -> None:
        self._held, self._devices, self._uses, self._readers = held, devices, uses, readers

    def left_over(self, wanted: Collection[ResourceId], terms: LeaseTerms) -> set[ResourceId]:
        """Find the leases in another mode that are to be released first, if nothing uses them."""
        found = {r: self._held[r].lease.mode for each in wanted if (r := most_specific(self._held, each)) is not None}
        return {r for r, mode in found.items() if mode is not terms.mode and (mode, terms.mode) != (Mode.CW, Mode.EX)}

    def check_readers(self, device: Device, terms: LeaseTerms, *, itself: bool = False) -> Denied | None:
        """Return a refusal if a reader on this node blocks the use.

        ``itself``: count only a reader of this very device.
        """
        if terms.reader_token:
            held = (self._held.get(h) if (h := most_specific(self._held, r)) else None for r in device.resources)
            unbroken = all(h is not None and h.state.live and h.lease.token == terms.reader_token for h in held)
            return None if unbroken else Denied(LeaseStatus.UNKNOWN, STALE_READER, remedy=UMOUNT_FIRST)
        if terms.mode is Mode.PR:
            return None
        if itself and device.dev not in self._readers:
            return None  # to list the table, the kernel walks all its buckets
        for other in self._readers.overlapping(device):
            if not itself or other.dev == device.dev:
                return Denied(LeaseStatus.UNKNOWN, f"a reader has {other.name} mounted here", remedy=UMOUNT_FIRST)
        return None

    def check_shared_use(self, device: Device, terms: LeaseTerms) -> Denied | None:
        """Return a refusal if the device overlaps what is in use here under a shared lease."""
        if terms.mode is Mode.CW:
            return None
        for resource in (each for r in device.resources for each in self._held.overlapping(r)):
            held = self._held[resource]
            if held.lease.mode is not Mode.CW:
                continue
            below = self._devices.devices_keeping(resource)
            own = terms.counted if device.dev in below else 0
            if held.permits or held.uncounted or sum(sum(self._uses.counts_of(dev)) for dev in below) > own:
                if claim := held.lease.facts.get(CLAIM):
                    reason = f"it is in use here as the shared volume of claim {claim}, which no exclusive use can join"
                    return Denied(LeaseStatus.UNKNOWN, reason, remedy="end its pods, then try again")
                reason = "it is in use here as a cluster filesystem, under a lease that other nodes may have too"
                return Denied(LeaseStatus.UNKNOWN, reason, remedy=UMOUNT_FIRST)
        return None

    def needs_conversion(self, resource: ResourceId, terms: LeaseTerms) -> bool:
        """Return True if ``resource`` is held shared and is wanted exclusively."""
        held = self._held.get(resource)
        return held is not None and held.lease.mode is not Mode.EX and terms.mode is Mode.EX


async def terms_for_existing_use(device: Device) -> LeaseTerms:
    """Return the terms for a use that began before its lease.

    There is no request to ask, so they follow from what is seen to hold the device.
    """
    shared = await asyncio.to_thread(clusterfs.is_mounted_shared, device.dev, device.name)
    return LeaseTerms(Mode.CW) if shared else EXCLUSIVE
