# SPDX-License-Identifier: GPL-2.0-or-later
"""Ensure that every guarded device in use has its lease.

That holds whenever the use began and the device came to be guarded. A device in use here and leased to another node
cannot be settled any more, and is reported as a conflict. A local disk that ceases to be guarded releases its lease,
also while it is in use.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.peers.stack_names import StackNames
from enforcer.daemon.leases.conflicts import ConflictTracker
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.leases.unleased_writers import UnleasedWriters
from enforcer.daemon.pools.older_pools import OlderPools
from enforcer.daemon.reconcile.own_uses import OwnUses
from enforcer.daemon.requests.stages.manager_stage import ManagerStage
from enforcer.daemon.usage.scans import UsageScanner
from enforcer.model.disks.pools import Pool, is_pool, pools_in
from enforcer.model.disks.resource import LOCAL_TRANSPORTS, Device, DevNum, ResourceId
from enforcer.model.disks.volumes import is_change
from enforcer.model.lease import Guarantee, HeldLease, LeaseStatus
from enforcer.policy.engine import decide_guard
from enforcer.storage.identity.system import SWAP
from enforcer.stores.interface import StoreReader
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)


class CoveredUses:
    """Finds uses without a lease, and takes the leases. ``notice(kind, sentence, facts)`` writes to the audit log."""

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        manager_stage: ManagerStage,
        conflicts: ConflictTracker,
        notice: Callable[[str, str, Mapping[str, object]], None],
        pools: OlderPools,
        writers: UnleasedWriters,
    ) -> None:
        self._devices, self._leases = devices, leases
        self._manager_stage, self._conflicts, self._notice = manager_stage, conflicts, notice
        self._pools = pools
        self._writers = writers
        self._older = devices.uses.older
        self._scans = UsageScanner(self._older, leases.uses, devices.uses.describe_use)
        self._refused_ns: dict[DevNum, int] = {}  # the first refusal of each use that is still refused
        self._unproved: set[DevNum] = set()  # of those, the older uses that have not been seen since
        self._suspects: set[DevNum] = set()
        self.uncovered: set[DevNum] | None = None  # the last round has failed to lease these; None before the first
        self.has_asked = False  # for a lease, in that round

    async def adopt(self) -> None:
        """Adopt the leases that this node held before the daemon started.

        Raises StoreUnavailable, LeaseLost.
        """
        for message, facts in await self._leases.adopt_with_facts():
            self._notice("adopt", message, facts)

    def write_off(self) -> None:
        """Forget the left-over counts of guarded devices without a lease, for which no release does that.

        They are from before a rule or an upgrade, and would starve the watchdog in an outage. While the store answers,
        :meth:`cover` finds them.
        """
        for dev in self._leases.uses.counted_devices():
            known = self._devices.known.get(dev)
            if known is not None and known.guarding.guarded and not self._devices.table.covering_leases(known.device):
                self._leases.uses.write_off_closed(dev)

    async def cover(self) -> bool:
        """Check every device that may be in use once. False if one stays in use without a lease."""
        await self._writers.run_round(self._suspects)
        self._conflicts.start_round(StackNames(self._devices.known))
        suspects, uncovered = set[DevNum](), set[DevNum]()
        self.has_asked = False
        uses, readers = self._leases.uses, self._leases.readers.all()
        counted = uses.counted_devices()
        perhaps_used = [dev for dev, known in self._devices.known.items() if known.device.in_use or dev in counted]
        async for dev in in_batches(perhaps_used):
            known = self._devices.known.get(dev)
            if known is None or not known.guarding.guarded or not known.device.resources:
                continue
            if dev in readers:
                continue  # it writes nothing, so without a lease it is no conflict
            uncounted = bool(known.device.in_use)
            if self._leases.is_covered(known.device) and dev not in self._unproved:
                self._conflicts.record_leased_use(dev)
                if uncounted and not uses.permitted_count(dev):
                    await self._keep_for(known.device)
            elif uncounted or (uses.seems_used(dev) and not self._devices.table.metadata_leases(known.device)):
                suspects.add(dev)
                uses.write_off_closed(dev)
                if not uncounted and (dev not in self._suspects or not await uses.is_used(dev)):
                    continue  # perhaps it just ends: checked again in the next round
                if not self.has_asked:
                    await self._pools.find_members()
                self.has_asked = True
                if not await self._acquire(known):
                    uncovered.add(dev)
        self._suspects, self.uncovered = suspects, uncovered
        self._refused_ns = {dev: at_ns for dev, at_ns in self._refused_ns.items() if dev in uncovered}
        self._unproved &= uncovered
        await self._pools.acquire_missing_leases(self._conflicts)
        return not uncovered

    async def settle(self, reader: StoreReader) -> None:
        """Publish this node's conflicts and read those of the others, after each read of the store.

        Raises StoreUnavailable.
        """
        await self._conflicts.finish_round({lease.resource for lease, _ in self._leases.held()}, reader)

    async def _keep_for(self, device: Device) -> None:
        """Keep the leases of an older use. If they are not usable yet, read the use again, which may prove it."""
        if any(held.unusable for held in filter(None, map(self._leases.get, device.resources))):
            await self._scans.recheck_write_use(device.dev)
        self._leases.mark_uncounted(device)

    async def _acquire(self, known: KnownDevice) -> bool:
        """Acquire the lease of a device in use. True if it is leased now, or needs no lease any more."""
        device = known.device
        if self._has_ended(device.dev):
            return True
        denied = await self._manager_stage.acquire_for_existing_use(device)
        if denied is None:
            now = self._devices.known.get(device.dev)
            facts = {
                "resources": [*map(str, device.resources)],
                "token": self._devices.table.build_entry(now).token if now else 0,
            }
            self._notice("adopt", f"{device.name}, in use here, is leased now", facts)
            return True
        if self._has_ended(device.dev):  # the store may have taken long
            return True
        if not await self._outlasts_refusal(device.dev):
            return False
        if denied.status is LeaseStatus.ELSEWHERE and denied.blocking:
            self._conflicts.record_conflict(device, denied)
        else:
            self._conflicts.record_unleased_use(device, denied)
        return False

    def _has_ended(self, dev: DevNum) -> bool:
        return not (self._older.seen_since(dev) or self._leases.uses.seems_used(dev))

    async def _outlasts_refusal(self, dev: DevNum) -> bool:
        """Return True if a use was seen after it was first refused its lease.

        An earlier finding is no conflict yet.
        """
        since_ns = self._refused_ns.setdefault(dev, boot_ns())
        if self._leases.uses.seems_used(dev) or self._older.seen_since(dev, since_ns) or await self._scans.confirm(dev):
            self._unproved.discard(dev)
        else:
            self._unproved.add(dev)  # asked about again even with a lease, because the cluster manager has objected
        return dev not in self._unproved

    def used(self) -> frozenset[ResourceId]:
        """Return the resources that are held here and in use, as the kernel counts."""
        devices = {
            lease.resource: self._devices.entries.devices_keeping(lease.resource) for lease, _ in self._leases.held()
        }
        return frozenset(r for r, below in devices.items() if any(self._leases.uses.is_busy(dev) for dev in below))


class LocalLeases:
    """Releases the leases of local disks that are no longer guarded.

    Its store must show the LUNs of every node.

    Such a lease would make ``drain`` unmount the disk, and a store outage cut it or reset the node. But a rule may be
    missing on this node alone, and then the lease is all that keeps an enforcing peer out. So the proof is that of
    ``policy promote --all``: the disk looks local, and the other nodes list their disks without it.
    """

    def __init__(
        self,
        devices: Devices,
        leases: Leases,
        policy: CurrentPolicy,
        all_published: Callable[[], bool],
        own_uses: OwnUses,
    ) -> None:
        """Store the collaborators.

        ``all_published()`` is True if every other node runs, and has listed its disks. ``own_uses`` must have published
        the use of a lease before that is released.
        """
        self._own_uses = own_uses
        self._all_published = all_published
        self._devices = devices
        self._leases = leases
        self._policy = policy
        self._reported: set[str] = set()  # at any time, because a peer that has lost its paths lists a LUN no more
        self._pools: set[ResourceId] = set()  # they follow their members
        self._shared_pools: set[Pool] = set()  # a peer could run such a pool from a member that has left it here
        self._settled: tuple[object, ...] = ()

    async def on_leases(self, stored: tuple[HeldLease, ...]) -> None:
        """Release the local leases, after a round has learnt what the other nodes see.

        Raises EnforcerError, OSError.
        """
        catalogue = self._devices.catalogue
        state = (
            catalogue.changes,
            catalogue.guarding_changes,
            self._devices.other_nodes.nodes_by_lun(),
            self._all_published(),
            stored,
        )
        if state == self._settled:
            return
        self._reported.update(self._devices.other_nodes.nodes_by_lun())
        for lease, _ in self._leases.held():
            if not is_pool(lease.resource.lun) and not self._is_local(lease.resource):
                self._shared_pools.update(pools_in(lease.facts))
        going = [lease for lease, _ in self._leases.held() if self._can_release(lease.resource)]
        if not self._own_uses.can_release(frozenset(lease.resource for lease in going)):
            return
        for lease in going:
            self._pools.update(pool.resource for pool in pools_in(lease.facts))
            await self._release(lease.resource)
        self._pools = {pool for pool in self._pools if self._leases.get(pool) is not None}
        for pool in [pool for pool in self._pools if self._can_release(pool)]:
            await self._release(pool)
        self._settled = state

    async def _release(self, resource: ResourceId) -> None:
        if await self._leases.releaser.release_in_use(resource, partial(self._can_release, resource)):
            log.info("%s is released: it is not guarded, looks local, and no other node reports it", resource)

    def _can_release(self, resource: ResourceId) -> bool:
        """Return True if a lease may be released.

        A pool keeps all its leases if one of its members is guarded, or may be shared.
        """
        held = self._leases.get(resource)
        if held is None or not (
            self._devices.other_nodes.alone or (self._devices.other_nodes.nodes_by_lun() and self._all_published())
        ):
            return False
        pools = pools_in(held.lease.facts)
        if self._shared_pools.intersection(pools):
            return False
        if is_pool(resource.lun):
            return resource in self._pools and not self._leases.members_of_lease(resource)
        disks = (resource, *(member for pool in pools for member in self._leases.members_of(pool)))
        return all(self._is_local(each) and not any(map(self._is_guarded, self._known(each))) for each in disks)

    def _is_local(self, resource: ResourceId) -> bool:
        held = self._leases.get(resource)
        if held is None or held.lease.guarantee is Guarantee.RESERVATION:  # the settings call that LUN shared
            return False
        if held.readopted and not self._devices.other_nodes.alone:  # a peer may have reported it to the daemon before
            return False
        if is_change(resource) or resource.lun in self._reported:
            return False
        known = self._known(resource)
        return bool(known) and all(map(_looks_local, known))

    def _known(self, resource: ResourceId) -> list[KnownDevice]:
        return [self._devices.known[dev] for dev in self._devices.entries.devices_keeping(resource)]

    def _is_guarded(self, known: KnownDevice) -> bool:
        """Return True if a device is guarded.

        Ask the policy too, because a reload judges the devices in portions.
        """
        if known.guarding.guarded or known.device.system == SWAP:
            return True
        return decide_guard(self._policy.now, known.device, known.facts).guarded


def _looks_local(known: KnownDevice) -> bool:
    device = known.device
    return not (known.facts.seen_by or device.problem) and frozenset() < device.all_transports <= LOCAL_TRANSPORTS
