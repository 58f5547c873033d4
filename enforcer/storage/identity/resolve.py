# SPDX-License-Identifier: GPL-2.0-or-later
"""Resolves a device number to the LUNs that the device lies on.

==================  ==================================================================================
disk                its LUN, by hardware identity (``disk_names``)
DRBD                its volume, and the resources below: somebody may see that disk without DRBD
partition           LUN + ``p<number>``
logical volume      every resource below + ``lv-<uuid>``: an LV over three PVs is three resources
multipath map       the resource of its paths, which must agree; map and paths are carriers
the same, no path   the resource that its paths had last (``map_memory``)
other dm, md, ...   the resources below, as they are: a linear map on sda uses sda whole
loop on a device    the resources of that device
loop on a file      none: it is not a use of the LUN beyond the mount which holds the file
ram, zram, empty    none
==================  ==================================================================================

Only what two nodes may use side by side gets a name of its own. So a partition of an md array or of an encrypted volume
inherits all that lies below, and so does a thin volume of its pool: two of them share metadata and must meet. Layers
that LVM puts under a volume later (``-real`` of a snapshot) keep the volume's own name, so that it does not change
under a live mount.

An md array or a RAID volume goes on without a leg whose disks have vanished, and lies on the LUNs that are left. The
leg's own map stays unresolved. It is in use, so it gets a disk again only under that disk's lease.

Partitions and volumes also have *extents*: the sectors of the LUN that they lead to. What stands on them has the same.

A loop over an image on a network or cluster filesystem, which two nodes could attach at once, is *not* covered: the
image has no name here. Nor is the cache device of a bcache set, which the kernel does not link in ``slaves``.

No other device is remembered between calls: a number has no identity of its own and may be another device's by now.
What all disks call themselves is, but only to find two of one name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.model.disks.resource import UNKNOWN_TRANSPORT, Device, DevNum
from enforcer.storage import sysfs
from enforcer.storage.identity import hardware, names
from enforcer.storage.identity.disk_names import DiskNames
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.resolved import (
    ResolvedLayer,
    aliases_of,
    extents_by_all_names,
    first_text,
    hardware_resources,
    is_redundant,
    resolve_disk,
    resolve_stacked,
    with_extents,
    without_missing_disks,
)
from enforcer.storage.identity.stack import (
    DeviceLayer,
    LayerKind,
    NoMembers,
    carries_paths,
    holders,
    is_multipath_path,
    layer_made_by_open,
    read_layer,
)
from enforcer.storage.lvm.maps import VolumeMaps

#: Deepest stack that is followed; the kernel's own limits are far lower in practice.
MAX_DEPTH = 16


Generation = tuple[str, str] | None


@dataclass(slots=True)
class _Walk:
    """The state of one walk through a device and all below it."""

    name: Callable[[DeviceLayer], hardware.DiskIdentity]  # what a device that names a LUN is called
    found: dict[DevNum, ResolvedLayer] = field(default_factory=dict)


class Identities:
    """Resolves devices from one sysfs.

    It is cheap to make. ``system`` may be replaced whenever it was recomputed.
    """

    def __init__(
        self,
        root: Path = Path("/"),
        *,
        node: str = "",
        system: Mapping[DevNum, str] | None = None,
        given: hardware.GivenNames | None,
        volumes: VolumeMaps | None,
        memory: MapMemory | None,
    ) -> None:
        """Set up a resolver for the sysfs below ``root``.

        ``node`` is this node's name in the cluster, for disks without identity; the default is the host name. ``given``
        has the names that an administrator gave, which come before all that the hardware reports. Without ``volumes``,
        no extents are determined. Without ``memory``, a multipath map that has no path has a problem.
        """
        self.root, self.volumes, self._memory = root, volumes, memory
        self.node = node or sysfs.read_text(f"{root}/proc/sys/kernel/hostname") or "unnamed"
        self.system: Mapping[DevNum, str] = system or {}
        self.names, self._has_given_names = DiskNames(root, self.node, given), given is not None
        self.passive: Callable[[str, DevNum], bool] = lambda *_: False  # the map of this name only carries that device

    @classmethod
    def of_hardware(cls, root: Path = Path("/"), *, node: str = "") -> Identities:
        """Return a resolver that knows only what the hardware reports: no given names, extents or remembered maps."""
        return cls(root, node=node, given=None, volumes=None, memory=None)

    def devices(self) -> tuple[DevNum, ...]:
        """Return the number of every current block device.

        Raises Unreadable if sysfs itself cannot be listed.
        """
        self.names.start_scan()
        return sysfs.all_devices(self.root)

    def refresh_names(self) -> bool:
        """Find out which disks have a given name. True if that has changed. Not for an event loop."""
        return self._has_given_names and self.names.refresh()

    def read_all_names(self) -> None:
        """Find the given name of every present disk, before the first one is judged."""
        if self._has_given_names:
            self.resolve_all()  # whoever is asked for is known to need a name
            self.names.refresh()

    def resolve(self, dev: DevNum) -> Device:
        """Describe the device as it is now. Never raises: a failure sets ``problem``."""
        for _ in range(3):
            before = self.generation(dev)
            device = self._describe(dev, _Walk(self._identify))
            if before == self.generation(dev):
                return device
        return Device(dev, str(dev), (), (), problem=f"{dev} kept changing during the scan")

    def resolve_many(self, devices: Iterable[DevNum]) -> list[tuple[Generation, Device]]:
        """Describe these devices, and what is below several of them only once. Never raises.

        Each comes with its generation before the scan. If that has changed afterwards, the description is void.
        """
        walk = _Walk(self._identify)
        before = [(self.generation(dev), dev) for dev in devices]
        return [(generation, self._describe(dev, walk)) for generation, dev in before]

    def resolve_all(self) -> tuple[Device, ...]:
        """Describe every block device, by number. Raises Unreadable if sysfs cannot be listed."""
        return tuple(map(self.resolve, self.devices()))

    def below(self, dev: DevNum) -> tuple[DevNum, ...]:
        """Return all visible devices that ``dev`` stands on, nearest first."""
        return self._resolve(dev, _Walk(lambda _: hardware.DiskIdentity("")), ()).below

    def is_held_only_by_carriers(self, dev: DevNum, *, if_unheld: bool = False) -> bool:
        """Return True if only carriers hold the device.

        These are multipath maps, their pieces, volumes with their own lease, and passive maps. ``if_unheld`` is the
        answer if nothing holds it.
        """
        try:
            directory = sysfs.device_dir(self.root, dev)
            above = list(holders(directory)) if directory is not None else []
        except sysfs.Unreadable:
            return False
        others = [(name, uuid) for name, uuid in above if not carries_paths(uuid) and not self.passive(name, dev)]
        if not others:
            return bool(above) or if_unheld
        disk = self.resolve(dev)
        if self.volumes is None or disk.start is None:
            return False
        return all(self.volumes.has_own_lease(name, uuid, (*disk.resources, *disk.former)) for name, uuid in others)

    def is_multipath(self, dev: DevNum) -> bool:
        """Return True for a multipath map, with or without paths, or if that is uncertain."""
        try:
            directory = sysfs.device_dir(self.root, dev)
            return directory is not None and names.is_multipath(sysfs.read_text(f"{directory}/dm/uuid") or "")
        except sysfs.Unreadable:
            return True

    def dm_device(self, *, name: str = "", uuid: str = "") -> DevNum | None:
        """Find the mapped device of this escaped name or uuid, or None.

        Like the kernel, it tries the name first.
        """
        for attribute, wanted in (("name", name), ("uuid", uuid)):
            if not wanted:
                continue
            for entry in sysfs.children(f"{self.root}/sys/block"):
                if (
                    entry.startswith("dm-")
                    and sysfs.read_text(self.root / "sys/block" / entry / "dm" / attribute) == wanted
                ):
                    return sysfs.read_dev(self.root / "sys/block" / entry)
        return None

    def generation(self, dev: DevNum) -> Generation:
        """Return a value that differs for each device that gets this number; None without one."""
        try:
            return sysfs.generation(self.root, dev)
        except sysfs.Unreadable:
            return None

    def _identify(self, layer: DeviceLayer) -> hardware.DiskIdentity:
        recalled = self._memory.recall(layer) if self._memory and names.is_multipath(layer.dm_uuid) else None
        return recalled or self.names.identify(layer)

    def _describe(self, dev: DevNum, walk: _Walk) -> Device:
        found = self._resolve(dev, walk, ())
        resources = tuple(sorted(found.resources)) + hardware_resources(found)
        system = self.system.get(dev, "")
        problem = found.missing or found.problem
        if found.layer is None:
            return Device(dev, str(dev), resources, (), found.below, system=system, problem=problem, late=found.late)
        layer, size, carrier = found.layer, 0, names.is_multipath(found.layer.dm_uuid)
        model = ""
        aliases: tuple[str, ...] = tuple(map(str, resources))
        try:
            size = max(0, sysfs.read_int(f"{layer.directory}/size") or 0) * 512
            carrier = carrier or (layer.kind is LayerKind.DISK and is_multipath_path(layer))
            model = (layer.kind is LayerKind.DISK and sysfs.read_text(f"{layer.directory}/device/model")) or ""
            aliases = aliases_of(found, resources)
        except sysfs.Unreadable as error:
            problem = problem or str(error)
        return Device(
            dev,
            layer.name,
            resources,
            aliases,
            found.below,
            size,
            system,
            found.attached_by,
            carrier,
            problem,
            named_by=found.named_by,
            unidentified=found.unidentified,
            former=tuple(sorted(found.former.difference(resources))),
            twins=found.twins,
            model=model,
            renamed=found.renamed,
            backing=found.backing,
            in_use="being copied" if found.writes_by_itself else "",
            start=found.start,
            extents=extents_by_all_names(found),
            lun_unknown=found.lun_unknown,
            transports=found.transports,
            lacks_disk=bool(found.missing) and not found.problem,
            late=found.late,
            error_table=found.error_table,
        )

    def _resolve(self, dev: DevNum, walk: _Walk, above: tuple[DevNum, ...]) -> ResolvedLayer:
        if dev in walk.found:
            return walk.found[dev]
        if dev in above:
            return ResolvedLayer(None, problem=f"{dev} stands on itself")
        if len(above) >= MAX_DEPTH:
            return ResolvedLayer(None, problem=f"more than {MAX_DEPTH} layers below {above[0]}")
        try:
            new = None if above else layer_made_by_open(self.root, dev)  # below another device, it must be there
            layer = new or read_layer(self.root, dev)
            lower = [self._resolve(each, walk, (*above, dev)) for each in layer.below]
            found = self._resolve_layer(layer, lower, walk)
        except NoMembers as error:
            found = ResolvedLayer(None, missing=str(error))
        except sysfs.Unreadable as error:
            gone = bool(above) and self.generation(dev) is None
            if gone:
                found = ResolvedLayer(None, missing=str(error), lun_unknown=True)
            else:
                found = ResolvedLayer(None, problem=str(error), late=isinstance(error, sysfs.NoAnswerYet))
        else:
            if self.volumes is not None and found.resources:
                try:
                    found = with_extents(found, layer, lower, self.volumes)
                except (OSError, sysfs.Unreadable) as error:
                    found = found._replace(problem=found.problem or f"cannot determine where it lies: {error}")
        walk.found[dev] = found
        return found

    def _resolve_layer(self, layer: DeviceLayer, lower: list[ResolvedLayer], walk: _Walk) -> ResolvedLayer:
        """Resolve a device from its resolved lower devices. Raises Unreadable."""
        named = layer.kind in (LayerKind.DISK, LayerKind.REPLICA, LayerKind.REMOTE, LayerKind.UNKNOWN)
        missing = first_text(each.missing for each in lower)
        if missing and is_redundant(layer, lower):
            return self._resolve_layer(layer, list(map(without_missing_disks, lower)), walk)
        found = resolve_disk(layer, walk.name(layer), lower) if named else resolve_stacked(layer, lower)
        found = found._replace(missing=missing) if missing else found
        if layer.gone:
            missing = f"{layer.gone[0]} below {layer.dm_name or layer.name} went away"
            return found._replace(missing=missing, lun_unknown=True, transports=found.transports | {UNKNOWN_TRANSPORT})
        if not names.is_multipath(layer.dm_uuid):
            return found._replace(lun_unknown=True) if any(each.lun_unknown for each in lower) else found
        if not lower and not found.resources:  # its paths had gone before any daemon saw them
            found = found._replace(problem="", missing=found.problem)
        if self._memory and lower and lower[0].disk and found.resources and not (found.problem or missing):
            self._memory.remember(layer, lower[0].disk)
        return found._replace(lun_unknown=not found.resources)
