# SPDX-License-Identifier: GPL-2.0-or-later
"""From a device number down to the LUNs that it lies on.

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

Only what two nodes may use side by side gets a name of its own. So a partition of an md array or of an
encrypted volume inherits all that lies below, and so does a thin volume of its pool: two of them share
metadata and must meet. Layers that LVM puts under a volume later (``-real`` of a snapshot) keep the volume's
own name, so that it does not change under a live mount.

An md array or a RAID volume goes on without a leg whose disks have vanished, and lies on the LUNs that are left. The
leg's own map stays unresolved. It is in use, so it gets a disk again only under that disk's lease.

Partitions and volumes also have *extents*: the sectors of the LUN that they lead to. What stands on them has the same.

A loop over an image on a network or cluster filesystem, which two nodes could attach at once, is *not*
covered: the image has no name here. Nor is the cache device of a bcache set, which the kernel does not link
in ``slaves``.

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
from enforcer.storage.identity.resolved import Resolved
from enforcer.storage.identity.stack import (
    Kind,
    Layer,
    NoMembers,
    carries_paths,
    holders,
    is_multipath_path,
    made_by_open,
    read_layer,
)
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import VolumeMaps, on_disks

#: Kinds that name a LUN, so that a partition of theirs is a part of it.
_WHOLE = (Kind.DISK, Kind.MULTIPATH, Kind.REMOTE, Kind.UNKNOWN)

#: Deepest stack that is followed; the kernel's own limits are far lower in practice.
MAX_DEPTH = 16

_POOL_LAYERS = ("tpool", "vpool")

Generation = tuple[str, str] | None


@dataclass(slots=True)
class _Walk:
    """One look at a device and all below it."""

    name: Callable[[Layer], hardware.Hardware]  # what a device that names a LUN is called
    found: dict[DevNum, Resolved] = field(default_factory=dict)


class Identities:
    """Resolver over one sysfs. Cheap to make; ``system`` may be replaced whenever it was computed anew."""

    def __init__(
        self,
        root: Path = Path("/"),
        *,
        node: str = "",
        system: Mapping[DevNum, str] | None = None,
        given: hardware.GivenNames | None = None,
        volumes: VolumeMaps | None = None,
        memory: MapMemory | None = None,
    ) -> None:
        """``node`` is this node's name in the cluster, for disks without identity; default: the host name.

        ``given`` tells the names that an administrator gave, which come before all that the hardware says. Without
        ``volumes``, no extents are looked for. Without ``memory``, a multipath map that has no path has a problem.
        """
        self.root, self.volumes, self._memory = root, volumes, memory
        self.node = node or sysfs.read_text(f"{root}/proc/sys/kernel/hostname") or "unnamed"
        self.system: Mapping[DevNum, str] = system or {}
        self.names, self._learns = DiskNames(root, self.node, given), given is not None
        self.passive: Callable[[str, DevNum], bool] = lambda *_: False  # the map of this name only carries that device

    def devices(self) -> tuple[DevNum, ...]:
        """The number of every block device there is now. Raises Unreadable if sysfs itself cannot be listed."""
        self.names.look_again()
        return sysfs.all_devices(self.root)

    def learn(self) -> bool:
        """Find out which disks have a given name. True if that has changed. Not for an event loop."""
        return self._learns and self.names.learn()

    def learn_all(self) -> None:
        """The same for every disk that is there, before the first one is judged."""
        if self._learns:
            self.all()  # whoever is asked for is known to need a name
            self.names.learn()

    def resolve(self, dev: DevNum) -> Device:
        """The device as it is now. Never raises: what cannot be resolved has ``problem`` set."""
        for _ in range(3):
            before = self.generation(dev)
            device = self._describe(dev, _Walk(self._name))
            if before == self.generation(dev):
                return device
        return Device(dev, str(dev), (), (), problem=f"{dev} kept changing during the scan")

    def together(self, devices: Iterable[DevNum]) -> list[tuple[Generation, Device]]:
        """Describe these devices, and what is below several of them only once. Never raises.

        Each comes with its generation before the look. If that is another one afterwards, the description is void.
        """
        walk = _Walk(self._name)
        before = [(self.generation(dev), dev) for dev in devices]
        return [(generation, self._describe(dev, walk)) for generation, dev in before]

    def all(self) -> tuple[Device, ...]:
        """Every block device, by number. Raises Unreadable if sysfs itself is not there to be listed."""
        return tuple(map(self.resolve, self.devices()))

    def below(self, dev: DevNum) -> tuple[DevNum, ...]:
        """All devices that ``dev`` stands on, nearest first, as far as they can be seen."""
        return self._resolve(dev, _Walk(lambda _: hardware.Hardware("")), ()).below

    def carries(self, dev: DevNum, *, if_unheld: bool = False) -> bool:
        """True if only carriers hold the device: multipath maps, their pieces, volumes leased alone, passive maps.

        ``if_unheld``: the answer if nothing holds it.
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
        return all(self.volumes.leased_alone(name, uuid, (*disk.resources, *disk.former)) for name, uuid in others)

    def is_multipath(self, dev: DevNum) -> bool:
        """True for a multipath map, with paths or without. What cannot be told may be one."""
        try:
            directory = sysfs.device_dir(self.root, dev)
            return directory is not None and names.is_multipath(sysfs.read_text(f"{directory}/dm/uuid") or "")
        except sysfs.Unreadable:
            return True

    def dm_device(self, *, name: str = "", uuid: str = "") -> DevNum | None:
        """The mapped device of this (escaped) name or uuid, or None. Like the kernel, by name first."""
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
        """Another one for each device that gets this number, None if there is none."""
        try:
            return sysfs.generation(self.root, dev)
        except sysfs.Unreadable:
            return None

    def _name(self, layer: Layer) -> hardware.Hardware:
        recalled = self._memory.recall(layer) if self._memory and names.is_multipath(layer.dm_uuid) else None
        return recalled or self.names.of(layer)

    def _describe(self, dev: DevNum, walk: _Walk) -> Device:
        found = self._resolve(dev, walk, ())
        resources = tuple(sorted(found.resources)) + _by_hardware(found)
        system = self.system.get(dev, "")
        problem = found.missing or found.problem
        if found.layer is None:
            return Device(dev, str(dev), resources, (), found.below, system=system, problem=problem, late=found.late)
        layer, size, carrier = found.layer, 0, names.is_multipath(found.layer.dm_uuid)
        model = ""
        aliases: tuple[str, ...] = tuple(map(str, resources))
        try:
            size = max(0, sysfs.read_int(f"{layer.directory}/size") or 0) * 512
            carrier = carrier or (layer.kind is Kind.DISK and is_multipath_path(layer))
            model = (layer.kind is Kind.DISK and sysfs.read_text(f"{layer.directory}/device/model")) or ""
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
            in_use="being copied" if found.writes else "",
            start=found.start,
            extents=_extents_by_all_names(found),
            lun_unknown=found.lun_unknown,
            transports=found.transports,
            lacks_disk=bool(found.missing) and not found.problem,
            late=found.late,
            error_table=found.error_table,
        )

    def _resolve(self, dev: DevNum, walk: _Walk, above: tuple[DevNum, ...]) -> Resolved:
        if dev in walk.found:
            return walk.found[dev]
        if dev in above:
            return Resolved(None, problem=f"{dev} stands on itself")
        if len(above) >= MAX_DEPTH:
            return Resolved(None, problem=f"more than {MAX_DEPTH} layers below {above[0]}")
        try:
            new = None if above else made_by_open(self.root, dev)  # below another device, it must be there
            layer = new or read_layer(self.root, dev)
            lower = [self._resolve(each, walk, (*above, dev)) for each in layer.below]
            found = self._over(layer, lower, walk)
        except NoMembers as error:
            found = Resolved(None, missing=str(error))
        except sysfs.Unreadable as error:
            gone = bool(above) and self.generation(dev) is None
            if gone:
                found = Resolved(None, missing=str(error), lun_unknown=True)
            else:
                found = Resolved(None, problem=str(error), late=isinstance(error, sysfs.Late))
        else:
            if self.volumes is not None and found.resources:
                try:
                    found = _placed(found, layer, lower, self.volumes)
                except (OSError, sysfs.Unreadable) as error:
                    found = found._replace(problem=found.problem or f"cannot determine where it lies: {error}")
        walk.found[dev] = found
        return found

    def _over(self, layer: Layer, lower: list[Resolved], walk: _Walk) -> Resolved:
        """Resolve a device over these. Raises Unreadable."""
        named = layer.kind in (Kind.DISK, Kind.REPLICA, Kind.REMOTE, Kind.UNKNOWN)
        missing = _first(each.missing for each in lower)
        if missing and _goes_on(layer, lower):
            return self._over(layer, list(map(_remains, lower)), walk)
        found = _of_disk(layer, walk.name(layer), lower) if named else _of_stack(layer, lower)
        found = found._replace(missing=missing) if missing else found
        if layer.gone:
            missing = f"{layer.gone[0]} below {layer.dm_name or layer.name} went away"
            return found._replace(missing=missing, lun_unknown=True, transports=found.transports | {UNKNOWN_TRANSPORT})
        if not names.is_multipath(layer.dm_uuid):
            return found._replace(lun_unknown=True) if any(each.lun_unknown for each in lower) else found
        if not lower and not found.resources:  # its paths had gone before any daemon saw them
            found = found._replace(problem="", missing=found.problem)
        if self._memory and lower and lower[0].disk and found.resources and not (found.problem or missing):
            self._memory.note(layer, lower[0].disk)
        return found._replace(lun_unknown=not found.resources)


def _goes_on(layer: Layer, legs: list[Resolved]) -> bool:
    """Tell whether a device is an md array or a RAID volume, and has a leg with all its disks."""
    volumes = (names.lvm_names(leg.layer.dm_name) for leg in legs if leg.layer)
    raid = layer.kind is Kind.LV and any(each and names.is_leg(each[1]) for each in volumes)
    array = layer.kind is Kind.USE and layer.name.startswith("md")
    return (raid or array) and not all(leg.missing for leg in legs)


def _remains(leg: Resolved) -> Resolved:
    """Describe a leg without its vanished disks. It may still write to others."""
    if not leg.missing:
        return leg
    return leg._replace(missing="", lun_unknown=False, transports=leg.transports - {UNKNOWN_TRANSPORT})


def _placed(found: Resolved, layer: Layer, lower: list[Resolved], maps: VolumeMaps) -> Resolved:
    """With its start and its extents. Raises OSError, Unreadable."""
    if layer.kind in _WHOLE:
        return found._replace(start=0)
    if layer.kind in (Kind.PARTITION, Kind.PIECE) and all(each.start == 0 for each in lower):
        piece = dmtable.linear(maps.disks, layer.dev) if layer.kind is Kind.PIECE else None
        start, size = piece or (sysfs.read_int(f"{layer.directory}/start") or 0, _sectors(layer))
        own = dict.fromkeys(found.resources | found.former, ((start, size),))
        return found._replace(start=start, extents=own) if start and size else found
    below = [pair for each in lower for pair in each.extents.items() if layer.kind is not Kind.LV or is_volume(pair[0])]
    disks = [each for each in lower if each.start is not None]
    everywhere = (*found.resources, *found.former, *_by_hardware(found))
    targets: tuple[dmtable.DmTarget, ...] = ()
    if disks and maps.leased_alone(layer.dm_name, layer.dm_uuid, everywhere):
        both = maps.targets(layer.dev)
        found = found._replace(error_table=tables.fails_all(both))
        targets = on_disks(both, {disk.layer.dev for disk in disks if disk.layer})
        table = tables.stretches(targets)
        for disk in disks:
            assert disk.layer is not None and disk.start is not None
            there = tables.extents_on(table, disk.layer.dev, (disk.start, _sectors(disk.layer) if table is None else 0))
            if found.error_table:  # a lease without extents would cover all sectors, and this one is no volume's
                there = ((disk.start, 1),)
            below += [(resource, there) for resource in disk.resources | disk.former]
    extents: dict[ResourceId, Extents] = {}
    for resource, there in below:
        (part,) = _part(layer.kind, layer.partition, layer.dm_uuid, lower, frozenset({resource}))
        extents[part] = union(extents.get(part, ()), there)
    unused = {resource for resource, there in extents.items() if not there}  # it is just getting or losing this disk
    return found._replace(
        resources=found.resources - unused or found.resources,
        extents={resource: there for resource, there in extents.items() if there},
        writes=tables.writes_by_itself(targets),
        problem=found.problem or ("" if found.resources - unused else "it is just getting its table"),
    )


def _sectors(layer: Layer) -> int:
    return sysfs.read_int(f"{layer.directory}/size") or 0


def _extents_by_all_names(found: Resolved) -> tuple[tuple[ResourceId, Extents], ...]:
    twins = dict(found.twins)
    more = {ResourceId(twins[r.lun], r.path): there for r, there in found.extents.items() if r.lun in twins}
    return tuple(sorted({**found.extents, **more}.items()))


def _of_stack(layer: Layer, lower: list[Resolved]) -> Resolved:
    resources, problem = _combine(layer.kind, layer.partition, layer.dm_uuid, lower)
    same_lun = layer.kind in (Kind.PARTITION, Kind.MULTIPATH, Kind.PIECE)
    return Resolved(
        layer,
        resources,
        _below(layer, lower),
        tuple(dict.fromkeys(serial for each in lower for serial in each.serials)) if same_lun else (),
        tuple(dict.fromkeys(name for each in lower for name in each.also)) if layer.kind is Kind.MULTIPATH else (),
        _first((each.attached_by for each in lower), but=hardware.LOCAL) or hardware.LOCAL,
        _first([problem, *(each.problem for each in lower)]),
        ", ".join(dict.fromkeys(each.named_by for each in lower if each.named_by)),
        _first(each.unidentified for each in lower),
        _part(layer.kind, layer.partition, layer.dm_uuid, lower, frozenset().union(*(each.former for each in lower))),
        tuple(dict.fromkeys(pair for each in lower for pair in each.twins)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.renamed)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.backing)),
        transports=frozenset().union(*(each.transports for each in lower)),
        late=any(each.late for each in lower),
    )


def _of_disk(layer: Layer, disk: hardware.Hardware, lower: list[Resolved]) -> Resolved:
    own = {ResourceId(disk.lun)} if disk.lun else set()
    return Resolved(
        layer,
        frozenset(own.union(*(each.resources for each in lower))),
        _below(layer, lower),
        (disk.serial,) if disk.serial else (),
        disk.also,
        _first([disk.attached_by, *(each.attached_by for each in lower)], but=hardware.LOCAL) or hardware.LOCAL,
        _first([disk.problem, *(each.problem for each in lower)]),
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


def _transport(layer: Layer, disk: hardware.Hardware) -> str:
    """The transport of a device that names a LUN. Raises Unreadable."""
    if names.is_multipath(layer.dm_uuid):  # it has no path, so only the memory can tell
        return disk.attached_by if disk.lun else UNKNOWN_TRANSPORT
    if layer.kind is not Kind.DISK:
        return OTHER_TRANSPORT
    untold = disk.attached_by == hardware.LOCAL and hardware.lacks_controller(layer.directory)
    return UNKNOWN_TRANSPORT if untold else disk.attached_by


def _below(layer: Layer, lower: list[Resolved]) -> tuple[DevNum, ...]:
    return tuple(dict.fromkeys((*layer.below, *(dev for each in lower for dev in each.below))))


def _first(texts: Iterable[str], but: str = "") -> str:
    return next((text for text in texts if text and text != but), "")


def _combine(kind: Kind, number: int, uuid: str, lower: list[Resolved]) -> tuple[frozenset[ResourceId], str]:
    """The resources of a device over these, and a problem or ""."""
    below = frozenset(resource for each in lower for resource in each.resources)
    if kind is Kind.MULTIPATH and len(below) > 1:
        if nameless := _first(each.unidentified for each in lower):
            return below, f"nobody can tell which LUN the paths of this map lead to: {nameless}"
        return below, "the paths of one multipath map lead to different LUNs: " + ", ".join(map(str, sorted(below)))
    return _part(kind, number, uuid, lower, below), ""


def _part(
    kind: Kind, number: int, uuid: str, lower: list[Resolved], below: frozenset[ResourceId]
) -> frozenset[ResourceId]:
    """The part of the resources below that a device over them is."""
    if kind in (Kind.PARTITION, Kind.PIECE):
        whole = all(each.layer is not None and each.layer.kind in _WHOLE for each in lower)
        return _inside(below, f"p{number}") if whole else below
    if kind is Kind.LV and (volume := names.lvm_uuid(uuid)) is not None and not any(map(_is_pool, lower)):
        return _inside(below, "lv-" + names.sanitise(volume.lv))
    return below


def _inside(resources: frozenset[ResourceId], part: str) -> frozenset[ResourceId]:
    """Each resource with one more step, except where it already ends in that step."""
    return frozenset(
        each if each.path[-1:] == (part,) else ResourceId(each.lun, (*each.path, part)) for each in resources
    )


def _by_hardware(found: Resolved) -> tuple[ResourceId, ...]:
    """The same resources by the names that the hardware gives, where an administrator has given others.

    A node whose settings do not have the given name knows the LUN by the hardware's, and must meet us there.
    """
    twins = dict(found.twins)
    return tuple(sorted(ResourceId(twins[each.lun], each.path) for each in found.resources if each.lun in twins))


def _is_pool(found: Resolved) -> bool:
    volume = names.lvm_uuid(found.layer.dm_uuid) if found.layer is not None else None
    return volume is not None and volume.layer in _POOL_LAYERS


def _aliases(found: Resolved, resources: tuple[ResourceId, ...]) -> tuple[str, ...]:
    """What masks are held against, canonical names first, in printable ASCII. Raises Unreadable."""
    layer = found.layer
    assert layer is not None
    uevent = sysfs.read_uevent(layer.directory)
    older = [each for each in sorted(found.former) if not names.is_node_only(each.lun)]  # rules were written for them
    out = [*map(str, resources), *found.also, *map(str, older)]
    if layer.kind in (Kind.PARTITION, Kind.PIECE):
        out += [f"{each.lun}-part{each.path[0][1:]}" for each in (*resources, *older) if len(each.path) == 1]
    out += [f"/dev/{uevent.get('DEVNAME') or layer.name.replace('!', '/')}", layer.name]
    if layer.dm_name:
        out += names.of_map(layer.dm_name, layer.dm_uuid)
    out += [f"serial:{serial}" for serial in found.serials]
    for key, prefix in (
        ("PARTUUID", "partuuid:"),
        ("PARTNAME", "partlabel:"),
    ):  # block/partitions, newer kernels
        if value := uevent.get(key):
            out.append(prefix + value)
    return tuple(dict.fromkeys(out))
