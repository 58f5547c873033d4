# SPDX-License-Identifier: GPL-2.0-or-later
"""A node's leases over a made-up sysfs, from which a test deletes disks in the kernel's steps."""

from __future__ import annotations

import shutil

from lab_waiting import LONG_S

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.release import kept_leases
from enforcer.daemon.leases.release.kept_leases import LeftoverMounts
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring.devices import make_devices
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.lease import Granted
from enforcer.policy.rules import Defaults, Match, Policy, Rule
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.resolve import Identities
from enforcer.storage.identity.system import SystemDevices
from tools.rig.disks import LabDisks
from tools.rig.leases import ignore, lab_leases, no_bystanders, no_outdated_stacks
from tools.rig.machine import Machine
from tools.rig.tables import DictTables

SAN = Rule("san", frozenset(UseKind) - {UseKind.UMOUNT}, match=Match(device=("wwn-*", "eui.*", "nvme-*")))


class Host(Machine):
    """Devices are named as in the kernel. ``start`` begins a daemon, also the second one."""

    def __init__(self, root, store, me):
        super().__init__(root)
        self.store = store
        self.me = me
        self.numbers = {}
        self.tables = DictTables()
        self.disks = LabDisks(root)
        self.policy = CurrentPolicy(Policy(rules=(SAN,), defaults=Defaults(), generation=1))
        self.run_dir = root / "run"
        self.run_dir.mkdir()
        self.process(1, "systemd", 1)

    def start(self):
        identities = Identities(self.root, memory=MapMemory(self.run_dir / "maps"), given=None, volumes=None)
        self.devices = make_devices(
            self.tables,
            identities,
            policy=self.policy,
            system=lambda **_: SystemDevices({}),
            deadline=False,
            run_dir=self.run_dir,
            alone=False,
            outdated=no_outdated_stacks(),
        )
        uses = UseCounts(self.tables, self.disks)
        luns = ReservedLuns((), self.run_dir, self.me.boot_id)
        reservations = Reservations(
            self.devices,
            self.store,
            self.me,
            self.disks,
            luns,
            uses.writer_counts,
            notice=ignore,
            bystanders=no_bystanders(),
        )
        self.leases = lab_leases(
            LeaseClient(self.store, self.me, lambda: None, multi_attached=None),
            self.devices,
            uses,
            self.disks,
            reservations,
        )
        self.leftovers = LeftoverMounts(self.leases.kept, self.devices, uses, self.disks, self.run_dir / "on-host")
        self.look()

    def look(self):
        for name in self.dirs:
            if name not in self.numbers:
                self.numbers[name] = self.number(name)
                self.disks.write(self.numbers[name], 0, b"")
        self.devices.scanner.scan_all_blocking()

    def disk(self, name, lun="a"):
        self.lun(name, DevNum(8, 16 * (ord(name[-1]) - ord("a"))), "6" + lun * 31)

    def number(self, name):
        """Also of a device that has gone."""
        return self.numbers.get(name) or super().number(name)

    def device(self, name):
        return self.devices.known[self.numbers[name]].device

    def count(self, name, uses=1):
        self.tables.ledger[self.numbers[name].to_kernel()] = abi.LedgerEntry(uses=uses)

    def filesystem(self, name):
        """Let the kernel know of a filesystem on a device. No mount namespace has it."""
        number = self.numbers[name].to_kernel()
        self.tables.supers.put(number, abi.Super(dev=number))

    async def use(self, device, *names, facts=None):
        """Take the leases of a device, and let the kernel count a use of these."""
        granted = await self.leases.acquire(device, 1, facts or {}, budget_s=LONG_S)
        assert isinstance(granted, Granted), granted
        for name in names:
            self.count(name)
        self.leases.acquirer.end_permit(1)
        return granted

    def leave_sysfs(self, name):
        """The first half of a deletion: the disk is gone, and its requests are not. Returns its hardware."""
        hardware = self.dirs[name].parents[1]
        for dev in self.unlist(name):
            self.disks.remove(dev)
            self.devices.classifier.forget(dev)
        return hardware

    def delete(self, *names):
        for name in names:
            shutil.rmtree(self.leave_sysfs(name))

    async def held(self):
        """Try to give everything back, and count what is left in the store."""
        await self.leases.releaser.release_unused()
        return len(await self.store.leases())

    async def leak(self, name, comm="node_exporter"):
        """The host mounts a device, the process 77 copies that mount, and the host unmounts it."""
        self.process(1, "systemd", 1, name)
        await self.leftovers.run_once()
        self.process(77, comm, 2, name)
        self.process(1, "systemd", 1)
        await self.leftovers.run_once()


def without_delay(monkeypatch):
    monkeypatch.setattr(kept_leases, "_UMOUNT_NS", 0)
