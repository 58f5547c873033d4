# SPDX-License-Identifier: GPL-2.0-or-later
"""The names that other nodes give to this node's disks, and how leases cover them.

**An older node** may know a disk by another name. While nodes are upgraded one by one, a use of the disk takes both
names, so that the older node and this one cannot have it at once. This ends by itself:

- A name that some other disk may have too, because its maker ships it with every disk, counts only as long as an older
  node lives or has leases. Otherwise such disks would keep each other out of use for ever.
- Any other former name counts as long as the store remembers an older node. To take it as well harms nobody, and that
  node may come back at any moment.
- A lease under a former name, from before this node was upgraded, is kept until the disk is leased by its new name.

**A node with virtio-blk** sees no WWN of a hypervisor's disk, and calls it by its serial number. While the store knows
such a node, a use that is known by the WWN takes both names too.

Some disks had no name that nodes shared: DRBD volumes, and disks that only ``[disks]`` can name. Nothing new begins on
them while an older node lives or has leases.

**Two disks with one name**, on two nodes, have different models. Then nothing new begins on either. Different sizes are
only shown: a LUN that was enlarged has its old size on each node that has not scanned it again, and must stay usable.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from enforcer.daemon.devices.guard.guard_leases import most_specific
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.disk_facts import MAX_MODEL_CHARS, DiskFacts, PublishedFacts
from enforcer.model.disks.resource import GIVE_A_NAME, Device, ResourceId
from enforcer.storage.identity.factory_ids import shipped_with
from enforcer.storage.identity.names import is_node_only, sanitise

DRBD, GIVEN = "drbd-", "given-"  # kinds of names that the first version did not have
VIRTIO = "virtio-"
_EMULATED = re.compile(r"qemu|vbox|virtual|^harddisk", re.IGNORECASE)  # models that hypervisors give to any disk


@dataclass(frozen=True, slots=True)
class Neighbour:
    """Another node."""

    node: str
    published: PublishedFacts
    active: bool  # it lives, or has leases that nobody may take over


@dataclass(frozen=True, slots=True)
class OtherNames:
    """The other nodes' names for disks. Until they are known, every former name may be in use."""

    neighbours: tuple[Neighbour, ...] | None = None
    leased: frozenset[str] = frozenset()  # LUN names under which others hold leases
    name_collisions: Mapping[str, str] = field(default_factory=dict)  # LUN name -> the sentence that says so
    disagreements: tuple[str, ...] = ()  # for people
    disagreements_by_lun: tuple[tuple[str, str], ...] = ()  # the same, each after its LUN

    def alias_resources(self, device: Device, held: Container[ResourceId]) -> frozenset[ResourceId]:
        """Return what a use of the device leases besides its resources. ``held`` is what this node holds."""
        return frozenset(
            each
            for each in device.former
            if self._is_name_in_use(each.lun, device) or (each in held and not _all_held(device.resources, held))
        )

    def _is_name_in_use(self, lun: str, device: Device) -> bool:
        if is_node_only(lun):
            return False
        if self.neighbours is None or lun in self.leased:
            return True
        shared = bool(device.unidentified) or _is_factory_default(lun)
        return any(
            lun in each.published.luns
            and (each.published.has_older_naming or lun.startswith(VIRTIO))
            and (each.active or not shared)
            for each in self.neighbours
        )

    def is_unclear(self, device: Device) -> bool:
        """True until it is known whether an older node may use the device without a shared name."""
        return self.neighbours is None and bool(_new_name(device))

    def older_users(self, device: Device) -> tuple[str, ...]:
        """Return the older nodes that may use the device too, without a shared name."""
        if not _new_name(device):
            return ()
        return tuple(each.node for each in self.neighbours or () if each.published.has_older_naming and each.active)

    def objection(self, device: Device) -> tuple[str, str] | None:
        """Return why no new use may start on a device, and the remedy."""
        if older := " and ".join(self.older_users(device)):
            reason = f"{older} may use {_new_name(device)} too, and runs an older enforcer that does not know this name"
            return (
                reason,
                f"upgrade enforcer on {older}; if that node is gone for good: enforcer who, enforcer fence confirm",
            )
        hardware = {twin for _, twin in device.twins}  # an administrator has said which disk it is
        luns = dict.fromkeys(r.lun for r in device.resources if r.lun not in hardware)
        return next(
            (
                (self.name_collisions[lun], f"{GIVE_A_NAME}: the same on both nodes if it is one disk")
                for lun in luns
                if lun in self.name_collisions
            ),
            None,
        )


def find_mismatches(
    here: str, mine: Mapping[str, DiskFacts], neighbours: Iterable[Neighbour]
) -> Iterator[tuple[str, str, bool]]:
    """Yield the LUNs that differ on two nodes: the name, a message, and whether they must be two disks."""
    for each in neighbours:
        for lun, theirs in sorted(each.published.disks.items()) if each.active else ():
            ours = mine.get(lun)
            if ours is None:
                continue
            if ours.model and theirs.model and ours.model != theirs.model:
                models = f"{_format_model(ours.model)} on {here} and {_format_model(theirs.model)} on {each.node}"
                yield lun, f"{lun} seems to be the name of two disks: {models}", True
            elif ours.size_bytes and theirs.size_bytes and ours.size_bytes != theirs.size_bytes:
                sizes = f"{ours.size_bytes} bytes on {here} and {theirs.size_bytes} bytes on {each.node}"
                yield (
                    lun,
                    f"{lun} has {sizes}: scan it again where it is smaller, or, if they are two disks, {GIVE_A_NAME}",
                    False,
                )


def describe_luns(devices: Iterable[Device]) -> dict[str, DiskFacts]:
    """Return the size and model of each LUN, from the lowest device that is the whole of it."""
    found: dict[str, Device] = {}
    for device in devices:
        for resource in device.resources:
            before = found.get(resource.lun)
            if not resource.path and (before is None or len(device.below) < len(before.below)):
                found[resource.lun] = device
    return {lun: DiskFacts(disk.size_bytes, _model(lun, disk)) for lun, disk in found.items()}


def _model(lun: str, disk: Device) -> str:
    """The model, if it tells disks apart.

    A hypervisor shows any disk under its own model, also one that the other node reaches directly. And nodes may reach
    a disk that is named by an administrator, or by its content, in different ways.
    """
    if lun.startswith(GIVEN) or is_content_name(lun) or _EMULATED.search(disk.model):
        return ""
    return sanitise(disk.model).replace(":", "%3A")[:MAX_MODEL_CHARS]


def _format_model(model: str) -> str:
    return f'"{model.replace("_", " ")}"'


def _new_name(device: Device) -> str:
    """The name of a LUN for which older nodes have none that all of them share, or ""."""
    if not any(r.lun.startswith((DRBD, GIVEN)) for r in device.resources):
        return ""
    named = {given for given, _ in device.twins}
    if any(not is_node_only(each.lun) for each in device.former):
        named.update(r.lun for r in device.resources if r.lun.startswith(GIVEN))
    return next((r.lun for r in device.resources if r.lun.startswith((DRBD, GIVEN)) and r.lun not in named), "")


def _all_held(wanted: Collection[ResourceId], held: Container[ResourceId]) -> bool:
    return bool(wanted) and all(most_specific(held, each) is not None for each in wanted)


def _is_factory_default(lun: str) -> bool:
    """True if the serial number or WWN in a name is one that a maker ships with every disk."""
    value = lun.replace("_", "-").rpartition("-")[2]
    return bool(shipped_with(value.removeprefix("0x")))
