# SPDX-License-Identifier: GPL-2.0-or-later
"""Which LUN a device is that names one: what an administrator says, then its content, then the hardware.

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
from enforcer.storage.identity.hardware import GivenNames, Hardware
from enforcer.storage.identity.same_names import SameNames, in_this_machine
from enforcer.storage.identity.stack import Kind, Layer

_VOLUME = re.compile(r"\.\./resources/(?P<resource>.+)/volumes/(?P<volume>\d+)", re.DOTALL)


class DiskNames:
    """Names the devices of one node."""

    def __init__(self, root: Path, node: str, given: GivenNames | None) -> None:
        self._root, self._node, self._given = root, node, given
        self._same = SameNames(root)
        self.by_content: Mapping[str, str] = {}  # the hardware's name of a disk -> the one that nodes have agreed on

    def look_again(self) -> None:
        """All disks are about to be looked at."""
        self._same.look_again()

    def learn(self) -> bool:
        """Find out which disks have a given name. True if that has changed. Not for an event loop."""
        return self._given is not None and self._given.learn()

    def of(self, layer: Layer) -> Hardware:
        """What the device is called. Never raises."""
        found = self._ask(layer)
        try:
            if given := self._given.name_of(layer.directory, layer.dev) if self._given and not layer.dm_uuid else None:
                found = hardware.with_given_name(found, given)
            elif layer.kind is Kind.DISK and (why := self._same.trouble(layer.directory, found)):
                elsewhere = not in_this_machine(layer.directory, found)
                found = hardware.without_name(found, layer.name, self._node, why, elsewhere=elsewhere)
        except sysfs.Unreadable as error:
            # It may have another name besides. What the hardware says goes on to keep its lease, and is published.
            why = str(error)
            late = isinstance(error, sysfs.Late)
            return replace(found, problem=found.problem or why, unidentified=found.unidentified or why, late=late)
        if not found.problem and (name := self.by_content.get(found.lun)):
            return hardware.with_name(found, name, "its content, which another node has too")
        return hardware.refuse_unidentified(found)

    def _ask(self, layer: Layer) -> Hardware:
        if layer.kind is Kind.DISK:
            return hardware.identify(layer.directory, self._node)
        if layer.kind is Kind.REPLICA:
            return self._replica(layer)
        if layer.kind is Kind.REMOTE:
            why = f"{layer.name} is a network block device, and the kernel does not say who else uses its storage"
            return hardware.nameless(layer.name, self._node, why)
        if layer.dm_uuid:
            return Hardware("", problem=f"{layer.dm_name} has no path, and nobody can tell which LUN it led to")
        why = f"{layer.name} is a virtual device and the kernel does not say what is below"
        return Hardware("", problem=f"{why}: {hardware.REMEDY}", unidentified=why)

    def _replica(self, layer: Layer) -> Hardware:
        """The DRBD volume of this minor, from drbd_debugfs.c, which is alike in DRBD 8.4 and 9."""
        link = self._root / "sys/kernel/debug/drbd/minors" / str(layer.dev.minor)
        try:
            found = _VOLUME.fullmatch(sysfs.escape(os.fsencode(link.readlink())))
        except OSError:
            found = None
        if found is None:
            why = f"the kernel does not say which DRBD volume {layer.name} is"
            remedy = f"mount -t debugfs debugfs /sys/kernel/debug, or {hardware.REMEDY}"
            return Hardware("", problem=f"{why}: {remedy}", unidentified=why)
        name = names.lun_name("drbd", found["resource"], found["volume"])
        return Hardware(name, named_by="resource and volume of DRBD")
