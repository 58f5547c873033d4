# SPDX-License-Identifier: GPL-2.0-or-later
"""One boot's block devices, and who has them open. These are the facts that the judges go by."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from uuid import UUID

from enforcer.model.disks.resource import DevNum
from tools.rig import labels
from tools.rig.array import ACTIVE
from tools.rig.machine import Machine
from tools.rig.mapper import Linear, Mapper
from tools.simulation.storage import MIRROR_UUID, SECTORS, Lun


@dataclass(eq=False)
class Device:
    """A disk has a ``login`` at the array. Any other device has some ``below`` it. An array of md has no LUN."""

    name: str
    dev: DevNum
    lun: Lun | None
    start: int = 0
    size: int = SECTORS
    part: str = ""  # as a lease names it
    login: str = ""
    below: list[Device] = field(default_factory=list)
    down: bool = False
    gone: bool = False
    cut: bool = False  # by the revoker
    astray: Lun | None = None  # the storage array has put this LUN behind the disk, and the kernel does not know
    outdated: bool = False  # another node has written since its cache was dropped

    @property
    def whole(self) -> Device:
        """The disk of a partition, or the device itself."""
        return self.below[0] if self.part.startswith("p") else self

    @property
    def is_virtio(self) -> bool:
        return self.whole.name.startswith("vd")

    def disks(self) -> list[Device]:
        return [self] if self.login else [disk for lower in self.below for disk in lower.disks()]

    def paths(self) -> list[Device]:
        """List its disks that take commands."""
        return [disk for disk in self.disks() if not (disk.down or disk.gone)]

    def active_paths(self) -> list[Device]:
        """List those of them that take reads and writes."""
        return [path for path in self.paths() if path.port_state == ACTIVE]

    @property
    def port_state(self) -> str:
        return self.lun.array_of(self.login).state(self.login) if self.lun else ACTIVE

    def writable(self) -> bool:
        """Tell whether a write can reach the medium now."""
        paths = [] if self.cut else self.active_paths()
        return any(not path.cut and path.lun and path.lun.array_of(path.login).admits(path.login) for path in paths)

    def has_strayed(self) -> bool:
        """Tell whether it is a partition with sectors that the table on the disk does not give it."""
        if self.lun is None or self.whole is self:
            return False
        start, size = self.lun.partitions[int(self.part[1:]) - 1]
        return self.start < start or self.start + self.size > start + size

    def overlaps(self, other: Device) -> bool:
        meet = self.start < other.start + other.size and other.start < self.start + self.size
        return meet and self.lun is other.lun is not None


@dataclass(eq=False)
class File:
    """One open of a device: by the program ``pid``, or by a ``holder`` in the kernel."""

    device: Device
    pid: int = 0
    holder: str = ""  # the type of a filesystem, or the name of the device above
    exclusive: bool = False
    key: int = 0  # in the gate's table; 0 if the gate has not counted it
    writes: bool = False
    dirty: bool = False  # it only reads, but keeps the unwritten pages of another file
    reads: bool = False  # it only reads, so the gate neither judges nor counts it
    mirror: bool = False
    direct: bool = False  # it goes past the cache
    unprotected: bool = False  # it is older than the gate, and has not had a lease yet
    early: bool = False  # its node has booted with it, so it may write beside another node until it has a lease
    stopped: bool = False  # by its own daemon
    overtaken: str = ""  # the boot that has written here since this file began to

    @property
    def is_ungated(self) -> bool:
        """Tell whether it is one that no gate could refuse, and that has not had its lease yet."""
        return self.early and self.unprotected

    @property
    def is_older(self) -> bool:
        """Tell whether it is a use that the gate has not counted."""
        return not (self.key or self.reads or self.dirty or self.holder.startswith("dm-"))


class BlockLayer:
    """Keeps the made-up sysfs in step. ``announce(action, device)`` stands for a uevent."""

    def __init__(self, machine: Machine, announce: Callable[[str, Device], None]) -> None:
        self.machine = machine
        self.announce = announce
        self.mapper = Mapper()
        self.devices: dict[DevNum, Device] = {}
        self.files: list[File] = []

    def build(self, stack: str, luns: list[Lun], node: str, volumes: int) -> None:
        """Make the devices that a boot finds."""
        sessions = range(2 if stack == "multipath" else 1)
        disks = [self.add_disk(lun, f"{node},i,0x{session}") for lun in luns for session in sessions]
        disk = disks[0]
        for number, (start, size) in enumerate(luns[0].partitions, 1):
            self.machine.part(disk.name, number, f"8:{number}", start=start, size=size)
            self.add(Device(f"sda{number}", DevNum(8, number), disk.lun, start, size, f"p{number}", below=[disk]))
        for volume in range(volumes if stack == "volumes" else 0):
            table = Linear(labels.FIRST + labels.EXTENT * volume, labels.EXTENT, disk.dev)
            device = Device(f"dm-{volume}", DevNum(253, volume), disk.lun, table.start, table.size, f"lv-{volume:032}")
            self.mapper.linear[device.dev] = table
            self._add_map(device, labels.volume_names(volume), disks)
        if stack == "multipath":
            device = Device("dm-0", DevNum(253, 0), disk.lun)
            self.mapper.multipath[device.dev] = [each.dev for each in disks]
            self._add_map(device, ("mpatha", f"mpath-3{luns[0].name.removeprefix('wwn-0x')}"), disks)
        if stack == "md":
            self.machine.show_mdstat()

    def _add_map(self, device: Device, names: tuple[str, str], below: list[Device]) -> None:
        self.mapper.names[device.dev] = names
        self.machine.dm(device.dev.minor, *names, *(each.name for each in below), size=device.size)
        device.below = list(below)
        self.files += [File(each, holder=device.name, exclusive=True) for each in below]
        self.add(device)

    def add(self, device: Device) -> Device:
        self.devices[device.dev] = device
        self.announce("add", device)
        return device

    def add_disk(self, lun: Lun, login: str, wire: str = "host0") -> Device:
        """A disk gets the lowest number that is neither present nor still open. ``wire``: its place in sysfs."""
        taken = {*self.devices, *(file.device.dev for file in self.files)}
        slot = next(slot for slot in itertools.count() if DevNum(8, 16 * slot) not in taken)
        disk = Device(f"sd{chr(ord('a') + slot)}", DevNum(8, 16 * slot), lun, login=login)
        directory = self.machine.lun(disk.name, disk.dev, lun.name, wire=wire, size=SECTORS)
        if lun.array.lio:
            self.machine.write(directory / "device/vendor", "LIO-ORG \n")
        if labels.MD_AT in lun.labels:
            record = f"E:ID_FS_TYPE=linux_raid_member\nE:ID_FS_UUID_ENC={UUID(bytes=MIRROR_UUID)}\n"
            with contextlib.suppress(OSError):  # on a full /run, udev goes on without its record
                self.machine.write(f"run/udev/data/b{disk.dev}", record)
        return self.add(disk)

    def add_virtio(self, lun: Lun, login: str, slot: int = 1, **attributes: str) -> Device:
        """Add a virtio disk. Without a serial number, nothing but its content tells which LUN it is."""
        disk = Device(f"vd{chr(ord('a') + slot)}", DevNum(254, 16 * slot), lun, login=login)
        self.machine.plain(disk.name, str(disk.dev), f"pci0/virtio{slot}", size=f"{SECTORS}\n", **attributes)
        return self.add(disk)

    def restore(self, disk: Device) -> Device:
        """Find a deleted disk again, as a new one. A scan may have done that already."""
        found = (each for each in self.disks() if each.lun is disk.lun and each.login == disk.login)
        return disk if disk.lun is None else next(found, None) or self.add_disk(disk.lun, disk.login)

    def revive(self, disk: Device) -> Device:
        """End the fault of a disk that is down or gone. It does not end a cut."""
        if not disk.cut:
            disk = self.restore(disk)
            self.set_down(disk, disk.cut)
        return disk

    def remove(self, device: Device) -> None:
        device.gone = True
        del self.devices[device.dev]
        self.machine.remove(device.name)
        self.announce("remove", device)

    def set_down(self, disk: Device, down: bool) -> None:
        """Let a disk fail its commands, or take them again. md drops such a member, unless it is the last one."""
        disk.down = down
        self.check_path(disk)
        state = "offline" if disk.cut else "transport-offline" if down else "running"
        self.machine.write(self.machine.dirs[disk.name] / "device/state", state)
        members = [file for file in self.files if file.holder == "md0" and file.writes]
        if any(file.device.paths() for file in members):
            for file in members:
                file.writes = not file.device.down

    def check_path(self, disk: Device) -> None:
        """Fail or reinstate a path, as the checker of multipathd does."""
        (self.mapper.failed.discard if disk.active_paths() else self.mapper.failed.add)(disk.dev)

    def reread(self, disk: Device) -> bool:
        """Read a disk's partition table again. False if a partition is open."""
        parts = [each for each in self.devices.values() if each is not disk and each.whole is disk]
        if disk.lun is None or any(file.device in parts for file in self.files):
            return False
        for part, place in zip(parts, disk.lun.partitions, strict=True):
            part.start, part.size = place
            self.announce("remove", part)
            self.machine.write(self.machine.dirs[part.name] / "start", f"{part.start}\n")
            self.machine.write(self.machine.dirs[part.name] / "size", f"{part.size}\n")
            part.outdated = False
            self.announce("add", part)
        return True

    def disks(self) -> list[Device]:
        """List the SCSI disks that are present, in the order of their LUNs."""
        disks = (each for each in self.devices.values() if each.login and not each.is_virtio)
        return sorted(disks, key=lambda x: x.lun.name if x.lun else "")

    def target(self, luns: list[Lun], disk: int) -> Device | None:
        """Find the device that a step means by this number. None if its disk is gone."""
        if upper := [each for each in self.devices.values() if each.lun and not each.login]:
            return upper[disk % len(upper)]
        return next((each for each in self.disks() if each.lun is luns[disk]), None)

    def is_open(self, device: Device) -> bool:
        return any(device in (file.device, file.device.whole) for file in self.files)

    def is_claimed(self, device: Device) -> bool:
        """Tell whether an exclusive open would fail (bd_may_claim in block/bdev.c)."""
        claimed = (file.device for file in self.files if file.exclusive)
        return any(device in (each, each.whole) or each is device.whole for each in claimed)
