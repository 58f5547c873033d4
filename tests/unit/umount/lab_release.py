# SPDX-License-Identifier: GPL-2.0-or-later
"""A made-up node with stacks, for ``enforcer umount --release``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.disks.volumes import volume_name
from enforcer.storage import mounts
from enforcer.umount import release_planner
from enforcer.umount.node_stacks import DaemonSnapshot, NodeStacks
from enforcer.umount.plan import shown
from enforcer.umount.planner import MountSnapshot
from enforcer.umount.users.namespaces import MountNamespace
from enforcer.umount.users.subject import NamespaceMounts
from enforcer.util.errors import EnforcerError
from tools.rig.disks import LabDisks
from tools.rig.machine import Machine, lv_uuid

A, B = ResourceId("wwn-0x5000c500a1b2c3d1"), ResourceId("wwn-0x5000c500a1b2c3d2")


class Node(Machine):
    """``sda`` and ``sdb`` are leased. A volume on them has a lease of its own, unless ``is_whole``."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.disks, self.is_whole, self.told = LabDisks(root), False, {}
        self.lun("sda", DevNum(8, 0), A.lun)
        self.lun("sdb", DevNum(8, 16), B.lun)
        self.maps, self.opened, self.mounted, self.system, self.cib = {}, [], [], {}, None
        self.leases = {A: frozenset(), B: frozenset()}

    def map(self, name, target, *lower, uuid=None):
        uuid = lv_uuid(chr(97 + len(self.maps)), "".join(name.split("-")[2:])) if uuid is None else uuid
        dev = self.dm(len(self.maps), name, uuid, *(self.maps.get(each, each) for each in lower))
        self.disks.mapper.names[dev], self.disks.mapper.others[dev] = (name, uuid), target
        self.maps[name] = f"dm-{dev.minor}"
        return self

    def array(self):
        self.md(0, bytes(range(16)), "sda", "sdb")
        self.is_whole = True
        return self

    def thin_pool(self, disk):
        self.map("vg-pool_tmeta", "linear", disk).map("vg-pool_tdata", "linear", disk)
        self.map("vg-pool-tpool", "thin-pool", "vg-pool_tmeta", "vg-pool_tdata")
        self.map("vg-pool", "linear", "vg-pool-tpool").map("vg-flat", "linear", disk)
        return self.map("vg-v", "thin", "vg-pool-tpool").map("vg-idle", "thin", "vg-pool-tpool")

    def dev(self, name):
        return self.number(self.maps.get(name, name))

    def mount(self, name, target):
        self.mounted.append(mounts.Mount(len(self.mounted) + 1, self.dev(name), target.encode(), "ext4", b"", b"rw"))
        return self

    def pacemaker(self, agent, **values):
        pairs = "".join(f'<nvpair id="{name}" name="{name}" value="{value}"/>' for name, value in values.items())
        resource = f'<primitive id="r" class="ocf" type="{agent}"><instance_attributes id="i">{pairs}'
        self.cib = f"<configuration><resources>{resource}</instance_attributes></primitive></resources></configuration>"
        self.process(9, "pacemaker-based", 1)
        return self

    def _cibadmin(self, _words):
        if not self.cib:
            raise EnforcerError("cibadmin fails with exit code 102")
        return self.cib.encode()

    def _as_told(self, device):
        """Give a device the resources that the daemon would."""
        own = tuple(ResourceId(each.lun) for each in device.resources)
        if volume_name(device) and not self.is_whole:
            own = tuple(ResourceId(each.lun, ("lv-flat" if "flat" in volume_name(device) else "lv-x",)) for each in own)
        return replace(device, resources=own, below=(), system=self.system.get(device.dev, ""))

    def devices(self):
        return tuple(map(self._as_told, self.ids().resolve_all()))

    def scene(self, elsewhere=()):
        for name, kernel_name in self.maps.items():
            holders = len([*(self.dirs[kernel_name] / "holders").iterdir()])
            is_mounted = any(each.dev == self.dev(name) for each in (*self.mounted, *elsewhere))
            self.disks.mapper.opens[self.dev(name)] = holders + is_mounted + self.opened.count(name)
        spaces = MountNamespace("mnt:[1]", 0, tuple(self.mounted)), MountNamespace("mnt:[2]", 7, tuple(elsewhere))
        return MountSnapshot(NamespaceMounts(spaces), (9,) * (self.root / "proc/9").exists(), self.root)

    def look(self, ending=(), elsewhere=()):
        told = DaemonSnapshot(self.devices(), self.leases, **self.told)
        return NodeStacks(told, self.scene(elsewhere), ending, self.disks, self._cibadmin)

    def plan(self, name):
        """Return the commands and the reasons for a filesystem on this device."""
        self.mount(name, "/srv")
        planned = release_planner.plan([self.dev(name)], (), self.look([self.dev(name)]), 1.0)
        self.mounted.pop()
        return [shown(step.command) for step in planned.steps], [*planned.keeps]
