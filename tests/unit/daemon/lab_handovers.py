# SPDX-License-Identifier: GPL-2.0-or-later
"""One side of a hand-over, with made-up guests."""

from __future__ import annotations

import asyncio
import threading

import pytest
from lab_node import A1, ME, OTHER, PART, SECOND, B
from lab_volumes import GUEST, Shared, X, resource
from lab_waiting import LONG_S

from enforcer.daemon.requests.stages import agreement_stage
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.disks.volumes import WISHES
from enforcer.model.lease import Handover
from enforcer.storage.guests import qemu
from enforcer.util.errors import EnforcerError

SOCKET, DEFER, FILE = "-incoming unix:/run/x", "-incoming defer", "-incoming file:/saved"
DISKS = pytest.mark.parametrize(("dev", "own"), [(X, resource("x")), (SECOND, B), (PART, A1)], ids=["lv", "lun", "p1"])
LISTENS, DEFERS, RELEASED = {"guest": "qemu:1", "heir": "qemu:1/7"}, {"heir": "qemu:1/7"}, {"guest": "qemu:1"}
THERE = Handover(OTHER.node, OTHER.boot_id, "qemu:1/7")


def here(guest):
    return Handover(ME.node, ME.boot_id, guest)


class Side(Shared):
    """One node of a migration, with guest 1 in its only QEMU. ``migrates``: what the guest's manager says."""

    def __init__(self, court, monkeypatch):
        super().__init__(court, monkeypatch, managers=self)
        self.activate(X, 100, 10)
        self.store, self.options, self.migrates, self.wishes = self.node.store, "", False, []
        self.answers = threading.Event()
        self.answers.set()
        self.store.during = self._note_wishes
        monkeypatch.setattr(
            qemu, "read_process", lambda _: qemu.GuestProcess.from_command_line("kvm", f"-id 1 {self.options}".split())
        )
        monkeypatch.setattr(agreement_stage, "SOON_POLL_S", 0.001)
        monkeypatch.setattr(agreement_stage, "last_try_ns", self._soon_ns)

    def _soon_ns(self, *_):
        """A caller gets a few tries, however slow the machine is."""
        self.tries += 1
        return 1 << 62 if self.tries < 5 else 0

    async def _note_wishes(self, _call):
        made = [dict(lease.facts) for lease in self.messages()]
        self.wishes += [facts for facts in made if facts not in self.wishes]

    def messages(self):
        return [lease for (r, node), lease in self.store.records.items() if (r.lun, node) == (WISHES, ME.node)]

    def confirm_migration(self, guest):
        assert self.answers.wait(LONG_S)
        if not self.migrates or guest != "qemu:1":
            raise EnforcerError("it is saved")

    async def starts(self, dev, options, pid=GUEST):
        self.options, self.tries = options, 0
        return await self.open(dev, comm=b"kvm", tgid=pid)

    def other_says(self, own, facts):
        self.store.hold(ResourceId(WISHES, ("1",)), mode=Mode.CW, facts={"for": str(own), **facts})

    def other_holds(self, own, handover=None):
        return self.store.hold(own, handover=handover, extents=((100, 10),) if own == resource("x") else ())

    async def round(self):
        before = asyncio.all_tasks()
        stored = await self.store.leases()
        await self.volumes.handovers.on_snapshot(stored)
        await self.volumes.double_writes.on_snapshot(stored)
        await asyncio.gather(*asyncio.all_tasks() - before)

    def offered(self, own):
        return self.store.records[own, ME.node].handover

    def has_written(self, dev, sectors):
        fields = [0] * 6 + [sectors] + [0] * 10
        (self.node.sysfs / f"sys/dev/block/{dev}/stat").write_text(" ".join(map(str, fields)))
