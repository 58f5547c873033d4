# SPDX-License-Identifier: GPL-2.0-or-later
"""Everything that uses a subject, gathered and grouped by owner."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.mounts import Mount, btrfs_siblings
from enforcer.storage.sysfs import Unreadable, device_dir, linked_devices
from enforcer.umount.users import managers, namespaces, sockets, stack
from enforcer.umount.users.kernel_uses import KernelUse, KernelUseKind, KernelUses
from enforcer.umount.users.lookup import read
from enforcer.umount.users.managers import ConfiguredNeed
from enforcer.umount.users.owners import Owner, owner
from enforcer.umount.users.processes import ProcessScanner, ProcessScanResult, ProcessUse, ScanTarget
from enforcer.umount.users.subject import ExpandedSubject, NamespaceMounts, UseSubject, devices_of, expand
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import from_bytes
from enforcer.util.plural import counted

_LOCAL = frozenset({"devtmpfs", "ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "tmpfs", "ramfs", "rootfs", "overlay"})

#: They have a directory in /sys/fs, named after the device, for as long as the superblock lives (fs/ext4/sysfs.c,
#: fs/xfs/xfs_super.c, fs/f2fs/sysfs.c). btrfs has one that lists its devices (fs/btrfs/sysfs.c).
_IN_SYSFS = ("ext4", "f2fs", "xfs")
_OPENING_KINDS = (KernelUseKind.SWAP, KernelUseKind.LIO, KernelUseKind.NVMET)


class UnnamedUses:
    """Finds the uses that the kernel counts, and that no list names."""

    def __init__(self, mounts: NamespaceMounts, disks: DiskAccess) -> None:
        self._disks, self._root = disks, disks.root
        self._mounted = {dev for mount in set(mounts.all) for dev in devices_of(disks.root, mount)}

    def uses(self, spread: ExpandedSubject, found: ProcessScanResult, kernel: Iterable[KernelUse]) -> Iterator[str]:
        """One sentence for each device that has such uses."""
        known = sum(process.devices for process in found.using) + sum(use.kind in _OPENING_KINDS for use in kernel)
        for dev in sorted(spread.devices):
            try:
                directory = device_dir(self._root, dev)
                holders = len(linked_devices(directory / "holders", allow_gone=True)) if directory else 0
            except Unreadable:
                continue
            if directory is None:
                continue
            alive = self._live_fstype(dev, directory.name)
            if alive and dev not in self._mounted:
                message = f"{directory.name} holds a live {alive} that is in no mount table"
                if found.using:
                    yield f"{message} (umount -l, or a hidden namespace)"
                else:  # a freeze keeps the superblock, and no file of the kernel shows it (freeze_super in fs/super.c)
                    thaw = f"mount /dev/{directory.name} /mnt; fsfreeze -u /mnt; umount /mnt"
                    yield f"{message}: it was unmounted while frozen, or a hidden namespace has it. To thaw it: {thaw}"
            if (directory / "dm").exists():
                more = self._open_count(dev) - known - holders - bool(alive or dev in self._mounted)
                if more > 0:
                    yield f"{directory.name} is open {counted(more, 'more time')} than can be named"

    def _live_fstype(self, dev: DevNum, name: str) -> str:
        """The type of the filesystem that is mounted from the device, wherever that is; "" if none shows itself."""
        for fstype in _IN_SYSFS:
            if (self._root / "sys/fs" / fstype / name).exists():
                return fstype
        return "btrfs" if btrfs_siblings(self._root, [dev]) else ""

    def _open_count(self, dev: DevNum) -> int:
        try:
            return dmtable.open_count(self._disks, dev)
        except OSError:
            return 0


@dataclass(frozen=True, slots=True)
class MountPoint:
    """A place where a filesystem is mounted."""

    path: str  # escaped
    fstype: str
    source: str  # escaped
    dev: DevNum
    within: str = ""  # whose mount namespace it is, if not ours


@dataclass(frozen=True, slots=True)
class OwnerUse:
    """The processes of one owner that use the subject."""

    owner: Owner
    processes: tuple[ProcessUse, ...]

    def count(self, what: str) -> int:
        """The sum of one field of the processes."""
        return sum(int(getattr(process, what)) for process in self.processes)


@dataclass(slots=True)
class UseReport:
    """All uses that were found.

    ``unseen`` names what could not be scanned.
    """

    subject: UseSubject
    mounts: list[MountPoint] = field(default_factory=list)
    below: list[MountPoint] = field(default_factory=list)  # mounted on a directory of it
    stacked: list[MountPoint] = field(default_factory=list)  # on a loop device whose file lies on it, and the like
    owners: list[OwnerUse] = field(default_factory=list)
    kernel: list[KernelUse] = field(default_factory=list)
    needs: list[ConfiguredNeed] = field(default_factory=list)
    unnamed: list[str] = field(default_factory=list)
    unseen: list[str] = field(default_factory=list)
    needs_root: bool = False  # root would see more


def pids_of(proc: Path) -> tuple[int, ...]:
    """All processes but this one. Raises OSError."""
    numbers = (int(entry.name) for entry in proc.iterdir() if entry.name.isascii() and entry.name.isdigit())
    return tuple(sorted(number for number in numbers if number != os.getpid()))


def find_uses(
    subject: UseSubject, mounts: NamespaceMounts, pids: Sequence[int], root: Path, *, ask_managers: bool = True
) -> UseReport:
    """Scan mounts, processes and the kernel's own uses.

    Raises nothing: what cannot be scanned is listed in ``unseen``.

    A caller that asks systemd and Pacemaker itself turns ``ask_managers`` off.
    """
    answer = UseReport(subject)
    all_of_it = expand(subject, mounts, root)
    proc = root / "proc"
    bound = sockets.bound_on(all_of_it.filesystems, proc, pids)
    if bound.failed:
        answer.unseen.append(f"sockets that are bound to a name there: {bound.failed}")
    found = ProcessScanner(_wanted(all_of_it, mounts, frozenset(bound.inodes)), proc).scan(pids)
    answer.owners = by_owner(found.using)
    _add_mounts(answer, all_of_it, mounts, proc)
    uses = KernelUses(all_of_it, mounts, root)
    of_nfs = (uses.nfs_exports, uses.nfs_clients, uses.nfs_locks)
    for scan in (uses.devices, uses.swap, uses.overlays, *of_nfs, uses.scsi_targets, uses.nvme_targets):
        try:
            answer.kernel += [use for use in scan() if use.dev not in subject.devices]
        except Unreadable as error:
            answer.unseen.append(str(error))
    if ask_managers:
        units = managers.active_units(all_of_it, mounts, root)
        resources = managers.resources(all_of_it, mounts, managers.programs(proc, pids), root)
        for needs in (units, resources):
            try:
                answer.needs += needs
            except EnforcerError as error:
                answer.unseen.append(str(error))
    answer.unnamed = list(UnnamedUses(mounts, DiskAccess(root=root)).uses(all_of_it, found, answer.kernel))
    _add_unseen(answer, found, mounts)
    return answer


def openers(
    dev: DevNum, mounts: NamespaceMounts, pids: Sequence[int], root: Path
) -> tuple[list[OwnerUse], list[KernelUse]]:
    """Find who has a device itself open, besides the filesystem and the maps on it."""
    itself = ExpandedSubject(frozenset(), frozenset({dev}))
    uses, kernel = KernelUses(itself, mounts, root), list[KernelUse]()
    for scan in (uses.swap, uses.scsi_targets, uses.nvme_targets):
        with contextlib.suppress(Unreadable):
            kernel += scan()
    loops = (loop for loop in stack.loops(root, mounts.is_local) if loop.device == dev)
    kernel += (KernelUse(KernelUseKind.LOOP, loop.name, from_bytes(loop.file), loop.dev) for loop in loops)
    found = ProcessScanner(_wanted(itself, mounts, frozenset()), root / "proc").scan(pids)
    return by_owner(each for each in found.using if each.devices), kernel


def _wanted(spread: ExpandedSubject, mounts: NamespaceMounts, bound: frozenset[bytes]) -> ScanTarget:
    def ids(some: Iterable[Mount]) -> frozenset[bytes]:
        return frozenset(str(mount.id).encode() for mount in some)

    return ScanTarget(
        ids(mount for mount in mounts.all if mount.dev in spread.filesystems),
        ids(mounts.all),
        spread.filesystems | spread.devices,  # a filesystem that is in no table has the number of its device
        spread.devices,
        ids(mount for mount in mounts.all if mount.fstype in _LOCAL) if spread.devices else frozenset(),
        bound,
    )


def by_owner(using: Iterable[ProcessUse]) -> list[OwnerUse]:
    """Group processes by owner: the writers first, then those with the most processes."""
    groups: dict[Owner, list[ProcessUse]] = {}
    for process in using:
        groups.setdefault(owner(process.cgroup, process.comm), []).append(process)
    found = [OwnerUse(each, tuple(processes)) for each, processes in groups.items()]
    return sorted(found, key=lambda use: (-use.count("writing"), -len(use.processes), use.owner))


def _add_mounts(answer: UseReport, spread: ExpandedSubject, mounts: NamespaceMounts, proc: Path) -> None:
    itself = answer.subject.filesystems or spread.filesystems
    for namespace in mounts.namespaces:
        within = "" if namespace is mounts.namespaces[0] else _describe_owner(proc, namespace.pid)
        ids = {mount.id for mount in namespace.mounts if mount.dev in itself}
        for mount in namespace.mounts:
            place = MountPoint(mount.shown_target, mount.fstype, from_bytes(mount.source), mount.dev, within)
            if mount.dev in itself:
                answer.mounts.append(place)
            elif mount.dev in spread.filesystems:
                answer.stacked.append(place)
            elif mount.parent in ids:
                answer.below.append(place)


def _describe_owner(proc: Path, pid: int) -> str:
    try:
        return str(owner(read(f"{proc}/{pid}/cgroup"), read(f"{proc}/{pid}/comm").removesuffix(b"\n")))
    except OSError:
        return f"process {pid}"


def _add_unseen(answer: UseReport, found: ProcessScanResult, mounts: NamespaceMounts) -> None:
    answer.needs_root = found.hidden > 0
    if found.hidden:
        hidden = counted(found.hidden, "process belongs", "processes belong")
        answer.unseen.append(f"{hidden} to others: only root may inspect them")
    if found.late:
        late = counted(found.late, "process", "processes")
        answer.unseen.append(f"{late} could not be inspected: they wait in the kernel themselves")
    for mount in namespaces.without_processes(mounts.namespaces):
        answer.unseen.append(
            f"the mount namespace that {mount.shown_target} keeps has no process: nobody sees its mounts"
        )
