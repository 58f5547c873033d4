# SPDX-License-Identifier: GPL-2.0-or-later
"""Chooses the disks of this node that are compared by their content, and reads them."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.known import KnownDevice
from enforcer.daemon.devices.peers.other_names import DRBD, GIVEN
from enforcer.daemon.usage.counts import UseCounts
from enforcer.model.disks.disk_content import is_content_name
from enforcer.model.disks.resource import Device, DevNum, UseKind
from enforcer.policy.match import MatchResult, match_device, rules_for_device
from enforcer.policy.rules import Rule, RuleMode
from enforcer.storage import sysfs
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.identity.fingerprints import Fingerprint, read_fingerprint
from enforcer.storage.identity.names import is_node_only
from enforcer.storage.lvm.tables import is_internal
from enforcer.storage.paths import open_live
from enforcer.storage.read_only import is_read_only
from enforcer.storage.usage.write_counts import WriteCounts

log = logging.getLogger(__name__)
_WORLD_WIDE = ("wwn-", "eui-", "nvme-uuid.", "rbd-", "dasd-")
_READ_WAIT = WaitPolicy(20.0)


@dataclass(frozen=True, slots=True)
class OwnDisk:
    """A whole disk."""

    lun: str  # as its hardware names it
    paths: tuple[Device, ...]
    devices: frozenset[DevNum]  # the paths, and all that stands on them
    below_drbd: bool
    place: str = ""  # these two only without an identity
    generation: object = None
    is_apart: bool = False  # it is not compared now, but a boot finds it without its swap or its volumes
    has_enforced_part: bool = False  # a rule refuses that part, so the disk has never been open

    @property
    def name(self) -> str:
        return self.paths[0].name

    @property
    def is_nameless(self) -> bool:
        """True if the disk has neither an identity nor a content name."""
        return is_node_only(self.paths[0].resources[0].lun)

    @property
    def world_wide(self) -> bool:
        return self.lun.startswith(_WORLD_WIDE) and not self.paths[0].unidentified


class OwnDisks:
    """The disks of this node that are compared by their content.

    All methods run on the daemon's loop.
    """

    def __init__(self, devices: Devices, policy: CurrentPolicy, uses: UseCounts, disks: DiskAccess) -> None:
        self._devices, self._policy, self._uses, self._disks = devices, policy, uses, disks
        self._cache_key: object = None
        self._read_only: list[DevNum] = []
        self.all: dict[str, OwnDisk] = {}
        self.nameless = frozenset[str]()  # all names that only this node has, also of the disks that are left out
        self.present = frozenset[str]()  # likewise, as the hardware names them

    async def refresh(self, named: Collection[str]) -> None:
        """Choose again if a device or its rule has changed. ``named``: the LUNs that have a content name."""
        catalogue, is_ro = self._devices.catalogue, partial(is_read_only, self._disks.root)
        cache_key = catalogue.changes, catalogue.guarding_changes, self._policy.now.generation, named
        if cache_key == self._cache_key and all(map(is_ro, self._read_only)):
            return
        paths, nameless, gone = dict[str, list[KnownDevice]](), set[str](), self._devices.classifier.gone
        async for known in in_batches(catalogue.known.values()):
            nameless.update(each.lun for each in known.device.resources if is_node_only(each.lun))
            found = known.scanned
            if found and found.resources and not found.below and found.dev not in gone:
                paths.setdefault(_hardware_name(found), []).append(known)
        chosen = [x async for lun in in_batches(paths) for x in self._select(lun, paths[lun], lun in named)]
        self._read_only = [x.paths[0].dev for x in chosen if x.lun not in named and is_ro(x.paths[0].dev)]
        self.all = {each.lun: each for each in chosen if each.paths[0].dev not in self._read_only}
        self.nameless, self.present, self._cache_key = frozenset(nameless), frozenset(paths), cache_key

    def _select(self, lun: str, paths: list[KnownDevice], has_name: bool) -> Iterator[OwnDisk]:
        """Yield the disk, unless it is the system's or an administrator has configured it."""
        disks = tuple(each.scanned for each in paths if each.scanned and each.scanned.size_bytes)
        if not disks or lun.startswith((GIVEN, DRBD)) or (not has_name and all(each.problem for each in disks)):
            return
        if self._has_rule(disks[0], has_name) or self._is_removable(disks[0]):
            return  # most LUNs of a large node end here
        stack = [*disks, *(each for disk in disks for each in self._devices.catalogue.above(disk.dev))]
        known = [*filter(None, map(self._devices.known.get, (each.dev for each in stack)))]
        is_apart = any((x.device.system and not has_name) or self._has_rule(x.device, has_name) for x in known)
        if is_apart and (has_name or not is_node_only(lun)):
            return
        below_drbd = any(each.name.startswith("drbd") for each in stack)
        place = self._place(disks[0]) if is_node_only(lun) else ("", None)
        is_enforced = any(each.guarding.rule and each.guarding.enforced_by for each in known)
        yield OwnDisk(lun, disks, frozenset(each.dev for each in stack), below_drbd, *place, is_apart, is_enforced)

    def _has_rule(self, device: Device, has_name: bool) -> bool:
        """Return True if a rule settles how this disk is treated.

        A rule for all disks says nothing of this one. And a rule that leases a disk needs the name that it has.
        """
        for rule in rules_for_device(self._policy.now, device):
            fits = match_device(rule, device)
            if fits is not MatchResult.NO and (rule.multi_attached is False or (_names_disks(rule) and not has_name)):
                return True
            if fits is MatchResult.YES and UseKind.MOUNT in rule.on and not rule.is_narrow:
                return rule.mode is RuleMode.OFF
        return False

    def _is_removable(self, disk: Device) -> bool:
        """Return True for a drive with removable media.

        A read would start its motor, and the kernel does not report its next medium.
        """
        try:
            return sysfs.read_text(f"{sysfs.link_of(self._disks.root, disk.dev)}/removable") == "1"
        except sysfs.Unreadable:
            return False

    def _place(self, disk: Device) -> tuple[str, object]:
        try:
            generation = sysfs.generation(self._disks.root, disk.dev)
        except sysfs.Unreadable:
            generation = None
        path = generation[0].partition("/sys/devices/")[2] if generation else disk.name
        slot = path if path.startswith("virtual/") else path.removesuffix(disk.name)  # a boot may name it otherwise
        return f"{slot} {disk.size_bytes}", generation

    def sharers(self, lun: str) -> frozenset[str]:
        """Name the other nodes that have a LUN which is enforced here."""
        devices = self._devices
        guardings = (devices.known[each.dev].guarding for each in devices.catalogue.on_lun(lun))
        is_enforced = any(each.guarded and not each.audit for each in guardings)
        return devices.other_nodes.nodes_by_lun().get(lun, frozenset()) if is_enforced else frozenset()

    def is_used(self, disk: OwnDisk) -> bool:
        """Return True if something may write to the disk.

        An idle volume does not, but a thin pool or a mirror does.
        """
        known = filter(None, map(self._devices.known.get, disk.devices))
        used = (x.device for x in known if x.device.in_use or self._uses.permitted_count(x.device.dev) > 0)
        return any(is_internal(each) or not self._is_mapped(each) for each in used)

    def sectors_written(self, disk: OwnDisk) -> int | None:
        """Count the sectors that this node has changed on the disk. None if that is unknown."""
        counts = [WriteCounts(self._disks.root).changed_sectors(path.dev) for path in disk.paths]
        return None if None in counts else sum(filter(None, counts))

    def _is_mapped(self, device: Device) -> bool:
        above = {each.dev: each for each in self._devices.catalogue.above(device.dev)}
        return any(each.name.startswith("dm-") and above.keys().isdisjoint(each.below) for each in above.values())

    async def read(self, disk: OwnDisk) -> Fingerprint:
        """Read it by the first path that works. No map is opened, because that would keep it from being removed.

        Raises OSError, also TimeoutError.
        """
        for path in disk.paths[:-1]:
            try:
                return await self._disks.ask(_READ_WAIT, path.dev, partial(self._read, path))
            except OSError:
                continue
        return await self._disks.ask(_READ_WAIT, disk.paths[-1].dev, partial(self._read, disk.paths[-1]))

    def _read(self, path: Device) -> Fingerprint:
        with open_live(self._disks, path.dev, os.O_RDONLY | os.O_DIRECT) as disk:
            return read_fingerprint(disk.read, path.size_bytes)


def _hardware_name(disk: Device) -> str:
    lun = disk.resources[0].lun
    return disk.renamed[0][1] if is_content_name(lun) else lun


def _names_disks(rule: Rule) -> bool:
    return any(mask.removeprefix("/dev/").strip("*?") for mask in rule.match.device)
