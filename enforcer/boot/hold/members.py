# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the members of stacks by their labels. udev's record would not do: another node may have written since."""

from __future__ import annotations

import contextlib
import os
import uuid
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property, lru_cache

from enforcer.boot.hold.hold_list import dashed
from enforcer.model.disks.pools import PoolKind
from enforcer.model.disks.resource import Device
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.lvm import label, metadata
from enforcer.storage.lvm.metadata import BadMetadata, Volume, VolumeGroupMetadata
from enforcer.storage.marks import lvm_settings
from enforcer.storage.marks.marks import DamagedMark, Read
from enforcer.storage.paths import open_live
from enforcer.storage.pools.labels import parse_label

_BCACHE_AT = 4096 + 24  # the magic number in struct cache_sb, drivers/md/bcache/bcache_ondisk.h. The UUID follows.
_BCACHE_MAGIC = bytes.fromhex("c68573f64e1a45ca8265f57f48ba6d81")
_MAX_BYTES = 16 << 20  # of a group's text


class MemberKind(StrEnum):
    """The kind of stack that a device belongs to.

    The values are blkid's types.
    """

    MD = "linux_raid_member"
    LVM = "LVM2_member"
    BCACHE = "bcache"


class MemberMetadata:
    """One state of a volume group. Raises BadMetadata."""

    def __init__(self, text: bytes) -> None:
        self._text = text
        self.group: VolumeGroupMetadata = metadata.parse(text)

    def is_plain(self, volume: Volume) -> bool:
        """Return True if the activation of a volume writes nothing."""
        return volume.kind == "striped" and not volume.made_of and volume.name not in self.group.in_snapshots

    def words(self, key: str, volume: Volume | None = None) -> set[str]:
        """Return the values of a key, such as ``flags``, of the group or of one volume."""
        section = self.group.name + (f"/logical_volumes/{volume.name}" if volume else "")
        return {str(word) for word in self._values.get(f"{section}/{key}") or () if word}

    @cached_property
    def _values(self) -> dict[str, lvm_settings.Value | None]:
        try:
            return lvm_settings.parse(self._text.decode("latin-1"))
        except lvm_settings.LvmSettingsError:
            return {}


@dataclass(frozen=True, slots=True)
class StackMember:
    """The label of one device. ``uuid`` is as blkid prints it: that of the array for md, else that of the member."""

    kind: MemberKind
    uuid: str
    name: str = ""
    metadata: MemberMetadata | None = None
    slot: label.MetadataSlot | None = field(default=None, compare=False)


def read(disks: DiskAccess, device: Device, before: StackMember | None) -> StackMember | None:
    """Read a device's label, and its group's metadata if that has changed.

    Do not call it on the event loop. Raises OSError.
    """
    with open_live(disks, device.dev, os.O_RDONLY | os.O_DIRECT) as disk:
        for array in sorted(parse_label(disk.read, device.size_bytes, PoolKind.MD).pools):
            return StackMember(MemberKind.MD, str(uuid.UUID(array.id)) if len(array.id) == 32 else array.id, array.name)
        if (block := disk.read(_BCACHE_AT, 32)).startswith(_BCACHE_MAGIC):
            return StackMember(MemberKind.BCACHE, str(uuid.UUID(bytes=block[16:].ljust(16))))
        return _read_physical_volume(disk.read, before)


def _read_physical_volume(read: Read, before: StackMember | None) -> StackMember | None:
    head = read(0, label.HEAD_BYTES)
    if not (own := label.volume_uuid(head)):
        return None
    before = before if before and before.uuid == dashed(own) else None
    with contextlib.suppress(DamagedMark, BadMetadata):  # another node may just be writing
        slots = (slot for area in label.metadata_areas(head) or () for slot in label.read_slots(*area, read)[:1])
        if (slot := next(slots, None)) is None:
            return StackMember(MemberKind.LVM, dashed(own))
        if before is None or before.slot != slot:
            found = _metadata(slot.read_text(read, _MAX_BYTES))
            return StackMember(MemberKind.LVM, dashed(own), found.group.name, found, slot)
    return before or StackMember(MemberKind.LVM, dashed(own))


_metadata = lru_cache(maxsize=4)(MemberMetadata)  # all disks of a group have the same text
