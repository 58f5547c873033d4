# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the uses of an evicted node that no shutdown of a filesystem reaches, such as a guest's or md's.

The storage refuses their writes, but only as long as it remembers. So a multipath map gets the revoker's error table,
and a SCSI disk is deleted. An NVMe namespace can only go together with its neighbours, so it is made read-only instead.
No promise rests on this, so a failure resets nothing. ``cut_recovery.py`` undoes it when the last use has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from enforcer.lost import nvme, removals
from enforcer.lost.removals import Kind, Removal
from enforcer.model.resource import Device, DevNum
from enforcer.storage import read_only
from enforcer.storage.disk_access import DiskAccess
from enforcer.workflow.disks.devices import Devices
from enforcer.workflow.reservations.lun_ports import LunPorts, why

log = logging.getLogger(__name__)


class RawUsers:
    """``writers()``: the processes that have each device open for writing. ``notice`` writes to the audit log."""

    def __init__(
        self,
        devices: Devices,
        disks: DiskAccess,
        run_dir: Path,
        writers: Callable[[], Mapping[DevNum, Collection[int]]],
        notice: Callable[[str, str], None],
        cut: Callable[[str, Device], None] | None = None,
    ) -> None:
        self._cut = cut or self._sever
        self._devices = devices
        self._disks = disks
        self._run_dir = run_dir
        self._writers = writers
        self._notice = notice

    async def stop(self, lun: str, used: list[DevNum], shut_down: set[DevNum]) -> None:
        """Cut a LUN off, unless all its uses are filesystems that have been shut down. Raises nothing."""
        devices = self._devices.on_lun(lun)
        under_maps = {dev for each in devices if each.name.startswith("dm-") for dev in each.below}
        opened = {dev for dev, processes in self._writers().items() if any(processes)}  # 0 is the kernel
        if all(dev in shut_down | under_maps and dev not in opened for dev in used):
            return
        ports = LunPorts(lun, self._devices, self._disks)
        if any(nvme.is_namespace(path.name) for path in ports.paths()):
            stop: Callable[[str, Device], None] = self._make_read_only
            targets = [each for each in devices if each.dev in used]
        else:  # the paths of a map stay, unless a program has opened them: the daemon needs them to leave the LUN
            stop = self._cut
            targets = [*ports.maps(), *(path for path in ports.paths() if not ports.maps() or path.dev in opened)]
        stopped = []
        for device in targets:
            try:
                await asyncio.to_thread(stop, lun, device)
                stopped.append(device.name)
            except OSError as error:
                log.error(
                    "%s: its users are not stopped, and only the storage refuses them: %s", device.name, why(error)
                )
        if stopped:
            self._notice("cut", f"{', '.join(stopped)} cut off: this node was evicted from {lun}")

    def _sever(self, lun: str, device: Device) -> None:
        from enforcer.revoker.controls import Controls  # most daemons never need them
        from enforcer.revoker.ways import way_of

        with contextlib.closing(way_of(device.name, Controls(self._disks.root), lambda job: job())) as way:
            for address in way.addresses():
                removals.note(self._run_dir, Removal(device.name, way.kind, address, (lun,), evicted=True))
            if not way.sever():
                raise OSError("it is still there")

    def _make_read_only(self, lun: str, device: Device) -> None:
        if not read_only.is_read_only(self._disks.root, device.dev):
            removals.note(self._run_dir, Removal(device.name, Kind.WRITING, str(device.dev), (lun,), evicted=True))
            read_only.set_read_only(self._disks, device.dev)
