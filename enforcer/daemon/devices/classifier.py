# SPDX-License-Identifier: GPL-2.0-or-later
"""Classify devices by the policy, and write their entries in the guard table.

A device is classified after each scan of it, and again whenever the policy changes, or what is known of other nodes.
Classifying reads no file, except for a dead map. Many devices are classified in portions.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import replace

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.known import KnownDevice, widened
from enforcer.daemon.devices.peers.other_names import OtherNames
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.kernel.abi import GuardFlag
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, Device, DevNum, ResourceId
from enforcer.model.disks.volumes import has_volume_extents
from enforcer.policy.checks.loops import loop_refusal_mode
from enforcer.policy.engine import decide_guard
from enforcer.policy.rules import Implicit, RuleMode
from enforcer.storage.identity.names import is_node_only
from enforcer.storage.usage.scan import Usage

_LOOP_FLAGS = {
    RuleMode.OFF: GuardFlag(0),
    RuleMode.AUDIT: GuardFlag.LOOP,
    RuleMode.ENFORCE: GuardFlag.LOOP | GuardFlag.LOOP_REFUSE,
}


def _merged_transports(now: Device, before: Device) -> frozenset[str]:
    """Return the transports of a device in use, including those of disks that have gone."""
    if not before.all_transports:
        return now.all_transports
    return before.all_transports | (now.all_transports - {UNKNOWN_TRANSPORT})


def _has_shared_name(resource: ResourceId) -> bool:
    return not is_node_only(resource.lun)


class Classifier:
    """Decides whether a device is guarded, and keeps the catalogue and the guard table equal to that."""

    def __init__(
        self,
        catalogue: Catalogue,
        table: GuardTable,
        policy: CurrentPolicy,
        other_nodes: OtherNodes,
        uses: DeviceUses,
        dead: Container[DevNum],
    ) -> None:
        """Set up the classifier. ``dead`` has the maps whose leases have gone with their disks."""
        self._dead = dead
        self._catalogue = catalogue
        self._table = table
        self._policy = policy
        self._other_nodes = other_nodes
        self._uses = uses
        self._gone: set[DevNum] = set()  # not in sysfs any more, but still open
        self._loading: set[DevNum] = set()  # maps that are given another table
        self.withheld: dict[DevNum, list[Callable[[], bool]]] = {}  # see Scanner.withhold
        self._expected: dict[DevNum, dict[int, Device]] = {}  # maps, by request, as a permitted table will make them
        self._is_paused = False
        self.removal_listeners: list[Callable[[Device], None]] = []  # are notified once that a device has gone
        uses.older.listeners.append(self._on_use_changed)

    def pause_writing(self) -> None:
        """Leave the entries as they are, while the verdicts still lack facts."""
        self._is_paused = True

    async def resume_writing(self) -> None:
        """Write the entry of each device, if that was paused."""
        if self._is_paused:
            self._is_paused = False
            async for dev in in_batches(self._catalogue.known):
                if known := self._catalogue.known.get(dev):
                    self.write(known)

    @property
    def gone(self) -> frozenset[DevNum]:
        """The devices that have left sysfs, and are still open."""
        return frozenset(self._gone)

    def classify(self, dev: DevNum, found: Device) -> KnownDevice:
        """Classify a device that was just scanned, and write its entry."""
        self._gone.discard(dev)
        self._loading.discard(dev)
        return self._classify(dev, found)

    async def reclassify(self, devices: Iterable[DevNum] | None = None) -> None:
        """Reclassify devices after a change of the policy, or of what is known of other nodes.

        ``devices`` is None for all.
        """
        async for dev in in_batches(self._catalogue.known if devices is None else devices):
            self.reclassify_one(dev)

    def block_uncompared(self) -> bool:
        """Block the unidentified disks that a new policy would unguard, until they are compared.

        Their rules kept them from comparison. Call it before any device is classified by that policy. Returns False if
        no disk waits.
        """
        for known in self._catalogue.known.values():
            was_closed = known.guarding.enforced_by and any(is_node_only(r.lun) for r in known.device.resources)
            if was_closed and not decide_guard(self._policy.now, known.device, known.facts).guarded:
                self._other_nodes.request_comparison(known.device)
        return bool(self._other_nodes.awaiting_comparison)

    def reclassify_one(self, dev: DevNum) -> None:
        """Reclassify one device as it was last scanned, or forget it if it is gone and closed."""
        known = self._catalogue.known.get(dev)
        if dev in self._gone and not self._uses.in_use(dev):
            self.forget(dev)  # its last use has ended
        elif known is not None:
            self._classify(dev, known.scanned or known.own)

    def forget_former_disks(self, dev: DevNum) -> None:
        """Reclassify a device by its last scan alone.

        Its use has not reached the disks of a table that was never live.
        """
        known = self._catalogue.known.get(dev)
        if known is not None and known.scanned is not None and not known.scanned.problem and dev not in self._gone:
            self._classify(dev, known.scanned, ignore_previous=True)

    def _classify(self, dev: DevNum, found: Device, *, ignore_previous: bool = False) -> KnownDevice:
        before = None if ignore_previous else self._catalogue.known.get(dev)
        known = self.classify_dead(found) if dev in self._dead else self._classify_alive(dev, found, before)
        self._catalogue.remember(known)
        self.write(known)
        return known

    def classify_dead(self, found: Device) -> KnownDevice:
        """Classify a map as one that lies on no LUN, and that nothing new may use. Nothing is written."""
        device = Device(
            found.dev,
            found.name,
            (),
            found.aliases,
            found.below,
            found.size_bytes,
            problem="its disks were deleted, and their leases have been released",
        )
        device = self._uses.with_recorded_use(device)
        facts = self._other_nodes.facts(device, device.problem)
        return KnownDevice(device, decide_guard(self._policy.now, device, facts), facts, scanned=found, dead=True)

    def _classify_alive(self, dev: DevNum, found: Device, before: KnownDevice | None) -> KnownDevice:
        device = self._uses.with_recorded_use(found)
        moved = has_volume_extents(found) and not found.problem  # perhaps: pvmove takes a volume in use to another disk
        if before is not None and self._uses.in_use(dev) and not moved:
            # what is used of it now was taken before it lost its paths
            resources = tuple(sorted({*device.resources, *before.own.resources}))
            if any(is_content_name(r.lun) for r in before.own.resources) and not any(
                map(_has_shared_name, device.resources)
            ):
                resources = before.own.resources  # it has turned out to be a copy, and its lease still covers the use
            extents = tuple(sorted(dict((*before.device.extents, *device.extents)).items()))
            aliases = device.aliases or before.device.aliases
            unknown = device.lun_unknown and before.device.lun_unknown
            device = replace(device, resources=resources, aliases=aliases, extents=extents, lun_unknown=unknown)
            device = replace(device, transports=_merged_transports(device, before.device))
        device = widened(device, self._expected.get(dev, {}).values())
        also = self._other_nodes.names.alias_resources(device, self._table.leases)
        device = replace(device, resources=tuple(sorted({*device.resources, *also}))) if also else device
        facts = self._other_nodes.facts(device, device.problem)
        policy = self._policy.now
        loops = _LOOP_FLAGS[loop_refusal_mode(policy, device)]
        return KnownDevice(device, decide_guard(policy, device, facts), facts, also, loops, found)

    def write(self, known: KnownDevice) -> None:
        """Write the entry of a device, unless it is gone or gets another table."""
        dev = known.device.dev
        if self._is_paused:
            return
        if dev in self._gone or dev in self._loading:  # it is unknown what the number will stand for
            return
        if dev in self.withheld and not known.guarding.guarded:
            self._table.delete(dev)
        else:
            self._table.write(known)

    async def set_seen_by(self, seen: Mapping[str, frozenset[str]], others: OtherNames | None = None) -> bool:
        """Learn what the other nodes publish, and guard a LUN that turns out to be multi-attached.

        Returns True if what they see has changed, or what a device lies on. ``others`` has their names for the disks;
        None if those are unchanged. Both arrive in one call, because a node that is upgraded goes from the one to the
        other.
        """
        nodes = self._other_nodes
        before = None if nodes.is_visibility_unknown() else nodes.nodes_by_lun()
        others = others or nodes.names
        if (seen, others) == (before, nodes.names):
            return False
        renamed = others != nodes.names
        resources = {dev: known.device.resources for dev, known in self._catalogue.known.items()}
        nodes.update(seen, others)
        if renamed or before is None:
            await self.reclassify()
        else:
            luns = {lun for lun in seen.keys() | before.keys() if seen.get(lun) != before.get(lun)}
            await self.reclassify(dict.fromkeys(dev for lun in luns for dev in self._catalogue.numbers_on(lun)))
        return seen != before or any(
            dev in resources and known.device.resources != resources[dev]
            for dev, known in self._catalogue.known.items()
        )

    def record_use(self, dev: DevNum, used: Usage) -> None:
        """Remember a use that began before enforcement did, or that it ended if ``used`` is empty."""
        self._uses.record_use(dev, used)
        self._on_use_changed(dev)

    def _on_use_changed(self, dev: DevNum) -> None:
        known = self._catalogue.known.get(dev)
        if known is not None and not self._uses.is_current(known.device):
            self.reclassify_one(dev)

    def expect_map(self, request: int, expected: Device) -> None:
        """Register the device that a map may become with a new table.

        Until :meth:`end_expectation`, the map needs the leases for both tables.
        """
        self._expected.setdefault(expected.dev, {})[request] = expected
        self.reclassify_one(expected.dev)

    def stays_unguarded(self, expected: Device) -> bool:
        """True if a map is unguarded, and would stay so as the expected device."""
        known = self._catalogue.known.get(expected.dev)
        if known is None or known.guarding.guarded:
            return False
        device = widened(known.device, [expected])
        return not decide_guard(self._policy.now, device, self._other_nodes.facts(device, device.problem)).guarded

    def can_defer_entry(self, expected: Device) -> bool:
        """True if a new device is guarded without an entry as it would be with one.

        Nothing passes without asking in either case.
        """
        policy = self._policy.now
        if policy.defaults.unknown is Implicit.PERMIT or self._table.covering_leases(expected):
            return False
        guarding = decide_guard(policy, expected, self._other_nodes.facts(expected, expected.problem))
        return guarding.guarded and not guarding.audit and loop_refusal_mode(policy, expected) is RuleMode.OFF

    def end_expectation(self, request: int, dev: DevNum) -> None:
        """Drop the expectation of a request.

        The map was scanned after the kernel had taken that table, or after its caller had ended.
        """
        if self._expected.get(dev, {}).pop(request, None) is not None:
            self.reclassify_one(dev)

    def start_loading(self, dev: DevNum) -> None:
        """Delete the entry of a map that gets another table. It has none until it is classified again."""
        self._loading.add(dev)
        self._table.delete(dev)

    def is_loading(self, dev: DevNum) -> bool:
        """True from :meth:`start_loading` until the map is classified again."""
        return dev in self._loading

    def forget(self, dev: DevNum) -> None:
        """Forget a device that is gone from sysfs. As long as something still has it open, its uses go on to count."""
        if dev not in self._gone and (known := self._catalogue.known.get(dev)):
            for listener in self.removal_listeners:
                listener(known.device)
        self._uses.record_use(dev, Usage())
        if self._uses.in_use(dev):
            self._gone.add(dev)
            self._table.delete(dev)
            self._on_use_changed(dev)
        else:
            self.drop(dev)

    def drop(self, dev: DevNum) -> None:
        """Forget a device that is gone from sysfs, whatever still has it open."""
        self._uses.record_use(dev, Usage())
        if (known := self._catalogue.known.get(dev)) and not known.device.below:
            self._other_nodes.request_comparison(known.device)  # the next disk may get its kernel name
        self._catalogue.drop(dev)
        self._expected.pop(dev, None)
        self.withheld.pop(dev, None)
        self._gone.discard(dev)
        self._loading.discard(dev)
        self._table.delete(dev)

    def forget_closed(self) -> None:
        """Forget the devices that are gone, and whose last use has ended."""
        for dev in [dev for dev in self._gone if not self._uses.in_use(dev)]:
            self.forget(dev)
