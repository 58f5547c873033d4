# SPDX-License-Identifier: GPL-2.0-or-later
"""The disk itself says who it is, on all of its paths. /sys is made up, and each path answers as a test says."""

from __future__ import annotations

import asyncio
import shutil
import threading

import pytest
from lab_machine import A, C, three_luns
from lab_node import ME, SAN, Store, run
from lab_waiting import HANG_S, LONG_S, in_vain, until

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.base.workers import WorkerPool
from enforcer.daemon.checks import paths as path_checks
from enforcer.daemon.checks.paths import PathChecks
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.usage.counts import UseCounts
from enforcer.daemon.wiring.devices import make_devices
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Denied, Granted
from enforcer.policy.rules import Defaults, Policy
from enforcer.storage.identity.system import SystemDevices
from enforcer.storage.usage.scan import Usage
from tools.rig.disks import LabDisks
from tools.rig.leases import ignore, lab_leases, no_bystanders, no_outdated_stacks
from tools.rig.machine import Machine, naa, page, page83
from tools.rig.tables import DictTables

SDA, SDB, SDD = DevNum(8, 0), DevNum(8, 16), DevNum(8, 48)  # the first two are paths of one LUN


class Array(LabDisks):
    answers_inquiry = True

    def __init__(self, root):
        super().__init__(root)
        self.resolve_path, self.silent, self.asked, self.answers = {}, set(), [], threading.Event()

    def inquiry(self, dev, code):
        self.asked.append(dev)
        if dev in self.silent:
            self.answers.wait(HANG_S)
        if dev not in self.resolve_path:
            return super().inquiry(dev, code)
        if (name := self.resolve_path[dev]) is None:
            return b"\x7f\0\0\0"  # no logical unit
        return page83(naa(name.removeprefix("wwn-0x"))) if name and code == 0x83 else page(code, name.encode())


class Host:
    def __init__(self, root):
        self.machine, self.array, self.store, self.alarms = three_luns(Machine(root)), Array(root), Store(), []

    def begin(self):
        tables, identities = DictTables(), self.machine.ids()
        policy = CurrentPolicy(Policy(rules=(SAN,), defaults=Defaults()))
        self.devices = make_devices(
            tables,
            identities,
            policy=policy,
            system=lambda **_: SystemDevices({}),
            deadline=False,
            run_dir=None,
            alone=False,
            outdated=no_outdated_stacks(),
        )
        luns = ReservedLuns((), self.machine.root, ME.boot_id)
        reservations = Reservations(
            self.devices, self.store, ME, self.array, luns, lambda _: (0, 0), notice=ignore, bystanders=no_bystanders()
        )
        client = LeaseClient(self.store, ME, lambda: None, multi_attached=None)
        paths = PathChecks(self.devices, self.array, lambda _kind, sentence: self.alarms.append(sentence), killed=())
        self.leases = lab_leases(
            client, self.devices, UseCounts(tables, self.array), self.array, reservations, paths=paths
        )
        for dev in identities.devices():
            self.array.write(dev, 0, b"")
            self.devices.scanner.classify(dev)
        return self

    async def ask(self, dev=SDA):
        return await self.leases.acquire(self.devices.known[dev].device, 1, {}, budget_s=LONG_S)

    def state(self, name):
        return self.machine.dirs[name] / "device/state"

    async def rounds_until(self, true):
        async with asyncio.timeout(LONG_S):
            while not true():
                await self.leases.paths.run_once()
                await asyncio.sleep(0.002)


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path).begin()
    yield host
    host.array.answers.set()


def test_all_paths_are_asked_before_a_new_lease(host):
    assert isinstance(run(host.ask()), Granted)
    assert set(host.array.asked) == {SDA, SDB}


@pytest.mark.parametrize("wrong", [SDA, SDB])
def test_one_path_to_another_lun_refuses_before_the_store_is_asked(host, monkeypatch, wrong):
    monkeypatch.setattr(path_checks, "OTHERS_S", LONG_S)
    host.array.resolve_path[wrong] = C
    denied, name = run(host.ask()), host.devices.known[wrong].device.name
    assert denied.veto == "identity" and f"{C} behind {name}" in denied.reason and A in denied.reason
    assert f"for d in {name};" in denied.remedy and "rescan-scsi-bus.sh" in denied.remedy
    assert not host.store.calls and not host.alarms


@pytest.mark.parametrize("how", ["mapped back", "deleted"])
def test_the_warning_about_a_path_ends_with_its_cause(host, how):
    async def scenario():
        host.array.resolve_path = {SDA: C, SDB: C}
        assert isinstance(await host.ask(), Denied)
        await until(lambda: len(host.leases.paths.warnings()) == 2)
        if how == "deleted":
            for name in ("sda", "sdb"):
                shutil.rmtree(host.machine.dirs[name])
        else:
            host.array.resolve_path.clear()
        await host.rounds_until(lambda: not host.leases.paths.warnings())

    run(scenario())


@pytest.mark.parametrize("how", ["down", "no LUN", "no name"])
def test_one_answer_is_enough_and_none_is_not(host, how):
    def silence(name, dev):
        if how == "down":
            host.state(name).write_text("transport-offline\n")
        else:
            host.array.resolve_path[dev] = None if how == "no LUN" else ""

    async def scenario():
        silence("sdb", SDB)
        assert isinstance(await host.ask(), Granted)
        silence("sdd", SDD)
        denied = await host.ask(SDD)
        assert denied.veto == "identity" and "no path confirms" in denied.reason

    run(scenario())


def test_a_path_that_cannot_be_opened_confirms_nothing(host):
    host.array.remove(SDD)
    assert "no path confirms" in run(host.leases.paths.check(host.devices.known[SDD].device, LONG_S)).reason


@pytest.mark.parametrize("older", [False, True], ids=["usable", "of an older use that is not proved"])
def test_a_path_that_returns_with_another_lun_under_a_lease_is_taken_offline(host, older):
    async def scenario():
        host.state("sdb").write_text("transport-offline\n")
        if older:
            host.devices.classifier.record_use(SDA, Usage(written=True))
            assert await host.leases.acquire_for_existing_use(host.devices.known[SDA].device, budget_s=LONG_S) is None
        else:
            assert isinstance(await host.ask(), Granted)
        host.array.resolve_path[SDB] = C
        host.state("sdb").write_text("running\n")
        await host.rounds_until(lambda: host.alarms)
        assert host.state("sdb").read_text() == "offline\n" and not host.state("sda").exists()

    run(scenario())


def test_a_path_whose_name_this_node_cannot_read_stays_online(host, monkeypatch):
    async def scenario():
        host.devices.classifier.record_use(SDB, Usage(mounted_at=["/srv"]))
        assert isinstance(await host.ask(), Granted)
        host.machine.write(host.machine.dirs["sdb"] / "device/vpd_pg83", b"\0\x83\0\x40\1")
        host.array.resolve_path[SDB] = A
        await host.devices.scanner.scan([SDB])
        assert host.devices.known[SDB].device.problem and host.devices.known[SDB].device.resources
        monkeypatch.setattr(path_checks, "OTHERS_S", LONG_S)
        assert await host.leases.paths.check(host.devices.known[SDA].device, LONG_S) is None
        assert not host.alarms and not host.leases.paths.warnings()

    run(scenario())


def test_a_request_without_time_left_blames_no_healthy_path(host, monkeypatch):
    monkeypatch.setattr(path_checks, "OTHERS_S", LONG_S)
    assert run(host.leases.paths.check(host.devices.known[SDA].device, -1)) is None


def test_wrong_paths_keep_no_path_of_a_leased_lun_from_being_asked(host, monkeypatch):
    async def scenario():
        monkeypatch.setattr(path_checks, "MAX_PATHS_PER_ROUND", 1)
        host.array.resolve_path = {SDD: C}
        host.state("sdb").write_text("transport-offline\n")
        assert isinstance(await host.ask(SDD), Denied) and isinstance(await host.ask(), Granted)
        host.state("sdb").write_text("running\n")
        await host.leases.paths.run_once()
        await until(lambda: SDB in host.array.asked)

    run(scenario())


def test_a_disk_that_has_shown_the_kernel_no_page_is_not_asked(tmp_path):
    host = Host(tmp_path)
    host.machine.scsi("sde", "8:64", wire="rport-3:0-1", wwid="naa.6" + "e" * 31)
    assert isinstance(run(host.begin().ask(DevNum(8, 64))), Granted)
    assert not host.array.asked


def test_one_question_waits_for_a_path_however_often_it_is_asked(host, monkeypatch):
    async def scenario():
        monkeypatch.setattr(path_checks, "FIRST_ANSWER_S", 0.01)
        host.array.silent = {SDD}
        for _ in range(5):
            assert "no answer" in (await in_vain(host.ask(SDD), lambda: host.array.asked[1:])).reason
        assert host.array.asked == [SDD, SDD]  # its two pages, side by side
        host.array.answers.set()

    run(scenario())


def test_a_healthy_lun_is_leased_while_a_hundred_others_hang(tmp_path):
    host = Host(tmp_path)
    for n in range(100):
        host.machine.scsi(f"sdx{n}", f"65:{100 + n}", wire="rport-5:0-1", vpd83=page83(naa(f"6{n:031x}")))
        host.array.silent.add(DevNum(65, 100 + n))

    async def scenario():
        asyncio.get_running_loop().set_default_executor(WorkerPool())
        waiting = [asyncio.create_task(host.ask(dev)) for dev in host.array.silent]
        try:
            await until(lambda: len(set(host.array.asked)) == 100)
            assert isinstance(await host.ask(), Granted)
        finally:
            host.array.answers.set()
        await asyncio.gather(*waiting)

    host.begin()
    run(scenario())


@pytest.mark.parametrize("cause", ["it was silent", "its map has changed"])
def test_the_loop_sleeps_until_a_path_is_due(host, monkeypatch, cause):
    rounds = []

    async def tick(_every_s):
        rounds.append(await asyncio.sleep(0.001))

    async def scenario():
        running = asyncio.create_task(host.leases.paths.run())
        await asyncio.sleep(0.02)
        assert not rounds
        if cause == "it was silent":
            host.state("sdb").write_text("transport-offline\n")
        assert isinstance(await host.ask(), Granted)
        await asyncio.sleep(0.02)
        host.array.resolve_path[SDB] = C
        host.state("sdb").write_text("running\n")
        if cause == "its map has changed":
            host.leases.paths.schedule_recheck([SDB])
        await until(lambda: host.alarms)
        running.cancel()

    monkeypatch.setattr(path_checks, "tick", tick)
    run(scenario())
