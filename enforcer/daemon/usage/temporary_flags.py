# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes a device read-only for as long as a ReadOnlyMany volume uses it.

No driver sets that flag, and only the flag keeps a read-only mount from writing. A later use of the disk for writing
must not find it. So each flag that was set here has a file in the run directory, which outlasts the daemon.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from pathlib import Path

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.usage.readers import FLAG_WAIT, Readers
from enforcer.linux.files import atomic_file, reserve
from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage import read_only
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)


class TemporaryReadOnlyFlags:
    """Sets and clears the read-only flags of ReadOnlyMany volumes.

    All methods run on the daemon's loop, and raise nothing.
    """

    def __init__(self, devices: Catalogue, uses: UseCounts, readers: Readers, disks: DiskAccess, run_dir: Path) -> None:
        self._devices, self._uses, self._readers, self._disks = devices, uses, readers, disks
        self._directory = run_dir / "read-only"
        self._until_ns: dict[DevNum, int] = {}  # a permitted use may still begin
        with suppress(OSError, ValueError):
            self._until_ns = {DevNum.parse(path.name): 0 for path in self._directory.glob("[0-9]*")}

    def __contains__(self, dev: DevNum) -> bool:
        return dev in self._until_ns

    async def set_read_only(self, device: Device, until_ns: int, *, in_use: bool = False) -> bool:
        """Make the device read-only. False if that fails, or if something uses the device, unless ``in_use``."""
        dev = device.dev
        if read_only.is_read_only(self._disks.root, dev):
            self._until_ns.update({dev: max(until_ns, self._until_ns[dev])} if dev in self._until_ns else {})
            return True
        if self._is_used(dev) and not in_use:
            return False
        try:
            reserve.make_folder(self._directory)
            atomic_file.write(self._directory / str(dev), _identity(device))
            self._until_ns[dev] = until_ns
            await self._disks.ask(FLAG_WAIT, dev, partial(read_only.set_read_only, self._disks, dev))
        except OSError as error:
            log.warning("%s cannot be set read-only, so its lease is exclusive: %s", device.name, error)
            return False
        return True

    async def clear(self, dev: DevNum) -> None:
        """Clear the flag if it was set here, and nothing uses the device any more."""
        if dev not in self._until_ns or dev in self._readers or self._is_used(dev):
            return
        file, known = self._directory / str(dev), self._devices.known.get(dev)
        try:
            if known is not None and file.read_text() == _identity(known.device):  # else the number is another disk's
                await self._disks.ask(
                    FLAG_WAIT, dev, partial(read_only.set_read_only, self._disks, dev, read_only=False)
                )
            file.unlink()
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("%s stays read-only for now: %s", dev, error)
            return
        self._until_ns.pop(dev, None)

    async def clear_unused(self) -> None:
        """Clear every flag whose use has ended or has never begun."""
        for dev in list(self._until_ns):
            if self._until_ns.get(dev, 0) < boot_ns():
                await self.clear(dev)

    def _is_used(self, dev: DevNum) -> bool:
        known = self._devices.known.get(dev)
        return self._uses.permitted_count(dev) > 0 or (known is not None and bool(known.device.in_use))


def _identity(device: Device) -> str:
    return " ".join(map(str, device.resources))
