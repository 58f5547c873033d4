# SPDX-License-Identifier: GPL-2.0-or-later
"""The uses of devices, above all those that the kernel does not count because they began before enforcement."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.devices.older_uses import OlderUses, State, Use
from enforcer.kernel.tables import Present, Tables
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.lvm.commands import is_command
from enforcer.storage.usage.scan import Usage
from enforcer.util.clock import boot_ns


def _is_past_cache(used: Usage) -> bool:
    """Tell whether only swap or stacked drivers such as md use a device. They send their writes straight to it."""
    return bool(used.holders or used.swap) and not (used.writers or used.export)


def _fields(use: Use | None) -> tuple[str, bool, bool]:
    """Return ``in_use``, ``used_by_mount`` and ``used_read_only`` of a device with this use."""
    mount = use is not None and bool(use.found.mounted_at)
    return (use.sentence, mount, mount and use.found.read_only) if use else ("", False, False)


class DeviceUses:
    """Tells whether a device is in use."""

    def __init__(self, catalogue: Catalogue, tables: Tables, identities: Identities) -> None:
        self._catalogue = catalogue
        self._tables = tables
        self._identities = identities
        self.unseen = False  # the first scan of all processes has not ended
        self.older = OlderUses(catalogue.known, catalogue.above)
        self.older.listeners.append(self._note_unwritten)

    def note(self, dev: DevNum, used: Usage) -> None:
        """Record an uncounted use, or its end if ``used`` is empty. The caller judges the device again."""
        if sentence := used.sentence():
            self.older.seen(dev, Use(sentence, used, lasting=True), boot_ns())
        else:
            self.older.ended(dev)

    def _note_unwritten(self, dev: DevNum) -> None:
        """The kernel will not see what the close of an older use leaves in the cache."""
        use = self.older.use(dev)
        if use is not None and not (use.found.mounted_at or _is_past_cache(use.found)):
            self._tables.unwritten.put(dev.to_kernel(), Present())

    def noted(self, dev: DevNum) -> str:
        """The sentence that was noted for a device, or ""."""
        return _fields(self.older.use(dev))[0]

    def is_only_mount(self, dev: DevNum) -> bool:
        """Tell whether the noted use is a mount and nothing else."""
        use = self.older.use(dev)
        return use is not None and bool(use.found.mounted_at) and not (use.found.writers or use.found.export)

    def with_note(self, device: Device) -> Device:
        """Return the device with the use that was noted for it, if there is one."""
        sentence, mount, read_only = _fields(self.older.use(device.dev))
        return replace(device, in_use=sentence, used_by_mount=mount, used_read_only=read_only) if sentence else device

    def is_current(self, device: Device) -> bool:
        """Tell whether the device has the use that is noted for it now, and no other."""
        return (device.in_use, device.used_by_mount, device.used_read_only) == _fields(self.older.use(device.dev))

    def all_noted(self) -> set[DevNum]:
        """The devices that have a note, also those that are not known."""
        return self.older.all_in(State.SEEN)

    def in_use(self, dev: DevNum) -> bool:
        """True if a use of the device was noted, or the kernel counts one."""
        counts = self._tables.ledger.get(dev.to_kernel())
        return self.older.use(dev) is not None or (counts is not None and (counts.uses > 0 or counts.inflight > 0))

    def used_uncounted(self, devices: Iterable[DevNum]) -> bool:
        """Tell whether one of them has an older use, or may have one by a user who has no counted file."""
        devices = list(devices)
        if self.unseen and not (devices and self.older.begun):
            return True  # the kernel cannot be asked
        return any(self.older.state(dev) in (State.UNKNOWN, State.SEEN) for dev in devices)

    def forget_ended_uses(self, devices: Iterable[DevNum]) -> None:
        """Drop the note of each use whose device is closed by now, as each question to the record does."""
        for dev in tuple(devices):
            self.older.state(dev)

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
