# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's deadline beside a real sanlock daemon."""

from __future__ import annotations

import asyncio
import logging
import signal
from dataclasses import replace
from pathlib import Path

import pytest
from lab_sanlock import IO_TIMEOUT_S, Disk, SanlockHosts
from lab_waiting import until

from enforcer.keeper.renewals import follow
from enforcer.model.lease import Holder
from enforcer.settings import StoreKind, StoreSettings
from enforcer.util.clock import boot_ns
from tools.rig.stores import make_sanlock_store

pytestmark = pytest.mark.thorough

SECOND = 1_000_000_000


def test_the_deadline_follows_a_real_daemon_and_stands_still_when_that_does(tmp_path: Path) -> None:
    sanlock_hosts = SanlockHosts(tmp_path / "hosts")  # its own: one that others have stopped and killed may lag behind
    (tmp_path / "hosts").mkdir()
    told: list[tuple[int, int | None]] = []

    async def tell(deadline_ns: int | None, pause_s: float) -> None:
        told.append((boot_ns(), deadline_ns))
        await asyncio.sleep(pause_s / 5)

    async def scenario() -> None:
        disk = Disk(sanlock_hosts, tmp_path, ahead=1)
        store = await disk.open(Holder("node-1", "boot", "s1"))
        chosen = StoreSettings(
            StoreKind.SANLOCK, cluster=disk.name, device=disk.device, host_id=1, io_timeout_s=IO_TIMEOUT_S
        )
        task = asyncio.create_task(follow(chosen, tell, sanlock_hosts.host(1).socket))
        try:
            await asyncio.sleep(7)
            sanlock_hosts.host(1).signal(signal.SIGSTOP)
            stopped_ns = boot_ns()
            await asyncio.sleep(4)
            seen = list(told)
        finally:
            sanlock_hosts.host(1).signal(signal.SIGCONT)
            task.cancel()
            await store.close()
            await disk.close()
            sanlock_hosts.stop()
        lives_ns = int(chosen.deadlines().ttl_s * SECOND)
        known = [(at, deadline) for at, deadline in seen if deadline is not None]
        assert len({deadline for _, deadline in known}) >= 2, "it renews every 2 s"
        assert all(deadline < at + lives_ns for at, deadline in known)
        late = [((at - stopped_ns) / SECOND, (deadline - stopped_ns) / SECOND) for at, deadline in known]
        assert all(deadline_s < lives_ns / SECOND for _, deadline_s in late), late

    asyncio.run(scenario())


def test_the_io_timeout_with_which_sanlock_has_joined_counts_and_not_that_of_the_settings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Somebody has changed enforcer.toml since, and others still judge this host by what it joined with."""
    joined: list[int] = []
    (tmp_path / "hosts").mkdir()
    sanlock_hosts = SanlockHosts(tmp_path / "hosts")
    told: list[tuple[int, int]] = []

    async def tell(deadline_ns: int | None, pause_s: float) -> None:
        if deadline_ns is not None:
            told.append((boot_ns(), deadline_ns))
        await asyncio.sleep(pause_s / 5)

    async def scenario() -> None:
        disk = Disk(sanlock_hosts, tmp_path, ahead=1)
        store = await disk.open(Holder("node-1", "boot", "s1"))
        changed = StoreSettings(StoreKind.SANLOCK, cluster=disk.name, device=disk.device, host_id=1, io_timeout_s=20.0)
        task = asyncio.create_task(follow(changed, tell, sanlock_hosts.host(1).socket, joined=joined.append))
        try:
            await until(lambda: told)
            assert joined[-1] == IO_TIMEOUT_S
            assert (await store.leases(), store.gone_after_s) == ((), 8 * IO_TIMEOUT_S + 60)
        finally:
            task.cancel()
            await store.close()
            await disk.close()
            sanlock_hosts.stop()

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    at, deadline = told[0]
    assert deadline < at + 8 * IO_TIMEOUT_S * SECOND
    assert "with an io_timeout of 1 s, which counts, and not 20 s" in caplog.text


def test_the_io_timeout_of_the_node_that_joined_first_counts_after_every_start_of_ours(tmp_path: Path) -> None:
    """Another program has joined the lock space before; ours finds this host in it, with other settings."""
    (tmp_path / "hosts").mkdir()
    (tmp_path / "state").mkdir()
    sanlock_hosts = SanlockHosts(tmp_path / "hosts")
    disk = Disk(sanlock_hosts, tmp_path, ahead=1)
    told: list[tuple[int, int]] = []

    async def tell(deadline_ns: int | None, pause_s: float) -> None:
        if deadline_ns is not None:
            told.append((boot_ns(), deadline_ns))
        await asyncio.sleep(pause_s / 5)

    async def run_once(session: str) -> None:
        socket, ours = sanlock_hosts.host(1).socket, replace(disk.space(1), io_timeout_s=20)
        store = make_sanlock_store(Holder("node-1", "boot", session), ours, tmp_path / "state", socket=socket)
        await store.open()
        await until(lambda: not store.join_problem)
        chosen = StoreSettings(StoreKind.SANLOCK, cluster=disk.name, device=disk.device, host_id=1, io_timeout_s=20.0)
        task = asyncio.create_task(follow(chosen, tell, socket))
        try:
            await until(lambda: told)
            assert (await store.leases(), store.gone_after_s) == ((), 8 * IO_TIMEOUT_S + 60)
        finally:
            task.cancel()
            await store.close()

    async def scenario() -> None:
        await disk.format()  # which joins, with an io_timeout of 1 s
        try:
            for session in ("s1", "s2"):
                told.clear()
                await run_once(session)
                assert all(deadline < at + 8 * IO_TIMEOUT_S * SECOND for at, deadline in told)
        finally:
            await disk.close()
            sanlock_hosts.stop()

    asyncio.run(scenario())
