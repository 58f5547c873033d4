# SPDX-License-Identifier: GPL-2.0-or-later
"""The leased devices that md or ZFS may open on this node, each with the pools whose leases it needs for that.

A request enters a device here, and ``daemon/pools/watch.py`` removes it. An entry keeps the leases of its pools.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState, most_specific
from enforcer.model.disks.pools import Pool, PoolKind, pools_in
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.lease import Lease
from enforcer.util.index import GroupIndex

_Key = tuple[tuple[ResourceId, ...], DevNum | None]


@dataclass(frozen=True, slots=True)
class MemberRequester:
    """The process that has asked for a member. It may hand the disk to the driver until it ends."""

    pid: int
    comm: str  # of its first thread
    until_ns: int  # boot clock


@dataclass(frozen=True, slots=True)
class PoolMember:
    """One device of md or ZFS. It has no pools if it has no label yet, or if its rule switches their leases off."""

    device: Device
    kind: PoolKind
    pools: frozenset[Pool]
    requester: MemberRequester | None = None
    label_pools: frozenset[Pool] | None = None  # what its label said when the driver had it
    path: bytes = b""  # by which an imported pool lists it; then ZFS may open it again at any time

    @property
    def keeps_own_lease(self) -> bool:
        return self.requester is not None or bool(self.path)


def _key(device: Device) -> _Key:
    """Return the key of a member.

    All paths of a disk are one member. An array has the resources of its disks, but is another member.
    """
    return device.resources, device.dev if device.start is None else None


class PoolMembers:
    """Registry of pool members.

    ``leases`` has what this node holds. All methods run on the daemon's loop.
    """

    def __init__(self, leases: Mapping[ResourceId, GuardLease]) -> None:
        self._leases = leases
        self._members: dict[_Key, PoolMember] = {}
        self._by_lun = GroupIndex[str, _Key]()  # also by the resources of their pools
        self.running: dict[PoolKind, frozenset[Pool]] = {}  # at the last scan
        self.zfs_disks: list[set[DevNum]] = []  # of each imported pool, leased or not; see PoolWatch.find_zfs_disks
        # Nobody has checked yet what leases from before this daemon are for.
        self.unscanned_kinds: set[PoolKind] = set()
        # By stopped pool, the leased disks that have left it.
        self.former_members: dict[ResourceId, set[ResourceId]] = {}
        self.is_used: Callable[[ResourceId], bool] = lambda _: False  # something is open under exactly this lease

    def all(self) -> list[PoolMember]:
        return list(self._members.values())

    def get(self, device: Device) -> PoolMember | None:
        return self._members.get(_key(device))

    def put(self, member: PoolMember) -> None:
        """Enter a leased device. The caller has its entry in the guard's table written."""
        key = _key(member.device)
        self._members[key] = member
        for pool in member.pools:
            self.former_members.pop(pool.resource, None)
        self._by_lun.put(key, (r.lun for r in (*member.device.resources, *(pool.resource for pool in member.pools))))

    def drop(self, device: Device) -> None:
        """Remove a device. The caller has its entry in the guard's table written."""
        self._members.pop(_key(device), None)
        self._by_lun.drop(_key(device))

    def on_leases_changed(self, changed: Iterable[ResourceId]) -> set[ResourceId]:
        """Remove the members whose leases have gone. Returns the resources of all that these changes concern."""
        found = set[ResourceId]()
        for key in {key for resource in changed for key in self._by_lun.items_in(resource.lun)}:
            device = self._members[key].device
            found.update(device.resources)
            if not self.is_leased(device):
                self.drop(device)
        return found

    def is_leased(self, device: Device) -> bool:
        return bool(device.resources) and all(most_specific(self._leases, r) for r in device.resources)

    def admits(self, device: Device) -> bool:
        """Return True if md and ZFS may open a device whose own lease is live."""
        member = self._members.get(_key(device))
        if member is None:
            return False
        leases = (self._leases.get(pool.resource) for pool in member.pools)
        return all(guard_lease is not None and guard_lease.state is GuardLeaseState.LIVE for guard_lease in leases)

    def must_keep(self, lease: Lease) -> bool:
        """Return True if the lease of a pool or of a member must stay, although nothing has it open."""
        if self.is_for_running_pool(lease) or (
            self.unscanned_kinds and any(pool.kind in self.unscanned_kinds for pool in pools_in(lease.facts))
        ):
            return True
        if self._lies_in_used_disk(lease):
            return True
        members = (self._members[key] for key in self._by_lun.items_in(lease.resource.lun))
        return any(
            lease.resource in {pool.resource for pool in member.pools}
            or (member.keeps_own_lease and self._lies_on(member, lease))
            for member in members
        )

    def _lies_in_used_disk(self, lease: Lease) -> bool:
        """Return True if a member's lease lies in a whole disk that is leased and in use.

        A program that has the whole disk open holds the member too. But only the member's lease names the pool.
        """
        wholes = [whole for whole in lease.resource.with_ancestors()[:-1] if whole in self._leases]
        pools = pools_in(lease.facts) if wholes else ()
        return any(pool.resource in self._leases for pool in pools) and any(map(self.is_used, wholes))

    def is_running(self, pool: Pool) -> bool:
        return pool in self.running.get(pool.kind, ())

    def is_for_running_pool(self, lease: Lease) -> bool:
        """Return True if a lease is for a pool that runs here, or for a disk that such a pool lists."""
        if any(pool.resource == lease.resource and self.is_running(pool) for pool in pools_in(lease.facts)):
            return True
        members = (self._members[key] for key in self._by_lun.items_in(lease.resource.lun))
        return any(member.path and self._lies_on(member, lease) for member in members)

    def _lies_on(self, member: PoolMember, lease: Lease) -> bool:
        return any(most_specific(self._leases, r) == lease.resource for r in member.device.resources)
