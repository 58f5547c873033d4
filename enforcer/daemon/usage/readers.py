# SPDX-License-Identifier: GPL-2.0-or-later
"""The devices that readers have on this node. A reader is a read-only mount whose devices are read-only themselves.

They stand in the kernel's table ``readers``, which outlasts the daemon. The kernel lets nothing but readers use such a
device, and keeps it read-only (``bpf/readers.h``). So a reader needs no lease to be harmless: its lease only keeps
writers away. A use that the table lacks counts as a writer.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import partial

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.usage.counts import UseCounts
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import read_only
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
FLAG_WAIT = WaitPolicy(2.0, step="the read-only flag of {}")


class Readers:
    """Maintains the kernel's table ``readers``. All methods run on the daemon's loop."""

    def __init__(self, catalogue: Catalogue, uses: UseCounts, disks: DiskAccess) -> None:
        self._catalogue, self._uses, self._disks, self._table = catalogue, uses, disks, uses.readers
        self._pending: dict[int, tuple[Collection[DevNum], int]] = {}  # request -> its devices, and until when (ns)

    def __contains__(self, dev: DevNum) -> bool:
        return self._table.get(dev.to_kernel()) is not None

    def all(self) -> dict[DevNum, abi.Reader]:
        """Return the current entries of the table."""
        entries = ((int.from_bytes(key, "little"), self._table.get(key)) for key in self._table.iter_keys())
        return {DevNum.from_kernel(number): entry for number, entry in entries if entry is not None}

    def overlapping(self, device: Device) -> list[Device]:
        """The readers' devices that share storage with this one."""
        known = (each.device for each in map(self._catalogue.known.get, self.all()) if each is not None)
        return [each for each in known if any(r.overlaps(own) for r in each.resources for own in device.resources)]

    def can_be_reader(self, members: Collection[DevNum]) -> bool:
        """True if all of these are read-only, and nothing but a reader uses any of them."""
        root = self._disks.root
        return all(read_only.is_read_only(root, dev) and (dev in self or not self._is_used(dev)) for dev in members)

    def register(self, request: int, members: Collection[DevNum], until_ns: int) -> bool:
        """Reserve these devices for a reader that is about to mount.

        It returns False if the mount is no reader, and raises OSError or KernelError. The entries come first and the
        check second, so a concurrent writer meets one of the two. A BLKROSET removes the entry, and :meth:`permit` sees
        that. A rescan or a new table passes no gate: see :meth:`set_flags`.
        """
        new = [dev for dev in members if dev not in self]
        for dev in new:
            disk = read_only.whole_disk(self._disks.root, dev)
            self._table.put(dev.to_kernel(), abi.Reader(disk=disk.to_kernel() if disk else 0))
        if any(map(self._is_used, new)) or not self.can_be_reader(members):
            for dev in new:
                self.remove(dev)
            return False
        self._pending[request] = members, until_ns
        return True

    async def set_flags(self, members: Collection[DevNum]) -> None:
        """Do ``blockdev --setro`` between :meth:`register` and :meth:`permit`. Raises OSError.

        A device may be read-only by its driver's flag alone, which a rescan or a new table clears. Neither sysfs nor
        BLKROGET tells the two flags apart, so only ``replica_flags.py`` can clear ours. A partition of a read-only disk
        gets it on the disk, where the administrator may have set it, and would clear it.
        """
        root = self._disks.root
        for dev in members:
            known = self._catalogue.known.get(dev)
            if known is not None and known.guarding.audit:
                continue  # a rule that only watches changes nothing
            disk = read_only.whole_disk(root, dev)
            target = disk if disk is not None and read_only.is_read_only(root, disk) else dev
            await self._disks.ask(FLAG_WAIT, target, partial(read_only.set_read_only, self._disks, target))

    def permit(self, request: int, token: int) -> bool:
        """Record the token of a reader's lease, 0 for none.

        It returns False if one of its devices has become writable meanwhile.
        """
        members, _ = self._pending.get(request, ((), 0))
        if not members or not all(dev in self for dev in members) or not self.can_be_reader(members):
            return False
        for dev in members:
            first = not self._is_used(dev) and not any(dev in c for r, (c, _) in self._pending.items() if r != request)
            if first or not token:  # the members of one filesystem cannot become writable one by one
                self._set_token(dev, token if len(members) == 1 else 0)
        return True

    def end_permit(self, request: int) -> None:
        """Forget a request whose mount has started or failed."""
        self._pending.pop(request, None)

    def token(self, dev: DevNum) -> int:
        """Return the token of the lease under which the reader has read everything.

        It is 0 if the reader must never become writable.
        """
        entry = self._table.get(dev.to_kernel())
        return int(entry.token) if entry is not None else 0

    def mark_outdated(self, dev: DevNum) -> None:
        """Note that another node may have written since the reader began."""
        self._set_token(dev, 0)

    def remove(self, dev: DevNum) -> None:
        """Let the use of this device be an ordinary one from now on."""
        self._table.delete(dev.to_kernel())

    def forget_unused(self) -> None:
        """Remove the entries of readers that have gone. The guard counts an open first, and reads the entry then."""
        self._pending = {request: each for request, each in self._pending.items() if each[1] > boot_ns()}
        pending = {dev for members, _ in self._pending.values() for dev in members}
        for dev, entry in self.all().items():
            # The counts are too low for an instant while a refused file is freed. The table of files is not.
            if dev not in pending and not self._is_used(dev) and dev not in self._uses.writers():
                self.remove(dev)
                if self._is_used(dev):
                    self._table.put(dev.to_kernel(), entry)

    async def keep_read_only(self) -> None:
        """Set the flag again where a BLKROSET passed the gate just before the entry.

        XFS writes at an umount.
        """
        self.forget_unused()
        for dev in self.all():
            known = self._catalogue.known.get(dev)
            if known is None or read_only.is_read_only(self._disks.root, dev):
                continue
            if not known.guarding.guarded or known.guarding.audit:
                self.remove(dev)
                continue
            log.warning("%s has become writable under a reader; it is set read-only again", known.device.name)
            try:
                await self._disks.ask(FLAG_WAIT, dev, partial(read_only.set_read_only, self._disks, dev))
            except OSError as error:
                log.critical("%s cannot be set read-only: %s", known.device.name, str(error) or "no answer")

    def _set_token(self, dev: DevNum, token: int) -> None:
        if (entry := self._table.get(dev.to_kernel())) is not None:
            self._table.put(dev.to_kernel(), abi.Reader(token=token, disk=entry.disk))

    def _is_used(self, dev: DevNum) -> bool:
        known = self._catalogue.known.get(dev)
        return self._uses.seems_used(dev) or (known is not None and bool(known.device.in_use))
