# SPDX-License-Identifier: GPL-2.0-or-later
"""An unguarded map keeps its entry through a table load, unless that table leads to a guarded disk."""

from __future__ import annotations

import asyncio

import pytest
from lab_court import LOCAL, TABLE
from lab_node import MAP, SECOND, B, disk, run
from lab_waiting import until

from enforcer.daemon.devices.guard import reloads
from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.model.intent import Effect
from enforcer.storage import dmtable
from enforcer.storage.dmtable import DmTable, DmTarget

TOP = DevNum(253, 10)
IN_CALL = "16 0x3 0xc138fd09 0x0 0x0 0x0 0x0 0x7ffc 0x7f12"
IN_POLL = "7 0x55aa 0x1 0x1388 0x0 0x0 0x0 0x7ffc 0x7f12"


def _linear(dev):
    return (DmTarget(0, 8, "linear", f"{dev} 0".encode()),) if dev else ()


class Maps:
    """A map on a local disk, and another on top. Both are in use. The thread that loads tables lives on."""

    def __init__(self, court):
        self.court = court
        self.node = court.node
        self.has(LOCAL)
        for dev in (MAP, TOP):
            self.node.add(self.node.there[dev])
            self.node.count(dev, uses=1)

    def has(self, live, loaded=None):
        """Change the kernel's tables. No event tells of it."""
        self.tables = (_linear(live), _linear(loaded))
        below = tuple({live, loaded} - {None})
        resources = [resource for dev in below for resource in self.node.there[dev].resources]
        self.node.there[MAP] = disk(MAP, "dm-9", *resources, below=below, size_bytes=4096)
        self.node.there[TOP] = disk(TOP, "dm-10", *resources, below=(MAP, *below), size_bytes=4096)

    def caller(self, says):
        file = self.node.sysfs / f"proc/{TABLE.tid}/syscall"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(says)

    async def load(self, dev):
        self.caller(IN_CALL)
        self.court.table = DmTable("own", "", MAP, _linear(dev))
        return (await self.court.judging(TABLE))[1].effect

    def unguarded(self):
        return {dev for dev in (MAP, TOP) if self.node.entry(dev) and self.node.state(dev) is GuardState.UNGUARDED}

    def reach_guarded(self):
        return all(B in self.node.devices.known[dev].device.resources for dev in (MAP, TOP)) and not self.unguarded()


@pytest.fixture
def maps(court, monkeypatch):
    made = Maps(court)
    monkeypatch.setattr(dmtable, "targets_of", lambda _disks, _dev, loaded=False: made.tables[loaded])
    monkeypatch.setattr(reloads, "_MAX_PAUSE_S", 0.01)
    return made


@pytest.mark.parametrize(("lower", "effect"), [(LOCAL, Effect.PERMIT), (SECOND, Effect.REFUSE), ("/x", Effect.REFUSE)])
def test_a_harmless_or_refused_table_takes_no_entry_away(maps, lower, effect):
    maps.node.store.hold(B)
    assert run(maps.load(lower)) is effect
    assert maps.unguarded() == {MAP, TOP}


def test_mounts_of_a_local_map_ask_while_its_content_may_change(maps):
    async def scenario():
        await maps.load(LOCAL)
        assert not maps.node.entry(MAP).flags & GuardFlag.LOCAL
        maps.caller(IN_POLL)
        await until(lambda: maps.node.entry(MAP).flags & GuardFlag.LOCAL)

    run(scenario())


@pytest.mark.parametrize("caller", [IN_CALL, "running"])
def test_no_scan_frees_a_map_until_its_load_towards_a_guarded_disk_has_failed(maps, caller):
    async def scenario():
        assert await maps.load(SECOND) is Effect.PERMIT
        assert not maps.unguarded()
        maps.caller(caller)
        await maps.node.devices.scanner.scan([MAP, TOP])
        assert not maps.unguarded()
        maps.caller(IN_POLL)
        await until(lambda: maps.unguarded() == {MAP, TOP})

    run(scenario())


def test_a_program_that_comes_right_after_a_failed_load_finds_the_entry(maps):
    async def scenario():
        await maps.load(SECOND)
        maps.caller(IN_POLL)
        await maps.node.devices.scanner.scan_for_use([TOP])
        assert TOP in maps.unguarded()

    run(scenario())


def test_a_map_is_guarded_while_such_a_table_waits_and_free_when_that_is_cleared(maps):
    async def scenario():
        await maps.load(SECOND)
        maps.has(LOCAL, loaded=SECOND)
        maps.caller(IN_POLL)
        await until(maps.reach_guarded)
        maps.has(LOCAL)
        await until(lambda: maps.unguarded() == {MAP, TOP})

    run(scenario())


def test_a_use_that_may_have_written_to_the_guarded_disk_stays_guarded(maps):
    async def scenario():
        await maps.load(SECOND)
        maps.has(SECOND)
        await maps.node.devices.scanner.scan([MAP, TOP])
        maps.has(None)
        maps.caller(IN_POLL)
        await until(lambda: not maps.node.devices.table.reloading)
        assert maps.reach_guarded()

    run(scenario())


def test_a_table_from_before_the_daemon_is_followed_too(maps):
    async def scenario():
        maps.has(LOCAL, loaded=SECOND)
        maps.node.build()
        assert maps.reach_guarded()
        following = asyncio.create_task(reloads.TableReloads(maps.node.devices, maps.node.disks).run())
        await until(lambda: maps.node.devices.table.reloading)
        maps.has(LOCAL)
        await until(lambda: maps.unguarded() == {MAP, TOP})
        following.cancel()

    run(scenario())
