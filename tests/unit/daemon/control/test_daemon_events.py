# SPDX-License-Identifier: GPL-2.0-or-later
"""Whoever subscribes learns what is mounted and leased on the node now, and then of every change."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_events import Mounting, subscribe
from lab_node import DISK, PART, PART2, SECOND, Node, run, turn
from lab_waiting import until

from enforcer.daemon.control.events import MAX_WAITING
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.mounts.mounts import MAX_SCANS
from enforcer.kernel import abi
from enforcer.kernel.abi import EventKind
from enforcer.model.disks.resource import DevNum
from enforcer.policy.rules import Defaults, Policy
from enforcer.storage import mounts
from enforcer.storage.usage.scan import Usage
from tools.rig.tables import DictTable


@pytest.fixture
def mounting(node: Node) -> Mounting:
    return Mounting(node)


def words(events: list[Mapping[str, Any]]) -> list[str]:
    return [event["event"] for event in events]


def test_a_mount_is_reported_with_all_that_is_known_of_it_and_so_is_its_end(mounting: Mounting) -> None:
    async def scenario() -> None:
        subscriber = await subscribe(mounting.news)
        await mounting.mount(0xA)
        live, mounted = await subscriber.next(2)
        assert live["event"] == "live" and mounted["event"] == "mounted" and mounted["now"] is False
        assert mounted["device"] == {"dev": "8:16", "name": "sdb", "resources": ["wwn-b"]}
        assert mounted["by"] == {"unit": "session-3.scope", "program": "mount", "uid": 0}
        assert (mounted["fstype"], mounted["targets"], mounted["read_only"]) == ("ext4", ["/srv/db"], False)
        assert mounted["rule"] == "san" and mounted["node"] == "node-1" and mounted["since"] <= mounted["time"]
        await mounting.umount(0xA)
        (gone,) = await subscriber.next()
        assert (gone["event"], gone["why"]) == ("gone", "unmounted")
        assert {name: gone[name] for name in ("id", "by", "targets")} == {
            name: mounted[name] for name in ("id", "by", "targets")
        }

    run(scenario())


def test_a_late_subscriber_misses_nothing(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        await mounting.mount(0xB, PART, "/srv/www")
        await mounting.umount(0xA)
        mounted, live = await (await subscribe(mounting.news)).next(2)
        assert (mounted["event"], mounted["now"], mounted["targets"]) == ("mounted", True, ["/srv/www"])
        assert live["event"] == "live"

    run(scenario())


def test_a_subscriber_that_wants_only_what_is_in_use_now_gets_that_and_is_disconnected(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news, {"now": True})
        await subscriber.task
        assert words(subscriber.told) == ["mounted", "live"] and mounting.news.subscriber_count() == 0

    run(scenario())


def test_a_filesystem_that_no_rule_guards_is_not_reported(mounting: Mounting) -> None:
    async def scenario() -> None:
        mounting.node.policy = Policy(rules=(), defaults=Defaults(multi_attached=Defaults().implicit), generation=8)
        mounting.node.devices.scanner.scan_all_blocking()
        await mounting.mount(0xA)
        assert not mounting.mounts.current()

    run(scenario())


def test_a_filesystem_that_a_new_policy_guards_no_more_is_gone_and_comes_back(mounting: Mounting) -> None:
    async def scenario() -> None:
        node, guarding = mounting.node, mounting.node.policy
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news)
        for policy in (Policy((), Defaults(multi_attached=Defaults().implicit), generation=8), guarding):
            node.policy = policy
            node.devices.scanner.scan_all_blocking()
            await mounting.mounts.refresh()
        _, _, gone, back = await subscriber.next(4)
        assert (gone["event"], gone["why"]) == ("gone", "unguarded")
        assert (back["event"], back["id"], back["targets"]) == ("mounted", gone["id"], ["/srv/db"])

    run(scenario())


def test_a_lazy_umount_takes_the_mount_point_and_not_the_use(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        mounting.attach(SECOND)
        mounting.tell(EventKind.UMOUNT, SECOND, 0)
        for _ in range(MAX_SCANS):
            await mounting.mounts.refresh()
        (still,) = mounting.mounts.current()
        assert still.device == "sdb"

    run(scenario())


@pytest.mark.parametrize("look_between", [False, True])
def test_a_mount_that_ends_before_the_first_scan_is_reported_with_its_mount_point(
    mounting: Mounting, look_between: bool
) -> None:
    async def scenario() -> None:
        subscriber = await subscribe(mounting.news)
        mounting.permit(SECOND, "/srv/db")
        mounting.superblock(0xA)
        mounting.tell(EventKind.MOUNT_DONE, SECOND, 0xA)
        mounting.tell(EventKind.UMOUNT, SECOND, 0)
        if look_between:
            await mounting.mounts.refresh()
        mounting.tell(EventKind.SB_GONE, SECOND, 0xA)
        await mounting.mounts.refresh()
        await turn(50)
        assert words(subscriber.told) == ["live", "mounted", "gone"]
        assert [event["targets"] for event in subscriber.told[1:]] == [["/srv/db"]] * 2

    run(scenario())


def test_a_second_mount_point_is_reported_as_a_change_of_the_first(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news)
        mounting.attach(SECOND, "/srv/db", "/mnt")
        mounting.tell(EventKind.MOUNT_DONE, SECOND, 0xA)
        await mounting.mounts.refresh()
        before, _, after = await subscriber.next(3)
        assert after["targets"] == ["/srv/db", "/mnt"] and after["id"] == before["id"]

    run(scenario())


def test_the_end_of_a_mount_is_reported_at_once_and_only_once(mounting: Mounting) -> None:
    """So it comes before the end of the lease, which is given back because of it."""

    async def scenario() -> None:
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news)
        looking = asyncio.ensure_future(mounting.mounts.refresh())
        mounting.tell(EventKind.SB_GONE, SECOND, 0xA)
        assert not mounting.mounts.current()
        await looking
        await mounting.mounts.refresh()
        await turn(50)
        assert words(subscriber.told) == ["mounted", "live", "gone"]

    run(scenario())


def test_one_mount_costs_the_same_on_a_node_with_a_thousand(
    mounting: Mounting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counted: how often the kernel's table is read, and how many lines of mountinfo."""
    reads, lines = list[object](), list[int]()
    get, parse = DictTable.get, mounts.parse
    monkeypatch.setattr(DictTable, "get", lambda table, key: (reads.append(key), get(table, key))[1])
    monkeypatch.setattr(mounts, "parse", lambda data: (lines.append(data.count(b"\n")), parse(data))[1])

    async def scenario() -> None:
        costs = []
        for many in (0, 1000):
            for number in range(many):
                mounting.superblock(0x1000 + number, DevNum(9, number))
                mounting.attach(DevNum(9, number), f"/many/{number}") if not number % 100 else None
            mounting.node.tables.stats[0] = abi.GateStats(events_lost=many)
            await mounting.mounts.refresh()
            reads.clear()
            lines.clear()
            await mounting.mount(0xA + many)
            costs.append((len(reads), sum(lines)))
            await mounting.umount(0xA + many)
        assert costs[0] == costs[1]

    run(scenario())


def test_a_caller_that_attaches_its_mount_late_is_waited_for(mounting: Mounting) -> None:
    """As with fsconfig(2), which does not say where to."""

    async def scenario() -> None:
        mounting.permit(SECOND)
        mounting.superblock(0xA)
        mounting.attach(PART, "/elsewhere")
        mounting.tell(EventKind.MOUNT_DONE, SECOND, 0xA)
        await mounting.mounts.refresh()
        assert not mounting.mounts.current()
        mounting.attach(SECOND, "/srv/db", options="ro,relatime")
        await mounting.mounts.refresh()
        (mounted,) = mounting.mounts.current()
        assert mounted.targets == ("/srv/db",) and mounted.read_only

    run(scenario())


def test_a_device_that_is_mounted_again_before_its_end_was_received_is_two_mounts(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news)
        await mounting.mount(0xB, target="/mnt")
        mounting.tell(EventKind.SB_GONE, SECOND, 0xA)
        await mounting.mounts.refresh()
        first, _, gone, second = await subscriber.next(4)
        assert gone["id"] == first["id"] != second["id"] and gone["event"] == "gone"
        assert [mount.targets for mount in mounting.mounts.current()] == [("/mnt",)]
        assert subscriber.told == []

    run(scenario())


def test_what_came_and_went_while_events_were_lost_is_reported_all_the_same(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mount(0xA)
        subscriber = await subscribe(mounting.news)
        del mounting.node.tables.supers[0xA]
        mounting.superblock(0xB, PART)
        mounting.attach(SECOND)
        mounting.attach(PART, "/srv/www")
        mounting.node.tables.stats[0] = abi.GateStats(events_lost=2)
        await mounting.mounts.refresh()
        told = (await subscriber.next(4))[2:]
        assert sorted((event["event"], event["device"]["name"]) for event in told) == [
            ("gone", "sdb"),
            ("mounted", "sda1"),
        ]

    run(scenario())


def test_what_was_mounted_before_enforcement_began_is_reported(mounting: Mounting) -> None:
    async def scenario() -> None:
        devices: Devices = mounting.node.devices
        mounting.attach(SECOND, "/srv/db")
        devices.classifier.record_use(SECOND, Usage(mounted_at=["/srv/db"]))
        devices.classifier.record_use(DISK, Usage(holders=("dm-3",)))
        await mounting.mounts.refresh()
        (mounted,) = mounting.mounts.current()
        assert (mounted.dev, mounted.targets, mounted.since) == ("8:16", ("/srv/db",), "")
        devices.classifier.record_use(SECOND, Usage())
        await mounting.mounts.refresh()
        assert not mounting.mounts.current()

    run(scenario())


def test_a_daemon_that_restarts_knows_who_has_mounted_what_and_what_has_changed(
    mounting: Mounting, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        await mounting.mounts.start()
        await mounting.mount(0xA)
        await mounting.mount(0xB, PART, "/srv/www")
        (first, _), (_, www) = mounting.heard
        before = list(mounting.mounts.current())
        mounting.mounts._save()
        monkeypatch.setattr("enforcer.daemon.mounts.mounts._format_time", lambda _: "the wall clock has been set")
        mounting.start()
        mounting.attach(PART)
        del mounting.node.tables.supers[0xB]
        mounting.superblock(0xC, PART2)
        mounting.attach(PART2, "/mnt")
        await mounting.mounts.start()
        assert before[0] in mounting.mounts.current() and first == "mounted"
        assert [(event, mount.dev) for event, mount in mounting.heard] == [("mounted", "8:2"), ("gone", www.dev)]

    run(scenario())


def test_the_first_daemon_of_a_boot_takes_nothing_for_new(mounting: Mounting) -> None:
    async def scenario() -> None:
        mounting.superblock(0xA)
        mounting.attach(SECOND, "/srv/db")
        (mounting.node.sysfs / "mounts.json").write_text('{"boot_id": "another"}\n{"id": "8:0@1"}\n')
        await mounting.mounts.start()
        assert [mount.dev for mount in mounting.mounts.current()] == ["8:16"] and mounting.heard == []
        await mounting.umount(0xA)
        assert [event for event, _ in mounting.heard] == ["gone"]

    run(scenario())


@pytest.mark.parametrize("text", ["", "{", "[]", '{"boot_id": "boot-1"}\n7\n', "\xff"])
def test_a_damaged_memory_is_as_good_as_none(mounting: Mounting, text: str) -> None:
    async def scenario() -> None:
        (mounting.node.sysfs / "mounts.json").write_text(text, "latin-1")
        mounting.superblock(0xA)
        mounting.attach(SECOND, "/srv/db")
        await mounting.mounts.start()
        assert len(mounting.mounts.current()) == 1 and mounting.heard == []

    run(scenario())


def test_a_mount_in_a_container_is_reported_as_its_program_sees_it(mounting: Mounting) -> None:
    async def scenario() -> None:
        mounting.attach(SECOND, "/in/db")
        (mounting.node.sysfs / "proc/77").mkdir()
        (mounting.node.sysfs / "proc/1/mountinfo").rename(mounting.node.sysfs / "proc/77/mountinfo")
        mounting.permit(SECOND)
        mounting.superblock(0xA)
        mounting.tell(EventKind.MOUNT_DONE, SECOND, 0xA)
        await mounting.mounts.refresh()
        assert [mount.targets for mount in mounting.mounts.current()] == [("/in/db",)]

    run(scenario())


def test_what_goes_on_while_the_gate_is_reloaded_is_not_gone(mounting: Mounting) -> None:
    async def scenario() -> None:
        await mounting.mounts.start()
        await mounting.mount(0xA)
        mounting.mounts._save()
        mounting.node.tables.supers.clear()
        mounting.node.devices.classifier.record_use(SECOND, Usage(mounted_at=["/srv/db"]))
        mounting.start()
        await mounting.mounts.start()
        (still,) = mounting.mounts.current()
        assert still.by.unit == "session-3.scope" and mounting.heard == []

    run(scenario())


def test_a_slow_subscriber_is_notified_and_disconnected(mounting: Mounting) -> None:
    async def scenario() -> None:
        subscriber = await subscribe(mounting.news)
        await subscriber.next()
        for number in range(MAX_WAITING + 1):
            mounting.news.emit("x", {"number": number})
        assert mounting.news.subscriber_count() == 0
        await subscriber.task
        assert words(subscriber.told)[-1] == "too-slow"

    run(scenario())


def test_a_subscriber_that_goes_away_is_forgotten(mounting: Mounting) -> None:
    async def scenario() -> None:
        subscriber = await subscribe(mounting.news)
        await until(mounting.news.subscriber_count)
        await subscriber.leave()
        assert not mounting.news.subscriber_count()

    run(scenario())


def test_a_daemon_publishes_events_at_its_control_socket(tmp_path: Path) -> None:
    async def scenario() -> None:
        lab = Lab(tmp_path)
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            reader, writer = await asyncio.open_unix_connection(str(lab.where / "run/control.sock"))
            writer.write(b'{"verb": "events", "now": true}\n')
            assert [json.loads(told)["event"] async for told in reader] == ["live"]
            writer.close()

    run(scenario())


def test_every_field_is_described_in_the_manual(mounting: Mounting) -> None:
    page = (Path(__file__).parents[4] / "docs/events.md").read_text()

    async def scenario() -> None:
        mounting.node.leases._ledger.listener = mounting.leases.on_leases_changed
        subscriber = await subscribe(mounting.news)
        await mounting.mount(0xA)
        await mounting.node.hold(mounting.node.there[SECOND])
        await mounting.node.leases.releaser.release_unused()
        await mounting.umount(0xA)
        for event in await subscriber.next(5):
            told = {f"`{event['event']}`", *(f"`{name}`" for name in event)}
            assert not {name for name in told if name not in page}

    run(scenario())
