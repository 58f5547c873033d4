# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's guard table: one entry for each device, from what the policy says, what this node holds, and what others
hold. Entries are made here and nowhere else, so the kernel and the daemon cannot come to disagree in two places."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.guard.grips import Grip, Hold, most_specific, reaches
from enforcer.daemon.devices.known import Known
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.pool_members import PoolMembers
from enforcer.daemon.devices.scratch import ENTRIES, Scratch
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Device, DevNum, ResourceId, Resources
from enforcer.model.disks.volumes import METADATA, inside
from enforcer.policy.match import rules_about_device
from enforcer.policy.prepare import must_see_mounts

_NOTHING = Resources()
_LOCAL = int(GuardFlag.LOCAL)
_NEAR = frozenset({"local"})  # not SAS: an array can put another LUN behind a disk, and only a look at it tells


class GuardTable:
    """``deadline``: leases hang on a session."""

    def __init__(self, tables: Tables, policy: CurrentPolicy, *, deadline: bool, outdated: OutdatedStacks) -> None:
        self._outdated = outdated
        self._tables, self._policy, self._deadline = tables, policy, deadline
        self.scratch = Scratch()
        self.grips: dict[ResourceId, Grip] = {}
        self.pools = PoolMembers(self.grips)
        self.metadata: set[ResourceId] = set()  # of ``grips``, the metadata of groups
        self.local: dict[DevNum, Device] = {}  # whose entries have the flag LOCAL
        self.reloading: set[DevNum] = set()  # maps whose content may change with no write, so they are not local
        self.on_local: Callable[[DevNum], None] = lambda _: None  # hears of each change in ``local``
        self._others: dict[str, Resources] = {}  # LUN -> what other nodes hold of it
        self.asks = False  # the cluster manager judges each open for writing, also under a lease
        self._double: dict[ResourceId, str] = {}  # in use on two nodes -> the sentence that says so

    def learn(
        self, held: Mapping[ResourceId, Grip | None], others: Mapping[str, Collection[ResourceId]]
    ) -> set[ResourceId]:
        """Take note of what has changed, as :meth:`LeaseEntries.set_grips` tells it. The resources that it concerns."""
        changed = set[ResourceId]()
        for resource, grip in held.items():
            if self.grips.get(resource) != grip:
                changed.add(resource)
            if grip is None:
                self.grips.pop(resource, None)
                self.metadata.discard(resource)
            else:
                self.grips[resource] = grip
                self.metadata.update([resource] if resource.path[-1:] == (METADATA,) else [])
        changed |= self.pools.learn(changed)
        for lun, resources in others.items():
            if differ := self._others.get(lun, _NOTHING).all.symmetric_difference(resources):
                changed |= differ
                self._others[lun] = Resources(resources)
            if not resources:
                self._others.pop(lun, None)
        return changed

    def learn_double(self, double: Mapping[ResourceId, str]) -> set[str]:
        """What is in use on two nodes now. The LUNs whose entries that changes."""
        changed = {r.lun for r in set(double) ^ set(self._double)}
        self._double = dict(double)
        return changed

    def double(self, device: Device) -> str:
        """Why nothing new may begin on a device that two nodes use, or ""."""
        return next((s for r, s in self._double.items() if any(r.meets(own) for own in device.resources)), "")

    def write(self, known: Known) -> None:
        """Bring the entry of a device up to date. Raises KernelError."""
        device = known.device
        if device.name.startswith("dm-") and not device.size_bytes and not device.below:
            self.delete(device.dev)  # a map without a table is nothing yet
            return
        entry = self.entry(known)
        self._tables.guard.put(device.dev.to_kernel(), entry)
        if not entry.flags & _LOCAL:
            self._not_local(device.dev)
        elif self.local.get(device.dev) != device:
            self.local[device.dev] = device
            self.on_local(device.dev)

    def delete(self, dev: DevNum) -> None:
        """Whatever has this number is unknown from now on."""
        self._tables.guard.delete(dev.to_kernel())
        self._not_local(dev)

    def _not_local(self, dev: DevNum) -> None:
        if self.local.pop(dev, None) is not None:
            self.on_local(dev)

    def _is_local(self, known: Known) -> bool:
        """True for an unguarded device that only this node writes, and whose mounts no rule needs to see."""
        device = known.device
        if device.problem or device.carrier or known.facts.seen_by or not device.all_transports <= _NEAR:
            return False
        if device.dev in self.reloading:
            return False
        return device.size_bytes > 0 and not must_see_mounts(self._policy.now, device)

    def guards(self, dev: DevNum) -> bool:
        """True if the table has the device as guarded now."""
        entry = self._tables.guard.get(dev.to_kernel())
        return entry is not None and entry.state != GuardState.UNGUARDED

    def waits(self, dev: DevNum) -> bool:
        """True if the table has the device as one that the next round may prove private."""
        entry = self._tables.guard.get(dev.to_kernel())
        return entry is not None and entry.error == -errno.EAGAIN

    def entry(self, known: Known) -> abi.Guard:
        """The entry of a device as everything stands now."""
        if (effect := self.scratch.effect(known.device.dev)) is not None:
            return ENTRIES[effect]
        guarding = known.guarding
        if not guarding.guarded and not (known.device.system and self._closing(known)):
            marks = GuardFlag.UNSTARTED if known.is_unstarted_array else _LOCAL if self._is_local(known) else 0
            return abi.Guard(state=GuardState.UNGUARDED, flags=marks, generation=self._policy.now.generation)
        flags = int(known.loops)  # plain numbers, because each operation on a flag takes three calls
        flags |= int(GuardFlag.AUDIT) if guarding.audit else 0
        flags |= int(GuardFlag.DEADLINE) if self._deadline else 0
        flags |= int(GuardFlag.MAP) if known.device.name.startswith("dm-") else 0
        entry = abi.Guard(flags=flags, error=-(guarding.errno or 16), generation=self._policy.now.generation)
        wanted = known.device.resources
        grips = self.covering(known.device)
        for_lvm = self.of_metadata(known.device) if not grips or any(g.hold is Hold.CLOSING for g in grips) else []
        grips = for_lvm or grips
        if not for_lvm and any(self._others.get(mine.lun, _NOTHING).meet(mine) for mine in wanted):
            entry.state = GuardState.ELSEWHERE
            beside = any(rule.read_beside_writer for rule in rules_about_device(self._policy.now, known.device))
            entry.flags |= GuardFlag.BESIDE if beside else 0
        elif not wanted or known.device.problem or len(grips) < len(wanted) or any(g.stale or g.reads for g in grips):
            entry.state = GuardState.FREE
            if known.device.in_use:  # the keeper cannot count it, and it may write before its lease is usable
                entry.token = max((g.token for g in grips if g.hold is Hold.LIVE and not g.reads), default=0)
        elif any(grip.hold is Hold.CLOSING for grip in grips):
            entry.state = GuardState.CLOSING
        elif (not for_lvm and self.double(known.device)) or (self._outdated and self._outdated.under(known.device)):
            entry.state = GuardState.FREE  # so that whoever comes asks, and hears of it
            entry.token = max(grip.token for grip in grips)  # tells the keeper that a use may go on under a lease
        else:
            entry.state = GuardState.LIVE
            entry.token = max(grip.token for grip in grips)
            entry.flags |= GuardFlag.CLUSTER if any(grip.shared for grip in grips) else 0
            entry.flags |= _waiver(known.device, grips) if self._deadline else 0
            entry.flags |= GuardFlag.POOL if self.pools.admits(known.device) else 0
            asks = self.asks or (self._outdated and self._outdated.in_group_on(known.device.dev))
            entry.flags |= GuardFlag.ASKS if asks else 0
        return entry

    def covering(self, device: Device) -> list[Grip]:
        """The leases that a use of the device is under: one for each of its resources, or fewer."""
        extents = dict(device.extents)
        held = ((most_specific(self.grips, r), r) for r in device.resources)
        return [self.grips[h] for h, r in held if h is not None and reaches(h, self.grips[h], r, extents.get(r, ()))]

    def of_metadata(self, disk: Device) -> list[Grip]:
        """The leases under which LVM may write the metadata of a group to this disk: all, or none."""
        found = [self.grips.get(inside(r, METADATA)) for r in disk.resources] if disk.start is not None else []
        return [grip for grip in found if grip] if all(found) else []

    def _closing(self, known: Known) -> bool:
        """A lease of it is just being given back (swap that was guarded before it was used): nothing may start."""
        held = (most_specific(self.grips, r) for r in known.device.resources)
        return any(h is not None and self.grips[h].hold is Hold.CLOSING for h in held)


def _waiver(device: Device, grips: Collection[Grip]) -> GuardFlag:
    """The flags by which the kernel waives the deadline. It knows all writers but those from before it counted."""
    if not all(grip.waiver for grip in grips):
        return GuardFlag(0)
    uncounted_writer = device.in_use and not device.used_read_only
    return GuardFlag.WAIVER | GuardFlag.WRITTEN if uncounted_writer else GuardFlag.WAIVER
