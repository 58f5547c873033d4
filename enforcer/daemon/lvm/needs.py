# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases that a command of LVM needs, from the current state of a disk's group."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.groups import MAX_BYTES, GroupReader, GroupSnapshot
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.disks.volumes import (
    CHANGE,
    METADATA,
    VOLUME,
    WISHES,
    child_resource,
    is_change,
    is_volume,
    parent_resource,
)
from enforcer.model.lease import COPY, Lease
from enforcer.model.lease_names import is_name
from enforcer.storage import sources
from enforcer.storage.identity import names
from enforcer.storage.lvm import metadata
from enforcer.storage.lvm.commands import LvmCommand
from enforcer.storage.lvm.metadata import BadMetadata, Volume, VolumeGroupMetadata
from enforcer.stores.exclusion import require_readable

Places = Mapping[str, Collection[ResourceId]]  # by the UUID of a physical volume


@dataclass(frozen=True, slots=True)
class LvmCommandNeed:
    """The leases that one command needs on its group."""

    group: str  # for people
    key: str  # names the group on all nodes
    disks: frozenset[ResourceId]  # of the group, as far as this node reaches them
    labelled: bool = True  # the disk that is opened has a label of LVM
    known: bool = False  # its group could be read
    member: bool = False  # that group still counts it as one of its disks
    volumes: Mapping[ResourceId, str] = field(default_factory=dict)  # what keeps other nodes from each -> its name
    missing: frozenset[ResourceId] = frozenset()  # where the other disks of the group were seen before
    complete: bool = False  # this node reaches all disks of the group

    @property
    def resources(self) -> frozenset[ResourceId]:
        """All that the command must hold."""
        return frozenset({*(child_resource(disk, METADATA) for disk in self.disks), *self.volumes})


class LvmCommandNeeds:
    """Works out the leases that LVM commands need.

    It raises OSError if the disk cannot be read, and EnforcerError if the store cannot.
    """

    def __init__(self, client: LeaseClient, devices: Catalogue, groups: GroupReader) -> None:
        self._client, self._devices, self._groups = client, devices, groups

    async def for_command(self, command: LvmCommand, disk: Device, tid: int) -> LvmCommandNeed:
        """Return the need of task ``tid``, which runs the command and opens this disk."""
        paths = command.emptied_disks() or command.scope()
        named = await asyncio.to_thread(_resolve_paths, tid, paths) if paths else []
        # The copy of a group has the UUIDs of its original. Only the command line shows which disks are meant.
        of_copy = command.name == "vgimportclone"
        asked = filter(None, named) if of_copy else ()
        try:  # pvck repairs one disk, and must do so beside the uses of its group
            snapshot = await self._groups.read_group(
                dict.fromkeys((disk.dev, *asked)), label_is_enough=command.name != "pvck"
            )
        except BadMetadata:
            snapshot = GroupSnapshot((), {disk.dev: "?"})
        here = {uuid: self._resources(dev) for dev, uuid in snapshot.disks.items() if self._resources(dev)}
        here[snapshot.disks[disk.dev]] = disk.resources
        disks = frozenset(resource for resources in here.values() for resource in resources)
        if not snapshot.states:
            return LvmCommandNeed(
                f"the group on {disk.name}", str(disk.resources[0]), disks, labelled=bool(snapshot.disks[disk.dev])
            )
        group = snapshot.states[0]
        backup = await asyncio.to_thread(_read_backup, tid, command.backup_path()) if command.backup_path() else None
        meant = await self._possible_uuids(named, group, here)
        wanted = (
            command.affected_volumes(group, meant if command.emptied_disks() else (), backup)
            if meant or not paths
            else []
        )
        missing = {uuid: self._groups.places(uuid) for uuid in group.disks - here.keys()}
        return LvmCommandNeed(
            group.name,
            group.uuid,
            disks,
            known=True,
            member=snapshot.disks[disk.dev] in group.disks,
            volumes=await self._claims(group, wanted, here, missing, of_copy=of_copy) if wanted else {},
            missing=frozenset().union(*missing.values()),
            complete=not missing,
        )

    async def whole_disks(self, need: LvmCommandNeed) -> frozenset[ResourceId]:
        """Return the disks of a group that is leased whole, and the missing ones that another node has."""
        away = {*need.missing, *(parent_resource(parent_resource(claim)) for claim in need.volumes)} - need.disks
        theirs = [lease.resource for lease in await self._others_leases()] if away else []
        return need.disks | {disk for disk in away if any(map(disk.overlaps, theirs))}

    async def _claims(
        self, group: VolumeGroupMetadata, wanted: list[Volume], here: Places, missing: Places, *, of_copy: bool
    ) -> dict[ResourceId, str]:
        """Return the resources that keep other nodes from these volumes, each with its volume's name.

        This node may never have seen a disk, or may take a copy for it. The leases of its users have its name.
        """
        places = {**missing, **here}
        parts = {VOLUME + names.sanitise(part.uuid): part for part in group.tied_to(wanted)}
        found = {(place, key) for key, part in parts.items() for uuid in part.disks() for place in places[uuid]}
        leases = [] if of_copy and all(places.values()) else await self._others_leases()
        if not missing:  # a missing disk may be the very LUN that a rule calls a copy by mistake
            of_parts = (each for each in leases if each.resource.path and each.resource.path[-1] in parts)
            leases = [each for each in of_parts if not self._is_apart(each, here)]
        theirs = [each.resource for each in leases]
        elsewhere = {(parent_resource(r), r.path[-1]) for r in theirs if r.path and r.path[-1] in parts} - found
        labels = await self._labels(disk for disk, _ in elsewhere)
        # vgimportclone gives new UUIDs to the disks of a copy, but not to its volumes.
        found |= {(disk, key) for disk, key in elsewhere if not labels[disk] or labels[disk] in group.disks}
        unseen = {uuid: key for key, part in parts.items() for uuid in part.disks() if not places[uuid]}
        if unseen:  # a lease of a whole disk does not name its volumes, so each that cannot be read here may be it
            labels = await self._labels(filter(_is_shared_disk, theirs))
            found |= {(disk, min(unseen.values())) for disk, uuid in labels.items() if uuid is None or uuid in unseen}
        shown = {part.name: whole.name for whole in parts.values() if whole.visible for part in group.parts(whole)}
        shown |= {part.name: part.name for part in parts.values() if part.visible or part.name not in shown}
        return {child_resource(place, key, CHANGE): shown[parts[key].name] for place, key in sorted(found)}

    def _is_apart(self, lease: Lease, here: Places) -> bool:
        """Return True if a lease is on other LUNs than the group here, and one of the two is a declared copy."""
        disks = [disk for place in here.values() for disk in place]
        if any(disk.lun == lease.resource.lun for disk in disks):
            return False
        are_copies = self._groups.are_copies
        if any(map(are_copies, here.values())):
            return are_copies(disks)  # with one disk of the origin, the command changes the origin
        return COPY in lease.facts or are_copies((lease.resource,))

    async def _labels(self, disks: Iterable[ResourceId]) -> dict[ResourceId, str | None]:
        asked = list(set(disks))
        return dict(zip(asked, await asyncio.gather(*map(self._groups.label_at, asked)), strict=True))

    async def _others_leases(self) -> list[Lease]:
        leases = require_readable(await self._client.store.leases())
        return [held.lease for held in leases if not self._client.is_mine(held)]

    def _resources(self, dev: DevNum) -> tuple[ResourceId, ...]:
        known = self._devices.known.get(dev)
        return known.device.resources if known is not None else ()

    async def _possible_uuids(self, named: list[DevNum | None], group: VolumeGroupMetadata, here: Places) -> set[str]:
        """The UUIDs that these devices may have. A path that leads nowhere here may mean any disk to LVM."""
        found = set[str]()
        for dev in named:
            known = self._devices.known.get(dev) if dev is not None else None
            if known is None or known.device.problem:
                return set(group.disks)
            resources = known.device.resources
            same = {uuid for uuid, place in here.items() if place == resources}
            if resources and not same:  # ``here`` may have a copy in its place
                same = set(group.disks & {await self._groups.label_at(resources[0])})
            found |= same or group.disks - here.keys()
        return found


def _is_shared_disk(resource: ResourceId) -> bool:
    no_disk = is_volume(resource) or is_change(resource) or resource.lun == WISHES or is_name(resource.lun)
    return not no_disk and not names.is_node_only(resource.lun)


def _resolve_paths(tid: int, paths: list[str]) -> list[DevNum | None]:
    return [sources.resolve(tid, os.fsencode(path)) for path in paths]


def _read_backup(tid: int, path: str) -> VolumeGroupMetadata | None:
    try:
        return metadata.parse(sources.read_file(tid, os.fsencode(path), MAX_BYTES))
    except (OSError, BadMetadata):
        return None
