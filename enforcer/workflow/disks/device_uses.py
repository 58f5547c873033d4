# SPDX-License-Identifier: GPL-2.0-or-later
"""The uses of devices, above all those that the kernel does not count because they began before enforcement."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from enforcer.kernel.tables import Present, Tables
from enforcer.model.resource import Device, DevNum
from enforcer.storage.identity import Identities
from enforcer.storage.lvm.commands import is_command
from enforcer.storage.usage import Usage
from enforcer.workflow.disks.catalogue import Catalogue
from enforcer.workflow.disks.older_opens import OlderOpens


class _Note(NamedTuple):
    sentence: str = ""
    mount: bool = False
    read_only: bool = False
    only_mount: bool = False


def _note_of_released_caller(sentence: str) -> _Note:
    """Programs for 0.3.0 give no ``Usage``, but only its sentence in the words of that version."""
    return _Note(sentence, sentence.startswith("mounted at "), sentence.endswith(" (read-only)"))


def _is_past_cache(used: Usage | None) -> bool:
    """Tell whether only swap or stacked drivers such as md use a device. They send their writes straight to it."""
    return used is not None and bool(used.holders or used.swap) and not (used.writers or used.export)


class DeviceUses:
    """Tells whether a device is in use."""

    def __init__(self, catalogue: Catalogue, tables: Tables, identities: Identities) -> None:
        self._catalogue = catalogue
        self._tables = tables
        self._identities = identities
        self._adopted: dict[DevNum, _Note] = {}
        self.unseen = False  # no look at all processes has ended, so each doubted device may be in use
        self.older = OlderOpens(catalogue)

    def note(self, dev: DevNum, sentence: str, used: Usage | None = None) -> None:
        """Remember the uncounted use ``used``, or that it ended (""). The caller judges the device again."""
        if not sentence:
            self._adopted.pop(dev, None)
            return
        if used is None:
            note = _note_of_released_caller(sentence)
        else:
            mount = bool(used.mounted_at)
            note = _Note(sentence, mount, mount and used.read_only, mount and not (used.writers or used.export))
        self._adopted[dev] = note
        if not (note.mount or _is_past_cache(used)):  # the kernel will not see what its close leaves in the cache
            self._tables.unwritten.put(dev.to_kernel(), Present())

    def noted(self, dev: DevNum) -> str:
        """The sentence that was noted for a device, or ""."""
        return self._adopted[dev].sentence if dev in self._adopted else ""

    def is_only_mount(self, dev: DevNum) -> bool:
        """Tell whether the noted use is a mount and nothing else."""
        return self._adopted.get(dev, _Note()).only_mount

    def with_note(self, device: Device) -> Device:
        """Return the device with the use that was noted for it, if there is one."""
        note = self._adopted.get(device.dev)
        if note is None:
            return device
        return replace(device, in_use=note.sentence, used_by_mount=note.mount, used_read_only=note.read_only)

    def is_current(self, device: Device) -> bool:
        """Tell whether the device has the use that is noted for it now, and no other."""
        note = self._adopted.get(device.dev, _Note())
        return (device.in_use, device.used_by_mount, device.used_read_only) == note[:3]

    def all_noted(self) -> set[DevNum]:
        """The devices that have a note, also those that are not known."""
        return set(self._adopted)

    def in_use(self, dev: DevNum) -> bool:
        """True if a use of the device was noted, or the kernel counts one."""
        counts = self._tables.ledger.get(dev.to_kernel())
        return dev in self._adopted or (counts is not None and (counts.uses > 0 or counts.inflight > 0))

    def used_uncounted(self, devices: Iterable[DevNum]) -> bool:
        """True if one of them was in use, uncounted, when the whole machine was last looked at, or may have been."""
        devices = list(devices)
        if self.unseen and not (devices and self.older.begun):
            return True  # the kernel cannot be asked
        if self.unseen and any(map(self.older.may_be_used, devices)):
            return True
        return self.any_noted(devices)

    def any_noted(self, devices: Iterable[DevNum]) -> bool:
        """Tell whether an uncounted use of one of them is known."""
        known = self._catalogue.known
        return any(dev in known and known[dev].device.in_use for dev in devices)

    def lost(self) -> list[DevNum]:
        """Devices whose LUN nobody can tell, and which may be what a lease from before this daemon is for.

        They are maps whose disks had gone before, all that stands on them, and disks whose given name cannot be told.
        """
        perhaps = self._catalogue.perhaps_lost()
        return [d.dev for d in perhaps if d.lun_unknown or d.resources or self._identities.is_multipath(d.dev)]

    def carries(self, dev: DevNum) -> bool:
        """True if all that holds a device are carriers, such as multipath maps: that is no use of it.

        Looked at now, for no event of a path tells that a map took it; so not for the loop.
        """
        return self._identities.carries(dev)

    def use_of(self, dev: DevNum, used: Usage) -> str:
        """What a look at the whole machine has found of a device, in one clause, or "". Not for the loop either."""
        if used.holders and self._identities.carries(dev, if_unheld=True):
            used = replace(used, holders=())
        # LVM has the disks open for a moment only. To lease them whole for that would look like a conflict.
        return replace(used, writers=[each for each in used.writers if not is_command(each.comm)]).sentence()
