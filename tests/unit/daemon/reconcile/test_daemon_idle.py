# SPDX-License-Identifier: GPL-2.0-or-later
"""The work of an idle daemon's rounds is small, and the same for any number of active volumes.

The test stops the daemon's loops, runs one round of each, and counts calls.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from lab_daemon import Lab

from enforcer.daemon.assembly import assemble
from enforcer.daemon.lvm import groups, old_maps
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.daemon.mounts.mounts import MountTracker
from enforcer.daemon.reconcile.reconcile import Reconciler
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTarget
from enforcer.storage.identity import system
from enforcer.storage.lvm import metadata
from tools.rig.disks import Disks
from tools.rig.machine import Machine, naa, page83
from tools.rig.tables import DictTable
from tools.scaling.daemon import POLICY

GROUP, DISK = "g" * 32, "p" * 32
VOLUME = """v{0} {{ id = "{0:032}" status = ["VISIBLE"]
segment1 {{ start_extent = 0 extent_count = 1 type = "striped" stripes = ["pv0", {0}] }} }}
"""
FILE_CALLS = {"open", "listdir", "scandir", "readlink", "stat", "lstat", "access"}
CALLS = {
    asyncio.to_thread.__code__: "hand-overs",
    DictTable.get.__code__: "lookups",
    system.cached_stat.__code__: "files",
    system._SystemDeviceSearch.run.__code__: "searches",
    OldMaps._read_table.__code__: "tables",
    groups.GroupReader.read_group.__code__: "groups",
    old_maps.fits.__code__: "comparisons",
}


def furnish(root: Path, volumes: int, patch: pytest.MonkeyPatch) -> None:
    """One disk with a group, all of whose volumes are active."""
    machine = Machine(root)
    machine.scsi("sda", "8:0", vpd83=page83(naa("6" + "0" * 31)))
    for number in range(volumes):
        machine.dm(number, f"vg-v{number}", f"LVM-{GROUP}{number:032}", "sda")
    machine.mountinfo("20 1 0:1 / / rw - tmpfs root rw\n")
    text = f'vg {{ id = "{GROUP}" seqno = 1 extent_size = 8 physical_volumes {{ pv0 {{ id = "{DISK}" pe_start = 0 }} }}'
    group = metadata.parse(f"{text} logical_volumes {{ {''.join(map(VOLUME.format, range(volumes)))} }} }}".encode())

    def all_targets(_disks, dev):
        return (DmTarget(0, 8, "linear", f"8:0 {8 * dev.minor}".encode()),)

    patch.setattr(dmtable, "all_targets", all_targets)
    patch.setattr(groups, "_read_physical_volume", lambda *_: groups._PhysicalVolume(DISK, {}, (group,)))
    patch.setattr(system, "filesystem_of", lambda _: system.DevNum(0, 1))


def work_of_a_round(where: Path, volumes: int) -> Counter[str]:
    work, parts, begun, counting = Counter[str](), {}, set(), threading.Event()

    def count(frame, event, argument):
        if counting.is_set() and event == "c_call" and argument.__name__ in FILE_CALLS:
            work["files"] += 1
        elif counting.is_set() and event == "call" and frame.f_code in CALLS and frame not in begun:
            begun.add(frame)  # a coroutine is called again each time that it goes on
            work[CALLS[frame.f_code]] += 1

    async def keep(part):
        parts[type(part)] = part

    async def one_round():
        await parts[Reconciler].run_once()
        await parts[OldMaps].compare_all()
        await parts[MountTracker].refresh()

    async def scenario():
        async with AsyncExitStack() as stack:
            start = replace(lab.how(), root=root, disks=Disks(root))
            daemon = await assemble(start, lab.gate.in_force(), lab.tasks, stack)
            assert sum(known.guarding.guarded for known in daemon.devices.known.values()) == volumes + 1
            while len(parts) < 3:  # noqa: ASYNC110, the loops begin within a few turns
                await asyncio.sleep(0)
            await lab.tasks.close()
            await one_round()
            await one_round()
            counting.set()
            await one_round()
            counting.clear()
            assert len(parts[OldMaps]._tables) == volumes and not parts[OldMaps].names

    lab, root = Lab(where), where / "machine"
    (where / "policy.d/50-san.toml").write_text(POLICY)
    with pytest.MonkeyPatch.context() as patch:
        furnish(root, volumes, patch)
        for kind in (Reconciler, OldMaps, MountTracker):
            patch.setattr(kind, "run", keep)
        threading.setprofile(count)
        sys.setprofile(count)
        try:
            asyncio.run(scenario())
        finally:
            sys.setprofile(None)
            threading.setprofile(None)
    return work


def test_a_round_does_little_and_no_more_for_more_volumes(tmp_path_factory: pytest.TempPathFactory) -> None:
    few, many = (work_of_a_round(tmp_path_factory.mktemp("idle"), volumes) for volumes in (2, 20))
    assert few == many
    assert few["groups"] == 1, "another node can change the group"
    assert not few["searches"] and not few["tables"] and not few["comparisons"]
    assert few["hand-overs"] and few["files"], "the work is seen"
