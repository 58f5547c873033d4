# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises the maps on a disk that write nothing by themselves: of Kubernetes' drivers, and of LUKS below GFS2.

Such a *passive* map has only linear and crypt targets, has the resources of its disk, and is guarded as strictly. So
each use of it is judged by its own number, and it can be a carrier, as a multipath map is.
"""

from __future__ import annotations

from dataclasses import replace

from enforcer.cluster.filesystems.dlm import CLUSTER_NAME
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import Device, DevNum
from enforcer.policy.engine import decide_guard
from enforcer.storage import dmtable
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.dmtable import DmTable
from enforcer.storage.identity import names

_PASSIVE = frozenset({"linear", "crypt"})
_LUKS = "CRYPT-LUKS"  # begins the uuid of a mapping (dm_prepare_uuid in lib/libdevmapper.c of cryptsetup)


class PassiveMaps:
    """Recognises a passive map by its tables.

    It keeps no state, so a restart of the daemon changes no answer.
    """

    def __init__(self, devices: Devices, policy: CurrentPolicy, disks: DiskAccess) -> None:
        self._devices = devices
        self._policy = policy
        self._disks = disks

    def would_be_passive(self, table: DmTable, below: DevNum) -> bool:
        """True if a table makes a passive map on this device. It must have the name, uuid and number of its map."""
        disk = self._devices.known.get(below)
        if disk is None or table.dev is None or any(target.type not in _PASSIVE for target in table.targets):
            return False
        if names.lvm_uuid(table.uuid) or names.kpartx_part(table.uuid):
            return False  # it is a part of the disk, with a lease of its own
        name = f"dm-{table.dev.minor}"
        aliases = (*map(str, disk.device.resources), name, f"/dev/{name}", *names.map_aliases(table.name, table.uuid))
        expected = replace(disk.device, dev=table.dev, name=name, aliases=aliases, below=(below, *disk.device.below))
        guarding = decide_guard(self._policy.now, expected, disk.facts)
        return guarding.guarded and (disk.guarding.audit or not guarding.audit)

    def can_share_luks(self) -> bool:
        """True if this node can have a cluster filesystem on LUKS under a lease that other nodes see."""
        return not self._devices.other_nodes.alone and (self._disks.root / CLUSTER_NAME.relative_to("/")).exists()

    def would_be_shared_luks(self, table: DmTable, disk: Device) -> bool:
        """True for a passive table of LUKS on such a node, unless it leads an existing map to another disk."""
        if table.dev is None or not (table.uuid.startswith(_LUKS) and self.can_share_luks()):
            return False
        if self._disks.exists(table.dev):
            known = self._devices.known.get(table.dev)
            if known is None or not known.guarding.guarded or known.device.below[:1] != (disk.dev,):
                return False
        return self.would_be_passive(table, disk.dev)

    def is_shared_luks(self, name: str, below: DevNum) -> bool:
        """Check as :meth:`is_passive` does, but only for LUKS on a node that can share it."""
        return self.can_share_luks() and self.is_passive(name, below, _LUKS)

    def is_passive(self, name: str, below: DevNum, uuid_prefix: str = "") -> bool:
        """True if the map of this name on that device is passive, also with its loaded table. Not for the loop."""
        try:  # a holder that is no map has no name, and the kernel finds none
            table = dmtable.with_map_identity(self._disks, DmTable(name, "", None, ()))
            if table.dev is None or not table.uuid.startswith(uuid_prefix) or not self.would_be_passive(table, below):
                return False  # its table need not be read
            return self.would_be_passive(replace(table, targets=dmtable.all_targets(self._disks, table.dev)), below)
        except OSError:
            return False
