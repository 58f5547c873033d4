# SPDX-License-Identifier: GPL-2.0-or-later
"""A multipath map: what it takes is no use, what is done through it is, whatever becomes of its paths."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from lab_node import DISK, MAP, ME, PATH2, SECOND, B, Node, disk, multipath, run
from lab_waiting import LONG_S

from enforcer.daemon.requests.carriers import CarrierCheck, CarrierStatus
from enforcer.kernel.abi import GuardState, Reader
from enforcer.kernel.tables import EmptyValue
from enforcer.model.disks.resource import Device, DevNum, ResourceId
from enforcer.model.kept import KeptCause
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.storage.usage.scan import Usage
from tools.rig.disks import Does
from tools.rig.mapper import Linear

HELD = Usage(holders=("dm-9",))
PIECE, B1 = DevNum(253, 10), ResourceId(B.lun, ("p1",))


@pytest.mark.parametrize("problem", ["", "sdb in dm-9/slaves went away"])
def test_a_map_in_use_that_loses_its_paths_keeps_the_lease(node: Node, problem: str) -> None:
    """It queues what is written; when a path comes back, that is written out."""

    async def scenario() -> None:
        multipath(node)
        await node.take(node.there[MAP])
        node.count(MAP, uses=1)
        node.leases.acquirer.end_permit(1)
        for gone in (SECOND, PATH2):
            del node.there[gone]
            node.devices.classifier.forget(gone)
        node.add(disk(MAP, "dm-9", size_bytes=1 << 20, problem=problem))
        await node.leases.releaser.release_unused()
        assert node.store.ours() and node.state(MAP) is not GuardState.UNGUARDED

    run(scenario())


def test_a_map_that_was_in_use_before_keeps_the_lease_without_its_paths(node: Node) -> None:
    async def scenario() -> None:
        multipath(node)
        node.used[MAP] = Usage(mounted_at=["/srv"])
        node.devices.classifier.record_use(MAP, Usage(mounted_at=["/srv"]))
        assert await node.leases.acquire_for_existing_use(node.devices.known[MAP].device, budget_s=LONG_S) is None
        for gone in (SECOND, PATH2):
            del node.there[gone]
            node.devices.classifier.forget(gone)
        node.add(disk(MAP, "dm-9", size_bytes=1 << 20))
        node.pass_s(6)
        await node.leases.releaser.release_unused()
        assert node.store.ours() and node.devices.known[MAP].device.resources == (B,)
        node.used.clear()
        node.pass_s(6)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_what_was_mounted_on_a_map_before_enforcement_is_released(node: Node) -> None:
    async def scenario() -> None:
        multipath(node)
        node.carriers = {SECOND, PATH2}
        node.used = {SECOND: HELD, PATH2: HELD, MAP: Usage(mounted_at=["/srv"])}
        in_use = replace(node.there[MAP], in_use="mounted at /srv")
        assert await node.leases.acquire_for_existing_use(in_use, budget_s=LONG_S) is None
        await node.leases.releaser.release_unused()
        assert node.store.ours()
        del node.used[MAP]
        node.pass_s(6)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_a_map_that_lost_its_paths_before_a_restart_keeps_what_was_held(node: Node) -> None:
    """Nobody can tell any more which LUN what is mounted there waits for."""

    async def scenario() -> None:
        multipath(node)
        await node.hold(node.there[MAP])
        for dev in (SECOND, PATH2):
            del node.there[dev]
        # as it is told while the link of a path that is gone is there still (storage/identity/resolve.py)
        node.there[MAP] = Device(MAP, str(MAP), (), (), problem="a path could not be read")
        node.count(MAP, uses=1)
        node.build()
        await node.leases.adopt_with_facts()
        await node.leases.releaser.release_unused()
        assert node.store.ours()
        node.count(MAP, uses=0)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def with_piece(node):
    multipath(node)
    uuid = node.sysfs / f"sys/dev/block/{PIECE}/dm/uuid"
    uuid.parent.mkdir(parents=True)
    uuid.write_text("part1-mpath-x\n")
    node.disks.partition(MAP, 2048, 4096)
    node.disks.mapper.linear[PIECE] = Linear(2048, 4096)
    return node.add(disk(PIECE, "dm-10", B1, below=(MAP, SECOND, PATH2), carrier=True))


def restarted_without_paths(node):
    for dev in (SECOND, PATH2):
        del node.there[dev]
    node.there[MAP] = disk(MAP, "dm-9", carrier=True, lun_unknown=True)
    node.there[PIECE] = disk(PIECE, "dm-10", below=(MAP,), problem="no LUN", lun_unknown=True)
    node.build()


def test_a_use_above_a_map_of_an_unknown_lun_keeps_only_what_was_held_before(node):
    async def scenario():
        await node.hold(with_piece(node))
        node.count(PIECE, uses=1)
        restarted_without_paths(node)
        await node.leases.adopt_with_facts()
        await node.hold(node.there[DISK])
        await node.leases.releaser.release_unused()
        assert list(node.store.ours()) == [B1]
        ((lease, kept),) = node.leases.kept.local()
        assert (lease.resource, kept.cause) == (B1, KeptCause.UNKNOWN_LUN) and "dm-10" in kept.why
        node.count(PIECE, uses=0)
        await node.leases.releaser.release_unused()
        assert not node.store.ours() and not node.leases.kept.local()

    run(scenario())


@pytest.mark.parametrize("dirty", [False, True])
def test_a_path_that_is_down_keeps_the_lease_only_for_its_dirty_pages(node, dirty):
    async def scenario():
        multipath(node)
        await node.hold(node.there[MAP])
        node.disks.fail(Does.DROP, PATH2, errno.ENXIO)
        if dirty:
            node.tables.unwritten.put(PATH2.to_kernel(), EmptyValue())
        await node.leases.releaser.release_unused()
        assert [kept.cause for _, kept in node.leases.kept.local()] == [KeptCause.UNWRITTEN] * dirty
        assert bool(node.store.ours()) is dirty
        node.disks.first.clear()
        await node.leases.releaser.release_unused()
        assert not node.store.ours() and node.tables.unwritten.get(PATH2.to_kernel()) is None

    run(scenario())


def test_a_release_that_the_store_does_not_answer_is_shown_as_the_reason(node):
    async def scenario():
        await node.hold(node.there[DISK])
        node.store.out_of_reach = True
        await node.leases.releaser.release_unused()
        assert [kept.cause for _, kept in node.leases.kept.local()] == [KeptCause.STORE]

    run(scenario())


def test_a_disk_that_is_gone_is_forgotten_at_its_last_close(node):
    node.count(SECOND, uses=1)
    del node.there[SECOND]
    node.devices.classifier.forget(SECOND)
    assert SECOND in node.devices.known
    node.count(SECOND, uses=0)
    node.leases.on_use_ended(SECOND)
    assert SECOND not in node.devices.known


async def carries(node, path):
    table = DmTable("mpatha", "mpath-x", MAP, (DmTarget(0, 2048, "multipath", b""),))
    mapped = node.devices.known[MAP].device
    return await CarrierCheck(node.devices, node.leases, node.disks).judge(table, mapped, [node.there[path]])


@pytest.mark.parametrize("used", [MAP, PIECE], ids=["the map", "a partition on it"])
@pytest.mark.parametrize(
    ("use", "answer"),
    [
        ("none", CarrierStatus.YES),
        ("leased", CarrierStatus.YES),
        ("counted", CarrierStatus.UNDER_LEASE),
        ("found", CarrierStatus.UNDER_LEASE),
    ],
)
def test_a_map_gets_a_path_without_a_lease_unless_a_use_has_none(node, used, use, answer):
    async def scenario():
        with_piece(node)
        if use == "leased":
            await node.take(node.there[used])
        if use == "found":
            node.devices.classifier.record_use(used, Usage(mounted_at=["/srv"]))
        node.count(used, uses=int(use in ("leased", "counted")))
        assert await carries(node, PATH2) is answer

    run(scenario())


def test_the_map_of_a_reader_without_a_lease_gets_paths_to_its_own_lun(node):
    multipath(node)
    node.tables.readers.put(MAP.to_kernel(), Reader())
    node.count(MAP, uses=1)
    assert run(carries(node, PATH2)) is CarrierStatus.YES
    assert run(carries(node, DISK)) is CarrierStatus.NO


def test_a_map_gets_no_path_to_another_lun(node):
    multipath(node)
    assert run(carries(node, DISK)) is CarrierStatus.NO


@pytest.mark.parametrize(
    ("uses", "held", "answer"),
    [
        (0, "", CarrierStatus.YES),
        (1, "p1", CarrierStatus.YES),
        (1, "p2", CarrierStatus.UNDER_LEASE),
        (1, "", CarrierStatus.UNDER_LEASE),
    ],
)
def test_a_map_of_an_unknown_lun_gets_a_path_under_the_lease_of_the_daemon_before(node, uses, held, answer):
    async def scenario():
        with_piece(node)
        if held:
            node.store.hold(ResourceId(B.lun, (held,)), ME)
        node.count(PIECE, uses=uses)
        restarted_without_paths(node)
        await node.leases.adopt_with_facts()
        node.add(disk(PATH2, "sdc", B))
        assert await carries(node, PATH2) is answer

    run(scenario())


def test_a_lease_under_which_a_map_of_an_unknown_lun_takes_paths_stays_while_that_map_is_used(node):
    async def scenario():
        with_piece(node)
        node.count(PIECE, uses=1)
        restarted_without_paths(node)
        await node.leases.adopt_with_facts()
        granted = await node.take(node.add(disk(PATH2, "sdc", B)))
        node.leases.keep_for_lost(granted.leases)
        node.leases.acquirer.end_permit(1)
        await node.leases.releaser.release_unused()
        assert list(node.store.ours()) == [B]
        node.count(PIECE, uses=0)
        await node.leases.releaser.release_unused()
        assert not node.store.ours()

    run(scenario())
