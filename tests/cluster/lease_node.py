# SPDX-License-Identifier: GPL-2.0-or-later
"""Run inside a node of the lab: keeps a session in etcd, and wants one LUN for ever, in lines of JSON.

It does what the daemon does with a request that meets a lease of another node: it asks whether the cluster manager has
fenced the holder since, and asks the store again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
import uuid
from pathlib import Path

from enforcer.daemon.fencing.manager_fencings import ManagerFencings
from enforcer.model.disks.resource import ResourceId
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Claim, Denied, Granted, Holder
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.stores.etcd.store import EtcdStore
from enforcer.util.errors import EnforcerError, StoreUnavailable
from tools.rig.pacemaker import pacemaker_view
from tools.rig.stores import make_etcd_store

TTL_S = 10
CLUSTER = "lab"


async def opened(session: EtcdSession) -> None:
    """As the keeper does it: again, as long as etcd does not answer."""
    while session.facts is None:
        with contextlib.suppress(StoreUnavailable):
            await session.open()


async def renewed(session: EtcdSession) -> None:
    while True:
        with contextlib.suppress(EnforcerError):
            await session.renew()
        await asyncio.sleep(1)


async def wanted(lun: str, store: EtcdStore, fencings: ManagerFencings) -> Granted | Denied:
    """The LUN, or why not."""
    claims = frozenset({Claim(ResourceId(lun))})
    answer = await store.acquire(claims, {}, budget_s=5)
    if isinstance(answer, Denied):
        if await fencings.check_fenced(answer.blocking):
            return await store.acquire(claims, {}, budget_s=5)
        return fencings.explain(answer)
    return answer


async def want(url: str, lun: str, signal_file: str = "/") -> None:
    """Until ``signal_file`` exists, it only keeps its session and watches the fencings."""
    me = Holder(socket.gethostname(), str(uuid.uuid4()), "session")
    client = EtcdClient([url])
    session = EtcdSession(client, CLUSTER, me, ttl_s=TTL_S, tiers=FencingTiers(), former_names=())
    await opened(session)
    store = make_etcd_store(client, CLUSTER, me, session=lambda: session.facts, ttl_s=TTL_S)
    view = pacemaker_view(lambda path: None, lease_store=True, power_agents=["fence_lab"])
    fencings = ManagerFencings(
        view, store, me.node, lambda *_: None, with_facts=lambda *_: None, users=tuple, shared_store=True
    )
    beside = [asyncio.create_task(renewed(session)), asyncio.create_task(fencings.run())]
    if not Path(signal_file).exists():
        print(json.dumps({"reason": "idle"}), flush=True)
    while not Path(signal_file).exists():  # noqa: ASYNC110, another process creates it
        await asyncio.sleep(0.1)
    while all(not task.done() for task in beside):
        answer = await wanted(lun, store, fencings)
        denied = answer if isinstance(answer, Denied) else None
        said = {"reason": denied.reason, "remedy": denied.remedy} if denied else {"reason": "granted", "remedy": ""}
        print(json.dumps({**said, "boot": me.boot_id}), flush=True)
        await asyncio.sleep(1)


async def confirm(url: str, node: str, boot_id: str) -> None:
    """What ``enforcer fence confirm`` has the daemon do."""
    me = Holder("administrator", str(uuid.uuid4()), "session")
    store = make_etcd_store(EtcdClient([url]), CLUSTER, me, session=lambda: None, ttl_s=TTL_S)
    await store.fence_confirm(node, boot_id, "administrator")


if __name__ == "__main__":
    asyncio.run({"want": want, "confirm": confirm}[sys.argv[1]](*sys.argv[2:]))
