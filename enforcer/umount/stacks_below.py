# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the stacks below the target of ``enforcer umount``, and has their release planned and carried out."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from enforcer.model.disks.resource import Device, DevNum
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.mounts import Mount
from enforcer.storage.usage.running_stacks import device_path
from enforcer.umount import release_planner
from enforcer.umount import target_mounts as places
from enforcer.umount.executor import run_command
from enforcer.umount.node_stacks import DaemonSnapshot, NodeStacks, zfs_pool_of
from enforcer.umount.plan import ReleasePlan, shown
from enforcer.umount.planner import MountSnapshot
from enforcer.umount.release_executor import ReleaseExecutor, ReleaseResult
from enforcer.umount.users import managers
from enforcer.umount.users.subject import UseSubject, devices_of
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

if TYPE_CHECKING:
    from enforcer.boot.fstab.tables import BootLine

_PACEMAKER_S = 30.0
_RELEASE = ("enforcer", "umount", "--release")


class ReleaseContext(Protocol):
    """The queries to the daemon and to fstab that a release needs."""

    def ask(self) -> DaemonSnapshot:
        """Ask for the devices and leases of this node. Raises EnforcerError, also if the store does not answer."""

    def outdated(self) -> frozenset[str]:
        """Name the outdated layers. Raises EnforcerError."""

    def line_of(self, directory: str) -> BootLine | None:
        """Find the line of fstab that mounts a disk there."""

    def devices_of(self, line: BootLine) -> Iterable[str]:
        """Yield the paths of a line's device and of the layers below it, from the top, as far as they are there."""

    def note(self, line: BootLine) -> None:
        """Have the daemon note the layers below a line now, if it answers."""


class ReleaseTarget(NamedTuple):
    """The devices and mounts below which the stacks are searched."""

    devices: frozenset[DevNum]
    mounts: tuple[Mount, ...] = ()  # whose filesystems end

    @classmethod
    def from_mounts(cls, tops: Collection[Mount], mount_snapshot: MountSnapshot) -> ReleaseTarget:
        ending = places.with_those_below(tops, mount_snapshot.mounts.own)
        staying = {mount.dev for mount in mount_snapshot.mounts.own if mount not in ending}
        gone = tuple(mount for mount in ending if mount.dev not in staying)
        return cls(frozenset(dev for mount in gone for dev in devices_of(mount_snapshot.root, mount)), gone)

    def is_plain(self, root: Path) -> bool:
        """Return True if there are only disks and their partitions, or no devices at all."""
        places = (root / f"sys/dev/block/{dev}" for dev in self.devices)
        has_lower = any(any(place.glob(mask)) for place in places for mask in ("slaves/*", "../slaves/*"))
        return not has_lower and not any(map(zfs_pool_of, self.mounts))


def unmounted_target(
    typed: str, subject: UseSubject, mount_snapshot: MountSnapshot, context: ReleaseContext
) -> ReleaseTarget | None:
    """Find the devices for a target that is not mounted: a device, or a directory of fstab.

    Return None if it is mounted, or means nothing. Raises EnforcerError.
    """
    mounts, root = mount_snapshot.mounts, mount_snapshot.root
    in_use = {dev for mount in mounts.own for dev in devices_of(root, mount)}
    if subject.devices:
        return None if subject.devices & in_use else ReleaseTarget(subject.devices)
    line = context.line_of(typed)
    if line is None or any(x.target == os.fsencode(line.target) and x.fstype != "autofs" for x in mounts.own):
        return None
    for path in context.devices_of(line):  # an earlier stop may have taken the upper layers
        if dev := mounts.locate(os.fsencode(path))[1]:
            return ReleaseTarget(frozenset({dev}))
    message = for_terminal(f"{line.target} is not mounted here, and {line.source} is not there", 1024)
    raise EnforcerError(message, hint="enforcer who shows the leases; name a pool or an array to stop it")


class StacksBelow:
    """Plans the release of what lies below some devices. Methods raise EnforcerError."""

    def __init__(self, below: ReleaseTarget, context: ReleaseContext, within_s: float, root: Path) -> None:
        self._below, self._site, self._within_s, self._root = below, context, within_s, root
        self._tops: dict[DevNum, Device] | None = None

    def plan(self, mount_snapshot: MountSnapshot, *, is_unmounted: bool = False) -> ReleasePlan:
        daemon_snapshot = self._site.ask()
        planned = self._plan(daemon_snapshot, mount_snapshot, is_unmounted=is_unmounted)
        if planned.steps and (outdated := self._site.outdated()):  # that question takes longer
            return self._plan(replace(daemon_snapshot, outdated=outdated), mount_snapshot, is_unmounted=is_unmounted)
        return planned

    def _plan(
        self, daemon_snapshot: DaemonSnapshot, mount_snapshot: MountSnapshot, *, is_unmounted: bool
    ) -> ReleasePlan:
        below = self._below
        found = {each.dev: each for each in daemon_snapshot.devices if each.dev in below.devices}
        if self._tops is None:
            self._tops = found
        # Pacemaker may have stopped a device, and another one may have its number by now.
        tops = [dev for dev, each in found.items() if dev in self._tops and each.aliases == self._tops[dev].aliases]
        ending = () if is_unmounted else {mount.dev for mount in below.mounts}
        node = NodeStacks(
            daemon_snapshot,
            mount_snapshot,
            ending,
            DiskAccess(root=mount_snapshot.root),
            lambda x: managers.output(x, _PACEMAKER_S),
        )
        pools = [*node.zfs_pools([*dict.fromkeys(filter(None, map(zfs_pool_of, below.mounts)))])]
        return release_planner.plan(tops, pools, node, self._within_s)

    def note_lines(self) -> None:
        """Have the daemon note the layers while they run.

        A line may be newer than its last scan.
        """
        lines = (self._site.line_of(os.fsdecode(mount.target)) for mount in self._below.mounts)
        if line := next(filter(None, lines), None):  # one scan serves all lines
            self._site.note(line)

    def carry_out(
        self,
        confirmed: ReleasePlan,
        mount_snapshot: Callable[[], MountSnapshot],
        report: Callable[[str], None],
        is_interrupted: Callable[[], bool],
    ) -> ReleaseResult:
        """Execute the release, after the umount.

        It raises nothing.
        """

        def plan() -> ReleasePlan:
            return self.plan(mount_snapshot(), is_unmounted=True)

        releasing = ReleaseExecutor(plan, self._site.ask, run_command, report, is_interrupted)
        return releasing.carry_out(confirmed, self._within_s)

    def later_commands(self, planned: ReleasePlan) -> Iterator[str]:
        """Yield the commands that carry out a release after an umount without it."""
        for mount in self._filesystems():
            if (top := self._top(mount)) and release_planner.name_of(top) in planned.stopped:
                yield self._command(mount)
        yield from (shown(step.command) for step in planned.steps if step.command[0] == "zpool")

    def retry_commands(self, typed: str) -> str:
        """Return the commands for another try of a release."""
        commands = [self._command(mount) for mount in self._filesystems()]
        return "; ".join(dict.fromkeys(filter(None, commands))) or shown((*_RELEASE, typed))

    def remount_commands(self) -> Iterator[str]:
        """Yield the commands that start the stacks and mount their lines."""
        for mount in reversed(self._filesystems()):
            if line := self._site.line_of(os.fsdecode(mount.target)):
                yield shown(("enforcer", "mount", line.target))

    def _filesystems(self) -> list[Mount]:
        return [*{mount.dev: mount for mount in self._below.mounts}.values()]

    def _top(self, mount: Mount) -> Device | None:
        return (self._tops or {}).get(next(iter(devices_of(self._root, mount)), mount.dev))

    def _command(self, mount: Mount) -> str:
        """Return the command that releases the stack of one mount.

        Once it is unmounted, only fstab gives the device of a directory.
        """
        directory, top = os.fsdecode(mount.target), self._top(mount)
        if pool := zfs_pool_of(mount):
            return shown(("zpool", "export", pool))
        return shown((*_RELEASE, directory if self._site.line_of(directory) else device_path(top))) if top else ""
