# SPDX-License-Identifier: GPL-2.0-or-later
"""The programs that use the disks: mount, dd, fsck, tune2fs, mdadm, btrfs, sfdisk and QEMU."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator

from enforcer.model.disks.resource import DevNum
from tools.simulation.judges.messages import VIRTIO
from tools.simulation.machine.block import Device, File
from tools.simulation.machine.gate import Refused
from tools.simulation.machine.kernel import Superblock
from tools.simulation.machine.tasks import Task, running
from tools.simulation.scheduler import Thread, sleep, world
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import MIRROR_UUID, SECTORS, label_btrfs

USES = ("mount", "fsconfig", "open", "fsck", "probe", "repartition", "grow", "guest", "migrate", "restore")
# A failover begins with these commands, which read exclusively first.
TOOLS = {
    "fsck": "e2fsck -p",
    "xfs_repair": "xfs_repair",
    "btrfs-check": "btrfs check --repair",
    "zpool": "zpool import tank -d",
    "cryptsetup": "cryptsetup open",
    "integritysetup": "integritysetup open",
    "targetcli": "targetcli /backstores/block create lun",
}
_INCOMING = {"guest": (), "migrate": ("-incoming", "tcp:0:4444"), "restore": ("-incoming", "exec:cat state")}
_WRITE_BACK_S = 6.0
_LABEL_S = 9.0  # nearly half of a caller's deadline


class Use:
    """One step, which begins at once, in a thread of its node. ``error``: its errno, once it has failed.

    ``device``: in place of the step's disk.
    """

    def __init__(self, site: Site, step: Step, device: Device | None = None) -> None:
        self._site = site
        self._step = step
        self._boot = site.nodes[step.node].boot
        self._device = self._boot.nameless[step.disk] if step.nameless else device
        self._kernel = self._boot.kernel
        self._block = self._kernel.block
        self._judges = site.judges
        self._free = [lun for lun in site.luns if self._kernel.gate.enforces and site.judges.is_free(lun)]
        self._disk = self._boot.nameless[step.disk].name if step.nameless else str(step.disk)
        self._name = f"{step.what} {self._disk}"
        self.began = False
        self.ready = False  # all its steps are done, and it only lasts
        self.error = 0
        self.left_out = False  # a mirror has started without a working member that was refused
        self.thread: Thread = self._boot.users.spawn(self._run)

    def worked(self) -> bool:
        """Wait for its end, and tell whether it has had its disk."""
        self.thread.join()
        return self.began and not self.error

    def end(self) -> None:
        """End it now, if it lasts."""
        if self.ready and not self.thread.ended and self._boot.host.on:
            self.thread.wake()
            self.thread.join()

    def _run(self) -> None:
        stack = "disks" if self._step.nameless else self._site.setup.stack
        of_stack = {"md": self._assemble, "btrfs": self._btrfs}.get(stack, self._ext4)
        programs: dict[str, Callable[[], None]] = {
            "open": self._dd,
            **dict.fromkeys(TOOLS, self._tool),
            "swap": self._swapon,
            "table": self._dmsetup,
            "probe": self._tune2fs,
            "repartition": self._sfdisk,
        }
        try:
            self._need(self._step.twist == "early" or self._is_covered(), "the product promises nothing yet")
            self._say("...")
            self._kernel.conditions.note(self._step.what)
            if self._step.nameless:
                self._kernel.conditions.note(VIRTIO)
            if not self._kernel.gate.enforces:
                self._kernel.conditions.note("older-use")
            (self._qemu if self._step.what in _INCOMING else programs.get(self._step.what, of_stack))()
        except OSError as error:
            self.error = error.errno or 0
            self._site.counts["refused"] += isinstance(error, Refused)
            self._say(f"failed: {error.strerror}")

    def _is_covered(self) -> bool:
        """Only the first node uses disks before its gate does. The others wait until those uses have their leases.

        They also wait for the end of the claims that they made while the first node could not list its disks.
        """
        first = self._site.nodes[0].boot
        if self._site.setup.install_s and not self._step.nameless:
            is_installing = first.id.endswith(".1") and first.host.on
            if self._boot is first:
                return is_installing or self._kernel.gate.enforces
            older = (file for file in first.kernel.block.files if file.unprotected and file.writes and file.device.lun)
            claims = (self._site.judges.has_claimed(self._kernel, lun) for lun in self._site.luns)
            if any(claims) or (is_installing and (any(older) or not first.kernel.gate.enforces)):
                return False
        return self._kernel.gate.enforces

    def _say(self, text: str) -> None:
        world.say(self._boot.id, f"{self._name} {text}")

    def _need(self, holds: object, otherwise: str) -> None:
        if not holds:
            raise OSError(errno.ENOENT, otherwise)

    @contextlib.contextmanager
    def _task(self, *command: str) -> Iterator[Task]:
        signal = self._step.twist if self._step.twist in ("restart", "kill") else ""
        with running(*command, signal=signal, signal_s=self._step.size_s) as task:
            self._name = f"{self._step.what} {self._disk} ({command[0]} {task.pid})"
            yield task

    def _target(self) -> Device:
        if device := self._device or self._block.target(self._site.luns, self._step.disk):
            return device
        raise OSError(errno.ENOENT, "its disk is gone")

    def _begin(self, *files: File) -> None:
        """Let these files write."""
        self._say(f"writes to {' '.join(file.device.name for file in files)}")
        self._site.counts["uses"] += not self.began
        self.began = True
        for file in (file for file in files if not file.writes):
            file.writes = True
            file.early = self._step.twist == "early"
            self._judges.begins(self._kernel, file)
            if file.device.lun is not None and file.device.lun in self._free:
                self._judges.first_use(self._kernel, file.device.lun)
        self._judges.check()
        self._site.network.let_arrive("stuck-writes")

    def _last(self) -> None:
        conditions = self._kernel.conditions
        conditions.cue("begin")
        self.ready = True
        end_s = world.now + self._step.for_s
        all(conditions.wait_for(cue, end_s - world.now) for cue in self._step.until.split(" "))
        self._judges.check()
        self._say("ends")

    def _dd(self) -> None:
        with self._task("dd") as task:
            device = self._target()
            written = any(each.device is device and each.writes and each.key for each in self._block.files)
            try:
                file = self._kernel.open(task, device)
            except Refused as error:
                if written and error.errno != errno.EINTR:
                    self._judges.refused_own_disk(self._kernel, device)
                raise
            self._begin(file)
            with self._own_mark(device):
                self._last()
            reader = File(file.device, writes=True, dirty=True, unprotected=file.unprotected, overtaken=file.overtaken)
            if dirty := self._step.twist == "dirty" and not (file.unprotected or file.stopped):
                self._block.files.append(reader)
            self._kernel.close(file)
        if dirty:
            sleep(_WRITE_BACK_S)
            self._kernel.close(reader)

    def _own_mark(self, device: Device) -> contextlib.AbstractContextManager[None]:
        """With the twist "mmp", the program keeps an MMP block alive, as e2fsck does."""
        if self._step.twist == "mmp" and device.lun and not device.lun.marks:
            return device.lun.marked(device.start, self._kernel.node)
        return contextlib.nullcontext()

    def _tool(self) -> None:
        """Ask by an exclusive read whether the disk is in use, and then open it for writing."""
        device = self._target()
        with self._task(*TOOLS[self._step.what].split(), f"/dev/{device.name}") as task:
            self._kernel.close(self._kernel.open(task, device, exclusive=True, read_only=True))
            self._write(self._kernel.open(task, device, exclusive=True))

    def _swapon(self) -> None:
        with self._task("swapon") as task:
            self._write(self._kernel.open(task, self._target(), exclusive=True))

    def _dmsetup(self) -> None:
        with self._task("dmsetup") as task:
            file = self._kernel.load_linear(task, self._target())
        self._write(file)

    def _write(self, file: File) -> None:
        self._begin(file)
        self._last()
        self._kernel.close(file)

    def _tune2fs(self) -> None:
        device = self._target()
        with self._task("tune2fs", "-l", f"/dev/{device.name}") as task:
            self._kernel.close(self._kernel.open(task, device, exclusive=True, read_only=True))

    def _ext4(self, device: Device | None = None) -> None:
        device = device or self._target()
        with self._task("mount") as task:
            superblock = self._kernel.mount(task, [device], "ext4", fsconfig=self._step.what == "fsconfig")
        self._begin(*superblock.files)
        self._mark(superblock, mounted=True)
        self._last()
        self._mark(superblock, mounted=False)
        self._kernel.umount(superblock)

    def _mark(self, superblock: Superblock, *, mounted: bool) -> None:
        device = superblock.files[0].device
        is_ext4 = not superblock.files[0].early  # that is an XFS, whose writes beside a holder leave no flag to veto
        if (
            len(superblock.mounts) == 1
            and device.lun
            and device.writable()
            and is_ext4
            and not superblock.files[0].stopped
        ):
            device.lun.mark_ext4(device.start, mounted=mounted)

    def _sfdisk(self) -> None:
        """Move the border between the partitions. The other nodes' kernels do not hear of it."""
        disk = self._target().whole
        with self._task("sfdisk") as task:
            file = self._kernel.open(task, disk, exclusive=True)
            self._begin(file)
            is_alone = all(each.device is disk for each in self._block.files)
            if disk.lun and disk.writable() and is_alone and not disk.lun.marks:
                disk.lun.partition(self._boot.users.dice.randrange(4096, SECTORS - 2048, 2048))
                self._block.reread(disk)
            self._last()
            self._kernel.close(file)

    def _assemble(self) -> None:
        """Start the array with whichever members it gets, as ``mdadm --assemble --run`` does, and mount it.

        With the twist "half", mdadm asks for the step's disk alone. With "pause", it waits after each probe.
        """
        self._need(not self._boot.assembling, "the array runs")
        self._boot.assembling = True
        array = Device("md0", DevNum(9, 0), None)
        members = list[File]()
        try:
            with self._task("mdadm", "--assemble", "--run", "/dev/md0") as task:
                refused = self._add_members(task, array, members)
                if not members:
                    raise Refused(errno.EBUSY) if refused else OSError(errno.ENXIO, "no disks")
                self.left_out = bool(refused)
                self._judges.starts_mirror(self._kernel, array.below, refused)
                self._begin(*members)
                self._block.announce("change", array)
            self._ext4(array) if self._step.what == "fsconfig" else self._last()
        finally:
            for file in members:
                self._kernel.close(file)
            if members:
                self._block.remove(array)
            self._boot.assembling = False

    def _add_members(self, task: Task, array: Device, members: list[File]) -> list[Device]:
        """Probe all disks, and then hand the free ones to md. Returns the working disks that were refused."""
        conditions = self._kernel.conditions
        disks = self._block.disks()[:: -1 if self._step.disk else 1]
        if self._step.twist == "half":
            del disks[1:]
        refused = list[Device]()

        def leave_out(disk: Device, error: OSError) -> None:
            if error.errno == errno.EINTR:
                raise error
            self._say(f"goes on without {disk.name}: {error.strerror}")
            disks.remove(disk)
            if isinstance(error, Refused):
                refused.append(disk)

        for disk in list(disks):
            try:
                self._kernel.close(self._kernel.open(task, disk, exclusive=True, read_only=True))
            except OSError as error:
                leave_out(disk, error)
            conditions.cue("probed")
            if self._step.twist == "pause":
                sleep(self._step.size_s)
        probed_s = world.now
        for disk in list(disks):
            try:
                members.append(self._kernel.add_to_array(task, disk))
            except OSError as error:
                if all(_events(each) < _events(disk) for each in disks if each is not disk):
                    raise  # it has read that the other member is outdated
                leave_out(disk, error)
                continue
            members[-1].mirror = True
            array.below.append(disk)
            self._kernel.machine.md(0, MIRROR_UUID, *(each.name for each in array.below if not each.gone))
            if len(members) == 1:
                self._block.add(array)
        # The limit in docs/pools.md: a refused disk counts as dead if its label fails or is late at the ioctl too.
        took_s = world.now - probed_s
        unread = ("bad-disks", *(("slow-disks", "hung-disks", "stop-daemon") if took_s > _LABEL_S else ()))
        dead = [disk for disk in refused if disk.gone or conditions.had((*unread, f"{disk.name} down"), took_s)]
        return [disk for disk in refused if not (members and disk in dead)]

    def _btrfs(self) -> None:
        """Mount it with the members that are there. ``grow`` then makes a mirror of a single disk, or the reverse."""
        luns = [lun for lun in self._site.luns if lun.labels]
        disks = [disk for disk in self._block.disks() if disk.lun in luns and not disk.down]
        self._need(disks and not self._boot.assembling, "it is mounted, or has no disk")
        self._boot.assembling = True
        superblock = None
        try:
            with self._task("mount") as task:
                superblock = self._kernel.mount(task, disks, "btrfs", fsconfig=self._step.what == "fsconfig")
            self._need(luns == [lun for lun in self._site.luns if lun.labels], "it has got other members")
            self._show_btrfs(superblock, len(luns))
            if self._step.what == "grow" and len(luns) == 1:
                with contextlib.suppress(OSError):
                    self._add_to_btrfs(superblock)
            self._last()
            if self._step.what == "grow" and sum(file.device.writable() for file in superblock.files) == 2:
                self._say("removes the second disk")
                self._site.luns[1].labels.clear()
                label_btrfs(self._site.luns[:1])
        finally:
            if superblock is not None:
                self._kernel.machine.btrfs(MIRROR_UUID)
                self._kernel.umount(superblock)
            self._boot.assembling = False

    def _show_btrfs(self, superblock: Superblock, count: int) -> None:
        names = [file.device.name for file in superblock.files if not file.device.gone]
        self._kernel.machine.btrfs(MIRROR_UUID, *names, missing=count - len(names))
        for file in superblock.files:
            file.mirror = True
        self._begin(*superblock.files)

    def _add_to_btrfs(self, superblock: Superblock) -> None:
        for disk in [disk for disk in self._block.disks() if disk.lun is self._site.luns[1]]:
            with self._task("btrfs") as task:
                self._kernel.close(self._kernel.open(task, disk))
                self._need(disk.writable() and superblock.files[0].device.writable(), "a write has failed")
                superblock.files.append(self._kernel.claim(task, disk, "btrfs", None))
                label_btrfs(self._site.luns)
                self._show_btrfs(superblock, 2)

    def _qemu(self) -> None:
        """Run a guest. The target of a migration writes only once it has stopped the source."""
        device = self._target()
        command = ("qemu-system-x86", "-uuid", f"guest-{device.lun and device.lun.name}{device.part}")
        with self._task(*command, *_INCOMING[self._step.what]) as task:
            file = self._kernel.open(task, device)
            file.direct = True
            try:
                if self._step.what == "migrate":
                    sleep(self._step.size_s / 4)
                    self._stop_source(device)
                self._site.guests[file] = world.thread
                self._begin(file)
                self._last()
            finally:
                self._site.guests.pop(file, None)
                self._kernel.close(file)

    def _stop_source(self, device: Device) -> None:
        guests = self._site.guests
        sources = [
            file for file in guests if file.writes and file.device.overlaps(device) and file.device is not device
        ]
        sources = [file for file in sources if guests[file].process.alive and file.device.writable()]
        self._need(sources, "no guest comes")
        self._site.counts["hand-overs"] += 1
        for file in (file for kernel in self._judges.kernels for file in kernel.block.files):
            if file is sources[0] or (file.dirty and file.device is sources[0].device):  # QEMU syncs its disk
                file.writes = False
        guests[sources[0]].wake()


def _events(disk: Device) -> int:
    return disk.lun.events if disk.lun else 0
