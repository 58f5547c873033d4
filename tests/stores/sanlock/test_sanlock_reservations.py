# SPDX-License-Identifier: GPL-2.0-or-later
"""What is special about reserved LUNs with sanlock: when a holder may be preempted, and which calls need a step."""

from __future__ import annotations

import signal
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from lab_asking import play
from lab_cluster import Cluster, until
from lab_sanlock import IO_TIMEOUT_S, Disk, SanlockHosts

from enforcer.model.lease import Guarantee, Liveness
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.stores.sanlock.area import RecordArea


@pytest.fixture
def pair(sanlock_hosts: SanlockHosts, tmp_path: Path) -> Cluster:
    return Cluster("sanlock", tmp_path, disk=Disk(sanlock_hosts, tmp_path), promises=Guarantee.RESERVATION)


def test_only_reserved_leases_are_preemptible_while_their_host_does_not_renew(pair, sanlock_hosts) -> None:
    async def scenario(cluster: Cluster) -> None:
        one, two = await cluster.boot("node-1"), await cluster.boot("node-2")
        await one.must_take("reserved")
        cluster.promises = Guarantee.WATCHDOG
        assert (await one.must_take("timed")).leases[0].guarantee is Guarantee.NONE, "sanlock promises no time"

        async def shows(reserved: Liveness) -> bool:
            return [held.liveness for held in await two.store.leases()] == [reserved, Liveness.LIVE]

        sanlock_hosts.host(1).signal(signal.SIGSTOP)
        try:
            stopped = time.monotonic()
            await until(lambda: shows(Liveness.PREEMPTIBLE))
            assert time.monotonic() - stopped > 3 * IO_TIMEOUT_S, "its last renewal was 2 or 3 io_timeouts before"
            assert [held.liveness for held in (await two.take("reserved")).blocking] == [Liveness.PREEMPTIBLE]
        finally:
            sanlock_hosts.host(1).kill()  # it would end its lock space, and the next test gets a new one
            cluster.disk.joined.discard(1)

    play(pair, scenario)


def test_only_a_change_that_changes_something_takes_a_step_and_only_one(pair) -> None:
    async def scenario(cluster: Cluster) -> None:
        rosters, area = (
            (await cluster.boot("node-1")).store.rosters(),
            RecordArea(cluster.disk.device, cluster.disk.name, timed_access=nullcontext),
        )
        member, before = RosterMember("node-1", "boot-of-node-1", 1, RosterRole.IDLE), area.leader().lver
        for _ in range(2):
            await rosters.change("a", lambda roster: roster.with_member(member))
            await rosters.read_all()
        assert area.leader().lver == before + 1

    play(pair, scenario)
