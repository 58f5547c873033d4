# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``group`` and ``handover`` of the control socket."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.control.server import Answer
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.lvm.handovers import Handovers
from enforcer.daemon.lvm.parts import VolumeParts
from enforcer.daemon.reporting import descriptions
from enforcer.model.disks import disk_facts, extents
from enforcer.model.disks.resource import Device, ResourceSet
from enforcer.model.disks.volumes import METADATA, VOLUME, has_volume_extents, is_change, is_volume, volume_name
from enforcer.model.lease import Handover, HeldLease
from enforcer.policy.checks import spellings
from enforcer.storage.identity import names
from enforcer.storage.lvm.metadata import Volume, VolumeGroupMetadata
from enforcer.stores.interface import read_snapshot
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal

MANUAL_HANDOVER_S = 300  # a person needs longer to begin a migration than a program


class VolumeVerbs:
    """Handlers of ``group`` and ``handover``. Each raises EnforcerError with a hint."""

    def __init__(self, client: LeaseClient, parts: VolumeParts, handovers: Handovers) -> None:
        self._client, self._parts, self._handovers = client, parts, handovers

    async def group(self, request: Mapping[str, object]) -> Answer:
        """List every volume of a group, as its disks and the store have it now."""
        name, parts = _required_text(request, "name"), self._parts
        try:
            seen = await parts.groups.find_by_name(name)
        except OSError as error:
            raise EnforcerError(f"the disks of {name} cannot be read: {error}", hint="vgck") from None
        if seen is None or not seen.states:
            others = ", ".join(f"vg:{each}" for each in parts.groups.names())
            raise EnforcerError(f"no disk of this node belongs to a group {name}", hint=f"try {others or 'vgs'}")
        group, known = seen.states[0], parts.devices.known
        disks = {uuid: known[dev].device for dev, uuid in seen.disks.items() if dev in known}
        await parts.old_maps.compare_all()
        now, on_disks = (
            await read_snapshot(self._client.store),
            ResourceSet(r for d in disks.values() for r in d.resources),
        )
        stored = [held for held in await now.leases() if on_disks.overlaps(held.lease.resource)]
        published = {n.holder.node: disk_facts.read(n.luns).old_maps for n in await now.nodes() if n.live}
        old: dict[str, list[str]] = {}
        for node, maps in sorted({**published, self._client.me.node: parts.old_maps.names}.items()):
            for each in (each for each in maps if each.startswith(f"{name}/")):
                old.setdefault(for_terminal(each.partition("/")[2]), []).append(node)
        return {
            "name": name,
            "seqno": group.seqno,
            "disks": sorted(disk.name for disk in disks.values()),
            "volumes": await _rows(group, disks, stored, old),
            "changing": _by_node([h for h in stored if h.lease.resource.path[-1:] == (METADATA,)]),
            "whole": _by_node(
                [h for h in stored if not is_volume(h.lease.resource) and not is_change(h.lease.resource)]
            ),
        }

    async def handover(self, request: Mapping[str, object]) -> Answer:
        """Let the same program on another node open a volume, a LUN or a partition that is in use here."""
        name, node = _required_text(request, "volume"), _required_text(request, "to")
        if name.lower().startswith("vg:"):  # every volume of the group has this alias
            raise UsageError(f"{name} is a group; name one volume as GROUP/VOLUME", hint=f"enforcer who {name}")
        wanted = {name, "lv:" + re.sub(r"(?i)^lv:", "", name), *spellings.expand_masks((name,))[0]}
        devices = (known.device for known in self._parts.devices.known.values())
        named = {d.resources: d for d in devices if d.resources and wanted & {*d.aliases, str(d.dev)}}
        device = next(iter(named.values())) if len(named) == 1 else None
        if device is None or (volume_name(device) and not has_volume_extents(device)):
            message = f"{name} is not an active volume with a lease of its own, and not one LUN or partition"
            raise EnforcerError(message, hint="enforcer who; enforcer who vg:GROUP")
        live = {n.holder.node: n.holder for n in await self._client.store.nodes() if n.live}
        live.pop(self._client.me.node, None)
        if node not in live:
            others = f"these are: {', '.join(sorted(live))}" if live else "there is none"
            raise UsageError(f"{node} is not one of the other live nodes; {others}", hint="enforcer who")
        try:
            writer = await self._handovers.only_writer(device.resources)
            handover = Handover(node, live[node].boot_id, writer.heir_name)
            if (before := self._parts.leases.current_terms(device).handover) not in (None, handover):
                raise EnforcerError(f"it is on its way to {before and before.node}", hint="wait until that has ended")
            await self._handovers.offer(device.resources, handover, MANUAL_HANDOVER_S)
        except TimeoutError:
            raise EnforcerError(f"cannot determine in time who uses {name}", hint="try again") from None
        except EnforcerError as error:
            raise EnforcerError(f"{name} is not handed over: {error}", hint=error.hint) from None
        return {
            "volume": volume_name(device) or name,
            "to": node,
            "guest": handover.guest,
            "within_s": MANUAL_HANDOVER_S,
        }


def _required_text(request: Mapping[str, object], key: str) -> str:
    value = request.get(key)
    if not isinstance(value, str) or not value:
        raise UsageError(f'"{key}" is missing', hint="enforcer who vg:GROUP; enforcer handover GROUP/VOLUME --to NODE")
    return for_terminal(value)


async def _rows(
    group: VolumeGroupMetadata, disks: Mapping[str, Device], stored: Sequence[HeldLease], old: dict[str, list[str]]
) -> list[Answer]:
    """List the group's volumes, then the lost ones that a node still uses or has a map of."""
    leases: dict[str, list[HeldLease]] = {}
    for held in stored:
        if is_volume(held.lease.resource):
            leases.setdefault(next(p for p in held.lease.resource.path if p.startswith(VOLUME)), []).append(held)
    rows: list[Answer] = []
    async for name, volume in in_batches(sorted(group.volumes.items())):
        if volume.visible:
            made_of = group.parts(volume)
            held_of = [held for part in made_of for held in leases.get(_lease_path_part(part), ())]
            nodes = sorted({node for part in made_of for node in old.get(part.name, ())})
            row = {"kind": volume.kind, "sectors": _sectors(made_of, disks), "leases": _by_node(held_of)}
            rows.append({"name": name, **row, "old_on": nodes, "lost": False})
    lost: dict[str, list[HeldLease]] = {name: [] for name in old if name not in group.volumes}
    for part in leases.keys() - set(map(_lease_path_part, group.volumes.values())):
        lost[for_terminal(leases[part][0].lease.facts.get("volume", part).rpartition("/")[2])] = leases[part]
    for name, held_of in sorted(lost.items()):
        row = {"kind": "", "sectors": {}, "leases": _by_node(held_of)}
        rows.append({"name": name, **row, "old_on": old.get(name, []), "lost": True})
    return rows


def _lease_path_part(volume: Volume) -> str:
    return VOLUME + names.sanitise(volume.uuid)


def _sectors(volumes: Sequence[Volume], disks: Mapping[str, Device]) -> dict[str, str]:
    """Return the volumes' sectors by local disk name, counted from the disk's start as LVM does."""
    found: dict[str, list[tuple[int, int]]] = {}
    for segment in (segment for volume in volumes for segment in volume.segments):
        for uuid, first in (area for area in segment.areas if area[0]):
            name = disks[uuid].name if uuid in disks else "missing"
            found.setdefault(name, []).append((first, segment.length // segment.stripes))
    return {name: extents.show(extents.union(ranges)) for name, ranges in sorted(found.items())}


def _by_node(leases: Sequence[HeldLease]) -> list[Answer]:
    """Return the oldest lease of each node."""
    oldest = {h.lease.holder.node: h for h in sorted(leases, key=lambda h: h.lease.since, reverse=True)}
    return [descriptions.describe_lease(held) for _, held in sorted(oldest.items())]
