# SPDX-License-Identifier: GPL-2.0-or-later
"""The floor of a start: the least that a keeper and a daemon in Python must do. Only for the guests of the lab.

The keeper opens a session in etcd, and tells the gate one deadline. The daemon loads and pins the programs, serves the
upcall mount, and reads etcd once. Then both end. They read no settings, no policy and no disk, and test nothing.

python -m tools.bench.floor_start keeper|daemon URL...
"""

# ruff: noqa: E402, ssl is kept out before asyncio is imported
from __future__ import annotations

import sys

sys.modules["ssl"] = None  # type: ignore[assignment]  # the lab's etcd speaks no TLS

import asyncio
from pathlib import Path

from enforcer.kernel import abi
from enforcer.kernel.tables import open_pinned
from enforcer.stores.etcd.connection.api import Etcd, get, put
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.util.clock import boot_ns

PINS, RUN = Path("/sys/fs/bpf/enforcer"), Path("/run/enforcer")
SESSION = "/floor-session"
BUDGET_S, TTL_S = 30, 120


async def keeper(etcd: Etcd) -> None:
    """Make the store calls of a new session, then wait for the gate."""
    await etcd.read([get(SESSION)], budget_s=BUDGET_S)
    deadline_ns = boot_ns() + TTL_S * 1_000_000_000
    lease, _ = await etcd.lease_grant(TTL_S, budget_s=BUDGET_S)
    await etcd.write([], [put(SESSION, b"", lease=lease)], budget_s=BUDGET_S)
    while not (PINS / "maps/deadline").exists() and boot_ns() < deadline_ns:  # noqa: ASYNC110, as the keeper does
        await asyncio.sleep(0.2)
    tables = open_pinned(PINS)
    tables.deadline.put(0, abi.DeadlineEntry(deadline_ns=deadline_ns, renewed_ns=boot_ns()))


async def daemon(etcd: Etcd) -> None:
    """Say READY when the gate could ask, and the store has answered. The gate stays pinned, and refuses nothing."""
    from enforcer.daemon.base.notify import notify
    from enforcer.kernel import program
    from enforcer.kernel.upcall import UpcallServer

    program.load(program.object_path(), PINS)
    upcall = UpcallServer(RUN / abi.UPCALL, must_wait=lambda _tid: False)
    try:
        await upcall.start(lambda _tid, _unique: None, lambda _unique: None, lambda: None)
        await etcd.read([get(SESSION)], budget_s=BUDGET_S)
        notify("READY=1")
    finally:
        upcall.close()


if __name__ == "__main__":
    asyncio.run({"keeper": keeper, "daemon": daemon}[sys.argv[1]](Etcd(EtcdClient(sys.argv[2:]))))
