# SPDX-License-Identifier: GPL-2.0-or-later
"""A node leaves its store on sanlock only if the settings name another LUN or cluster."""

import asyncio
from dataclasses import replace

import pytest

from enforcer import settings
from enforcer.install import old_store
from enforcer.model.disks.resource import DevNum
from enforcer.settings.sections import ClusterChange, StoreIdentity
from enforcer.storage import mounts
from tools.rig import many_luns


@pytest.mark.parametrize(
    ("device", "cluster", "moves"), [("sdb", "a", False), ("dm-0", "a", False), ("sdb", "b", True), ("sdc", "a", True)]
)
def test_a_new_path_to_the_same_lock_lun_is_no_move(tmp_path, monkeypatch, device, cluster, moves):
    machine = many_luns.make(tmp_path, 0, 0)
    for number, name in enumerate(("sda", "sdb", "sdc")):
        machine.lun(name, DevNum(8, 16 * number), many_luns.name(1 + number // 2), wire=f"host{number}")
    machine.dm(0, "locks", f"mpath-3{many_luns.name(1).removeprefix('wwn-0x')}", "sda", "sdb")
    numbers = {f"/dev/{name}".encode(): [machine.number(name)] for name in machine.dirs}
    monkeypatch.setattr(mounts, "device_at", lambda _, path: numbers.get(path, []))
    monkeypatch.setattr(old_store.OldStore, "_read", lambda *_: asyncio.sleep(0, old_store._OldStoreContents()))
    paths = f'paths = {{ run_dir = "{tmp_path}/run", state_dir = "{tmp_path}/state" }}\n'
    before, written = (
        settings.parse(f'{paths}store = {{ kind = "sanlock", host_id = 1, device = "/dev/{x}", cluster = "{y}" }}')
        for x, y in (("sda", "a"), (device, cluster))
    )
    before = replace(before, change=ClusterChange(StoreIdentity.of(written.store), StoreIdentity.of(before.store)))
    notes = asyncio.run(old_store.OldStore(before, written, tmp_path).leave(force=False))
    assert any("old cluster was not notified" in note for note in notes) is moves
