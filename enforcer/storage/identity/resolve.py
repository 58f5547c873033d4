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

from enforcer.model.disks.extents import Extents, union
from enforcer.model.disks.resource import OTHER_TRANSPORT, UNKNOWN_TRANSPORT, Device, DevNum, ResourceId
from enforcer.model.disks.volumes import is_volume
from enforcer.storage import dmtable, sysfs
from enforcer.storage.identity import hardware, names
from enforcer.storage.identity.disk_names import DiskNames
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.resolved import ResolvedLayer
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
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import VolumeMaps, targets_on_disks

#: Kinds that name a LUN, so that a partition of theirs is a part of it.
_WHOLE = (LayerKind.DISK, LayerKind.MULTIPATH, LayerKind.REMOTE, LayerKind.UNKNOWN)

#: Deepest stack that is followed; the kernel's own limits are far lower in practice.
MAX_DEPTH = 16

_POOL_LAYERS = ("tpool", "vpool")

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
        resources = tuple(sorted(found.resources)) + _hardware_resources(found)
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
            aliases = _aliases(found, resources)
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
            extents=_extents_by_all_names(found),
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
                    found = _with_extents(found, layer, lower, self.volumes)
                except (OSError, sysfs.Unreadable) as error:
                    found = found._replace(problem=found.problem or f"cannot determine where it lies: {error}")
        walk.found[dev] = found
        return found

    def _resolve_layer(self, layer: DeviceLayer, lower: list[ResolvedLayer], walk: _Walk) -> ResolvedLayer:
        """Resolve a device from its resolved lower devices. Raises Unreadable."""
        named = layer.kind in (LayerKind.DISK, LayerKind.REPLICA, LayerKind.REMOTE, LayerKind.UNKNOWN)
        missing = _first_text(each.missing for each in lower)
        if missing and _is_redundant(layer, lower):
            return self._resolve_layer(layer, list(map(_without_missing_disks, lower)), walk)
        found = _resolve_disk(layer, walk.name(layer), lower) if named else _resolve_stacked(layer, lower)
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


def _is_redundant(layer: DeviceLayer, legs: list[ResolvedLayer]) -> bool:
    """Return True for an md array or a RAID volume that has a leg with all its disks."""
    volumes = (names.lvm_names(leg.layer.dm_name) for leg in legs if leg.layer)
    raid = layer.kind is LayerKind.LV and any(each and names.is_leg(each[1]) for each in volumes)
    array = layer.kind is LayerKind.USE and layer.name.startswith("md")
    return (raid or array) and not all(leg.missing for leg in legs)


def _without_missing_disks(leg: ResolvedLayer) -> ResolvedLayer:
    """Describe a leg without its vanished disks. It may still write to others."""
    if not leg.missing:
        return leg
    return leg._replace(missing="", lun_unknown=False, transports=leg.transports - {UNKNOWN_TRANSPORT})


def _with_extents(
    found: ResolvedLayer, layer: DeviceLayer, lower: list[ResolvedLayer], maps: VolumeMaps
) -> ResolvedLayer:
    """Add the start and the extents to a resolved device. Raises OSError, Unreadable."""
    if layer.kind in _WHOLE:
        return found._replace(start=0)
    if layer.kind in (LayerKind.PARTITION, LayerKind.PIECE) and all(each.start == 0 for each in lower):
        piece = dmtable.linear_range_of(maps.disks, layer.dev) if layer.kind is LayerKind.PIECE else None
        start, size = piece or (sysfs.read_int(f"{layer.directory}/start") or 0, _sectors(layer))
        own = dict.fromkeys(found.resources | found.former, ((start, size),))
        return found._replace(start=start, extents=own) if start and size else found
    below = [
        pair for each in lower for pair in each.extents.items() if layer.kind is not LayerKind.LV or is_volume(pair[0])
    ]
    disks = [each for each in lower if each.start is not None]
    everywhere = (*found.resources, *found.former, *_hardware_resources(found))
    targets: tuple[dmtable.DmTarget, ...] = ()
    if disks and maps.has_own_lease(layer.dm_name, layer.dm_uuid, everywhere):
        both = maps.targets(layer.dev)
        found = found._replace(error_table=tables.is_error_table(both))
        targets = targets_on_disks(both, {disk.layer.dev for disk in disks if disk.layer})
        table = tables.mapped_segments(targets)
        for disk in disks:
            assert disk.layer is not None and disk.start is not None
            sectors = tables.extents_on(
                table, disk.layer.dev, (disk.start, _sectors(disk.layer) if table is None else 0)
            )
            if found.error_table:  # a lease without extents would cover all sectors, and this one is no volume's
                sectors = ((disk.start, 1),)
            below += [(resource, sectors) for resource in disk.resources | disk.former]
    extents: dict[ResourceId, Extents] = {}
    for resource, sectors in below:
        (part,) = _sub_resources(layer.kind, layer.partition, layer.dm_uuid, lower, frozenset({resource}))
        extents[part] = union(extents.get(part, ()), sectors)
    # It is just getting or losing this disk.
    unused = {resource for resource, sectors in extents.items() if not sectors}
    return found._replace(
        resources=found.resources - unused or found.resources,
        extents={resource: sectors for resource, sectors in extents.items() if sectors},
        writes_by_itself=tables.writes_by_itself(targets),
        problem=found.problem or ("" if found.resources - unused else "it is just getting its table"),
    )


def _sectors(layer: DeviceLayer) -> int:
    return sysfs.read_int(f"{layer.directory}/size") or 0


def _extents_by_all_names(found: ResolvedLayer) -> tuple[tuple[ResourceId, Extents], ...]:
    twins = dict(found.twins)
    more = {ResourceId(twins[r.lun], r.path): sectors for r, sectors in found.extents.items() if r.lun in twins}
    return tuple(sorted({**found.extents, **more}.items()))


def _resolve_stacked(layer: DeviceLayer, lower: list[ResolvedLayer]) -> ResolvedLayer:
    resources, problem = _combine(layer.kind, layer.partition, layer.dm_uuid, lower)
    same_lun = layer.kind in (LayerKind.PARTITION, LayerKind.MULTIPATH, LayerKind.PIECE)
    return ResolvedLayer(
        layer,
        resources,
        _below(layer, lower),
        tuple(dict.fromkeys(serial for each in lower for serial in each.serials)) if same_lun else (),
        tuple(dict.fromkeys(name for each in lower for name in each.other_names))
        if layer.kind is LayerKind.MULTIPATH
        else (),
        _first_text((each.attached_by for each in lower), ignore=hardware.LOCAL) or hardware.LOCAL,
        _first_text([problem, *(each.problem for each in lower)]),
        ", ".join(dict.fromkeys(each.named_by for each in lower if each.named_by)),
        _first_text(each.unidentified for each in lower),
        _sub_resources(
            layer.kind, layer.partition, layer.dm_uuid, lower, frozenset().union(*(each.former for each in lower))
        ),
        tuple(dict.fromkeys(pair for each in lower for pair in each.twins)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.renamed)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.backing)),
        transports=frozenset().union(*(each.transports for each in lower)),
        late=any(each.late for each in lower),
    )


def _resolve_disk(layer: DeviceLayer, disk: hardware.DiskIdentity, lower: list[ResolvedLayer]) -> ResolvedLayer:
    own = {ResourceId(disk.lun)} if disk.lun else set()
    return ResolvedLayer(
        layer,
        frozenset(own.union(*(each.resources for each in lower))),
        _below(layer, lower),
        (disk.serial,) if disk.serial else (),
        disk.also,
        _first_text([disk.attached_by, *(each.attached_by for each in lower)], ignore=hardware.LOCAL) or hardware.LOCAL,
        _first_text([disk.problem, *(each.problem for each in lower)]),
        disk.named_by,
        disk.unidentified,
        frozenset(map(ResourceId, disk.former)).union(*(each.former for each in lower)),
        (*(((disk.lun, disk.twin),) if disk.twin else ()), *(pair for each in lower for pair in each.twins)),
        (*((disk.lun, name) for name in disk.former if disk.lun), *(pair for each in lower for pair in each.renamed)),
        (
            *((disk.lun, below.lun) for each in lower for below in each.resources if disk.lun),
            *(pair for each in lower for pair in each.backing),
        ),
        disk=disk,
        transports=frozenset({_transport(layer, disk)}).union(*(each.transports for each in lower)),
        late=disk.late or any(each.late for each in lower),
    )


def _transport(layer: DeviceLayer, disk: hardware.DiskIdentity) -> str:
    """Return the transport of a device that names a LUN. Raises Unreadable."""
    if names.is_multipath(layer.dm_uuid):  # it has no path, so only the memory can tell
        return disk.attached_by if disk.lun else UNKNOWN_TRANSPORT
    if layer.kind is not LayerKind.DISK:
        return OTHER_TRANSPORT
    is_unknown = disk.attached_by == hardware.LOCAL and hardware.lacks_controller(layer.directory)
    return UNKNOWN_TRANSPORT if is_unknown else disk.attached_by


def _below(layer: DeviceLayer, lower: list[ResolvedLayer]) -> tuple[DevNum, ...]:
    return tuple(dict.fromkeys((*layer.below, *(dev for each in lower for dev in each.below))))


def _first_text(texts: Iterable[str], ignore: str = "") -> str:
    return next((text for text in texts if text and text != ignore), "")


def _combine(kind: LayerKind, number: int, uuid: str, lower: list[ResolvedLayer]) -> tuple[frozenset[ResourceId], str]:
    """Return the resources of a device over these lower ones, and a problem or ""."""
    below = frozenset(resource for each in lower for resource in each.resources)
    if kind is LayerKind.MULTIPATH and len(below) > 1:
        if nameless := _first_text(each.unidentified for each in lower):
            return below, f"nobody can tell which LUN the paths of this map lead to: {nameless}"
        return below, "the paths of one multipath map lead to different LUNs: " + ", ".join(map(str, sorted(below)))
    return _sub_resources(kind, number, uuid, lower, below), ""


def _sub_resources(
    kind: LayerKind, number: int, uuid: str, lower: list[ResolvedLayer], below: frozenset[ResourceId]
) -> frozenset[ResourceId]:
    """Return the parts of the lower resources that a device over them occupies."""
    if kind in (LayerKind.PARTITION, LayerKind.PIECE):
        whole = all(each.layer is not None and each.layer.kind in _WHOLE for each in lower)
        return _append_step(below, f"p{number}") if whole else below
    if kind is LayerKind.LV and (volume := names.lvm_uuid(uuid)) is not None and not any(map(_is_pool, lower)):
        return _append_step(below, "lv-" + names.sanitise(volume.lv))
    return below


def _append_step(resources: frozenset[ResourceId], part: str) -> frozenset[ResourceId]:
    """Append a step to the path of each resource, unless it already ends in that step."""
    return frozenset(
        each if each.path[-1:] == (part,) else ResourceId(each.lun, (*each.path, part)) for each in resources
    )


def _hardware_resources(found: ResolvedLayer) -> tuple[ResourceId, ...]:
    """Return the resources under their hardware names, where an administrator has given others.

    A node whose settings do not have the given name knows the LUN by the hardware's, and must meet us there.
    """
    twins = dict(found.twins)
    return tuple(sorted(ResourceId(twins[each.lun], each.path) for each in found.resources if each.lun in twins))


def _is_pool(found: ResolvedLayer) -> bool:
    volume = names.lvm_uuid(found.layer.dm_uuid) if found.layer is not None else None
    return volume is not None and volume.layer in _POOL_LAYERS


def _aliases(found: ResolvedLayer, resources: tuple[ResourceId, ...]) -> tuple[str, ...]:
    """List the names that globs are matched against, canonical ones first, in printable ASCII.

    Raises Unreadable.
    """
    layer = found.layer
    assert layer is not None
    uevent = sysfs.read_uevent(layer.directory)
    older = [each for each in sorted(found.former) if not names.is_node_only(each.lun)]  # rules were written for them
    out = [*map(str, resources), *found.other_names, *map(str, older)]
    if layer.kind in (LayerKind.PARTITION, LayerKind.PIECE):
        out += [f"{each.lun}-part{each.path[0][1:]}" for each in (*resources, *older) if len(each.path) == 1]
    out += [f"/dev/{uevent.get('DEVNAME') or layer.name.replace('!', '/')}", layer.name]
    if layer.dm_name:
        out += names.map_aliases(layer.dm_name, layer.dm_uuid)
    out += [f"serial:{serial}" for serial in found.serials]
    for key, prefix in (
        ("PARTUUID", "partuuid:"),
        ("PARTNAME", "partlabel:"),
    ):  # block/partitions, newer kernels
        if value := uevent.get(key):
            out.append(prefix + value)
    return tuple(dict.fromkeys(out))
