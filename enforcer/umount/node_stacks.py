# SPDX-License-Identifier: GPL-2.0-or-later
"""Scans the stacks of this node for ``release_planner.py``: their layers, and who else needs them."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

from enforcer.model.disks.resource import Device, DevNum, ResourceId, ResourceSet
from enforcer.model.disks.volumes import map_name, volume_name
from enforcer.storage import dmtable, mounts, stack_commands, sysfs
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.identity import names
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.mounts import Mount
from enforcer.storage.stack_commands import CommandWords
from enforcer.storage.usage.running_stacks import device_path, find_stacked_driver
from enforcer.umount.planner import MountSnapshot, describe_use
from enforcer.umount.release_planner import ZfsPool, name_of
from enforcer.umount.units import mount_unit
from enforcer.umount.users import managers, stack, use_report
from enforcer.umount.users.subject import devices_of
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal, from_bytes

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource

_TIMEOUT_S = 30.0  # for a question to systemd or Pacemaker
_PROBE_S = 0.2  # udev and the daemon open a device for a moment
_PROBES = 3


@dataclass(frozen=True, slots=True)
class DaemonSnapshot:
    """The daemon's report of devices and leases.

    Its devices lack ``below``.
    """

    devices: tuple[Device, ...]
    leases: Mapping[ResourceId, frozenset[ResourceId]]  # of this node, each with those of its pools
    by_pacemaker: frozenset[ResourceId] = frozenset()  # leases that its agents have taken
    outdated: frozenset[str] = frozenset()  # the names of such layers
    reasons: tuple[tuple[str, str], ...] = ()  # a LUN, and a sentence about its leases


class NodeStacks:
    """A snapshot that implements ``release_planner.NodeView``.

    ``ending`` are the filesystems that count as unmounted.

    ``ask`` runs a program of Pacemaker.
    """

    def __init__(
        self,
        snapshot: DaemonSnapshot,
        mount_snapshot: MountSnapshot,
        ending: Collection[DevNum],
        disks: DiskAccess,
        ask: managers.Ask,
    ) -> None:
        self._snapshot, self._scene, self._root, self._ending = snapshot, mount_snapshot, mount_snapshot.root, ending
        self._disks, self._ask = disks, ask
        self.leased = ResourceSet(snapshot.leases)
        self._users: dict[DevNum, list[str]] = {}

    @cached_property
    def devices(self) -> Mapping[DevNum, Device]:
        luns, identities = {each.lun for each in self.leased.all}, Identities.of_hardware(self._root)
        near = {x.dev: x for x in self._snapshot.devices if any(each.lun in luns for each in x.resources)}
        present = (each for each in near.values() if os.access(sysfs.link_of(self._root, each.dev), os.F_OK))
        return {each.dev: replace(each, below=identities.below(each.dev)) for each in present}

    def is_disk(self, device: Device) -> bool:
        uuid = self._attribute(device, "dm/uuid")
        is_partition = self._attribute(device, "partition") or names.kpartx_part(uuid)
        return bool(is_partition) or names.is_multipath(uuid) or not device.below

    def noun(self, device: Device) -> str:
        if self._is_encrypted(device):
            return f"the encrypted device {device_path(device)}"
        with contextlib.suppress(OSError, EnforcerError):
            return str(find_stacked_driver(self._disks, device) or "")
        return ""

    def users(self, device: Device) -> Sequence[str]:
        if device.dev not in self._users:
            name = name_of(device)
            self._users[device.dev] = [f"{name} {each}" for each in dict.fromkeys(self._uses(device))]
        return self._users[device.dev]

    def claims(self, device: Device) -> Sequence[str]:
        name = name_of(device)
        if not self._snapshot.outdated.isdisjoint((name, map_name(device))):
            return [f"{name} is outdated, and its stop would write old metadata (enforcer status has the remedy)"]
        resources, errors = self._resources
        found = [_managed_by(each) for each in resources if self._is_named(device, each)]
        # Raid1 may name its arrays only in a file of its own.
        is_started = stack_commands.is_array(device) and not self._snapshot.by_pacemaker.isdisjoint(device.resources)
        return found or errors or ["Pacemaker has started it"] * (is_started and self._has_pacemaker)

    def after_stop(self, device: Device) -> Sequence[CommandWords]:
        if self._is_encrypted(device):
            return self._stop_of_unit("systemd-cryptsetup", map_name(device))
        if not stack_commands.is_bcache(device):
            return ()
        caches = (self.devices[dev] for dev in device.below if dev in self.devices)
        caches = (x for x in caches if os.access(f"{sysfs.link_of(self._root, x.dev)}/bcache/set", os.F_OK))
        return [
            stack_commands.stop_cache_command(x.dev)
            for x in caches
            if {*stack.above(self._root, x.dev)} == {device.dev}
        ]

    def export(self, pool: ZfsPool) -> Sequence[CommandWords]:
        return [("zpool", "export", pool.name), *self._stop_of_unit("enforcer-zfs-import", pool.name)]

    def zfs_pools(self, wanted: Collection[str]) -> Iterator[ZfsPool]:
        """Describe those of these pools that are imported. ZFS itself refuses the export for an open volume."""
        try:
            imported = self._disks.zfs.configs() if wanted else {}
        except (OSError, ValueError) as error:
            raise EnforcerError(f"ZFS does not list its pools: {error}", hint="zpool status") from None
        for name in (name for name in wanted if os.fsencode(name) in imported):
            members = frozenset(
                dev for x in imported[os.fsencode(name)].disks for dev in mounts.device_at(self._root, x)
            )
            others = (x for x in self._scene.mounts.all if zfs_pool_of(x) == name and x.dev not in self._ending)
            needs = [f"{from_bytes(each.source)} is mounted at {each.shown_target}" for each in others]
            resources, errors = self._resources
            needs += (_managed_by(each) for each in resources if f"/dev/disk/by-label/{name}" in each.devices)
            if name in self._snapshot.outdated:
                needs.append("it is outdated (enforcer status has the remedy)")
            yield ZfsPool(name, members, tuple(dict.fromkeys((*needs, *errors))))

    def _attribute(self, device: Device, name: str) -> str:
        with contextlib.suppress(sysfs.Unreadable):
            return sysfs.read_text(f"{sysfs.link_of(self._root, device.dev)}/{name}") or ""
        return ""

    def _is_encrypted(self, device: Device) -> bool:
        return self._attribute(device, "dm/uuid").startswith("CRYPT-")

    @cached_property
    def _mounted(self) -> Mapping[DevNum, list[Mount]]:
        found: dict[DevNum, list[Mount]] = {}
        for mount in self._scene.mounts.all:
            for dev in devices_of(self._root, mount):
                found.setdefault(dev, []).append(mount)
        return found

    def _uses(self, device: Device) -> Iterator[str]:
        """Yield the uses of a device.

        A map counts its openers, so the processes are searched only for one that has some.
        """
        own, mounted = self._scene.mounts.own, self._mounted.get(device.dev, [])
        if staying := [each for each in mounted if each.dev not in self._ending]:
            yield f"is mounted at {staying[0].shown_target}{'' if staying[0] in own else ' in another mount namespace'}"
            return
        above = {*stack.above(self._root, device.dev)}
        if unknown := above - self.devices.keys():
            yield f"lies below {stack.device_name(self._root, min(unknown))}"
        elif not map_name(device):
            yield from self._openers(device)
        elif self._is_open(device, len(above) + bool(mounted)):
            yield from [*self._openers(device)] or ["is open, as after umount -l or in a hidden mount namespace"]

    def _is_open(self, device: Device, expected: int) -> bool:
        for left in reversed(range(_PROBES)):
            try:
                if dmtable.open_count(self._disks, device.dev) <= expected:
                    return False
            except OSError:  # it has gone
                return False
            time.sleep(_PROBE_S * bool(left))
        return True

    def _openers(self, device: Device) -> Iterator[str]:
        owners, kernel = use_report.openers(device.dev, self._scene.mounts, self._scene.pids, self._root)
        yield from (f"is open in {describe_use(each)}" for each in owners)
        yield from (f"is in use: {each}" for each in kernel)

    @cached_property
    def _has_pacemaker(self) -> bool:
        return not managers.CIB_SERVERS.isdisjoint(managers.programs(self._root / "proc", self._scene.pids))

    @cached_property
    def _resources(self) -> tuple[Sequence[ManagedResource], list[str]]:
        """Pacemaker's resources, or why they are unknown."""
        try:
            return managers.configured(self._ask) if self._has_pacemaker else (), []
        except EnforcerError as error:
            return (), [f"Pacemaker does not tell what it manages ({error})"]

    def _is_named(self, device: Device, resource: ManagedResource) -> bool:
        """Return True if a resource names a device.

        One that only uses the device counts too: without the device, Pacemaker could not start it again.
        """
        volume = volume_name(device)
        groups = () if resource.moves_by_volume and resource.volumes else resource.volume_groups
        if volume and (volume in resource.volumes or volume.partition("/")[0] in groups):
            return True
        paths = {*resource.devices, *(path.replace("/md/", "/md") for path in resource.devices)}
        if not paths.isdisjoint((device.path, *device.aliases)):
            return True
        return any(self._scene.mounts.locate(os.fsencode(path))[1] == device.dev for path in resource.devices)

    def _stop_of_unit(self, template: str, name: str) -> list[CommandWords]:
        """Return the command that stops a unit, if it is active.

        systemd would take a unit that stays active for started. What requires that unit must not stop with it.
        """
        unit = f"{template}@{mount_unit(os.fsencode(name)).removesuffix('.mount')}.service"
        if managers.has_systemd(self._root):
            with managers.systemd(self._root, _TIMEOUT_S) as systemd:
                if systemd.get(unit, "ActiveState") == "active":
                    return [("systemctl", "stop", "--job-mode=ignore-dependencies", unit)]
        return []


def zfs_pool_of(mount: Mount) -> str:
    """Name the pool of a dataset; "" for another filesystem."""
    return os.fsdecode(re.split(rb"[/@]", mount.source)[0]) if mount.fstype == "zfs" else ""


def _managed_by(resource: ManagedResource) -> str:
    return f"Pacemaker manages it (cluster resource {for_terminal(resource.id)})"
