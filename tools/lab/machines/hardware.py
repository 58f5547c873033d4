# SPDX-License-Identifier: GPL-2.0-or-later
"""What a machine of the lab is made of, as QEMU's command line."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tools.lab.kernels import Kernel
from tools.lab.machines import clock
from tools.lab.machines.channel import Message
from tools.lab.machines.disk import SharedDisk
from tools.lab.machines.network import Network, hardware_address

# norandmaps: QEMU translates code anew for each address at which it runs. With random addresses, a small program needs
# five times as long to start.
COMMAND_LINE = (
    "console=ttyS0 quiet panic=-1 oops=panic mitigations=off nokaslr tsc=reliable no_timer_check"
    " cryptomgr.notests random.trust_cpu=on norandmaps"
)
# QEMU before 8.0 can leave garbage in the flags after cmpxchg16b. The kernel's allocator uses that instruction all the
# time, and panics if an interrupt comes just then. So the kernel must not see the feature (141 is X86_FEATURE_CX16).
_NO_CMPXCHG16B = "clearcpuid=141"
# Debian's kernel zeroes each allocation, which slows the start of the daemons on an emulated CPU.
_NO_ZEROING = "init_on_alloc=0"
# Vector instructions that a newer model has are emulated one by one: programs get on a tenth slower with "max".
CPU = "Westmere,+rdrand"


@dataclass(eq=False)
class Hardware:
    """A machine that is switched off. Its sockets and logs lie in ``workdir``."""

    name: str
    kernel: Kernel
    initramfs: Path
    workdir: Path
    disks: tuple[SharedDisk, ...] = ()
    networks: tuple[Network, ...] = ()
    memory_mib: int = 1024
    cpus: int = 1  # with two emulated CPUs, a kernel that patches its own code crashes now and then
    append: str = ""
    qemu: tuple[str, ...] = ()  # further arguments of QEMU
    accel: str = "tcg,thread=multi"
    images: Mapping[str, Path] = field(default_factory=dict)  # name -> a read-only disk of its own
    saved: bool = False  # it does not boot, but waits for the state of a machine that was saved
    boot_loader: bool = False  # the firmware boots it from a disk, and QEMU loads no kernel

    @property
    def uuid(self) -> str:
        """The UUID in its DMI table: each name has its own."""
        return str(uuid.uuid5(uuid.NAMESPACE_DNS, f"{self.name}.lab"))

    def socket(self, end: str) -> Path:
        """Where QEMU serves ``agent`` or ``qmp``."""
        return self.workdir / f"{self.name}.{end}"

    def scsi_disk(self, disk: SharedDisk, path: int) -> Message:
        """The device by which the guest has this path of a disk, as -device and device_add take it."""
        index = self.disks.index(disk)
        return {
            "driver": "scsi-hd",
            "bus": "scsi.0",
            "scsi-id": index + 100 * path,
            "drive": f"disk{index}-{path}",
            "id": f"lun{index}-{path}",
            "share-rw": True,
            "wwn": disk.wwn,
            "serial": disk.serial or disk.name,
            "rotation_rate": 7200 if disk.rotational else 1,
        }

    def kernel_line(self) -> str:
        """The command line of its kernel."""
        addresses = ",".join(f"eth{index}:{net.address}" for index, net in enumerate(self.networks))
        reached = [guest.partition(":")[0] for net in self.networks for guest, _ in net.forwards]
        arp = ",".join(f"{guest}-{hardware_address(guest)}" for guest in reached)
        # A guest that counts instructions keeps cmpxchg16b and the zeroing, so that its counts fit real hardware.
        counted = "-icount" in self.qemu
        khz = clock.COUNTED_KHZ if counted else clock.tsc_khz()
        line = COMMAND_LINE if counted else f"{COMMAND_LINE} {_NO_CMPXCHG16B}"
        if not counted and not self.accel.startswith("kvm"):
            line += f" {_NO_ZEROING}"
        return f"{line} tsc_early_khz={khz} lab.node={self.name} lab.ip={addresses} lab.arp={arp} {self.append}"

    def command(self, console: Path) -> list[str]:
        """The command that switches it on; the guest's console goes to a file."""
        command = ["qemu-system-x86_64", "-name", self.name, "-nodefaults", "-no-user-config", "-no-reboot"]
        command += ["-uuid", self.uuid, "-machine", "q35,sata=off,smbus=off,usb=off", "-accel", self.accel]
        command += ["-cpu", "host" if self.accel.startswith("kvm") else CPU]
        command += ["-smp", str(self.cpus), "-m", str(self.memory_mib), "-display", "none", "-vga", "none"]
        if self.saved:
            command += ["-incoming", "defer"]
        command += ["-device", "vmgenid,guid=auto"]  # a restored guest takes new random numbers
        if not self.boot_loader:
            command += [
                "-kernel",
                str(self.kernel.image),
                "-initrd",
                str(self.initramfs),
                "-append",
                self.kernel_line(),
            ]
        command += ["-chardev", f"file,id=console,path={console}", "-serial", "chardev:console"]
        command += ["-qmp", f"unix:{self.socket('qmp')},server=on,wait=off"]
        for name, image in self.images.items():
            drive = f"if=none,id={name},format=raw,readonly=on,file.locking=off,file={image}"
            command += [
                "-drive",
                drive,
                "-device",
                f"virtio-blk-pci,drive={name},serial={name}.{self.name}",
            ]  # no two nodes have the same disk
        command += ["-device", "virtio-serial-pci"]
        command += ["-chardev", f"socket,id=lab,path={self.socket('agent')},server=on,wait=off"]
        command += ["-device", "virtserialport,chardev=lab,name=lab"]
        for network in self.networks:
            command += network.arguments()
        if self.disks:
            command += ["-device", "virtio-scsi-pci,id=scsi"]
        for index, disk in enumerate(self.disks):
            for path in range(disk.paths):
                block = {
                    "driver": "nbd",
                    "node-name": f"disk{index}-{path}",
                    "server": {"type": "unix", "path": str(disk.socket)},
                    "export": self.name,
                    "cache": {"direct": True, "no-flush": False},
                    "discard": "unmap",
                }
                command += ["-blockdev", json.dumps(block)]
                virtio = f"virtio-blk-pci,drive=disk{index}-{path},addr={disk.pci_slot:#x},share-rw=on"
                command += ["-device", virtio if disk.pci_slot else json.dumps(self.scsi_disk(disk, path))]
        return [*command, *self.qemu]
