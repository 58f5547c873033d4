# SPDX-License-Identifier: GPL-2.0-or-later
"""Every block device of the node: what it lies on, and whether it is guarded.

``Devices`` puts its parts together. Each part uses only parts that are made before it. The methods here are those
of 0.2.0 and of ``KnownDevices``, and each only calls the method of the same name in a part. Add a new one to its part.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Generic, TypeVar, cast

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.classifier import Classifier
from enforcer.daemon.devices.device_uses import DeviceUses
from enforcer.daemon.devices.guard.grips import Grip
from enforcer.daemon.devices.guard.guard_table import GuardTable
from enforcer.daemon.devices.guard.guarded_swap import GuardedSwap
from enforcer.daemon.devices.guard.lease_entries import LeaseEntries
from enforcer.daemon.devices.guard.new_maps import NewMaps
from enforcer.daemon.devices.known import Known
from enforcer.daemon.devices.outdated_stacks import OutdatedStacks
from enforcer.daemon.devices.peers.copies import Copies
from enforcer.daemon.devices.peers.other_names import OtherNames
from enforcer.daemon.devices.peers.other_nodes import OtherNodes
from enforcer.daemon.devices.peers.publication import Publication
from enforcer.daemon.devices.scanner import Scanner
from enforcer.kernel.tables import Tables
from enforcer.model.disks.disk_facts import Published
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.policy.engine import Facts
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity.map_memory import DeadMaps
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from enforcer.storage.usage.scan import Usage

T = TypeVar("T")


class _InPart(Generic[T]):
    """An attribute of ``Devices`` that is read and written in one of its parts."""

    def __init__(self, part: str, name: str) -> None:
        self._part = part
        self._name = name

    def __get__(self, devices: Devices | None, owner: type | None = None) -> T:
        if devices is None:  # asked of the class, as help() and mocks do
            return cast(T, self)
        return cast(T, getattr(getattr(devices, self._part), self._name))

    def __set__(self, devices: Devices, value: T) -> None:
        setattr(getattr(devices, self._part), self._name, value)


class Devices:
    """Classifies devices and keeps the guard table equal to what is known of them."""

    changes = _InPart[int]("catalogue", "changes")
    unsettled = _InPart[set[DevNum]]("catalogue", "unsettled")
    others = _InPart[OtherNames]("other_nodes", "names")
    alone = _InPart[bool]("other_nodes", "alone")
    unseen = _InPart[bool]("uses", "unseen")

    def __init__(
        self,
        tables: Tables,
        identities: Identities,
        *,
        policy: CurrentPolicy,
        system: Callable[..., SystemDevices],
        deadline: bool,
        run_dir: Path | None = None,
        alone: bool = False,
        outdated: OutdatedStacks | None = None,
    ) -> None:
        """``system(guarded=...)`` finds what the node itself lives on (``system_devices``).

        ``deadline``: leases hang on a session. ``alone``: the lease store is for this node only.
        """
        self.table = GuardTable(tables, policy, deadline=deadline, outdated=outdated)
        self.catalogue = Catalogue()
        self._identities = identities
        self.known = self.catalogue.known
        self.copies = Copies(self.catalogue, policy)
        self.new_maps = NewMaps()
        self.other_nodes = OtherNodes(unknown=deadline, alone=alone)
        self.publication = Publication(self.catalogue)
        self.uses = DeviceUses(self.catalogue, tables, identities)
        self.run_dir = run_dir
        self.dead_maps = DeadMaps(run_dir and run_dir / "dead-maps", lambda dev: identities.generation(dev))
        self.classifier = Classifier(self.catalogue, self.table, policy, self.other_nodes, self.uses, self.dead_maps)
        swap = GuardedSwap(self.table.guards, run_dir)
        self.scanner = Scanner(self.catalogue, self.classifier, tables, identities, system, swap)
        self.entries = LeaseEntries(self.catalogue, self.classifier, self.table, self.other_nodes)

    @property
    def content_names(self) -> Mapping[str, str]:
        """The names that disks have by their content, by those of their hardware. A change shows at the next look."""
        return self._identities.names.by_content

    @content_names.setter
    def content_names(self, names: Mapping[str, str]) -> None:
        self._identities.names.by_content = names

    def remember(self, known: Known) -> None:
        self.catalogue.remember(known)

    def on_lun(self, lun: str) -> list[Device]:
        return self.catalogue.on_lun(lun)

    def beside_volumes(self, lun: str) -> list[Device]:
        return self.catalogue.beside_volumes(lun)

    def watched(self, lun: str) -> bool:
        return self.catalogue.watched(lun)

    def exactly(self, resource: ResourceId) -> list[Device]:
        return self.catalogue.exactly(resource)

    def of_system(self) -> list[Device]:
        return self.catalogue.of_system()

    def above(self, dev: DevNum) -> list[Device]:
        return self.catalogue.above(dev)

    def meeting(self, resource: ResourceId) -> list[DevNum]:
        return self.catalogue.meeting(resource)

    def seen_by(self, device: Device) -> frozenset[str]:
        return self.other_nodes.seen_by(device)

    def seen_unknown(self) -> bool:
        return self.other_nodes.seen_unknown()

    def seen(self) -> Mapping[str, frozenset[str]]:
        return self.other_nodes.seen()

    def facts(self, device: Device, unresolved: str) -> Facts:
        return self.other_nodes.facts(device, unresolved)

    def published(self) -> Published:
        return self.publication.published()

    def luns(self) -> frozenset[str]:
        return self.publication.luns()

    def used_uncounted(self, devices: Iterable[DevNum]) -> bool:
        return self.uses.used_uncounted(devices)

    def lost(self) -> list[DevNum]:
        return self.uses.lost()

    def carries(self, dev: DevNum) -> bool:
        return self.uses.carries(dev)

    def use_of(self, dev: DevNum, used: Usage) -> str:
        return self.uses.use_of(dev, used)

    async def judge_again(self, devices: Iterable[DevNum] | None = None) -> None:
        await self.classifier.judge_again(devices)

    async def set_seen_by(self, seen: Mapping[str, frozenset[str]], others: OtherNames | None = None) -> bool:
        return await self.classifier.set_seen_by(seen, others)

    def note_use(self, dev: DevNum, used: Usage) -> None:
        self.classifier.note_use(dev, used)

    def forget_ended_uses(self, devices: Iterable[DevNum]) -> None:
        """Drop the note of each use whose device is closed by now, as each question to the record does."""
        for dev in tuple(devices):
            self.uses.older.state(dev)

    def expect(self, request: int, coming: Device) -> None:
        self.classifier.expect(request, coming)

    def stays_unguarded(self, coming: Device) -> bool:
        return self.classifier.stays_unguarded(coming)

    def arrived(self, request: int, dev: DevNum) -> None:
        self.classifier.arrived(request, dev)

    def forget(self, dev: DevNum) -> None:
        self.classifier.forget(dev)

    def find_system(self) -> set[DevNum]:
        return self.scanner.find_system()

    def rescan(self) -> None:
        self.scanner.rescan()

    def learn_names(self) -> None:
        self.scanner.learn_names()

    async def apply_names(self) -> None:
        await self.scanner.apply_names()

    def reclassify(self) -> None:
        self.scanner.reclassify()

    async def look_again(self, lun: str | None = None) -> None:
        await self.scanner.look_again(lun)

    async def look_at(self, devices: Collection[DevNum]) -> None:
        await self.scanner.look_at(devices)

    async def find(self, devices: Sequence[DevNum]) -> tuple[Device, ...]:
        return await self.scanner.find(devices)

    def resolve(self, dev: DevNum) -> Device:
        return self.scanner.resolve(dev)

    def classify(self, dev: DevNum, resolved: Device | None = None) -> Known:
        return self.scanner.classify(dev, resolved)

    def map_of(self, table: DmTable) -> Device | None:
        return self.scanner.map_of(table)

    def expect_table(self, device: Device | None) -> None:
        self.scanner.expect_table(device)

    def set_grips(
        self, held: Mapping[ResourceId, Grip | None], others: Mapping[str, Collection[ResourceId]] | None = None
    ) -> None:
        self.entries.set_grips(held, others)

    def set_double(self, double: Mapping[ResourceId, str]) -> None:
        self.entries.set_double(double)

    def counted_for(self, resource: ResourceId) -> list[DevNum]:
        return self.entries.counted_for(resource)
