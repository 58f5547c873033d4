# SPDX-License-Identifier: GPL-2.0-or-later
"""A use outlasts its disks. Its lease goes back when it can write no more, and not before."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace

import pytest
from lab_court import TABLE
from lab_gone import SAN, Host
from lab_machine import lv_uuid
from lab_node import ME, Store, run
from lab_waiting import LONG_S

from enforcer.kernel.abi import GuardFlag, GuardState
from enforcer.kernel.tables import Present
from enforcer.lost import removals
from enforcer.lost.removals import Kind, Removal
from enforcer.model.intent import Effect
from enforcer.model.pools import PoolKind
from enforcer.policy.rules import Defaults, Implicit, RuleMode
from enforcer.storage import dmtable, paths
from enforcer.storage.dmtable import DmTable, DmTarget
from enforcer.workflow.disks.known import widened
from enforcer.workflow.disks.pool_members import PoolMember
from enforcer.workflow.leasing import releases
from enforcer.workflow.leasing.uncounted_uses import UncountedUses
from enforcer.workflow.requests.cut_maps import refuse_dead_map
from enforcer.workflow.requests.request import Request


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(releases, "RESCAN_USES_NS", 0)
    made = Host(tmp_path / "root", Store(), ME)
    made.disk("sda")
    made.start()
    return made


def partition(host):
    host.part("sda", 1, "8:1")
    host.disks.partition(host.numbers["sda"], 2048, 1024)
    host.write(host.dirs["sda1"] / "start", "2048\n")
    return ("sda1",)


def crypt(host):
    host.dm(0, "secret", "CRYPT-LUKS2-x", "sda")
    return "dm-0", "sda"


def volume(host):
    host.dm(0, "vg-lv", lv_uuid("l"), "sda")
    return ("dm-0",)


def crypt_on_volume(host):
    volume(host)
    host.dm(1, "secret", "CRYPT-LUKS2-x", "dm-0")
    return "dm-1", "dm-0"


def multipath(host):
    host.disks.multipath[host.dm(0, "mpatha", "mpath-36a", "sda")] = [host.numbers["sda"]]
    return ("dm-0",)


def crypt_on_multipath(host):
    multipath(host)
    host.dm(1, "secret", "CRYPT-LUKS2-x", "dm-0")
    return "dm-1", "dm-0"


def piece(host):
    multipath(host)
    host.disks.linear[host.dm(1, "mpatha1", "part1-mpath-36a", "dm-0")] = (2048, 2048)
    host.look()
    for name in ("sda", "dm-0"):
        host.disks.partition(host.numbers[name], 2048, 2048)
    return ("dm-1",)


def bare(_host):
    return ("sda",)


async def in_use(host, stack):
    """Make a stack, and use its top. Returns the name of that."""
    names = stack(host)
    host.look()
    await host.use(host.device(names[0]), *names)
    assert await host.held() == 1
    return names[0]


async def restart(host):
    host.start()
    await host.leases.adopt()


async def table(host, name, target="linear"):
    """Ask for a table. Returns the verdict of the stage, if it has one."""
    request = Request.of(TABLE)
    targets = (DmTarget(0, 8, target, b"8:16 0" * (target == "linear")),)
    request.found.named = DmTable("map", "", host.numbers[name], targets)
    request.deadline_ns = TABLE.asked_ns + int(100 * LONG_S * 1e9)
    return await refuse_dead_map(host.leases.gone, request)


def error_table(host, monkeypatch):
    (host.dirs["dm-0"] / "slaves/sda").unlink()
    monkeypatch.setattr(dmtable, "status_of", lambda *_: (DmTarget(0, 8, "error", b""),))
    host.look()


@pytest.mark.parametrize("when", ["never", "before the deletion", "during the deletion"])
@pytest.mark.parametrize("stack", [bare, partition, crypt, volume, crypt_on_volume])
def test_the_lease_goes_when_the_disk_is_deleted_and_its_requests_have_ended(host, stack, when):
    """``when``: the daemon restarts."""

    async def scenario():
        await in_use(host, stack)
        if when == "before the deletion":
            await restart(host)
        hardware = host.leave_sysfs("sda")
        if when == "during the deletion":
            await restart(host)
        assert await host.held() == 1
        shutil.rmtree(hardware)
        assert await host.held() == 0

    run(scenario())


def test_the_daemons_own_loop_gives_it_back(host, monkeypatch):
    monkeypatch.setattr(releases, "ALL_S", 0.01)

    async def scenario():
        await in_use(host, bare)
        running = asyncio.create_task(host.leases.run())
        host.delete("sda")
        async with asyncio.timeout(LONG_S):
            while host.store.ours():  # noqa: ASYNC110, no event tells
                await asyncio.sleep(0.01)
        running.cancel()

    run(scenario())


@pytest.mark.parametrize("state", ["offline", "transport-offline", "blocked"])
def test_a_disk_that_is_down_is_not_gone(host, state):
    """It is the second disk of a map whose first one was deleted."""

    async def scenario():
        host.disk("sdb", "b")
        host.dm(0, "both", "", "sda", "sdb")
        host.look()
        await host.use(host.device("dm-0"), "dm-0", "sda", "sdb")
        host.write(host.dirs["sdb"] / "device/state", f"{state}\n")
        host.delete("sda")
        assert await host.held() == 2
        assert paths.dead_maps(host.disks, host.numbers["sdb"]) is None
        host.delete("sdb")
        assert await host.held() == 0

    run(scenario())


@pytest.mark.parametrize("links_stay", [True, False])
@pytest.mark.parametrize("stack", [multipath, crypt_on_multipath])
def test_a_multipath_map_without_a_path_is_not_gone(host, stack, links_stay):
    async def scenario():
        await in_use(host, stack)
        host.delete("sda")
        if not links_stay:
            (host.dirs["dm-0"] / "slaves/sda").unlink()
        host.look()
        assert await host.held() == 1
        await restart(host)
        assert await host.held() == 1

    run(scenario())


@pytest.mark.parametrize("stack", [multipath, crypt_on_multipath, piece, volume])
def test_a_map_with_an_error_table_keeps_the_lease_while_its_disk_is_there(host, stack, monkeypatch):
    async def scenario():
        await in_use(host, stack)
        error_table(host, monkeypatch)
        assert await host.held() == 1
        host.delete("sda")
        assert await host.held() == 0
        assert (await table(host, "dm-0")).effect is Effect.REFUSE

    run(scenario())


def test_a_suspended_map_waits_for_its_next_disk_and_gets_it(host):
    async def scenario():
        await in_use(host, crypt)
        host.write(host.dirs["dm-0"] / "dm/suspended", "1\n")
        host.delete("sda")
        assert await host.held() == 1
        assert await table(host, "dm-0") is None

    run(scenario())


def test_a_map_keeps_the_lease_while_a_table_is_on_its_way(host):
    async def scenario():
        await in_use(host, crypt)
        host.delete("sda")
        assert await table(host, "dm-0") is None
        assert await host.held() == 1

    run(scenario())


def in_mode_audit(host):
    host.policy.now = replace(host.policy.now, rules=(replace(SAN, mode=RuleMode.AUDIT),))


def with_unknown_allowed(host):
    host.policy.now = replace(host.policy.now, rules=(), defaults=Defaults(unknown=Implicit.PERMIT))


def uncounted(host):
    host.count("dm-0", 0)
    host.process(1, "systemd", 1, "dm-0")
    host.devices.note_use(host.numbers["dm-0"], "mounted at /dm-0")


def without_room_for_the_note(host):
    (host.run_dir / "dead-maps").touch()


@pytest.mark.parametrize("change", [in_mode_audit, with_unknown_allowed, uncounted, without_room_for_the_note])
def test_a_map_keeps_the_lease_if_the_gate_could_not_refuse_its_next_table(host, change):
    async def scenario():
        await in_use(host, crypt)
        change(host)
        if change is in_mode_audit:
            host.look()
        host.delete("sda")
        assert await host.held() == 1

    run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
def test_a_dead_map_gets_no_disk_until_its_use_ends_even_under_a_new_lease(host, restarts):
    async def scenario():
        await in_use(host, crypt)
        host.delete("sda")
        assert await host.held() == 0
        host.disk("sdb")
        host.look()
        await host.use(host.device("sdb"), "sdb")
        if restarts:
            await restart(host)
        dev = host.numbers["dm-0"].to_kernel()
        entry = host.tables.guard.get(dev)
        assert entry.state == GuardState.FREE and entry.flags & GuardFlag.MAP, "without a daemon, the kernel refuses"
        verdict = await table(host, "dm-0")
        assert verdict is not None and "lease was given back" in verdict.reason
        assert await table(host, "dm-0", "error") is None
        host.count("sdb", 0)
        assert await host.held() == 0
        host.count("dm-0", 0)
        host.tables.unwritten.put(dev, Present())
        assert await table(host, "dm-0") is not None, "its dirty pages would reach the disk"
        host.tables.unwritten.delete(dev)
        assert await table(host, "dm-0") is None
        assert not host.devices.known[host.numbers["dm-0"]].dead and not any((host.run_dir / "dead-maps").iterdir())

    run(scenario())


def test_the_next_map_with_the_number_of_a_dead_one_is_alive(host):
    async def scenario():
        await in_use(host, crypt)
        host.delete("sda")
        assert await host.held() == 0
        host.count("dm-0", 0)
        host.disk("sdb")
        (host.dirs["dm-0"] / "slaves/sda").unlink()
        host.stack("dm-0", "sdb")
        host.write(host.dirs["dm-0"] / "diskseq", "99\n")
        host.start()
        assert host.device("dm-0").resources == host.device("sdb").resources

    run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
def test_a_loop_device_on_a_deleted_disk_keeps_no_lease(host, restarts, monkeypatch):
    monkeypatch.setattr("enforcer.storage.stack.loop_backing", lambda *_: host.numbers["sda"])

    def loop(host):
        host.virtual("loop0", "7:0", loop__backing_file="/dev/sda\n")
        return "loop0", "sda"

    async def scenario():
        await in_use(host, loop)
        host.delete("sda")
        if restarts:
            await restart(host)
        assert await host.held() == 0

    run(scenario())


def test_a_filesystem_keeps_all_of_its_leases_while_one_disk_is_left(host):
    async def scenario():
        host.disk("sdb", "b")
        host.disk("sdc", "c")
        host.look()
        await host.use(widened(host.device("sda"), [host.device("sdb")]), "sda", "sdb")
        await host.use(host.device("sdc"), "sdc")
        host.delete("sda")
        assert await host.held() == 3
        host.delete("sdb")
        assert await host.held() == 1

    run(scenario())


def test_a_use_by_another_path_keeps_the_lease(host):
    async def scenario():
        host.disk("sdb")
        host.look()
        await host.use(host.device("sda"), "sda", "sdb")
        host.delete("sda")
        assert await host.held() == 1
        host.count("sdb", 0)
        assert await host.held() == 0

    run(scenario())


def of_an_array(host):
    host.devices.entries.put_member(PoolMember(host.device("sda"), PoolKind.MD, frozenset()))


def cut_off(host):
    removals.note(host.run_dir, Removal("sda", Kind.DISK, "0:0:0:0", (host.device("sda").resources[0].lun,)))


def of_an_unknown_driver(host):
    host.devices.classify(host.numbers["sda"], replace(host.device("sda"), name="ublkb0"))


@pytest.mark.parametrize("kind", [of_an_array, cut_off, of_an_unknown_driver])
def test_some_deleted_disks_keep_the_lease_until_their_use_ends(host, kind):
    async def scenario():
        await in_use(host, bare)
        kind(host)
        host.delete("sda")
        assert await host.held() == 1
        host.count("sda", 0)
        assert await host.held() == 0

    run(scenario())


def test_a_lun_that_returns_needs_a_new_lease_and_has_no_use(host):
    async def scenario():
        await in_use(host, bare)
        ((resource, token),) = host.store.ours().items()
        host.delete("sda")
        assert await host.held() == 0
        host.disk("sdb")
        host.look()
        assert [each.name for each in host.devices.on_lun(resource.lun)] == ["sdb"]
        granted = await host.use(host.device("sdb"))
        assert granted.token > token and await host.held() == 0

    run(scenario())


def test_a_mount_from_before_the_gate_waits_for_the_deletion_and_is_no_use_of_the_next_disk(host):
    async def scenario():
        host.process(77, "agent", 2, "sda")
        older = UncountedUses(host.devices, host.leases.uses, host.disks)
        await older.find()
        assert await host.leases.take_in_use(host.device("sda"), budget_s=LONG_S) is None
        hardware = host.leave_sysfs("sda")
        assert await host.held() == 1
        shutil.rmtree(hardware)
        assert await host.held() == 0
        await older.find()
        host.process(77, "agent", 2)
        host.disk("sda")
        host.look()
        assert not host.device("sda").in_use

    run(scenario())


@pytest.mark.parametrize(
    ("file", "during", "after"),
    [
        ("sys/class/nvme/nvme1/state", "deleting", "connecting"),
        ("sys/class/nvme/nvme1/state", "deleting (no IO)", "live"),
        ("sys/class/nvme/nvme1/state", "dead", "resetting"),
        ("sys/bus/scsi/devices/0:0:0:0/device_busy", "1", "0"),
    ],
)
def test_a_controller_that_ends_and_an_unbound_disk_may_still_write(host, file, during, after):
    (host.dirs["sda"] / "device/driver").rmdir()
    host.write(file, during)
    assert paths.is_deleting(host.root)
    host.write(file, after)
    assert not paths.is_deleting(host.root)


def test_a_virtio_device_that_has_left_its_bus_may_still_write(host):
    (host.root / "sys/class/pci_bus/0000:00/device/0000:00:05.0/virtio3").mkdir(parents=True)
    assert paths.is_deleting(host.root)
    (host.root / "sys/bus/virtio/devices/virtio3").mkdir(parents=True)
    assert not paths.is_deleting(host.root)
