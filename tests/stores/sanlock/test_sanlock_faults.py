# SPDX-License-Identifier: GPL-2.0-or-later
"""Real sanlock daemons, with their default names, on a disk whose requests hang, fail, tear or land late."""

import asyncio
import contextlib
import errno
import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import nullcontext

import pytest
from lab_cluster import until
from lab_sanlock import IO_TIMEOUT_S, SanlockHosts

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Granted, Guarantee, Holder, Liveness
from enforcer.stores.sanlock import initialise
from enforcer.stores.sanlock.area import BODIES_AT, LOCK, LOCK_AT, RecordArea
from enforcer.stores.sanlock.client import LockSpace, SanlockDaemon
from enforcer.util.errors import LeaseLost, StoreUnavailable
from tools.lab.machines.faulty_disk import FaultyDisk
from tools.rig.stores import make_sanlock_store

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount the disk")]


class Pair:
    def __init__(self, place, release):
        self.disk = FaultyDisk(place / "disk", 68 << 20)
        self.hosts = SanlockHosts(place, release=release, options=())

    def play(self, scenario):
        async def whole():
            await initialise.initialise_area(self.disk.device(1), "c", IO_TIMEOUT_S, self.hosts.host(1).socket)
            stores = [await self.open(number) for number in (1, 2)]
            async with asyncio.timeout(60):
                while any(store.join_problem for store in stores):  # noqa: ASYNC110, they look for themselves
                    await asyncio.sleep(0.05)
            await scenario(*stores)

        asyncio.run(whole())

    async def open(self, number):
        host, me = self.hosts.host(number), Holder(f"node-{number}", f"boot-{number}", "s")
        space = LockSpace("c", self.disk.device(number), number, IO_TIMEOUT_S)
        store = make_sanlock_store(me, space, host.place, socket=host.socket, guarantee=lambda _: Guarantee.RESERVATION)
        await store.open()
        return store

    def once(self, matches, fault):
        """Have a fault meet the next request that matches. The event is set when it has."""
        met = threading.Event()

        def before(access):
            if matches(access) and not met.is_set():
                met.set()
                fault()

        self.disk.before = before
        return met


@pytest.fixture(params=["bookworm", pytest.param("trixie", marks=pytest.mark.soak)], ids=["3.8.5", "3.9.5"])
def pair(request, tmp_path):
    made, signals = Pair(tmp_path, request.param), []
    before = signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with made.disk.mounted():
        yield made
    made.hosts.stop()
    signal.signal(signal.SIGTERM, before)
    assert not signals, "sanlock has tried to end the daemon"


def take(store, lun, budget_s=30):
    return store.acquire(frozenset({Claim(ResourceId(lun))}), {}, budget_s=budget_s)


async def gets(store, lun, budget_s=30):
    return isinstance(await take(store, lun, budget_s), Granted)


async def may_evict(store):
    return any(held.liveness is Liveness.PREEMPTIBLE for held in (await take(store, "held")).blocking)


def fail():
    raise OSError(errno.EIO, "a fault")


def hang():
    time.sleep(1.5 * IO_TIMEOUT_S)


ACCESSES = {
    "a read of the leader": lambda access: access.at == LOCK_AT,
    "a ballot": lambda access: access.data and access.at == LOCK_AT + 3 * 512,
    "a write of the records": lambda access: access.data and access.at >= BODIES_AT,
}


@pytest.mark.parametrize("fault", [hang, pytest.param(fail, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.soak] * bool(at)) for at, kind in enumerate(ACCESSES)]
)
def test_after_any_slow_or_failed_access_a_silent_holder_gets_a_fresh_timeout_and_no_more(pair, kind, fault):
    async def scenario(one, two):
        assert await gets(one, "held")
        pair.hosts.host(1).kill()
        await until(lambda: may_evict(two))
        met = pair.once(lambda access: access.host == 2 and ACCESSES[kind](access), fault)
        began = time.monotonic()
        await take(two, "other")
        await until(lambda: may_evict(two))
        assert met.is_set() and time.monotonic() - began >= 6 * IO_TIMEOUT_S

    pair.play(scenario)


@pytest.mark.soak
def test_a_late_renewal_counts_also_if_every_read_is_quick(pair):
    async def scenario(one, two):
        assert await gets(one, "held")
        pair.hosts.host(1).kill()
        await until(lambda: may_evict(two))
        met = pair.once(lambda access: access.data and access.at < LOCK_AT, lambda: time.sleep(1.2 * IO_TIMEOUT_S))
        assert await asyncio.to_thread(met.wait, 30)
        began = time.monotonic()
        await asyncio.sleep(2.5 * IO_TIMEOUT_S)
        await until(lambda: may_evict(two))
        assert time.monotonic() - began >= 6 * IO_TIMEOUT_S

    pair.play(scenario)


@pytest.mark.soak
@pytest.mark.parametrize("stall_s", [4.5, 7, 14])
def test_a_stall_of_both_hosts_in_a_write_evicts_nobody_and_ends_no_daemon(pair, stall_s):
    async def scenario(one, two):
        async def retry(seconds):
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                assert not await may_evict(two)
                await asyncio.sleep(0.2)

        def stall(access):
            if not back and ACCESSES["a write of the records"](access):
                back.update({1: time.monotonic() + stall_s + 1, 2: time.monotonic() + stall_s})
            time.sleep(max(0, back.get(access.host, 0) - time.monotonic()))

        back = {}
        assert await gets(one, "held")
        await retry(7)
        pair.disk.before = stall
        await asyncio.gather(take(one, "other"), retry(stall_s + 10))
        assert await gets(one, "later") and await gets(two, "last")

    pair.play(scenario)


def test_both_hosts_get_leases_again_after_a_late_write_of_the_leader(pair):
    async def scenario(one, two):
        lands, area = threading.Event(), RecordArea(pair.disk.device(2), "c", timed_access=nullcontext)
        assert await gets(two, "first")
        pair.once(lambda access: access.data and access.at == LOCK_AT, lambda: lands.wait(60))
        assert not await gets(one, "late")
        tokens = [(await take(two, lun)).token for lun in "abc"]
        ahead = area.leader().lver
        lands.set()
        await until(lambda: asyncio.to_thread(lambda: area.leader().lver < ahead - 1))
        tokens += [(await take(store, lun)).token for store, lun in ((one, "d"), (two, "e"))]
        assert tokens == sorted(set(tokens)) and not await gets(one, "c")

    pair.play(scenario)


def test_a_torn_repair_leaves_the_good_copy_and_a_retrying_standby_writes_nothing(pair):
    async def scenario(one, two):
        area = RecordArea(pair.disk.device(2), "c", timed_access=nullcontext)
        for copy in (0, 1):
            assert await gets(one, f"lun-{copy}")
            good = area.read()
            pair.disk.content[good.geometry.body_at(1, copy)] ^= 1
            headers = [good.geometry.header_at(1, each) for each in (0, 1)]
            pair.once(lambda access, headers=headers: access.data and access.at in headers, fail)
            assert not await gets(one, "torn")
            assert area.read().body == good.body
        assert not await gets(two, "lun-0") and await two.leases()
        before = area.leader()
        assert (await take(two, "lun-0")).blocking and area.leader() == before

    pair.play(scenario)


@pytest.mark.soak
def test_a_read_that_two_writes_overtake_reports_no_damage(pair):
    async def scenario(one, two):
        def overtake(access):
            if access.host == 2 and access.at >= BODIES_AT and luns:
                asyncio.run_coroutine_threadsafe(take(one, luns.pop()), loop).result()

        loop, luns = asyncio.get_running_loop(), ["b", "c"]
        assert await gets(one, "d")
        pair.disk.before = overtake
        assert len(await two.leases()) == 3

    pair.play(scenario)


@pytest.mark.soak
def test_the_watch_goes_on_while_a_dead_host_has_the_lease_on_the_records(pair):
    async def scenario(one, two):
        async def has_watched():
            await take(two, "held", 1)
            return two.has_steady_contact()

        assert await gets(one, "held") and not await gets(two, "held") and await two.leases()
        host = pair.hosts.host(1)
        hold = await SanlockDaemon(host.socket).hold(LockSpace("c", pair.disk.device(1), 1), LOCK, LOCK_AT, budget_s=30)
        host.kill()
        hold.drop()
        await until(has_watched)

    pair.play(scenario)


class RandomFaults:
    KINDS = ("stall", "late", "late", "failed", "torn", "unanswered")

    def __init__(self, disk, seed):
        self.met = Counter()
        self._disk = disk
        self._dice = {host: random.Random(f"{seed} {host}") for host in (1, 2)}
        self._back = {1: 0, 2: 0}

    def __call__(self, access):
        time.sleep(max(0, self._back[access.host] - time.monotonic()))
        dice = self._dice[access.host]
        if not access.data or dice.random() > 0.03:
            return
        kind = dice.choice(self.KINDS)
        self.met[kind] += 1
        if kind == "stall":
            self._back[access.host] = time.monotonic() + dice.uniform(0.5, 3)
        elif kind == "late":
            time.sleep(dice.uniform(1, 4))
        else:
            written = {"failed": 0, "torn": 512, "unanswered": len(access.data)}[kind]
            self._disk.content[access.at : access.at + written] = access.data[:written]
            fail()


@pytest.mark.parametrize(("seed", "faults"), [(0, 8), *(pytest.param(n, 60, marks=pytest.mark.soak) for n in (1, 2))])
def test_under_random_faults_no_lun_has_two_users_and_both_hosts_work_afterwards(pair, seed, faults):
    users, tokens, grants = {}, Counter(), Counter()

    async def work(store):
        node = store.holder.node
        dice, held = random.Random(f"{seed} {node}"), {}
        while True:
            await asyncio.sleep(dice.uniform(0, 0.1))
            if (lun := dice.choice("abc")) in held:
                if users.get(lun) == node:
                    del users[lun]
                with contextlib.suppress(StoreUnavailable):
                    with contextlib.suppress(LeaseLost):  # by an earlier release that got no answer
                        await store.release(frozenset({ResourceId(lun)}), held[lun])
                    del held[lun]
            elif isinstance(answer := await take(store, lun, 3), Granted):
                assert lun not in users and answer.token > tokens[lun]
                users[lun], held[lun], tokens[lun] = node, answer.token, answer.token
                grants[node] += 1

    async def scenario(*stores):
        async def wait(holds, within_s):
            async with asyncio.timeout(within_s):
                while not holds():  # noqa: ASYNC110, the disk's threads count
                    await asyncio.sleep(0.1)

        async with asyncio.TaskGroup() as group:
            workers = [group.create_task(work(store)) for store in stores]
            pair.disk.before = random_faults = RandomFaults(pair.disk, seed)
            await wait(lambda: random_faults.met.total() >= faults, 200)
            pair.disk.before = lambda _: None
            await asyncio.sleep(4)  # the last late write lands
            print(random_faults.met, grants)
            grants.clear()
            await wait(lambda: len(grants) == 2, 60)
            for worker in workers:
                worker.cancel()

    pair.play(scenario)
