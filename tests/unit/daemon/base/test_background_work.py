# SPDX-License-Identifier: GPL-2.0-or-later
"""Loops that sleep or remember while nothing happens still notice each change."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_node import SAN, SECOND, B, disk, run, turn
from lab_volumes import Shared, X, Y, volume
from lab_waiting import until

from enforcer.daemon.base import ticks
from enforcer.daemon.lvm import upkeep
from enforcer.daemon.lvm.groups import GroupReader
from enforcer.daemon.lvm.old_maps import OldMaps
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.policy.rules import RuleMode


@pytest.fixture
def vg(court, monkeypatch):
    """As with real disks, a group that has not changed is the same object."""
    shared, states = Shared(court, monkeypatch), {}

    async def on(_groups, asked, _starts=None):
        return states.setdefault(tuple(shared.written.items()), await shared._seen(asked))

    monkeypatch.setattr(GroupReader, "read_group", on)
    shared.activate(X, 100, 10)
    shared.activate(Y, 200, 10)
    return shared


def old(vg):
    run(vg.volumes.old_maps.compare_all())
    return vg.volumes.old_maps.names


def test_a_group_that_another_node_changes_makes_a_known_map_old(vg):
    assert old(vg) == old(vg) == set()
    vg.written["x"] = 300, 10
    assert old(vg) == old(vg) == {"vg/x"}
    vg.written["x"] = 100, 10
    assert not old(vg)


def test_a_map_with_another_table_is_compared_again_with_the_same_group(vg):
    assert not old(vg)
    vg.node.add(volume(X, 300, 10))
    assert old(vg) == {"vg/x"}
    vg.node.devices.classifier.forget(X)
    assert not old(vg)


def test_a_map_is_compared_once_a_rule_guards_it(vg):
    vg.written["x"] = 300, 10
    vg.court.rules(replace(SAN, mode=RuleMode.OFF))
    assert not old(vg)
    vg.court.rules(SAN)
    assert old(vg) == {"vg/x"}


def test_a_table_that_could_not_be_read_is_read_again(vg, monkeypatch):
    def unreadable(_maps, _dev):
        raise OSError("no answer")

    vg.written["x"] = 300, 10
    with monkeypatch.context() as patch:
        patch.setattr(OldMaps, "_read_table", unreadable)
        assert not old(vg)
    assert old(vg) == {"vg/x"}


def test_a_use_of_a_map_that_is_known_as_old_raises_the_alarm(vg, caplog):
    vg.written["x"] = 300, 10
    assert old(vg) and old(vg) and "has lost it" not in caplog.text
    vg.node.count(X, uses=1)
    assert old(vg) and "vg/x is in use here, and its group has lost it" in caplog.text


@pytest.mark.parametrize("change", ["shrinks", "is unsettled"])
def test_upkeep_sleeps_until_a_volume_changes(vg, monkeypatch, change):
    rounds = []

    async def tick(_every_s):
        rounds.append(await asyncio.sleep(0))

    async def scenario():
        await vg.use(X)
        running = asyncio.create_task(vg.parts.upkeep.run())
        await turn(50)
        assert len(rounds) == 1
        if change == "shrinks":
            vg.activate(X, 100, 5)
        else:
            vg.node.there[X] = volume(X, 100, 5)
            vg.node.devices.catalogue.schedule_rescan([X])
        await until(lambda: vg.leased("x") == ((100, 5),))
        running.cancel()

    monkeypatch.setattr(upkeep, "tick", tick)
    run(scenario())


def test_a_new_disk_is_published(node):
    node.add(disk(SECOND, "sdb", B))
    first = run(node.devices.publication.published_async())
    assert run(node.devices.publication.published_async()) is first
    node.add(disk(DevNum(8, 160), "sdk", ResourceId("wwn-0xnew")))
    assert run(node.devices.publication.published_async()).luns == {*first.luns, "wwn-0xnew"}


def test_loops_share_their_moments_and_no_pause_is_longer_than_its_period(monkeypatch):
    async def moments(now_s):
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
            return [ticks.next_tick(every_s) for every_s in (0.5, 1.0, 3.0)]

    assert run(moments(8.6)) == run(moments(8.9)) == [9.0, 9.0, 9.0]
    assert run(moments(9.0)) == [9.5, 10.0, 12.0]


def test_a_check_on_request_does_not_disturb_the_check_of_a_round(vg, monkeypatch):
    async def scenario():
        vg.activate(X, 100, 10)
        reading, go_on, seen = asyncio.Event(), asyncio.Event(), GroupReader.read_group

        async def slow(groups, asked, starts=None):
            reading.set()
            await go_on.wait()
            return await seen(groups, asked, starts)

        monkeypatch.setattr(GroupReader, "read_group", slow)
        first = asyncio.create_task(vg.volumes.old_maps.compare_all())
        await reading.wait()
        for dev in (X, Y):
            vg.node.devices.classifier.forget(dev)
        asyncio.get_running_loop().call_soon(go_on.set)
        await asyncio.gather(vg.volumes.old_maps.compare_all(), first)
        assert not vg.volumes.old_maps.names

    run(scenario())
