# SPDX-License-Identifier: GPL-2.0-or-later
"""The system calls of one boot, each on its way through the gate. They raise OSError, or its kind ``Refused``."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from enforcer.kernel import abi
from enforcer.kernel.abi import AskFlag, EventFlag, EventKind, GuardFlag, GuardState, Op, ReplyFlag
from enforcer.model.clock import boot_ns
from enforcer.storage.dmtable import DM_TABLE_LOAD
from tools.rig.gate import c_text
from tools.rig.machine import Machine, Mount
from tools.rig.mapper import table_load
from tools.rig.uevents import Uevents
from tools.simulation.block import BlockLayer, Device, File
from tools.simulation.conditions import Conditions
from tools.simulation.gate import Gate, Refused
from tools.simulation.scheduler import Host, world
from tools.simulation.tasks import Task

_ADD_NEW_DISK = 0x40140921
_TABLE_AT = 64  # in the memory of the caller
_IOCTL = 16  # the numbers of system calls
_MOUNT = 165
_OPENAT = 257
_FSCONFIG = 431


@dataclass(eq=False)
class Superblock:
    fstype: str
    files: list[File]
    key: int = field(default_factory=lambda: next(world.numbers))
    mounts: list[Mount] = field(default_factory=list)


class Kernel:
    """``void_permit(kernel, device)`` hears when the guard refuses what the daemon has just permitted."""

    def __init__(
        self, host: Host, boot_id: str, conditions: Conditions, void_permit: Callable[[Kernel, Device], None]
    ) -> None:
        self.host = host
        self.boot_id = boot_id
        self.conditions = conditions
        self.machine = Machine(host.root, host.name)
        self.block = BlockLayer(self.machine, self._announce)
        self.gate = Gate(self.block.files, conditions, lambda: self.machine.write("sys/fs/bpf/maps/deadline", ""))
        self.uevents: Uevents | None = None  # the daemon's socket
        self.superblocks: list[Superblock] = []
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
            return self._opened(file)
        except OSError as error:
            task.refused_before |= isinstance(error, Refused)
            self.gate.uncount(file)
            raise

    def _judge_open(self, task: Task, device: Device, flags: int) -> None:
        gate = self.gate
        usable = gate.usable(device)
        if usable and (task.comm != "mdadm" or not gate.live(device) or gate.entry(device).flags & GuardFlag.POOL):
            return
        flags |= AskFlag.REFUSED_BEFORE * task.refused_before
        silence = 0 if usable else gate.error(device)
        reply = gate.ask(
            task, Op.FILE_OPEN, device, silence, dev=device.dev.to_kernel(), flags=flags, syscall_nr=_OPENAT
        )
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

    def claim(
        self, task: Task, device: Device, holder: str, reply: abi.Reply | None, *, in_mount: bool = False
    ) -> File:
        """Open a device from inside the kernel. ``reply``: of the ask before."""
        file = File(device, holder=holder, exclusive=True)
        try:
            self.gate.guard(task, file, reply, in_mount=in_mount)
        except Refused:
            if reply is not None and reply.nonce:
                self._void_permit(self, device)
            raise
        self.gate.count(self._opened(file))
        self.gate.report(EventKind.USE_BEGIN, device, task, flags=EventFlag.HOLDER)
        return file

    def mount(self, task: Task, members: Sequence[Device], fstype: str, *, fsconfig: bool = False) -> Superblock:
        """Mount the first of these devices. A btrfs is mounted with ``degraded``, and opens the others too."""
        device = members[0]
        name = c_text(fstype, abi.FSTYPE_BYTES)
        told = {"fstype": name, "source": c_text(f"/dev/{device.name}", 1024)}
        target = f"/srv/{task.pid}"
        reply = None
        if self.gate.enforces and not fsconfig:
            more = {"target": c_text(target, 1024), "options": c_text("degraded" * (fstype == "btrfs"), 1024)}
            reply = _permit(self.gate.ask(task, Op.SB_MOUNT, device, 0, syscall_nr=_MOUNT, **told, **more))
        done = {"intent": reply.intent if reply else next(world.numbers), "fstype": name}
        superblock = self._mounted(device)
        if superblock is None:
            superblock = self._new_superblock(task, members, Superblock(fstype, []), reply, told, done)
        else:
            done.update(intent=next(world.numbers), flags=EventFlag.JOINED)
        self.gate.report(EventKind.MOUNT_DONE, device, task, object=superblock.key, **done)
        if superblock.mounts and self.gate.entry(device).state and not self.gate.usable(device, cluster=True):
            self.gate.report(EventKind.ALARM, device, task, mode=abi.Alarm.UNLEASED_SUPERBLOCK)
            raise Refused(self.gate.error(device))
        superblock.mounts.append(Mount(task.pid, device.dev, target, f"/dev/{device.name}", fstype))
        self._show_mounts()
        return superblock

    def _mounted(self, device: Device) -> Superblock | None:
        return next((each for each in self.superblocks if any(file.device is device for file in each.files)), None)

    def _new_superblock(
        self,
        task: Task,
        members: Sequence[Device],
        new: Superblock,
        reply: abi.Reply | None,
        told: Mapping[str, object],
        done: dict[str, object],
    ) -> Superblock:
        """``told``: the fields for an ask. ``done``: those for the event at the end of the mount."""
        device = members[0]
        number = device.dev.to_kernel()
        try:
            for member in members if new.fstype == "btrfs" else ():
                new.files.append(self.claim(task, member, new.fstype, None, in_mount=True))
            if self.gate.enforces and (reply is None or (reply.nonce and reply.dev != number)):
                flags = AskFlag.REQUIRES_DEV | AskFlag.OPENED * bool(new.files)
                self._hold_back(new.files, 1)
                reply = self.gate.ask(
                    task, Op.SB_ALLOC, device, 0, dev=number, flags=flags, syscall_nr=_FSCONFIG, **told
                )
                self._hold_back(new.files, -1)
                done["intent"] = reply.intent
                _permit(reply)
            if not all(self.gate.usable(file.device) for file in new.files):
                raise Refused(errno.EBUSY)
            if not new.files and (joined := self._mounted(device)):
                return joined
            new.files = new.files or [self.claim(task, device, new.fstype, reply, in_mount=True)]
        except OSError as error:
            for file in new.files:
                self.close(file)
            self.gate.report(EventKind.MOUNT_DONE, device, task, error=-(error.errno or 0), **done)
            raise
        if self.gate.attached:
            self.gate.tables.supers.put(new.key, abi.Super(dev=number, since_ns=boot_ns(), fstype=done["fstype"]))
        self.superblocks.append(new)
        return new

    def _hold_back(self, files: list[File], change: int) -> None:
        for file in files:
            self.gate.counts(file.device).unpermitted += change

    def umount(self, superblock: Superblock) -> None:
        device = superblock.files[0].device
        superblock.mounts.pop()
        self._show_mounts()
        self.gate.report(EventKind.UMOUNT, device, intent=next(world.numbers))
        if not superblock.mounts:
            self.superblocks.remove(superblock)
            for file in superblock.files:
                self.close(file)
            if self.gate.tables.supers.delete(superblock.key):
                self.gate.report(EventKind.SB_GONE, device, object=superblock.key)

    def _show_mounts(self) -> None:
        self.machine.show_mounts(mount for each in self.superblocks for mount in each.mounts)

    def add_to_array(self, task: Task, disk: Device) -> File:
        """Hand a disk to md."""
        reply = None
        if self.gate.enforces:
            fields = {"dev": disk.dev.to_kernel(), "flags": AskFlag.REFUSED_BEFORE * task.refused_before}
            doubted = task.refused_before and self.gate.entry(disk).flags & GuardFlag.POOL
            silence = self.gate.error(disk) if doubted else 0
            reply = _permit(self.gate.ask(task, Op.POOL, disk, silence, cmd=_ADD_NEW_DISK, syscall_nr=_IOCTL, **fields))
        return self.claim(task, disk, "md0", reply)

    def load_paths(self, task: Task, mapped: Device, paths: list[Device]) -> None:
        """Give a multipath map a table with these paths, and put that to use."""
        (task.proc / "mem").write_bytes(bytes(_TABLE_AT) + table_load(mapped.dev, [path.dev for path in paths]))
        (task.proc / "syscall").write_text(f"{_IOCTL} 0x3 {DM_TABLE_LOAD:#x} {_TABLE_AT:#x}")
        reply = abi.Reply(flags=ReplyFlag.CARRIER)
        if self.gate.enforces:
            busy = self.gate.entry(mapped).state == GuardState.LIVE or self.gate.counts(mapped).uses
            fields = {"cmd": DM_TABLE_LOAD, "arg": _TABLE_AT, "syscall_nr": _IOCTL}
            reply = _permit(self.gate.ask(task, Op.FILE_IOCTL, mapped, errno.EBUSY if busy else 0, **fields))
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


def _permit(reply: abi.Reply) -> abi.Reply:
    """Raises Refused unless it is one."""
    if reply.verdict:
        raise Refused(-reply.verdict)
    return reply
