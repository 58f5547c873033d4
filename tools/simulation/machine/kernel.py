# SPDX-License-Identifier: GPL-2.0-or-later
"""The system calls of one boot, each on its way through the gate. They raise OSError, or its kind ``Refused``.

They are those of Linux 6.12. ``tests/simulation/test_kernel.py`` holds them against the records of real guests.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from enforcer.kernel import abi
from enforcer.kernel.abi import AskFlag, EventFlag, EventKind, GuardFlag, GuardState, Op, ReplyFlag
from enforcer.model.disks.resource import DevNum
from enforcer.storage.dmtable import DM_TABLE_LOAD
from enforcer.util.clock import boot_ns
from tools.rig.gate import c_text
from tools.rig.machine import Machine, Mount
from tools.rig.mapper import Linear, table_load
from tools.rig.uevents import Uevents
from tools.simulation.conditions import Conditions
from tools.simulation.machine.block import BlockLayer, Device, File
from tools.simulation.machine.gate import Frame, Gate, Refused
from tools.simulation.machine.tasks import Task
from tools.simulation.scheduler import Host, world

_BLKPG = 0x1269
_RESIZE = 3  # BLKPG_RESIZE_PARTITION
_ADD_NEW_DISK = 0x40140921
_ANONYMOUS = DevNum(0, 40)  # a btrfs has no device of its own
_UNRESUMED = DevNum(253, 900)
_TABLE_AT = 64  # in the memory of the caller
_PLACE_AT = 128
_IOCTL = 16  # the numbers of system calls
_MOUNT = 165
_SWAPON = 167
_OPENAT = 257
_FSCONFIG = 431


@dataclass(eq=False)
class Superblock:
    fstype: str
    dev: DevNum
    files: list[File]
    key: int = field(default_factory=lambda: next(world.numbers))
    mounts: list[Mount] = field(default_factory=list)


class Kernel:
    """``void_permit(kernel, device)`` hears when the guard refuses what the daemon has just permitted."""

    def __init__(
        self, host: Host, boot_id: str, conditions: Conditions, void_permit: Callable[[Kernel, Device], None]
    ) -> None:
        self.host = host
        self.node = host.name  # the host name may change later
        self.boot_id = boot_id
        self.conditions = conditions
        self.machine = Machine(host.root, host.name)
        self.block = BlockLayer(self.machine, self._announce)
        self.gate = Gate(self.block.files, conditions, lambda: self.machine.write("sys/fs/bpf/maps/deadline", ""))
        self.uevents: Uevents | None = None  # the daemon's socket
        self.superblocks: list[Superblock] = []
        self.on_command: Callable[[Device, str], None] = lambda *_: None  # hears of a flush, or a read of the marks
        self._void_permit = void_permit

    def _announce(self, action: str, device: Device) -> None:
        if action == "add":
            self.gate.born(device)
        if self.uevents is not None:
            self.uevents.send(action, device.dev, device.name, "disk" if device.whole is device else "partition")

    def open(self, task: Task, device: Device, *, exclusive: bool = False, read_only: bool = False) -> File:
        """Open a device for writing, or exclusively."""
        file = File(device, task.pid, exclusive=exclusive)
        self.gate.count(file)
        try:
            self._judge_open(task, device, AskFlag.EXCLUSIVE * exclusive | AskFlag.READ_ONLY * read_only)
            self.gate.permit(file)
            if not read_only:
                self.gate.count_writer(file)
            return self._opened(file)
        except OSError as error:
            task.refused_before |= isinstance(error, Refused)
            self.gate.uncount(file)
            raise

    def _judge_open(self, task: Task, device: Device, flags: int) -> None:
        gate = self.gate
        frame = Frame(task, _SWAPON if task.comm == "swapon" else _OPENAT)
        entry = gate.entry(device)
        if not gate.enforces or entry.state == GuardState.UNGUARDED:
            return
        leased = gate.leased(device)
        if leased and (task.comm != "mdadm" or entry.flags & GuardFlag.POOL):
            return
        flags |= AskFlag.REFUSED_BEFORE * task.refused_before
        silence = 0 if leased else gate.unanswered(device)
        reply = gate.ask(frame, Op.FILE_OPEN, silence, dev=device.dev.to_kernel(), flags=flags)
        if _permit(reply).nonce and not gate.usable(device, cluster=bool(reply.flags & ReplyFlag.CLUSTER)):
            self._void_permit(self, device)
            raise Refused(errno.EBUSY)

    def _opened(self, file: File) -> File:
        device = file.device
        if device.gone or device.whole.down:
            raise OSError(errno.ENXIO, "no such device")
        if file.exclusive and self.block.is_claimed(device):
            raise OSError(errno.EBUSY, "claimed on this node")
        file.unprotected = not self.gate.enforces
        self.block.files.append(file)
        return file

    def close(self, file: File) -> None:
        self.block.files.remove(file)
        self.gate.uncount(file)

    def claim(self, task: Task, device: Device, holder: str, reply: abi.Reply | None) -> File:
        """Let an ioctl open a device from inside the kernel. ``reply``: of the ask before."""
        file = self._open_inside(Frame(task, _IOCTL, reply=reply), File(device, holder=holder, exclusive=True))
        self.gate.count_writer(file)
        return file

    def _open_inside(self, frame: Frame, file: File) -> File:
        try:
            self.gate.guard(frame, file)
        except Refused:
            if frame.reply is not None and frame.reply.nonce:
                self._void_permit(self, file.device)
            raise
        self.gate.count(self._opened(file), in_mount=bool(frame.fstype))
        if frame.fstype and file.exclusive:
            self.gate.note_member(file, frame.task)
        self.gate.report(EventKind.USE_BEGIN, file.device.dev, frame.task, flags=EventFlag.HOLDER * file.exclusive)
        return file

    def mount(self, task: Task, members: Sequence[Device], fstype: str, *, fsconfig: bool = False) -> Superblock:
        """Mount the first of these devices. A btrfs is mounted with ``degraded``, and opens the others too."""
        device = members[0]
        frame = Frame(task, _FSCONFIG if fsconfig else _MOUNT, fstype)
        target = f"/srv/{task.pid}"
        permit = None
        if self.gate.enforces and not fsconfig:
            more = {"target": c_text(target, 1024), "options": c_text("degraded" * (fstype == "btrfs"), 1024)}
            permit = _permit(self.gate.ask(frame, Op.SB_MOUNT, 0, source=_source(device), **more))
        frame.will_ask = permit is None
        opened = list[File]()
        try:
            superblock = (self._btrfs if fstype == "btrfs" else self._ext4)(frame, members, permit, opened)
        except OSError as error:
            self._mount_done(frame, device.dev, error=-(error.errno or 0))
            raise
        else:
            self._note_super(superblock)
            self._mount_done(frame, superblock.dev, object=superblock.key)
            opened = [file for file in opened if file not in superblock.files]
        finally:
            for file in reversed(opened):  # the kernel frees files at the end of the call, the newest first
                self.close(file)
        self._check_super(frame, superblock, device)
        superblock.mounts.append(Mount(task.pid, superblock.dev, target, f"/dev/{device.name}", fstype))
        self._show_mounts()
        return superblock

    def _mounted(self, device: Device) -> Superblock | None:
        return next((each for each in self.superblocks if any(file.device is device for file in each.files)), None)

    def _ext4(
        self, frame: Frame, members: Sequence[Device], permit: abi.Reply | None, opened: list[File]
    ) -> Superblock:
        """Find or make the superblock. ``permit``: of mount(2). Each new file goes to ``opened``."""
        device = members[0]
        if not self._mounted(device):
            self._ask_for_super(frame, device, permit)
        if joined := self._mounted(device):
            return joined
        _permit(frame.reply or abi.Reply())
        opened.append(self._open_inside(frame, File(device, holder=frame.fstype, exclusive=True)))
        return Superblock(frame.fstype, device.dev, opened[:])

    def _btrfs(
        self, frame: Frame, members: Sequence[Device], permit: abi.Reply | None, opened: list[File]
    ) -> Superblock:
        """Do the same for a btrfs. It scans its source and opens its members before the gate can ask."""
        opened.append(self._open_inside(frame, File(members[0], holder=frame.fstype)))
        if joined := self._mounted(members[0]):
            return joined
        opened.extend(self._open_inside(frame, File(each, holder=frame.fstype, exclusive=True)) for each in members)
        self._ask_for_super(frame, members[0], permit)
        reply = frame.reply
        unchecked = reply and not reply.nonce and not all(map(self.gate.needs_no_lease, frame.early))
        if (reply and reply.verdict) or unchecked or not all(map(self.gate.usable, members)):
            raise Refused(errno.ENOMEM)  # alloc_super() has no other errno
        return Superblock(frame.fstype, _ANONYMOUS, opened[1:])

    def _ask_for_super(self, frame: Frame, device: Device, permit: abi.Reply | None) -> None:
        """Give the frame its reply: that to mount(2) if it fits, or a new one."""
        number = device.dev.to_kernel()
        frame.reply = permit
        if self.gate.enforces and (permit is None or (permit.nonce and permit.dev != number)):
            flags = AskFlag.REQUIRES_DEV | AskFlag.OPENED * bool(frame.early)
            self._hold_back(frame.early, 1)
            frame.reply = self.gate.ask(frame, Op.SB_ALLOC, dev=number, flags=flags, source=_source(device))
            self._hold_back(frame.early, -1)

    def _note_super(self, superblock: Superblock) -> None:
        if superblock not in self.superblocks:
            self.superblocks.append(superblock)
            self.machine.ext4(superblock.files[0].device.name, mounted=superblock.fstype == "ext4")
        for file in superblock.files:
            self.gate.count_writer(file)
            self.gate.note_mounted(file, superblock.key)
        supers = self.gate.tables.supers
        if self.gate.attached and supers.get(superblock.key) is None:
            name = c_text(superblock.fstype, abi.FSTYPE_BYTES)
            supers.put(superblock.key, abi.Super(dev=superblock.dev.to_kernel(), since_ns=boot_ns(), fstype=name))

    def _mount_done(self, frame: Frame, dev: DevNum, **fields: object) -> None:
        """Report the end of a mount. That of a btrfs lies inside a second one, which asks nobody."""
        outer = [(None, DevNum(0, 0) if "error" in fields else dev)] if frame.fstype == "btrfs" else []
        fields["fstype"] = c_text(frame.fstype, abi.FSTYPE_BYTES)
        for reply, each in [(frame.reply, dev), *outer]:
            intent = reply.intent if reply else next(world.numbers)
            flags = 0 if reply else EventFlag.JOINED
            self.gate.report(EventKind.MOUNT_DONE, each, frame.task, intent=intent, flags=flags, **fields)

    def _check_super(self, frame: Frame, superblock: Superblock, device: Device) -> None:
        """Refuse a mount that has joined a superblock against its verdict, or without a live lease."""
        gate = self.gate
        if frame.reply and frame.reply.verdict:
            gate.report(EventKind.ALARM, DevNum(0, 0), frame.task, mode=abi.Alarm.REFUSED_BUT_MOUNTED)
            raise Refused(-frame.reply.verdict)
        if superblock.dev == device.dev and gate.entry(device).state and not gate.usable(device, cluster=True):
            gate.report(EventKind.ALARM, device.dev, frame.task, mode=abi.Alarm.UNLEASED_SUPERBLOCK)
            raise Refused(gate.error(device))

    def _hold_back(self, devices: list[Device], change: int) -> None:
        for device in devices:
            self.gate.hold_back(device, change)

    def umount(self, superblock: Superblock) -> None:
        superblock.mounts.pop()
        self._show_mounts()
        entry = self.gate.tables.guard.get(superblock.dev.to_kernel())
        if entry and entry.state != GuardState.UNGUARDED:
            name = c_text(superblock.fstype, abi.FSTYPE_BYTES)
            self.gate.report(EventKind.UMOUNT, superblock.dev, intent=next(world.numbers), fstype=name)
        if not superblock.mounts:
            self.superblocks.remove(superblock)
            self.machine.ext4(superblock.files[0].device.name, mounted=False)
            for file in reversed(superblock.files):
                self.close(file)
            if self.gate.tables.supers.delete(superblock.key):
                self.gate.report(EventKind.SB_GONE, superblock.dev, object=superblock.key)

    def _show_mounts(self) -> None:
        self.machine.show_mounts(mount for each in self.superblocks for mount in each.mounts)

    def add_to_array(self, task: Task, disk: Device) -> File:
        """Hand a disk to md."""
        reply = abi.Reply()
        if self.gate.enforces:
            fields = {"dev": disk.dev.to_kernel(), "flags": AskFlag.REFUSED_BEFORE * task.refused_before}
            doubted = task.refused_before and self.gate.entry(disk).flags & GuardFlag.POOL
            silence = self.gate.unanswered(disk) if doubted else 0
            reply = _permit(self.gate.ask(Frame(task, _IOCTL), Op.POOL, silence, cmd=_ADD_NEW_DISK, **fields))
        return self.claim(task, disk, "md0", reply if reply.nonce else None)  # the guard does not learn of a silence

    def resize(self, task: Task, part: Device, size: int) -> None:
        """Give a partition another size by BLKPG, with its disk open for reading (judge_partition() in places.h)."""
        disk = part.whole
        argument = bytes(_TABLE_AT) + struct.pack("=iii4xQ", _RESIZE, 0, 0, _PLACE_AT)
        place = struct.pack("=qqi", part.start * 512, size * 512, int(part.part[1:]))
        (task.proc / "mem").write_bytes(argument.ljust(_PLACE_AT, b"\0") + place)
        if self.gate.enforces and self.gate.entry(disk).state != GuardState.UNGUARDED:
            fields = {"dev": disk.dev.to_kernel(), "cmd": _BLKPG, "arg": _TABLE_AT}
            reply = _permit(self.gate.ask(Frame(task, _IOCTL), Op.PARTITION, self.gate.unanswered(disk), **fields))
            if reply.dev and not self.gate.usable(disk):
                self._void_permit(self, disk)
                raise Refused(errno.EBUSY)
        part.size = size
        self.machine.write(self.machine.dirs[part.name] / "size", f"{size}\n")

    def load_linear(self, task: Task, device: Device) -> File:
        """Load a table on a device. The map is never resumed, so it does not show."""
        _show_load(task, table_load(_UNRESUMED, Linear(0, device.size, device.dev)))
        reply = _permit(self.gate.ask(Frame(task, _IOCTL), Op.FILE_IOCTL, 0, cmd=DM_TABLE_LOAD, arg=_TABLE_AT))
        return self.claim(task, device, "table", reply)

    def load_paths(self, task: Task, mapped: Device, paths: list[Device]) -> None:
        """Give a multipath map a table with these paths, and put that to use."""
        _show_load(task, table_load(mapped.dev, [path.dev for path in paths]))
        reply = abi.Reply()
        if self.gate.enforces:
            busy = self.gate.entry(mapped).state == GuardState.LIVE or self.gate.counts(mapped).uses
            silence = self.gate.unanswered(mapped) if busy and self.gate.entry(mapped).flags & GuardFlag.MAP else 0
            reply = _permit(
                self.gate.ask(Frame(task, _IOCTL), Op.FILE_IOCTL, silence, cmd=DM_TABLE_LOAD, arg=_TABLE_AT)
            )
        try:
            if any(path.gone for path in paths):
                raise OSError(errno.ENXIO, "no such device")
            for path in (path for path in paths if path not in mapped.below):
                if reply.flags & ReplyFlag.CARRIER:
                    self._opened(File(path, holder=mapped.name, exclusive=True))
                else:
                    self.claim(task, path, mapped.name, reply)
            mapped.below = paths
        finally:
            for file in [x for x in self.block.files if x.holder == mapped.name and x.device not in mapped.below]:
                self.close(file)
        self.block.mapper.multipath[mapped.dev] = [path.dev for path in paths]
        self.machine.restack(mapped.name, *(path.name for path in paths))
        self.block.announce("change", mapped)

    def drop_paths(self, mapped: Device) -> None:
        """Give a multipath map the revoker's error table, about which the gate does not ask."""
        mapped.below = []
        for file in [file for file in self.block.files if file.holder == mapped.name]:
            self.close(file)
        self.block.mapper.multipath[mapped.dev] = []
        self.machine.restack(mapped.name)
        self.block.announce("change", mapped)


def _show_load(task: Task, argument: bytes) -> None:
    (task.proc / "mem").write_bytes(bytes(_TABLE_AT) + argument)
    (task.proc / "syscall").write_text(f"{_IOCTL} 0x3 {DM_TABLE_LOAD:#x} {_TABLE_AT:#x}")


def _source(device: Device) -> object:
    return c_text(f"/dev/{device.name}", 1024)


def _permit(reply: abi.Reply) -> abi.Reply:
    """Raises Refused unless it is one."""
    if reply.verdict:
        raise Refused(-reply.verdict)
    return reply
