# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's guard table, with one entry for each device.

An entry follows from the policy, this node's leases and those of other nodes. Entries are built only here, so the
kernel and the daemon cannot come to disagree in two places.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.guard.guard_leases import GuardLease, GuardLeaseState, covers_extents, most_specific
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.pool_members import PoolMembers
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.selftest import SCRATCH, TABLE_ERRNO
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum, ResourceId, ResourceSet
from enforcer.model.disks.volumes import METADATA, child_resource
from enforcer.model.intent import Effect
from enforcer.policy.match import rules_for_device
from enforcer.policy.prepare import must_see_mounts

_NOTHING = ResourceSet()
_LOCAL = int(GuardFlag.LOCAL)
# Not SAS: an array can put another LUN behind a disk, and only a read of the disk shows that.
_LOCAL_TRANSPORTS = frozenset({"local"})

_SCRATCH_ENTRIES = {
    Effect.PERMIT: abi.GuardTableEntry(state=abi.GuardState.UNGUARDED),
    Effect.REFUSE: abi.GuardTableEntry(
        abi.GuardState.FREE, abi.GuardFlag.LOOP | abi.GuardFlag.LOOP_REFUSE, -TABLE_ERRNO
    ),
}


class ScratchDevices:
    """Registry of the self-test's scratch devices.

    Only a loop device on the test's memory can be one. So no disk is ever taken out of the policy.
    """

    def __init__(self) -> None:
        self._effects: dict[DevNum, Effect] = {}

    def set_effect(self, dev: DevNum, effect: Effect) -> bool:
        """Set the effect for as long as the device is a scratch device. False if it is none."""
        self._effects[dev] = effect
        return self.effect(dev) is not None

    def effect(self, dev: DevNum | None) -> Effect | None:
        """Return the effect for a scratch device, or None for any other device."""
        if dev is None or dev not in self._effects:
            return None
        try:
            if Path(f"/sys/dev/block/{dev}/loop/backing_file").read_bytes() == f"/memfd:{SCRATCH} (deleted)\n".encode():
                return self._effects[dev]
        except OSError:
            pass  # the test is over
        del self._effects[dev]
        return None


class GuardTable:
    """Builds and writes the guard's entries. ``deadline`` means that leases depend on a session."""

    def __init__(self, tables: Tables, policy: CurrentPolicy, *, deadline: bool, outdated: OutdatedStacks) -> None:
        self._outdated = outdated
        self._tables, self._policy, self._deadline = tables, policy, deadline
        self.scratch = ScratchDevices()
        self.leases: dict[ResourceId, GuardLease] = {}
        self.pools = PoolMembers(self.leases)
        self.metadata: set[ResourceId] = set()  # of ``leases``, the metadata of groups
        self.local: dict[DevNum, Device] = {}  # whose entries have the flag LOCAL
        self.reloading: set[DevNum] = set()  # maps whose content may change with no write, so they are not local
        self.on_local: Callable[[DevNum], None] = lambda _: None  # is notified of each change in ``local``
        self._others: dict[str, ResourceSet] = {}  # LUN -> what other nodes hold of it
        self.ask_on_write = False  # the cluster manager judges each open for writing, also under a lease
        self._double_uses: dict[ResourceId, str] = {}  # in use on two nodes -> the sentence that says so

    def update_leases(
        self, held: Mapping[ResourceId, GuardLease | None], others: Mapping[str, Collection[ResourceId]]
    ) -> set[ResourceId]:
        """Apply the changes from :meth:`LeaseEntries.set_leases`, and return the affected resources."""
        changed = set[ResourceId]()
        for resource, lease in held.items():
            if self.leases.get(resource) != lease:
                changed.add(resource)
            if lease is None:
                self.leases.pop(resource, None)
                self.metadata.discard(resource)
            else:
                self.leases[resource] = lease
                self.metadata.update([resource] if resource.path[-1:] == (METADATA,) else [])
        changed |= self.pools.on_leases_changed(changed)
        for lun, resources in others.items():
            if differ := self._others.get(lun, _NOTHING).all.symmetric_difference(resources):
                changed |= differ
                self._others[lun] = ResourceSet(resources)
            if not resources:
                self._others.pop(lun, None)
        return changed

    def update_double_uses(self, double: Mapping[ResourceId, str]) -> set[str]:
        """Record what is in use on two nodes now, and return the LUNs whose entries change."""
        changed = {r.lun for r in set(double) ^ set(self._double_uses)}
        self._double_uses = dict(double)
        return changed

    def double_use_reason(self, device: Device) -> str:
        """Return why no new use may start on a device that two nodes use, or ""."""
        return next((s for r, s in self._double_uses.items() if any(r.overlaps(own) for own in device.resources)), "")

    def write(self, known: KnownDevice) -> None:
        """Bring the entry of a device up to date. Raises KernelError."""
        device = known.device
        if device.name.startswith("dm-") and not device.size_bytes and not device.below:
            self.delete(device.dev)  # a map without a table is nothing yet
            return
        entry = self.build_entry(known)
        self._tables.guard.put(device.dev.to_kernel(), entry)
        if not entry.flags & _LOCAL:
            self._unmark_local(device.dev)
        elif self.local.get(device.dev) != device:
            self.local[device.dev] = device
            self.on_local(device.dev)

    def delete(self, dev: DevNum) -> None:
        """Delete the entry, so that the device with this number is unknown from now on."""
        self._tables.guard.delete(dev.to_kernel())
        self._unmark_local(dev)

    def _unmark_local(self, dev: DevNum) -> None:
        if self.local.pop(dev, None) is not None:
            self.on_local(dev)

    def _is_local(self, known: KnownDevice) -> bool:
        """True for an unguarded device that only this node writes, and whose mounts no rule needs to see."""
        device = known.device
        if device.problem or device.carrier or known.facts.seen_by or not device.all_transports <= _LOCAL_TRANSPORTS:
            return False
        if device.dev in self.reloading:
            return False
        return device.size_bytes > 0 and not must_see_mounts(self._policy.now, device)

    def is_guarded(self, dev: DevNum) -> bool:
        """True if the table has the device as guarded now."""
        entry = self._tables.guard.get(dev.to_kernel())
        return entry is not None and entry.state != GuardState.UNGUARDED

    def is_pending(self, dev: DevNum) -> bool:
        """True if the table has the device as one that the next round may prove private."""
        entry = self._tables.guard.get(dev.to_kernel())
        return entry is not None and entry.error == -errno.EAGAIN

    def build_entry(self, known: KnownDevice) -> abi.GuardTableEntry:
        """Build the entry of a device from the current state."""
        if (effect := self.scratch.effect(known.device.dev)) is not None:
            return _SCRATCH_ENTRIES[effect]
        guarding = known.guarding
        if not guarding.guarded and not (known.device.system and self._is_closing(known)):
            marks = GuardFlag.UNSTARTED if known.is_unstarted_array else _LOCAL if self._is_local(known) else 0
            return abi.GuardTableEntry(state=GuardState.UNGUARDED, flags=marks, generation=self._policy.now.generation)
        flags = int(known.loop_flags)  # plain numbers, because each operation on a flag takes three calls
        flags |= int(GuardFlag.AUDIT) if guarding.audit else 0
        flags |= int(GuardFlag.DEADLINE) if self._deadline else 0
        flags |= int(GuardFlag.MAP) if known.device.name.startswith("dm-") else 0
        entry = abi.GuardTableEntry(flags=flags, error=-(guarding.errno or 16), generation=self._policy.now.generation)
        wanted = known.device.resources
        leases = self.covering_leases(known.device)
        for_lvm = (
            self.metadata_leases(known.device)
            if not leases or any(g.state is GuardLeaseState.CLOSING for g in leases)
            else []
        )
        leases = for_lvm or leases
        if not for_lvm and any(self._others.get(mine.lun, _NOTHING).overlaps(mine) for mine in wanted):
            entry.state = GuardState.ELSEWHERE
            beside = any(rule.read_beside_writer for rule in rules_for_device(self._policy.now, known.device))
            entry.flags |= GuardFlag.BESIDE if beside else 0
        elif (
            not wanted
            or known.device.problem
            or len(leases) < len(wanted)
            or any(g.unusable or g.read_only for g in leases)
        ):
            entry.state = GuardState.FREE
            if known.device.in_use:  # the keeper cannot count it, and it may write before its lease is usable
                entry.token = max(
                    (g.token for g in leases if g.state is GuardLeaseState.LIVE and not g.read_only), default=0
                )
        elif any(lease.state is GuardLeaseState.CLOSING for lease in leases):
            entry.state = GuardState.CLOSING
        elif (not for_lvm and self.double_use_reason(known.device)) or (
            self._outdated and self._outdated.layer_under(known.device)
        ):
            entry.state = GuardState.FREE  # so that whoever comes asks, and learns of it
            entry.token = max(lease.token for lease in leases)  # shows the keeper that a use may go on under a lease
        else:
            entry.state = GuardState.LIVE
            entry.token = max(lease.token for lease in leases)
            entry.flags |= GuardFlag.CLUSTER if any(lease.shared for lease in leases) else 0
            entry.flags |= _waiver_flags(known.device, leases) if self._deadline else 0
            entry.flags |= GuardFlag.POOL if self.pools.admits(known.device) else 0
            asks = self.ask_on_write or (self._outdated and self._outdated.lvm_layer_on(known.device.dev))
            entry.flags |= GuardFlag.ASKS if asks else 0
        return entry

    def covering_leases(self, device: Device) -> list[GuardLease]:
        """Return the leases that cover a use of the device: one for each resource, or fewer."""
        extents = dict(device.extents)
        held = ((most_specific(self.leases, r), r) for r in device.resources)
        return [
            self.leases[h]
            for h, r in held
            if h is not None and covers_extents(h, self.leases[h], r, extents.get(r, ()))
        ]

    def metadata_leases(self, disk: Device) -> list[GuardLease]:
        """Return the leases under which LVM may write a group's metadata to this disk: all, or none."""
        found = [self.leases.get(child_resource(r, METADATA)) for r in disk.resources] if disk.start is not None else []
        return [lease for lease in found if lease] if all(found) else []

    def _is_closing(self, known: KnownDevice) -> bool:
        """Return True if a lease of the device is being released, so that nothing may start.

        That happens with swap that was guarded before it was used.
        """
        held = (most_specific(self.leases, r) for r in known.device.resources)
        return any(h is not None and self.leases[h].state is GuardLeaseState.CLOSING for h in held)


def _waiver_flags(device: Device, leases: Collection[GuardLease]) -> GuardFlag:
    """Return the flags by which the kernel waives the deadline.

    The kernel knows all writers except those from before it counted.
    """
    if not all(lease.waiver for lease in leases):
        return GuardFlag(0)
    uncounted_writer = device.in_use and not device.used_read_only
    return GuardFlag.WAIVER | GuardFlag.WRITTEN if uncounted_writer else GuardFlag.WAIVER
