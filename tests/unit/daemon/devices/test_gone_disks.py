# SPDX-License-Identifier: GPL-2.0-or-later
"""A use outlasts its disks. Its lease goes back when it can write no more, and not before."""

from __future__ import annotations

import asyncio
import math
import shutil
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from lab_gone import SAN, Host
from lab_gone_stacks import (
    bare,
    crypt,
    crypt_on_multipath,
    crypt_on_volume,
    error_table,
    in_use,
    multipath,
    partition,
    piece,
    restart,
    table,
    volume,
)
from lab_node import ME, Store, run
from lab_waiting import LONG_S

from enforcer.daemon.devices.known import widened
from enforcer.daemon.devices.pool_members import PoolMember
from enforcer.daemon.leases.release import releaser
from enforcer.daemon.usage import idle_check
from enforcer.daemon.usage.uncounted_uses import UncountedUses
from enforcer.kernel.abi import GuardFlag, GuardState, LedgerEntry
from enforcer.kernel.tables import EmptyValue
from enforcer.model.disks.pools import PoolKind
from enforcer.model.intent import Effect
from enforcer.node import removals
from enforcer.node.removals import Kind, Removal
from enforcer.policy.rules import Defaults, Implicit, RuleMode
from enforcer.storage import paths
from enforcer.storage.usage.scan import Usage
from tools.rig.machine import lv_uuid


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(releaser, "RESCAN_USES_NS", 0)
    made = Host(tmp_path / "root", Store(), ME)
    made.disk("sda")
    made.start()
    return made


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


def test_the_daemons_own_loop_releases_it(host, monkeypatch):
    monkeypatch.setattr(releaser, "CHECK_ALL_S", 0.01)

    async def scenario():
        await in_use(host, bare)
        running = asyncio.create_task(host.leases.releaser.run())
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
        host.filesystem("dm-0")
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


def with_the_kubelets_loop_device(host):
    crypt(host)
    host.virtual("loop0", "7:0", loop__backing_file="/dev/dm-0\n")
    return "dm-0", "sda"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("raw", [False, True], ids=["mounted on the host", "open in a program"])
@pytest.mark.parametrize("stack", [volume, crypt_on_volume, with_the_kubelets_loop_device])
def test_a_map_whose_use_goes_on_keeps_the_lease_and_may_get_a_new_disk(host, stack, raw, restarts, monkeypatch):
    """So ``lvchange --refresh`` mends a volume after an outage."""
    monkeypatch.setattr("enforcer.storage.identity.stack.loop_backing", lambda *_: host.numbers["dm-0"])

    async def scenario():
        top = await in_use(host, stack, raw=raw)
        if not raw:
            host.process(1, "systemd", 1, top)
        host.delete("sda")
        if restarts:
            await restart(host)
        assert await host.held() == 1
        assert await table(host, "dm-0") is None

    run(scenario())


@pytest.mark.parametrize("end", ["umount", "error table"])
def test_the_lease_of_such_a_map_goes_with_the_hosts_mount_or_with_its_table(host, end, monkeypatch):
    async def scenario():
        host.process(1, "systemd", 1, await in_use(host, volume))
        host.delete("sda")
        assert await host.held() == 1
        if end == "umount":
            host.process(1, "systemd", 1)
        else:
            error_table(host, monkeypatch)
        assert await host.held() == 0

    run(scenario())


def test_a_map_that_nothing_uses_keeps_no_lease_and_may_get_a_new_disk(host):
    async def scenario():
        await in_use(host, crypt, raw=True)
        host.count("dm-0", 0)
        host.delete("sda")
        assert await host.held() == 0
        assert await table(host, "dm-0") is None

    run(scenario())


def test_a_btrfs_on_a_map_is_a_filesystem_although_it_has_a_number_of_its_own(host):
    async def scenario():
        await in_use(host, crypt, raw=True)
        host.write("sys/fs/btrfs/uuid/devices/dm-0/dev", f"{host.numbers['dm-0']}\n")
        host.delete("sda")
        assert await host.held() == 0

    run(scenario())


def test_a_btrfs_keeps_the_lease_of_a_lost_member_that_had_a_grant_of_its_own(host):
    async def scenario():
        host.disk("sdb", "b")
        host.look()
        (members := host.root / "sys/fs/btrfs/uuid/devices").mkdir(parents=True)
        for name in ("sda", "sdb"):
            await host.use(host.device(name), name)
            (members / name).symlink_to(host.dirs[name])
        host.delete("sdb")
        assert await host.held() == 2
        host.delete("sda")
        assert await host.held() == 0

    run(scenario())


def test_a_suspended_map_waits_for_its_next_disk_and_gets_it(host):
    async def scenario():
        await in_use(host, crypt)
        host.write(host.dirs["dm-0"] / "dm/suspended", "1\n")
        host.delete("sda")
        assert await host.held() == 1
        assert await table(host, "dm-0") is None

    run(scenario())


def test_a_map_keeps_the_lease_while_a_table_is_being_loaded(host):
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
    host.devices.classifier.record_use(host.numbers["dm-0"], Usage(mounted_at=["/dm-0"]))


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
        assert verdict is not None and "lease was released" in verdict.reason
        assert await table(host, "dm-0", "error") is None
        host.count("sdb", 0)
        assert await host.held() == 0
        host.count("dm-0", 0)
        host.tables.unwritten.put(dev, EmptyValue())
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


def test_a_count_that_is_left_over_refuses_no_new_map_with_the_number_of_a_dead_one(host):
    """Before its first table, a map is not in sysfs."""

    async def scenario():
        await in_use(host, crypt)
        host.delete("sda")
        assert await host.held() == 0
        host.tables.ledger[host.numbers["dm-0"].to_kernel()] = LedgerEntry(inflight=1)
        host.leave_sysfs("dm-0")
        assert await table(host, "dm-0") is None

    run(scenario())


def test_a_table_for_a_map_that_cannot_be_found_is_refused_while_a_map_is_dead(host):
    async def scenario():
        await in_use(host, crypt)
        assert await table(host, None) is None
        host.delete("sda")
        assert await host.held() == 0
        assert "could not be found" in (await table(host, None)).reason

    run(scenario())


def test_an_outage_under_many_leases_costs_no_more_for_each(host, monkeypatch):
    async def scenario():
        multipath(host)
        for number in range(1, 6):
            host.dm(number, f"vg-lv{number}", lv_uuid(str(number)), "dm-0")
        host.look()
        for number in range(1, 6):
            await host.use(host.device(f"dm-{number}"), f"dm-{number}")
        host.delete("sda")
        read = []
        monkeypatch.setattr(idle_check, "pools_in", lambda facts: read.append(facts) or ())
        assert await host.held() == len(read) == 5

    run(scenario())


def test_the_loop_rests_after_a_try_that_took_long(host, monkeypatch):
    for name, value in (("CHECK_ALL_S", 0.01), ("_REST_FACTOR", math.inf), ("_MAX_REST_S", 10 * LONG_S)):
        monkeypatch.setattr(releaser, name, value)

    async def scenario():
        await in_use(host, multipath)
        host.delete("sda")
        rounds = asyncio.Queue()
        monkeypatch.setattr(host.devices.classifier, "forget_closed", lambda: rounds.put_nowait(None))
        monkeypatch.setattr(host.leases.idle_check.gone_disks, "write_off", tries := AsyncMock(return_value=False))
        running = asyncio.create_task(host.leases.releaser.run())
        for _ in range(5):
            await rounds.get()
        running.cancel()
        assert tries.await_count == 1

    run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
def test_a_loop_device_on_a_deleted_disk_keeps_no_lease(host, restarts, monkeypatch):
    monkeypatch.setattr("enforcer.storage.identity.stack.loop_backing", lambda *_: host.numbers["sda"])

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
    removals.record_removal(host.run_dir, Removal("sda", Kind.DISK, "0:0:0:0", (host.device("sda").resources[0].lun,)))


def of_an_unknown_driver(host):
    host.devices.scanner.classify(host.numbers["sda"], replace(host.device("sda"), name="ublkb0"))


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
        assert [each.name for each in host.devices.catalogue.on_lun(resource.lun)] == ["sdb"]
        granted = await host.use(host.device("sdb"))
        assert granted.token > token and await host.held() == 0

    run(scenario())


def test_a_mount_from_before_the_gate_waits_for_the_deletion_and_is_no_use_of_the_next_disk(host):
    async def scenario():
        host.process(77, "agent", 2, "sda")
        older = UncountedUses(host.devices, host.leases.uses, host.disks)
        await older.scan()
        assert await host.leases.acquire_for_existing_use(host.device("sda"), budget_s=LONG_S) is None
        hardware = host.leave_sysfs("sda")
        assert await host.held() == 1
        shutil.rmtree(hardware)
        assert await host.held() == 0
        await older.scan()
        host.process(77, "agent", 2)
        host.disk("sda")
        host.look()
        assert not host.device("sda").in_use

    run(scenario())
