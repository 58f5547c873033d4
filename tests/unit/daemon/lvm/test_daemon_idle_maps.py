# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon lets its idle maps follow their group, and a first use waits for that."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
from lab_group import BLANK, DISK, LOCAL, SAN, Host, on_a_host

from enforcer.daemon.lvm.groups import SEARCH_AGAIN_NS
from enforcer.daemon.lvm.idle_maps import IdleMaps
from enforcer.daemon.lvm.old_maps import EVERY_S
from enforcer.daemon.requests.stages.lease_stage import LeaseStage
from enforcer.kernel import abi
from enforcer.kernel.abi import GuardState
from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from tools.rig import HANG_S
from tools.rig.disks import Does
from tools.rig.gate import c_text
from tools.rig.group import map_of
from tools.rig.labels import EXTENT, FIRST, lvm_head, md_label, volume_names
from tools.rig.mapper import Linear

X = map_of(0)
OLD = Linear(FIRST, EXTENT, DISK)
GROWN = Linear(FIRST, 2 * EXTENT, DISK)
MOVED = Linear(FIRST + 7 * EXTENT, EXTENT, DISK)
ERROR = "error"


class Standby:
    """Has the map of volume 0, and takes tables for it as device-mapper does."""

    def __init__(self, host: Host) -> None:
        self.host, self.loads = host, 0
        self.before_load: Callable[[], object] = lambda: None
        self._mapper, self._answer = host.disks.mapper, host.disks.mapper.ioctl
        self._mapper.ioctl = self._ioctl

    @property
    def table(self) -> Linear | str:
        return self._mapper.others.get(X) or self._mapper.linear[X]

    def group_has(self, table: Linear | None) -> None:
        extents = {0: (table.start - FIRST) // EXTENT} if table else {}
        self.host.disks.write(DISK, 0, lvm_head(extents, seqno=9, each=table.size // EXTENT if table else 1))

    async def round(self) -> None:
        await self.host.pass_s(EVERY_S + 0.5)

    async def mounts(self) -> bool:
        """Mount it, and let time pass as long as that waits."""
        mount = asyncio.create_task(self.host.gate.mount(X))
        await self.host.loop.settle()
        while not mount.done():
            await self.host.pass_s(0.125)
        return not mount.result()

    def _ioctl(self, request: int, argument: bytearray) -> int:
        if request == dmtable.DM_TABLE_LOAD:
            self.loads += 1
            self.before_load()
            (self._loaded,) = dmtable.parse(bytes(argument)).targets
        elif request == dmtable.DM_DEV_SUSPEND and self._loaded.type == ERROR:
            self._mapper.others[X] = ERROR
        elif request == dmtable.DM_DEV_SUSPEND:
            below, start = self._loaded.params.decode().split()
            self._mapper.others.pop(X, None)
            self._mapper.linear[X] = Linear(int(start), self._loaded.length, DevNum.parse(below))
        else:
            return self._answer(request, argument)
        return 0


def on_a_standby(where: Path, scenario: Callable[[Standby], Awaitable[None]], policy: str = SAN) -> None:
    async def run(host: Host) -> None:
        with host.another_command():
            await host.activate(0)
        await host.pass_s(1)
        await scenario(Standby(host))

    on_a_host(where, run, policy=policy)


def standing_by(scenario: Callable[[Standby], Awaitable[None]]) -> Callable[[Path], None]:
    """Make a test of a scenario."""
    return lambda tmp_path: on_a_standby(tmp_path, scenario)


def fails() -> None:
    raise OSError(errno.EINVAL, "the disk is too small for the table")


@standing_by
async def test_an_idle_map_follows_each_change_once(node: Standby) -> None:
    for written, table in ((GROWN, GROWN), (OLD, OLD), (None, ERROR), (MOVED, MOVED)):
        loads = node.loads
        node.group_has(written)
        await node.round()
        assert node.table == table
        await node.round()
        assert node.loads == loads + 1 and node.host.state(X) is GuardState.FREE
    assert await node.mounts()


@pytest.mark.parametrize("before", [OLD, None], ids=["old table", "error table"])
@pytest.mark.parametrize("table", [GROWN, MOVED], ids=["grown", "moved"])
def test_a_first_use_gets_the_table_of_a_change_that_the_node_has_missed(tmp_path, before, table) -> None:
    async def scenario(node: Standby) -> None:
        node.group_has(before)
        await node.round()
        node.group_has(table)
        assert await node.host.mount(X)
        assert node.table == table and node.host.state(X) is GuardState.LIVE

    on_a_standby(tmp_path, scenario)


@standing_by
async def test_an_error_table_is_not_used(node: Standby) -> None:
    node.group_has(None)
    await node.round()
    assert not await node.mounts()
    assert "vg/lv0 is older than its group" in node.host.refusal()


@pytest.mark.parametrize(("table", "permitted"), [(GROWN, True), (MOVED, False)], ids=["grown", "moved"])
def test_if_the_reload_fails_the_use_is_judged_by_the_old_map(tmp_path, table, permitted) -> None:
    async def scenario(node: Standby) -> None:
        node.group_has(table)
        node.before_load = fails
        assert await node.mounts() is permitted
        assert node.loads and node.table == OLD

    on_a_standby(tmp_path, scenario)


@standing_by
async def test_a_load_that_fails_is_not_repeated_in_each_round(node: Standby) -> None:
    node.group_has(GROWN)
    node.before_load = fails
    for _ in range(3):
        await node.round()
    assert node.loads == 1


@pytest.mark.parametrize(("table", "after"), [(GROWN, GROWN), (MOVED, OLD)], ids=["grown", "moved"])
def test_under_a_reader_a_map_only_grows_and_only_for_a_first_use(tmp_path, table, after) -> None:
    async def scenario(node: Standby) -> None:
        node.host.disks.mapper.opens[X] = 1
        node.group_has(table)
        await node.round()
        assert node.table == OLD
        assert await node.mounts() is (after == table)
        assert node.table == after

    on_a_standby(tmp_path, scenario)


@standing_by
async def test_a_map_keeps_its_table_between_the_permit_of_a_mount_and_its_open(node: Standby) -> None:
    fstype = c_text("ext4", abi.FSTYPE_BYTES)
    assert not (await node.host.gate.ask(abi.Op.SB_MOUNT, dev=X.to_kernel(), fstype=fstype, syscall_nr=165)).verdict
    node.group_has(GROWN)
    await node.round()
    assert node.table == OLD


def test_a_mount_that_waits_for_its_lease_during_a_reload_gets_the_new_sectors(tmp_path, monkeypatch) -> None:
    released, take = asyncio.Event(), LeaseStage.acquire

    async def after_the_holder(*arguments):
        await released.wait()
        return await take(*arguments)

    async def scenario(node: Standby) -> None:
        monkeypatch.setattr(LeaseStage, "acquire", after_the_holder)
        mount = asyncio.create_task(node.host.gate.mount(X))
        await node.host.loop.settle()
        node.group_has(GROWN)
        await node.round()
        assert node.table == GROWN
        released.set()
        assert await mount == 0 and node.host.state(X) is GuardState.LIVE

    on_a_standby(tmp_path, scenario)


def test_a_use_that_comes_during_a_reload_is_leased_with_the_new_sectors(tmp_path, monkeypatch) -> None:
    on_a_standby(tmp_path, partial(mount_during_a_reload, monkeypatch))


async def mount_during_a_reload(monkeypatch: pytest.MonkeyPatch, node: Standby) -> None:
    mounts, compares, reloaded_since = [], threading.Event(), IdleMaps.reloaded_since

    def mount_meanwhile() -> None:
        mounts.append(asyncio.run_coroutine_threadsafe(node.host.gate.mount(X), node.host.loop))
        assert compares.wait(HANG_S)

    async def under_the_lease(*arguments):
        compares.set()
        return await reloaded_since(*arguments)

    monkeypatch.setattr(IdleMaps, "reloaded_since", under_the_lease)
    node.before_load = mount_meanwhile
    node.group_has(MOVED)
    await node.round()
    assert mounts[0].result(0) == 0
    assert node.table == MOVED and node.loads == 1 and node.host.state(X) is GuardState.LIVE


@standing_by
async def test_no_map_is_reloaded_while_a_command_of_lvm_changes_its_group(node: Standby) -> None:
    (place := node.host.root / "run/lock/lvm").mkdir(parents=True)
    node.group_has(GROWN)
    with (place / "V_vg").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        await node.round()
        assert node.table == OLD
        fcntl.flock(lock, fcntl.LOCK_SH)  # as lvs does
        await node.round()
        assert node.table == GROWN


@standing_by
async def test_a_group_that_cannot_be_read_changes_no_map(node: Standby) -> None:
    node.host.disks.write(DISK, 0, lvm_head({})[:-20] + b"damaged")
    await node.round()
    assert node.table == OLD


@pytest.mark.parametrize(
    ("others", "table"),
    [([BLANK], MOVED._replace(below=BLANK)), ([BLANK, LOCAL], ERROR), ([], ERROR)],
    ids=["found", "doubled", "gone"],
)
def test_a_group_that_has_left_the_disk_of_a_map_is_searched(tmp_path, others, table) -> None:
    async def scenario(node: Standby) -> None:
        node.host.disks.write(DISK, 0, bytes(8192))
        for dev in others:
            node.host.disks.write(dev, 0, lvm_head({0: 7}, seqno=9))
        await node.round()
        assert node.table == table

    on_a_standby(tmp_path, scenario)


@standing_by
async def test_no_map_is_reloaded_onto_a_member_of_an_array_that_shows_the_label_of_the_array(node: Standby) -> None:
    node.host.disks.write(DISK, 0, bytes(8192))
    node.host.disks.write(BLANK, 0, lvm_head({0: 7}, seqno=9))
    at = 32768 * 512 - 8192  # version 1.0
    node.host.disks.write(BLANK, at, md_label(b"array", at=at))
    await node.round()
    assert node.table == ERROR and not await node.mounts()


@standing_by
async def test_no_map_is_reloaded_onto_the_disk_of_a_drbd_that_is_down(node: Standby) -> None:
    node.host.disks.write(DISK, 0, bytes(8192))
    node.host.disks.write(BLANK, 0, lvm_head({0: 7}, seqno=9))
    node.host.disks.write(BLANK, 32768 * 512 - 4096 + 60, b"\x83\x74\x02\x6b")
    await node.round()
    assert node.table == ERROR and not await node.mounts()


@standing_by
async def test_no_map_is_reloaded_onto_a_disk_while_a_driver_stands_on_it(node: Standby) -> None:
    host, upper = node.host, DevNum(253, 40)
    host.disks.mapper.names[upper] = "cached", ""
    host.disks.mapper.others[upper] = "writecache"  # its metadata is on another disk
    host.machine.dm(upper.minor, "cached", "", "sdc", size=32768)
    await host.announce(upper)
    host.disks.write(DISK, 0, bytes(8192))
    host.disks.write(LOCAL, 0, lvm_head({0: 7}, seqno=9))
    await node.round()
    assert node.table == ERROR and not await node.mounts()


@standing_by
async def test_a_disk_that_was_read_before_multipath_took_it_is_used_through_its_map(node: Standby) -> None:
    host, carrier = node.host, DevNum(253, 40)
    host.disks.write(DISK, 0, bytes(8192))
    node.before_load = fails
    for dev in (BLANK, carrier):
        if dev == carrier:
            host.disks.mapper.names[dev], host.disks.mapper.multipath[dev] = ("mpathb", "mpath-3b"), [BLANK]
            host.machine.dm(dev.minor, *host.disks.mapper.names[dev], "sdb", size=32768)
            await host.announce(dev)
        host.disks.write(dev, 0, lvm_head({0: 7}, seqno=9))
        await node.round()
    node.before_load = lambda: None
    host.loop.now_s += SEARCH_AGAIN_NS / 1e9
    await node.mounts()
    assert node.table == MOVED._replace(below=carrier)


@pytest.mark.parametrize("mode", ["audit", "off"])
def test_a_volume_that_no_rule_enforces_keeps_its_map(tmp_path, mode) -> None:
    async def scenario(node: Standby) -> None:
        node.group_has(MOVED)
        await node.round()
        assert await node.mounts() and not node.loads

    rule = f'[[rule]]\nid = "first"\nmatch = {{ device = "lv:vg/lv0" }}\nmode = "{mode}"\n'
    on_a_standby(tmp_path, scenario, rule + 'on = ["mount", "swap", "write-open", "dm-load"]\n' + SAN)


@standing_by
async def test_an_error_table_does_not_refuse_the_refresh_that_replaces_it(node: Standby) -> None:
    """LVM puts the origin of a snapshot on a new map of the same volume, which has no live table yet."""
    host, real = node.host, map_of(5)
    node.group_has(None)
    await node.round()
    node.group_has(OLD)
    host.disks.fail(Does.MARKS, X)
    name, uuid = volume_names(0)
    assert await host.load(real, f"{name}-real", f"{uuid}-real", f"{DISK} {FIRST}")
    host.machine.dm(real.minor, f"{name}-real", f"{uuid}-real", "sda", size=0)
    host.disks.write(real, 0, b"")
    assert await host.load(map_of(6), "above", "", f"{real} 0")
