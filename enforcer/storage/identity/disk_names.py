# SPDX-License-Identifier: GPL-2.0-or-later
"""Names the LUN of a device: by a given name, else by its content, else by its hardware.

Besides disks, these have a name of their own:

=====================  ==========================================================================================
DRBD                   resource and volume, which are the same on all of its nodes, whatever disks lie below
nbd, ublk              none that the kernel knows. The storage may be seen by other nodes too, so it is unidentified
others without a disk  refused until somebody gives them a name: they may be clients of a storage network
=====================  ==========================================================================================
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from enforcer.storage import sysfs
from enforcer.storage.identity import hardware, names
from enforcer.storage.identity.duplicate_names import DuplicateNames, is_machine_local
from enforcer.storage.identity.hardware import DiskIdentity, GivenNames
from enforcer.storage.identity.stack import DeviceLayer, LayerKind

_VOLUME = re.compile(r"\.\./resources/(?P<resource>.+)/volumes/(?P<volume>\d+)", re.DOTALL)


class DiskNames:
    """Names the devices of one node."""

    def __init__(self, root: Path, node: str, given: GivenNames | None) -> None:
        self._root, self._node, self._given = root, node, given
        self._same = DuplicateNames(root)
        self.by_content: Mapping[str, str] = {}  # the hardware's name of a disk -> the one that nodes have agreed on

    def start_scan(self) -> None:
        """Prepare for a new scan of all disks."""
        self._same.request_rescan()

    def refresh(self) -> bool:
        """Find out which disks have a given name. True if that has changed. Not for an event loop."""
        return self._given is not None and self._given.refresh()

    def identify(self, layer: DeviceLayer) -> DiskIdentity:
        """Return the identity of the device. Never raises."""
        found = self._identify_hardware(layer)
        try:
            if given := self._given.name_of(layer.directory, layer.dev) if self._given and not layer.dm_uuid else None:
                found = hardware.with_given_name(found, given)
            elif layer.kind is LayerKind.DISK and (why := self._same.describe_conflict(layer.directory, found)):
                elsewhere = not is_machine_local(layer.directory, found)
                found = hardware.with_duplicate_identity(found, layer.name, self._node, why, elsewhere=elsewhere)
        except sysfs.Unreadable as error:
            # It may have another name besides. What the hardware says goes on to keep its lease, and is published.
            why = str(error)
            late = isinstance(error, sysfs.NoAnswerYet)
            return replace(found, problem=found.problem or why, unidentified=found.unidentified or why, late=late)
        if not found.problem and (name := self.by_content.get(found.lun)):
            return hardware.with_name(found, name, "its content, which another node has too")
        return hardware.refuse_unidentified(found)

    def _identify_hardware(self, layer: DeviceLayer) -> DiskIdentity:
        if layer.kind is LayerKind.DISK:
            return hardware.identify(layer.directory, self._node)
        if layer.kind is LayerKind.REPLICA:
            return self._identify_drbd(layer)
        if layer.kind is LayerKind.REMOTE:
            why = f"{layer.name} is a network block device, and the kernel does not say who else uses its storage"
            return hardware.unidentified_disk(layer.name, self._node, why)
        if layer.dm_uuid:
            return DiskIdentity("", problem=f"{layer.dm_name} has no path, and nobody can tell which LUN it led to")
        why = f"{layer.name} is a virtual device and the kernel does not say what is below"
        return DiskIdentity("", problem=f"{why}: {hardware.REMEDY}", unidentified=why)

    def _identify_drbd(self, layer: DeviceLayer) -> DiskIdentity:
        """Name the DRBD volume of this minor.

        The source is drbd_debugfs.c, which is alike in DRBD 8.4 and 9.
        """
        link = self._root / "sys/kernel/debug/drbd/minors" / str(layer.dev.minor)
        try:
            found = _VOLUME.fullmatch(sysfs.escape(os.fsencode(link.readlink())))
        except OSError:
            found = None
        if found is None:
            why = f"the kernel does not say which DRBD volume {layer.name} is"
            remedy = f"mount -t debugfs debugfs /sys/kernel/debug, or {hardware.REMEDY}"
            return DiskIdentity("", problem=f"{why}: {remedy}", unidentified=why)
        name = names.lun_name("drbd", found["resource"], found["volume"])
        return DiskIdentity(name, named_by="resource and volume of DRBD")
