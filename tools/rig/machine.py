# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up machine: /sys, /proc and /dev as the kernel would show them."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from enforcer.model.disks.resource import DevNum
from enforcer.storage.identity.resolve import Identities

VG = "V" * 32


def lv_uuid(char: str, layer: str = "") -> str:
    return f"LVM-{VG}{char * 32}" + (f"-{layer}" if layer else "")


def designator(type_: int, value: bytes, *, association: int = 0, code_set: int = 1) -> bytes:
    return bytes([code_set, association << 4 | type_, 0, len(value)]) + value


def page(code: int, payload: bytes) -> bytes:
    return bytes([0, code]) + len(payload).to_bytes(2, "big") + payload


def page83(*designators: bytes) -> bytes:
    return page(0x83, b"".join(designators))


def naa(text: str) -> bytes:
    return designator(3, bytes.fromhex(text))


class Mount(NamedTuple):
    """A line of mountinfo."""

    id: int
    dev: DevNum
    target: str
    source: str
    fstype: str = "ext4"


class Machine:
    """Devices are named as in the kernel. ``dirs``: the directory of each in sysfs."""

    def __init__(self, root: Path, hostname: str = "node1") -> None:
        self.root = root
        self.dirs: dict[str, Path] = {}
        self._sequence = itertools.count(1)
        self._arrays: dict[str, str] = {}  # the lines of mdstat
        for each in ("sys/dev/block", "sys/block", "sys/class/block", "sys/fs/btrfs", "dev"):
            (root / each).mkdir(parents=True)
        self.write("proc/sys/kernel/hostname", f"{hostname}\n")
        self.mountinfo("")

    def number(self, name: str) -> DevNum:
        return DevNum.parse((self.dirs[name] / "dev").read_text().strip())

    def ids(self) -> Identities:
        return Identities.of_hardware(self.root)

    def write(self, path: Path | str, data: str | bytes) -> None:
        path = self.root / path
        content = data if isinstance(data, bytes) else data.encode()
        try:
            path.write_bytes(content)
        except FileNotFoundError:
            path.parent.mkdir(parents=True)
            path.write_bytes(content)

    def mountinfo(self, text: str) -> None:
        self.write("proc/self/mountinfo", text)

    def block(self, name: str, number: str, where: str, *, size: int = 2048, uevent: str = "") -> Path:
        directory = self.root / "sys/devices" / where / name
        (directory / "slaves").mkdir(parents=True)
        (directory / "holders").mkdir()
        self.write(directory / "dev", number + "\n")
        self.write(directory / "size", f"{size}\n")
        self.write(directory / "diskseq", f"{next(self._sequence)}\n")
        major, minor = number.split(":")
        self.write(directory / "uevent", f"MAJOR={major}\nMINOR={minor}\nDEVNAME={name}\n{uevent}")
        self._link(self.root / "sys/dev/block" / number, directory)
        self._link(self.root / "sys/block" / name, directory)
        self._link(self.root / "sys/class/block" / name, directory)
        self.dirs[name] = directory
        return directory

    def _link(self, link: Path, target: Path) -> None:
        link.symlink_to(os.path.relpath(target, link.parent))

    def scsi(
        self,
        name: str,
        number: str,
        *,
        wire: str = "host0",
        vpd83: bytes | None = None,
        serial: str = "",
        model: str = "DISK",
        wwid: str = "",
        size: int = 2048,
    ) -> Path:
        where = f"pci0/{wire}/target0:0:0/0:0:0:{number.split(':')[1]}"
        device = self.root / "sys/devices" / where
        self.write(device / "vendor", "ACME    \n")
        self.write(device / "model", f"{model:16}\n")
        if vpd83 is not None:
            self.write(device / "vpd_pg83", vpd83)
        if serial:
            self.write(device / "vpd_pg80", page(0x80, serial.encode()))
        if wwid:
            self.write(device / "wwid", wwid + "\n")
        directory = self.block(name, number, where + "/block", size=size)
        (directory / "device").symlink_to("../../../" + device.name)
        return directory

    def lun(self, name: str, dev: DevNum, wwn: str, *, wire: str = "host0", size: int = 2048) -> Path:
        """A SCSI disk that runs, and is on its bus, so that it can be reserved and cut. ``wwn``: as in a lease."""
        directory = self.scsi(name, str(dev), wire=wire, vpd83=page83(naa(wwn.removeprefix("wwn-0x"))), size=size)
        device = directory.parents[1]
        bus = self.root / "sys/bus/scsi/devices"
        bus.mkdir(parents=True, exist_ok=True)
        for each in (device.parent, device):
            if not (bus / each.name).is_symlink():
                self._link(bus / each.name, each)
        self._link(device / "subsystem", bus.parent)
        (device / "driver").mkdir()
        self.write(device / "state", "running\n")
        return directory

    def plain(self, name: str, number: str, where: str = "pci0/virtio1", **attributes: str | bytes) -> Path:
        """A disk with a device behind it; attributes are its files, ``device__x`` the device's."""
        directory = self.block(name, number, where + "/block")
        (directory / "device").symlink_to("../../../" + where.rsplit("/", 1)[-1])
        for key, value in attributes.items():
            self.write(directory / key.replace("__", "/"), value)
        return directory

    def part(
        self, disk: str, number: int, dev: str, *, uevent: str = "", name: str = "", start: int = 0, size: int = 1024
    ) -> Path:
        name = name or f"{disk}{number}"
        directory = self.dirs[disk] / name
        (directory / "holders").mkdir(parents=True)
        self.write(directory / "partition", f"{number}\n")
        self.write(directory / "dev", dev + "\n")
        self.write(directory / "start", f"{start}\n")
        self.write(directory / "size", f"{size}\n")
        self.write(directory / "uevent", f"DEVNAME={name}\nDEVTYPE=partition\n{uevent}")
        self._link(self.root / "sys/dev/block" / dev, directory)
        self._link(self.root / "sys/class/block" / name, directory)
        self.dirs[name] = directory
        return directory

    def virtual(self, name: str, number: str, **attributes: str | bytes) -> Path:
        directory = self.block(name, number, "virtual/block")
        for key, value in attributes.items():
            self.write(directory / key.replace("__", "/"), value)
        return directory

    def stack(self, upper: str, *lower: str) -> None:
        for each in lower:
            self._link(self.dirs[upper] / "slaves" / each, self.dirs[each])
            self._link(self.dirs[each] / "holders" / upper, self.dirs[upper])

    def restack(self, upper: str, *lower: str) -> None:
        self._unstack(upper)
        self.stack(upper, *lower)

    def dm(self, number: int, name: str, uuid: str, *lower: str, size: int = 2048) -> DevNum:
        """A map in sysfs. Its table is the matter of ``mapper.py``."""
        self.virtual(f"dm-{number}", f"253:{number}", dm__name=name + "\n", dm__uuid=uuid + "\n", size=f"{size}\n")
        self.stack(f"dm-{number}", *lower)
        return DevNum(253, number)

    def md(self, number: int, uuid: bytes, *members: str) -> DevNum:
        """Start a mirror of md, or change its members."""
        name = f"md{number}"
        if name not in self.dirs:
            self.virtual(name, f"9:{number}", md__level="raid1\n", md__metadata_version="1.2\n")
        self.write(self.dirs[name] / "md/uuid", f"{UUID(bytes=uuid)}\n")
        self.restack(name, *members)
        listed = " ".join(f"{member}[{slot}]" for slot, member in enumerate(members))
        self._arrays[name] = f"{name} : active raid1 {listed}\n"
        self.show_mdstat()
        return DevNum(9, number)

    def udev(self, name: str, *links: str, **properties: str) -> None:
        """Write udev's record of a device. ``links`` are relative to /dev."""
        lines = [*(f"S:{link}\n" for link in links), *(f"E:{key}={value}\n" for key, value in properties.items())]
        self.write(f"run/udev/data/b{self.number(name)}", "".join(lines))

    def show_mdstat(self) -> None:
        """Write the list of the arrays. It is there as soon as the driver is loaded."""
        self.write("proc/mdstat", "Personalities : [raid1]\n" + "".join(self._arrays.values()))

    def btrfs(self, fsid: bytes, *members: str, missing: int = 0) -> None:
        """List a mounted btrfs, or change its members. Without members it is unmounted."""
        place = self.root / f"sys/fs/btrfs/{UUID(bytes=fsid)}"
        shutil.rmtree(place, ignore_errors=True)
        for number in range(len(members) + missing):
            (place / f"devinfo/{number + 1}").mkdir(parents=True)
        for member in members:
            (place / "devices").mkdir(exist_ok=True)
            self._link(place / "devices" / member, self.dirs[member])

    def ext4(self, name: str, *, mounted: bool) -> None:
        """List a mounted ext4, or end that. As in sysfs, the next directory gets another inode."""
        place = self.root / "sys/fs/ext4" / name
        if mounted:
            place.mkdir(parents=True, exist_ok=True)
        elif place.exists():
            place.rename(self.root / f"unmounted-{place.stat().st_ino}")

    def unlist(self, name: str) -> list[DevNum]:
        """Do the first half of a deletion: a device and its partitions go, and its hardware stays.

        The links of its holders lead nowhere then, as in the kernel. Returns the numbers that have gone.
        """
        directory = self.dirs[name]
        gone = {each: self.number(each) for each, there in self.dirs.items() if directory in (there, there.parent)}
        self._unstack(name)
        if (directory / "device").is_symlink():
            (self.root / "sys/bus/scsi/devices" / directory.parents[1].name).unlink(missing_ok=True)
        for each, dev in gone.items():
            for link in (f"sys/dev/block/{dev}", f"sys/block/{each}", f"sys/class/block/{each}"):
                (self.root / link).unlink(missing_ok=True)
            del self.dirs[each]
        shutil.rmtree(directory)
        if self._arrays.pop(name, None):
            self.show_mdstat()
        return list(gone.values())

    def remove(self, name: str) -> list[DevNum]:
        """Delete a device with its hardware, so that it can be added again. Returns the numbers that have gone."""
        hardware = (self.dirs[name] / "device").resolve()
        gone = self.unlist(name)
        if hardware.exists():
            shutil.rmtree(hardware)
        return gone

    def _unstack(self, upper: str) -> None:
        for link in list(self.dirs[upper].glob("slaves/*")):
            (link / "holders" / upper).unlink(missing_ok=True)
            link.unlink()

    def process(self, pid: int, comm: str, namespace: int, *mounted: str) -> None:
        """Make a process whose mount namespace has these devices, or change its mounts."""
        self.show_mounts(
            (Mount(pid * 10 + n, self.number(x), f"/{x}", f"/dev/{x}") for n, x in enumerate(mounted)), pid
        )
        self.write(f"proc/{pid}/comm", os.fsencode(comm) + b"\n")
        if not (links := self.root / f"proc/{pid}/ns").exists():
            links.mkdir()
            (links.parent / "fd").mkdir(exist_ok=True)
            (links / "mnt").symlink_to(f"mnt:[{namespace}]")

    def show_mounts(self, mounts: Iterable[Mount], pid: int = 1) -> None:
        """Write the mountinfo of a process. The daemon sees the same mounts as process 1."""
        text = "".join(f"{x.id} 1 {x.dev} / {x.target} rw - {x.fstype} {x.source} rw\n" for x in mounts)
        self.write(f"proc/{pid}/mountinfo", text)
        if pid == 1:
            self.mountinfo(text)

    def show_writes(self, sectors: Mapping[str, int]) -> None:
        """Write diskstats, and the ``stat`` of each device. ``sectors``: all that was written so far, by name."""
        lines = []
        for name, directory in self.dirs.items():
            dev = self.number(name)
            counts = f"{'0 ' * 6}{sectors.get(name, 0)}{' 0' * 10}\n"
            self.write(directory / "stat", counts)
            lines.append(f"{dev.major} {dev.minor} {name} {counts}")
        self.write("proc/diskstats", "".join(lines))
