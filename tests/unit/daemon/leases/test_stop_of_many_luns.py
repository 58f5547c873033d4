# SPDX-License-Identifier: GPL-2.0-or-later
"""The stop of many LUNs that were taken over does not read the kernel's table of uses once for each."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

from enforcer.daemon.leases.raw_users import RawUseStopper
from enforcer.daemon.takeovers.use_stopper import UseStopper
from tools.rig import many_luns
from tools.rig.disks import Disks


def reads_of_all_uses(root: Path, count: int) -> int:
    lost = list(many_luns.make(root, count, mounted=0).ids().resolve_all())
    reads, cut = [], []

    def writers():
        reads.append(1)
        return {each.dev: {4711} for each in lost}

    def on_lun(lun):
        return [each for each in lost if each.resources[0].lun == lun]

    devices = SimpleNamespace(known={}, catalogue=SimpleNamespace(on_lun=on_lun, non_volumes_on=on_lun))
    uses, disks = SimpleNamespace(writers=writers, writer_counts=lambda _: (1,)), Disks(root)
    raw_users = RawUseStopper(devices.catalogue, disks, root, writers, print, lambda _, device: cut.append(device))
    stopper = UseStopper(devices, uses, disks, raw_users, lambda *_: None, print)
    assert asyncio.run(stopper.stop(lost, (), "a lease was taken over")) == []
    assert len(cut) == count
    return len(reads)


def test_ten_luns_cost_no_more_reads_than_one(tmp_path: Path) -> None:
    assert reads_of_all_uses(tmp_path / "ten", 10) == reads_of_all_uses(tmp_path / "one", 1)
