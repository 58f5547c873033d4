# SPDX-License-Identifier: GPL-2.0-or-later
"""A node with three disks, for the tests of pools."""

from __future__ import annotations

import os
from functools import partial
from types import SimpleNamespace

from lab_court import entry
from lab_node import DISK, OTHER, SECOND, disk
from lab_pool_labels import ZFS_LIST_AT, zfs_label

from enforcer.daemon.leases.release.release_notices import is_being_released
from enforcer.daemon.pools import judge, watch
from enforcer.daemon.pools.late_members import LateMembers
from enforcer.daemon.pools.older_pools import OlderPools
from enforcer.kernel.abi import GuardFlag, Op
from enforcer.model.disks.pools import Pool, PoolKind
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.storage import mounts
from enforcer.storage.pools import md
from enforcer.storage.pools.zfs import ZfsConfig
from tools.rig.disks import SIZE
from tools.rig.labels import md_label

BOOKS = Pool(PoolKind.MD, "07" * 16, "books")
TANK = Pool(PoolKind.ZFS, "7", "tank")
THIRD = DevNum(8, 64)
C = ResourceId("wwn-c")
ADD_NEW_DISK = 0x40140921
PATHS = {b"/dev/a": DISK, b"/dev/b": SECOND, b"/dev/c": THIRD}
MIRROR = ZfsConfig(TANK, (b"/dev/a", b"/dev/b"))


class Site:
    """A node whose md and ZFS run what the test says."""

    def __init__(self, court, monkeypatch):
        self.court, self.node, self.store = court, court.node, court.node.store
        self.in_md, self.imported, self.suspended, self.tool_runs = {}, {}, False, True
        self.conflicts, self.config = [], ZfsConfig()
        court.paths |= PATHS
        self.node.add(disk(THIRD, "sde", C))
        for dev in PATHS.values():
            (self.node.sysfs / f"sys/dev/block/{dev}/size").write_text(str(SIZE // 512))
        (self.node.sysfs / "proc/spl").mkdir(parents=True)
        (self.node.sysfs / "proc/mdstat").touch()
        self.node.disks.zfs = SimpleNamespace(
            configs=lambda: self.imported,
            full_config=lambda name: self.imported[name],
            is_suspended=lambda _: self.suspended,
        )
        monkeypatch.setattr(md, "members", lambda _: self.in_md)
        monkeypatch.setattr(mounts, "device_at", lambda _, path: [PATHS[path]] if path in PATHS else [])
        monkeypatch.setattr(judge, "read_command", lambda *_: (b"tank", self.config))
        for module in (watch, judge):  # a thread may have another name than its process
            monkeypatch.setattr(module, "process_name", lambda _: "leader" if self.tool_runs else None)
        monkeypatch.setattr(watch, "boot_ns", self.node.now)
        self.start()

    def start(self):
        node = self.node
        self.watch = self.court.watch
        self.late = LateMembers(node.devices, node.leases, self.watch.reader)
        self.older = OlderPools(
            node.devices,
            node.leases,
            self.watch,
            lambda *_: None,
            is_being_released=partial(is_being_released, node.client),
            stored_leases=node.store.leases,
        )

    @property
    def recorded(self):
        return [(intent.dev, verdict.effect) for intent, verdict in self.court.recorded]

    @property
    def last_recorded(self):
        return self.court.recorded[-1][1]

    def label(self, pool, *devices):
        at, label = (4096, md_label(bytes.fromhex(pool.id))) if pool.kind is PoolKind.MD else (ZFS_LIST_AT, None)
        for dev in devices:
            self.node.disks.write(dev, at, label or zfs_label(int(pool.id)))

    def wipe(self, dev):
        self.node.disks.write(dev, 0, bytes(128 << 10))

    async def asks(self, dev, comm="mdadm", op=Op.FILE_OPEN, **more):
        node, self.tool_runs = self.node, True
        verdict = (await self.court.judging(entry(op, dev, comm=comm.encode(), tid=os.getpid(), **more)))[1]
        node.leases.acquirer.end_permit(5)
        return verdict

    async def zfs(self, command, config=MIRROR):
        self.config = config
        return await self.asks(None, "zpool", Op.POOL, cmd=command)

    async def settles(self):
        """The tool has ended. Returns what is held after some looks."""
        self.tool_runs = False
        for _ in range(3):
            await self.watch.scan()
            await self.late.check_stopped_pools(self.node.now())
            await self.older.acquire_missing_leases(
                SimpleNamespace(record_conflict=lambda device, _: self.conflicts.append(device.resources))
            )
            await self.node.leases.releaser.release_unused()
        return set(self.store.ours())

    def admitted(self):
        return {dev for dev in PATHS.values() if self.node.entry(dev).flags & GuardFlag.POOL}

    def runs(self, *devices):
        self.in_md = dict.fromkeys(devices)
        for dev in PATHS.values():
            self.node.count(dev, int(dev in devices))

    def elsewhere(self, pool):
        self.store.hold(pool.resource, OTHER, facts={str(pool.resource): pool.name})
