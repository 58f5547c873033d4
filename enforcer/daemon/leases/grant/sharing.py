# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease that is shared with other nodes covers a cluster filesystem and nothing else, also on the node that has it.

So an exclusive use of what is held shared here needs the lease anew, in the other mode: the store says whether other
nodes have it, and here is said whether this one uses it. The other way round an exclusive lease covers a cluster
filesystem too, but would keep the other nodes out for as long as it is mounted; what was only left over from a mkfs is
given back first.

A lease of readers covers readers and nothing else, in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.checks.mark_exemptions import ANYBODY, Asker
from enforcer.daemon.devices.guard.grips import most_specific
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.leases.holdings import Holdings
from enforcer.daemon.usage.counts import Uses
from enforcer.daemon.usage.readers import Readers
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.lease import CLAIM, Denied, Handover, Standing
from enforcer.storage.filesystems import clusterfs
from enforcer.stores.claims import join

Check = Callable[[GrantReads], Awaitable[Denied | None]]
STALE_READER = "its reader may have seen another node's writes, or has several devices"
UMOUNT_FIRST = "umount it here, then try again"


@dataclass(frozen=True, slots=True)
class Want:
    """How a lease is wanted. ``counted``: files of the asker's own that the kernel counts as open already."""

    mode: Mode = Mode.EX
    counted: int = 0
    handover: Handover | None = None  # under which the asker may write
    check: Check | None = None  # is made after the grant, before anybody can write
    read_under: int = 0  # a reader is to become a writer: the token of the lease under which it has read
    raw: bool = False  # a block volume that pods share: the marks on it are theirs, and no objection
    asker: Asker = ANYBODY


EXCLUSIVE = Want()


def covers(have: Mode, wanted: Mode) -> bool:
    """True if nothing has to be asked for."""
    return join(have, wanted) is have


class Sharing:
    """Looks at what is held; changes nothing."""

    def __init__(self, held: Holdings, devices: LeaseEntries, uses: Uses, readers: Readers) -> None:
        self._held, self._devices, self._uses, self._readers = held, devices, uses, readers

    def left_over(self, wanted: Collection[ResourceId], want: Want) -> set[ResourceId]:
        """Find the leases in another mode that are to be given back first, if nothing uses them."""
        found = {r: self._held[r].lease.mode for each in wanted if (r := most_specific(self._held, each)) is not None}
        return {r for r, mode in found.items() if mode is not want.mode and (mode, want.mode) != (Mode.CW, Mode.EX)}

    def of_readers(self, device: Device, want: Want, *, itself: bool = False) -> Denied | None:
        """Say why a reader on this node is in the way. ``itself``: count only a reader of this very device."""
        if want.read_under:
            held = (self._held.get(h) if (h := most_specific(self._held, r)) else None for r in device.resources)
            unbroken = all(h is not None and h.life.live and h.lease.token == want.read_under for h in held)
            return None if unbroken else Denied(Standing.UNKNOWN, STALE_READER, remedy=UMOUNT_FIRST)
        if want.mode is Mode.PR:
            return None
        if itself and device.dev not in self._readers:
            return None  # to list the table, the kernel walks all its buckets
        for other in self._readers.meeting(device):
            if not itself or other.dev == device.dev:
                return Denied(Standing.UNKNOWN, f"a reader has {other.name} mounted here", remedy=UMOUNT_FIRST)
        return None

    def in_the_way(self, device: Device, want: Want) -> Denied | None:
        """Say why a use cannot be, if what it touches is in use here under a shared lease."""
        if want.mode is Mode.CW:
            return None
        for resource in (each for r in device.resources for each in self._held.meeting(r)):
            held = self._held[resource]
            if held.lease.mode is not Mode.CW:
                continue
            below = self._devices.counted_for(resource)
            own = want.counted if device.dev in below else 0
            if held.permits or held.uncounted or sum(sum(self._uses.of(dev)) for dev in below) > own:
                if claim := held.lease.facts.get(CLAIM):
                    why = f"it is in use here as the shared volume of claim {claim}, which no exclusive use can join"
                    return Denied(Standing.UNKNOWN, why, remedy="end its pods, then try again")
                why = "it is in use here as a cluster filesystem, under a lease that other nodes may have too"
                return Denied(Standing.UNKNOWN, why, remedy=UMOUNT_FIRST)
        return None

    def converts(self, resource: ResourceId, want: Want) -> bool:
        """True if ``resource`` is held shared and is wanted exclusively."""
        held = self._held.get(resource)
        return held is not None and held.lease.mode is not Mode.EX and want.mode is Mode.EX


async def want_in_use(device: Device) -> Want:
    """For what was in use before it was leased: what holds the device is seen, and not to be asked for."""
    shared = await asyncio.to_thread(clusterfs.mounted_shared, device.dev, device.name)
    return Want(Mode.CW) if shared else EXCLUSIVE
