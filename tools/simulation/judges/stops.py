# SPDX-License-Identifier: GPL-2.0-or-later
"""Carries out a daemon's stop of its own uses. It must reach each use that has lost its disk, and no other."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence

from enforcer.model.disks.resource import DevNum
from tools.simulation.etcd import Etcd, Json
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.kernel import Kernel
from tools.simulation.scheduler import until, world

BOUND_S = 7.0  # two rounds of a daemon that runs, and reaches etcd


class Stops:
    """``given_up``: the running boots that somebody has wrongly declared to be over.

    They write beside the new holders until they stop, so the other judges leave their files out.
    """

    def __init__(self, etcd: Etcd) -> None:
        self.given_up: set[str] = set()
        self._etcd = etcd
        self._leased: set[File] = set()  # they have had an exclusive lease
        self._exposed: set[File] = set()  # that has gone, and another boot has got something on their LUN
        self._deposed: set[File] = set()  # another boot has got their sectors, or their mirror
        self._on_deposed_mirror: set[File] = set()  # on one of its members, which is cut as a whole
        self._evicted: set[tuple[str, str]] = set()  # LUN and boot

    def follow(self, leases: Mapping[str, Json], kernels: Sequence[Kernel]) -> None:
        """Note which writers have their leases, and which have lost them."""
        for lun, roster in self._etcd.records("roster/").items():
            self._evicted |= {(lun, x["boot_id"]) for x in roster["members"] if x["role"] in ("barred", "evicted")}
        for kernel in kernels:
            files = [file for file in kernel.block.files if file.writes and file.device.lun]
            for file in files:
                self._follow_file(kernel, file, leases)
            if any(file.mirror and file in self._deposed for file in files):
                self._deposed.update(file for file in files if file.mirror)
                members = [file.device.lun for file in files if file.mirror]
                self._on_deposed_mirror.update(file for file in files if file.device.lun in members)

    def _follow_file(self, kernel: Kernel, file: File, leases: Mapping[str, Json]) -> None:
        assert file.device.lun is not None
        part = file.device.part
        on_lun = [(key.split("/")[1], x) for key, x in leases.items() if key.startswith(f"{file.device.lun.name}/")]
        if own := [x for at, x in on_lun if x["boot_id"] == kernel.boot_id and at in ("", part)]:
            is_alone = any(x["mode"] == "EX" and not x.get("handover") for x in own)
            (self._leased.add if is_alone else self._leased.discard)(file)
            self._exposed.discard(file)
        elif file in self._leased and (theirs := {at for at, x in on_lun if x["boot_id"] != kernel.boot_id}):
            self._exposed.add(file)
            if not part or not theirs.isdisjoint(("", part)):
                self._deposed.add(file)

    def must_stop(self, kernel: Kernel, more_s: float = 0.0) -> None:
        """Wait for the stop of a boot whose daemon runs and reaches etcd from now on."""

        def going_on() -> list[str]:
            files = (file for file in kernel.block.files if file in self._deposed and file.writes)
            return [file.device.name for file in files if kernel.host.on and file.device.writable()]

        if not until(lambda: not going_on(), BOUND_S + more_s, every_s=0.1):
            world.wrong(
                "no-stop", f"{kernel.boot_id} has lost {going_on()}, and writes on after {BOUND_S + more_s:g} s"
            )

    def cut(self, kernel: Kernel, dev: DevNum) -> None:
        """Stop all that goes through a disk or a map. Raises OSError for a virtio disk."""
        device = kernel.block.devices.get(dev)
        if device is not None and device.is_virtio:
            raise OSError(errno.ENOENT, "it is no SCSI disk")
        self._stop(kernel, [file for file in kernel.block.files if device and _goes_through(file.device, device)])

    def shut_down(self, kernel: Kernel, devices: Collection[DevNum], done: Callable[[DevNum], None]) -> None:
        """Stop each ext4 on these devices. btrfs has no such call."""
        for superblock in (x for x in kernel.superblocks if x.fstype == "ext4" and x.dev in devices):
            self._stop(kernel, superblock.files)
            done(superblock.dev)

    def make_read_only(self, kernel: Kernel, device: Device) -> None:
        """Stop the programs that have a device open. Drivers and filesystems write on."""
        self._stop(
            kernel, [file for file in kernel.block.files if file.pid and device in (file.device, file.device.whole)]
        )

    def _stop(self, kernel: Kernel, files: Collection[File]) -> None:
        """The uses of an evicted node go on, because the array alone must keep them out.

        That duty ends if the boot is confirmed as fenced. Then the stop is all there is.
        """
        is_given_up = kernel.boot_id in self.given_up
        for file in files:
            lun = file.device.lun
            if lun is None or not (file.writes and (file.device.writable() or (is_given_up and file in self._deposed))):
                continue
            may_stop = self._exposed | self._deposed | self._on_deposed_mirror
            is_rightful = file not in may_stop and not file.device.is_virtio
            if is_rightful and (lun.name, kernel.boot_id) not in self._evicted:
                world.wrong("wrong-stop", f"{kernel.boot_id} stops its use of {file.device.name}, and has not lost it")
            world.say(kernel.boot_id, f"the use of {file.device.name} is stopped")
            file.writes, file.stopped = False, True


def _goes_through(upper: Device, lower: Device) -> bool:
    return upper is lower or any(_goes_through(each, lower) for each in upper.below)
