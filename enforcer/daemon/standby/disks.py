# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the devices by which this node would use another node's stack, and what is missing of it here."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.peers.other_names import DRBD, GIVEN
from enforcer.daemon.standby.stacks import PeerStack
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.disks.volumes import is_volume, volume_name
from enforcer.model.findings import format_names
from enforcer.model.lease import Lease
from enforcer.model.obstacles import Obstacle, ObstacleCause
from enforcer.policy.match import MatchResult, match_device, rules_for_device
from enforcer.storage import paths, sysfs
from enforcer.storage.disk_access import DiskAccess


def devices_for_lease(devices: Devices, lease: Lease) -> list[Device]:
    """List the topmost devices that are a leased resource here, or else those that it lies in.

    There are several if the paths to a LUN have no multipath map, or if a volume group is leased whole.
    """
    for whole in reversed(lease.resource.with_ancestors()):
        if found := devices.catalogue.with_resource(whole):
            below = {dev for device in found for dev in device.below}
            tops = [device for device in found if device.dev not in below]
            volume = lease.facts.get("volume")
            return [device for device in tops if volume and volume_name(device) == volume] or tops
    return []


class StackDisks:
    """Checks the disks of another node's stack on this node.

    It goes by sysfs, and by what the holder has published. It sends no command to a disk.
    """

    def __init__(self, node: str, devices: Devices, policy: CurrentPolicy, disks: DiskAccess) -> None:
        self._node, self._devices, self._policy, self._disks = node, devices, policy, disks

    async def obstacle(self, stack: PeerStack, seen: Sequence[tuple[Lease, list[Device]]]) -> Obstacle | None:
        """Name the first fault. ``seen``: the leases whose LUNs this node has, each with its devices."""
        if any(self._is_prepared(device) for _, candidates in seen for device in candidates):
            return None  # the rule's steps attach the disks
        neighbours = self._devices.other_nodes.names.neighbours or ()
        holder = next((each.published for each in neighbours if each.node == stack.holder), PublishedFacts(frozenset()))
        if missing := _missing_luns(stack, {lease.resource.lun for lease, _ in seen}, holder):
            reason = f"its stack also lies on {format_names(missing)}, which {self._node} does not see"
            remedy = f"map {format_names(missing)} to {self._node}, and scan for it there"
            return Obstacle.for_lease(seen[0][0], ObstacleCause.DISK, reason, remedy)
        for lease, candidates in seen:
            if fault := self._size_fault(lease, candidates[0], holder) or await self._path_fault(lease, candidates):
                return Obstacle.for_lease(lease, ObstacleCause.DISK, *fault)
        return None

    def _is_prepared(self, device: Device) -> bool:
        rules = rules_for_device(self._policy.now, device)
        return any(rule.prepare and match_device(rule, device) is not MatchResult.NO for rule in rules)

    def _size_fault(self, lease: Lease, device: Device, holder: PublishedFacts) -> tuple[str, str] | None:
        """Return the reason and remedy if the size or the partition differs here.

        A first use makes the kernel read a changed partition table, but it cannot do that for a multipath map.
        """
        resource, node = lease.resource, self._node
        ours, theirs = (each.disks.get(resource.lun) for each in (self._devices.publication.published(), holder))
        if ours and theirs and 0 < ours.size_bytes < theirs.size_bytes:
            reason = f"it has {theirs.size_bytes} bytes on {lease.holder.node}, but only {ours.size_bytes} on {node}"
            return reason, f"scan its size again on {node}, and resize its multipath map if it has one"
        if not resource.path or is_volume(resource):
            return None
        if resource not in device.resources:
            update = "kpartx -u" if device.name.startswith("dm-") else "partx --update"
            return f"{node} does not know this partition yet", f"on {node}: {update} {device.path}"
        extents = dict(device.extents).get(resource)
        if (
            device.name.startswith("dm-")
            and device.start is not None
            and extents
            and lease.extents not in ((), extents)
        ):
            whole = self._devices.known[device.below[0]].device
            return f"this partition has another size or place on {node}", f"on {node}: kpartx -u {whole.path}"
        return None

    async def _path_fault(self, lease: Lease, candidates: Sequence[Device]) -> tuple[str, str] | None:
        disks = [each.dev for each in self._devices.catalogue.non_volumes_on(lease.resource.lun) if not each.below]
        if await asyncio.to_thread(self._is_reachable, disks, candidates):
            return None
        return f"it has no live path on {self._node}", f"repair the paths from {self._node} to the storage"

    def _is_reachable(self, disks: Sequence[DevNum], candidates: Iterable[Device]) -> bool:
        """Return True if a disk runs and one of the devices has a path.

        A disk that is offline fails I/O, and a map or a namespace without a path may queue it. DRBD has no disks.
        """
        with contextlib.suppress(sysfs.Unreadable):
            if disks and not any(paths.is_running(f"{sysfs.link_of(self._disks.root, dev)}/device") for dev in disks):
                return False
        return any(paths.find_no_path(self._disks, device.dev) is None for device in candidates)


def _missing_luns(stack: PeerStack, seen: set[str], holder: PublishedFacts) -> list[str]:
    """List the LUNs of a stack that only its holder sees.

    A disk may be leased under two names, of which this node knows only one. DRBD lies on other disks on each node.
    """
    luns = {lease.resource.lun for lease in stack.leases}
    missing = sorted((luns & holder.luns) - seen)
    second_names = sum(lun.startswith(GIVEN) or is_content_name(lun) or lun in holder.former for lun in seen)
    return missing if len(missing) > second_names and not any(lun.startswith(DRBD) for lun in luns) else []
