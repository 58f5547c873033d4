# SPDX-License-Identifier: GPL-2.0-or-later
"""A join waits for the tables that are on their way, and only for those."""

import asyncio
from types import SimpleNamespace

from enforcer.daemon.reservations import table_loads
from enforcer.model import request_clock
from enforcer.model.disks.resource import DevNum
from enforcer.storage.dmtable import DM_TABLE_LOAD

SDA, SDB = DevNum(8, 0), DevNum(8, 16)
LOADS = f"16 0x3 {DM_TABLE_LOAD:#x} 0x1000"


def show(root, tid, call):
    (root / f"proc/{tid}").mkdir(parents=True, exist_ok=True)
    (root / f"proc/{tid}/syscall").write_text(call)


async def has_ended(loads, path):
    with request_clock.running(0.5):  # a caller without time to spare
        return await loads.await_end({path})


def test_each_of_two_loads_counts_until_it_has_ended_and_not_for_a_later_thread_with_its_id(tmp_path, monkeypatch):
    monkeypatch.setattr(table_loads, "_FORGET_S", 0)

    async def scenario():
        loads = table_loads.TableLoads(SimpleNamespace(root=tmp_path))
        for tid, path in ((7, SDA), (8, SDB)):
            show(tmp_path, tid, LOADS)
            loads.record_load(tid, 0x1000, [path])
        await asyncio.sleep(0.01)
        assert not await has_ended(loads, SDA) and not await has_ended(loads, SDB)
        (tmp_path / "proc/7/syscall").unlink()
        await asyncio.sleep(0.01)
        show(tmp_path, 7, "running")
        assert await has_ended(loads, SDA) and not await has_ended(loads, SDB)

    asyncio.run(scenario())
