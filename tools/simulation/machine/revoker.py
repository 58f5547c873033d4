# SPDX-License-Identifier: GPL-2.0-or-later
"""A stand-in for the revoker, and the kernel's side of the way back. Only the daemon can end a cut.

It deletes disks, and gives a multipath map an error table. A disk with partitions or volumes is only set offline, as an
older revoker does it, because the simulation cannot make those devices anew.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from enforcer.linux.files.late_writes import LateWrites
from enforcer.node import removals, run_files
from enforcer.node.removals import Kind, Removal
from enforcer.util.clock import boot_ns
from tools.simulation.judges.judges import Judges
from tools.simulation.judges.messages import CUT
from tools.simulation.machine.block import Device
from tools.simulation.machine.kernel import Kernel
from tools.simulation.machine.multipathd import Multipathd
from tools.simulation.scheduler import sleep, world

_LOOK_S = 0.5
_SHARES = (0.6, 0.98)  # of its time, a cut takes so much


class Revoker:
    """One boot's. ``deletes``: False if it sets disks offline."""

    def __init__(self, kernel: Kernel, multipathd: Multipathd, judges: Judges, *, deletes: bool) -> None:
        self._kernel = kernel
        self._block = kernel.block
        self._multipathd = multipathd
        self._judges = judges
        self._deletes = deletes
        self._run_dir = kernel.host.root / "run"
        self._deleted: dict[Path, Device] = {}  # by the file that scans for each
        self._late = LateWrites()
        self._told: tuple[str, ...] | None = None

    def run(self) -> None:
        """Cut the disks that the daemon has promised, at the keeper's deadline."""
        while True:
            self._obey_daemon()
            self._beat()
            promises = run_files.read_promises(self._run_dir)
            if not promises:
                sleep(_LOOK_S)
                continue
            deadline = run_files.read_deadline(self._run_dir) or run_files.KeeperDeadline(0, 0, 0, 0)
            left_s = (deadline.stop_ns - boot_ns()) / 1e9
            if left_s <= 0 and (uncut := self._uncut(promises)):
                self._judges.not_renewed(self._kernel, "cuts its disks")
                sleep(left_s + deadline.cut_s * world.thread.process.dice.uniform(*_SHARES))
                for device in uncut:
                    self._cut(device)
                self._judges.check()
            else:
                sleep(min(left_s, _LOOK_S) if left_s > 0 else _LOOK_S)

    def _uncut(self, promises: tuple[run_files.Promise, ...]) -> list[Device]:
        """List the promised devices. One of another LUN may have got a promised name."""
        ways = {(name, each.partition("/")[0]) for x in promises for name in x.lowest for each in x.resources}
        named = (x for x in self._block.devices.values() if not x.cut and any(x.name == name for name, _ in ways))
        return [x for x in named if x.lun is None or (x.name, x.lun.name) in ways]

    def _cut(self, device: Device) -> None:
        if device.gone:
            return
        world.say(self._kernel.boot_id, f"{device.name} is cut")
        device.cut = True
        luns = (device.lun.name,) if device.lun else ()
        if not device.login:
            uuid = self._block.mapper.names[device.dev][1]
            self._note(Removal(device.name, Kind.TABLE, uuid, luns))
            self._kernel.drop_paths(device)
            return
        self._block.set_down(device, True)
        self._kernel.conditions.note(CUT)
        if self._deletes and luns:
            host = next(world.numbers)  # one for each disk, because a plain file keeps only the last scan
            scan = self._kernel.host.root / f"sys/class/scsi_host/host{host}/scan"
            self._kernel.machine.write(scan, "")
            self._deleted[scan] = device
            self._block.remove(device)
            self._note(Removal(device.name, Kind.DISK, f"{host}:0:0:0", luns))
            self._multipathd.paths_changed()

    def _note(self, removal: Removal) -> None:
        with contextlib.suppress(OSError):
            removals.record_removal_or_defer(self._run_dir, removal, self._late)

    def _obey_daemon(self) -> None:
        """Bring back the disks for which the daemon has scanned, or that it has set running."""
        back = [disk for disk in self._block.disks() if disk.cut and self._state(disk) == "running"]
        for scan in [scan for scan in self._deleted if scan.read_text() == "0 0 0\n"]:
            back.append(self._block.restore(self._deleted.pop(scan)))
        for disk in back:
            world.say(self._kernel.boot_id, f"{disk.name} is back from its cut")
            disk.cut = False
            self._block.set_down(disk, False)
            self._multipathd.paths_changed()
            self._judges.check()

    def _state(self, disk: Device) -> str:
        return (self._kernel.machine.dirs[disk.name] / "device/state").read_text().strip()

    def _beat(self) -> None:
        """Say what is cut. The sign of life lies far ahead, which saves writing it five times a second."""
        devices = [each for each in (*self._block.devices.values(), *self._deleted.values()) if each.cut]
        if any(each.login for each in devices):  # after a takeover, a disk stays cut until the next boot
            self._kernel.conditions.note(CUT)
        cut = tuple(sorted({device.name for device in devices}))
        if cut != self._told:
            with contextlib.suppress(OSError):
                run_files.write_heartbeat(
                    self._run_dir, run_files.RevokerHeartbeat(boot_ns() + 10**15, 0, cut, removes=True)
                )
                self._told = cut
