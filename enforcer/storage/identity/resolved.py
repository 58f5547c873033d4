# SPDX-License-Identifier: GPL-2.0-or-later
"""Resolves one layer from the resolved layers below it, while ``Identities`` walks down a stack."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from enforcer.model.disks.extents import Extents, union
from enforcer.model.disks.resource import OTHER_TRANSPORT, UNKNOWN_TRANSPORT, DevNum, ResourceId
from enforcer.model.disks.volumes import is_volume
from enforcer.storage import dmtable, sysfs
from enforcer.storage.identity import hardware, names
from enforcer.storage.identity.stack import (
    DeviceLayer,
    LayerKind,
)
from enforcer.storage.lvm import tables
from enforcer.storage.lvm.maps import VolumeMaps, targets_on_disks

#: Kinds that name a LUN, so that a partition of theirs is a part of it.
_WHOLE = (LayerKind.DISK, LayerKind.MULTIPATH, LayerKind.REMOTE, LayerKind.UNKNOWN)

_POOL_LAYERS = ("tpool", "vpool")


class ResolvedLayer(NamedTuple):
    """One device, resolved with everything below it.

    It is a named tuple, because a frozen dataclass takes much longer to make and to copy.
    """

    layer: DeviceLayer | None
    resources: frozenset[ResourceId] = frozenset()
    below: tuple[DevNum, ...] = ()
    serials: tuple[str, ...] = ()
    other_names: tuple[str, ...] = ()
    attached_by: str = hardware.LOCAL
    problem: str = ""
    named_by: str = ""
    unidentified: str = ""
    former: frozenset[ResourceId] = frozenset()  # the same resources by names that other nodes may have for them
    twins: tuple[tuple[str, str], ...] = ()  # LUN, and its hardware's name where an administrator gave it another
    renamed: tuple[tuple[str, str], ...] = ()  # LUN, and a name that other nodes may have for it
    backing: tuple[tuple[str, str], ...] = ()  # LUN, and one that it is made of
    start: int | None = None  # as in ``Device``
    extents: Mapping[ResourceId, Extents] = MappingProxyType({})  # of ``resources`` and ``former``
    writes_by_itself: bool = False  # by itself, right on a disk
    disk: hardware.DiskIdentity | None = None  # of a device that names a LUN
    lun_unknown: bool = False  # as in ``Device``
    transports: frozenset[str] = frozenset({UNKNOWN_TRANSPORT})  # as in ``Device``
    missing: str = ""  # says which disk below has vanished. Unlike ``problem``, a mirror does not inherit it
    late: bool = False  # as in ``Device``
    error_table: bool = False  # as in ``Device``


def is_redundant(layer: DeviceLayer, legs: list[ResolvedLayer]) -> bool:
    """Return True for an md array or a RAID volume that has a leg with all its disks."""
    volumes = (names.lvm_names(leg.layer.dm_name) for leg in legs if leg.layer)
    raid = layer.kind is LayerKind.LV and any(each and names.is_leg(each[1]) for each in volumes)
    array = layer.kind is LayerKind.USE and layer.name.startswith("md")
    return (raid or array) and not all(leg.missing for leg in legs)


def without_missing_disks(leg: ResolvedLayer) -> ResolvedLayer:
    """Describe a leg without its vanished disks. It may still write to others."""
    if not leg.missing:
        return leg
    return leg._replace(missing="", lun_unknown=False, transports=leg.transports - {UNKNOWN_TRANSPORT})


def with_extents(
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
    everywhere = (*found.resources, *found.former, *hardware_resources(found))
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


def extents_by_all_names(found: ResolvedLayer) -> tuple[tuple[ResourceId, Extents], ...]:
    """Return the extents of each resource, also under its hardware's name."""
    twins = dict(found.twins)
    more = {ResourceId(twins[r.lun], r.path): sectors for r, sectors in found.extents.items() if r.lun in twins}
    return tuple(sorted({**found.extents, **more}.items()))


def resolve_stacked(layer: DeviceLayer, lower: list[ResolvedLayer]) -> ResolvedLayer:
    """Resolve a layer that names no LUN itself."""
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
        first_text((each.attached_by for each in lower), ignore=hardware.LOCAL) or hardware.LOCAL,
        first_text([problem, *(each.problem for each in lower)]),
        ", ".join(dict.fromkeys(each.named_by for each in lower if each.named_by)),
        first_text(each.unidentified for each in lower),
        _sub_resources(
            layer.kind, layer.partition, layer.dm_uuid, lower, frozenset().union(*(each.former for each in lower))
        ),
        tuple(dict.fromkeys(pair for each in lower for pair in each.twins)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.renamed)),
        tuple(dict.fromkeys(pair for each in lower for pair in each.backing)),
        transports=frozenset().union(*(each.transports for each in lower)),
        late=any(each.late for each in lower),
    )


def resolve_disk(layer: DeviceLayer, disk: hardware.DiskIdentity, lower: list[ResolvedLayer]) -> ResolvedLayer:
    """Resolve a layer that names a LUN. Raises Unreadable."""
    own = {ResourceId(disk.lun)} if disk.lun else set()
    return ResolvedLayer(
        layer,
        frozenset(own.union(*(each.resources for each in lower))),
        _below(layer, lower),
        (disk.serial,) if disk.serial else (),
        disk.also,
        first_text([disk.attached_by, *(each.attached_by for each in lower)], ignore=hardware.LOCAL) or hardware.LOCAL,
        first_text([disk.problem, *(each.problem for each in lower)]),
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


def first_text(texts: Iterable[str], ignore: str = "") -> str:
    """Return the first text that is neither empty nor ``ignore``, or ""."""
    return next((text for text in texts if text and text != ignore), "")


def _combine(kind: LayerKind, number: int, uuid: str, lower: list[ResolvedLayer]) -> tuple[frozenset[ResourceId], str]:
    """Return the resources of a device over these lower ones, and a problem or ""."""
    below = frozenset(resource for each in lower for resource in each.resources)
    if kind is LayerKind.MULTIPATH and len(below) > 1:
        if nameless := first_text(each.unidentified for each in lower):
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


def hardware_resources(found: ResolvedLayer) -> tuple[ResourceId, ...]:
    """Return the resources under their hardware names, where an administrator has given others.

    A node whose settings do not have the given name knows the LUN by the hardware's, and must meet us there.
    """
    twins = dict(found.twins)
    return tuple(sorted(ResourceId(twins[each.lun], each.path) for each in found.resources if each.lun in twins))


def _is_pool(found: ResolvedLayer) -> bool:
    volume = names.lvm_uuid(found.layer.dm_uuid) if found.layer is not None else None
    return volume is not None and volume.layer in _POOL_LAYERS


def aliases_of(found: ResolvedLayer, resources: tuple[ResourceId, ...]) -> tuple[str, ...]:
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
