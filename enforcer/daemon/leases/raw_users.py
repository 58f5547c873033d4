# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the uses of an evicted node that no shutdown of a filesystem reaches, such as a guest's or md's.

The storage refuses their writes, but only as long as it remembers. So a multipath map gets the revoker's error table,
and a SCSI disk is deleted. An NVMe namespace can only go together with its neighbours, so it is made read-only instead.
No promise rests on this, so a failure resets nothing. ``cut_recovery.py`` undoes it when the last use has ended.
``use_stopper.py`` uses the same means after a takeover.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.reservations.lun_ports import LunPorts, describe_error
from enforcer.linux import nvme_sysfs
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import Device, DevNum
from enforcer.node import removals
from enforcer.node.removals import Kind, Removal
from enforcer.revoker.controls import Controls
from enforcer.revoker.ways import way_of
from enforcer.storage import dmtable, read_only
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity.stack import read_layer
from enforcer.storage.lvm import tables
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_STOP_S = 20.0  # then it goes on behind the others


class RawUseStopper:
    """Cuts devices off, or makes them read-only, to stop their raw users.

    ``writers()`` returns the processes that have each device open for writing. ``notice`` writes to the audit log.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        disks: DiskAccess,
        run_dir: Path,
        writers: Callable[[], Mapping[DevNum, Collection[int]]],
        notice: Callable[[str, str], None],
        cut: Callable[[str, Device], None] | None = None,
    ) -> None:
        self._cut = cut or self._sever
        self._fail = cut or self._load_error_table
        self._catalogue = catalogue
        self._disks = disks
        self._run_dir = run_dir
        self._writers = writers
        self._notice = notice
        self._late = LateWrites()

    async def stop(self, lun: str, used: list[DevNum], shut_down: set[DevNum]) -> None:
        """Cut a LUN off, unless all its uses are filesystems that have been shut down. Raises nothing."""
        devices = self._catalogue.on_lun(lun)
        under_maps = {dev for each in devices if each.name.startswith("dm-") for dev in each.below}
        opened = self._opened_by_programs()
        if all(dev in shut_down | under_maps and dev not in opened for dev in used):
            return
        if self._is_nvme(lun):
            stop: Callable[[str, Device], None] = self._make_read_only
            targets = [each for each in devices if each.dev in used]
        else:
            stop, targets = self._cut, self._devices_to_cut(lun)
        stopped = []
        for device in targets:
            if problem := await _attempt(stop, lun, device):
                log.error("%s: its users are not stopped, and only the storage refuses them: %s", device.name, problem)
            else:
                stopped.append(device.name)
        if stopped:
            self._notice("cut", f"{', '.join(stopped)} cut off: this node was evicted from {lun}")

    async def cut_lun(self, lun: str) -> tuple[list[str], bool]:
        """Cut a LUN off. Returns the names of what was cut, and whether that is all. Raises nothing."""
        targets = [] if self._is_nvme(lun) else self._devices_to_cut(lun)
        cut = [device.name for device in targets if not await _attempt(self._cut, lun, device)]
        return cut, 0 < len(cut) == len(targets)

    async def fail_volume(self, volume: Device) -> bool:
        """Give a logical volume an error table, which ``idle_maps.py`` replaces after its last use. False if not."""
        return not await _attempt(self._fail, volume.resources[0].lun, volume)

    async def forbid_writes(self, device: Device) -> bool:
        """Make a device read-only until its last use has ended. False if that fails."""
        return not await _attempt(self._make_read_only, device.resources[0].lun, device)

    def _is_nvme(self, lun: str) -> bool:
        return any(nvme_sysfs.is_namespace(path.name) for path in LunPorts(lun, self._catalogue, self._disks).paths())

    def _devices_to_cut(self, lun: str) -> list[Device]:
        """List the maps and paths of a LUN that must be cut.

        The paths of a map stay, unless a program has opened them: the daemon needs them to leave the LUN.
        """
        ports = LunPorts(lun, self._catalogue, self._disks)
        opened = self._opened_by_programs() if ports.maps() else ()  # it reads all uses of the node
        return [*ports.maps(), *(path for path in ports.paths() if not ports.maps() or path.dev in opened)]

    def _opened_by_programs(self) -> set[DevNum]:
        return {dev for dev, processes in self._writers().items() if any(processes)}  # 0 is the kernel

    def _sever(self, lun: str, device: Device) -> None:
        with contextlib.closing(way_of(device.name, Controls(self._disks.root), lambda job: job())) as way:
            for address in way.addresses():
                self._record_removal(Removal(device.name, way.kind, address, (lun,), evicted=True))
            if not way.sever():
                raise OSError("it is still there")

    def _load_error_table(self, _lun: str, volume: Device) -> None:
        """Replace a volume's table with an error table.

        The table names the same disks, so the map keeps its resources and its rule.
        """
        layer = read_layer(self._disks.root, volume.dev)
        stretches = tables.mapped_segments(dmtable.targets_of(self._disks, volume.dev))
        if not (stretches and layer.dm_uuid.startswith("LVM-")):
            raise OSError("it is no plain map of LVM")
        table = dmtable.DmTable(layer.dm_name, layer.dm_uuid, volume.dev, tables.error_targets(stretches))
        dmtable.replace_table(self._disks, table, read_only=dmtable.state_of(self._disks, volume.dev).read_only)

    def _record_removal(self, removal: Removal) -> None:
        """Write down how to bring a device back. A full /run must not keep its uses going."""
        with contextlib.suppress(OSError):
            removals.record_removal_or_defer(self._run_dir, removal, self._late)

    def _make_read_only(self, lun: str, device: Device) -> None:
        if not read_only.is_read_only(self._disks.root, device.dev):
            self._record_removal(Removal(device.name, Kind.WRITING, str(device.dev), (lun,), evicted=True))
            read_only.set_read_only(self._disks, device.dev)


async def _attempt(stop: Callable[[str, Device], None], lun: str, device: Device) -> str:
    """Run one method of stopping a device in a thread. Returns why it has failed, or ""."""
    try:
        async with asyncio.timeout(_STOP_S):
            await asyncio.to_thread(stop, lun, device)
    except (OSError, EnforcerError) as error:
        return describe_error(error)
    return ""
