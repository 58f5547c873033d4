# SPDX-License-Identifier: GPL-2.0-or-later
"""A host's way into the lock space: the reason for a failure, the wait for multipath, its name, and other versions."""

import asyncio
import os
from pathlib import Path

import pytest
from lab_cluster import until
from lab_sanlock import Disk, SanlockHosts

from enforcer.install import _sanlock_name
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.stores.sanlock import joining
from enforcer.stores.sanlock.client import LockSpace
from tools.lab.servers.sanlock import SanlockHost
from tools.rig.stores import make_sanlock_store

pytestmark = pytest.mark.thorough
ME = Holder("node-1", "boot", "s")


@pytest.fixture
def disk(tmp_path):
    made = Disk(SanlockHosts(tmp_path), tmp_path, ahead=0)
    yield made
    made.hosts.stop()


def take(store, lun="a"):
    return store.acquire(frozenset({Claim(ResourceId(lun))}), {}, budget_s=30)


async def comes(holds):
    await until(lambda: asyncio.to_thread(holds))


def put(root, name, text=""):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


@pytest.mark.skipif(Path("/run/wdmd/wdmd.sock").exists(), reason="it would start this machine's watchdog")
@pytest.mark.parametrize("release", ["bookworm", pytest.param("trixie", marks=pytest.mark.soak)])
def test_a_join_without_wdmd_gives_the_reason_and_ends_when_that_is_fixed(disk, release):
    async def scenario():
        disk.hosts.release, disk.hosts.options = release, ("-w", "1")
        await disk.format()
        host = disk.hosts.host(1)
        store = make_sanlock_store(ME, disk.space(1), disk.place, socket=host.socket)
        await store.open()
        await comes(lambda: "cannot join" in store.join_failure)
        assert "wdmd does not run" in (await take(store)).reason
        host.kill()
        host.options = ()
        host.start()
        await comes(lambda: not store.join_problem and not store.join_failure)
        assert isinstance(await take(store), Granted)

    asyncio.run(scenario())


@pytest.mark.parametrize("map_comes", [True, False])
def test_a_join_waits_a_limited_time_for_the_multipath_map_but_a_holder_does_not(disk, monkeypatch, map_comes):
    root, link = disk.place, disk.place / "wwn-0x6001"
    put(root, "sys/class/block/sda/dev", "8:0\n")
    put(root, "sys/class/block/dm-0/slaves/sda")
    put(root, "run/udev/data/b8:0", "E:DM_MULTIPATH_DEVICE_PATH=1\n")
    put(root, disk.device)
    (root / "proc").symlink_to("/proc")
    for name in ("sda", "dm-0"):
        os.link(disk.device, root / name)

    def point_to(name):
        (root / "new").symlink_to(name)
        (root / "new").replace(link)

    async def started(map_s):
        monkeypatch.setattr(joining, "_MAP_S", map_s)
        store = make_sanlock_store(
            ME, LockSpace(disk.name, str(link), 1, 1), root, socket=disk.hosts.host(1).socket, root=root
        )
        await store.open()
        return store

    async def scenario():
        await disk.format()
        store = await started(3600 if map_comes else 1)
        await comes(lambda: "does not exist" in store.join_problem)
        point_to("sda")
        if map_comes:
            await comes(lambda: "for the multipath map of sda" in store.join_problem)
            point_to("dm-0")
        await comes(lambda: not store.join_problem)
        assert isinstance(await take(store), Granted)
        assert store.single_path == ("" if map_comes else "sda")
        await store.close()
        if map_comes:
            disk.hosts.host(1).kill()
        point_to("sda" if map_comes else "dm-0")
        store = await started(3600)
        await comes(lambda: store.single_path == "sda" and not store.join_problem)

    asyncio.run(scenario())


def test_a_daemon_with_another_link_to_the_disk_goes_on_in_the_running_session(disk):
    async def scenario():
        await (await disk.open(ME)).close()
        store = make_sanlock_store(
            ME, LockSpace(disk.name, str(link), 1, 1), disk.place, socket=disk.hosts.host(1).socket
        )
        await store.open()
        await comes(lambda: not store.join_problem)
        assert isinstance(await take(store), Granted)

    (link := disk.place / "link").symlink_to(disk.device)
    asyncio.run(scenario())


def test_an_old_sanlock_with_the_name_of_its_hardware_joins_after_a_crash_before_it_counts_as_dead(disk):
    async def scenario():
        for boot in ("first", "second"):
            await (await disk.open(Holder("node-1", boot, "s"))).close()  # it waits for less than those 68 s
            disk.hosts.host(1).kill()

    put(disk.place, "sys/class/dmi/id/product_uuid", "7c9e6679-7425-40de-944b-e07fc1f90ae7\n")
    disk.hosts.release, disk.hosts.options = "bookworm", tuple(_sanlock_name.option(disk.place).split())
    asyncio.run(scenario())


@pytest.mark.soak
def test_all_versions_share_a_disk_that_the_newest_has_formatted(disk):
    async def scenario():
        stores = [await disk.open(Holder(f"node-{number}", f"boot-{number}", "s")) for number in (1, 2, 3)]
        for number, store in enumerate(2 * stores):
            assert isinstance(await take(store, f"lun-{number}"), Granted)

    for number, release in enumerate(("sid", "trixie", "bookworm"), 1):
        disk.hosts.hosts[number] = SanlockHost(number, disk.place / release, release=release)
    asyncio.run(scenario())
