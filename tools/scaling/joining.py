# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes an empty store on a real server, for one daemon without a keeper and a second node without a daemon."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast
from unittest import mock

from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Holder
from enforcer.node.identity import holder, write_session
from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.etcd import joining
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.nodes.readiness import StoreReadiness
from enforcer.stores.kubernetes.session import KubernetesSession
from enforcer.stores.kubernetes.store import KubernetesStore
from enforcer.stores.sanlock import area, initialise
from enforcer.stores.sanlock import store as sanlock_store
from enforcer.stores.sanlock.client import LockSpace, SanlockDaemon
from enforcer.stores.sanlock.store import SanlockStore
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.servers.sanlock import SanlockHosts, create
from tools.rig.stores import make_etcd_store, make_sanlock_store

Server = str | SanlockHosts | ControlPlane  # a text is the URL of an etcd
TTL_S = 600  # nobody renews a session here
WITHIN_S = 120
IMAGE = "shared.img"  # the disk of the sanlock store, below ``where``; it is made unless it is there
CUT = '[lost]\nhypervisor_pauses = "no"\ncut = "5s"\n'
_TIERS = FencingTiers(cut_s=5)
_OTHER = Holder("node-2", "boot-2", "session-2")


class Joined(NamedTuple):
    """The daemon's ``[store]``, and the store of the second node."""

    settings: dict[str, object]
    other: EtcdStore | SanlockStore | KubernetesStore


async def join(server: Server, where: Path, stack: AsyncExitStack) -> Joined:
    """Do what the keepers would. The daemon has ``run`` and ``state`` below ``where``."""
    cluster = f"uses-{os.urandom(8).hex()}"
    if isinstance(server, ControlPlane):
        return await _kubernetes(server, where, stack)
    if isinstance(server, SanlockHosts):
        return await _sanlock(server, cluster, where, stack)
    return await _etcd(server, cluster, where / "run", stack)


async def _etcd(url: str, cluster: str, run_dir: Path, stack: AsyncExitStack) -> Joined:
    stack.enter_context(mock.patch.object(joining, "ROUND_S", 0.0))  # no other daemon will answer
    client = EtcdClient([url], per_try_s=WITHIN_S)
    stack.push_async_callback(client.close)
    theirs = EtcdSession(client, cluster, _OTHER, ttl_s=TTL_S, tiers=FencingTiers(), former_names=())
    await theirs.open()
    ours = EtcdSession(client, cluster, holder("node-1", run_dir), ttl_s=TTL_S, tiers=_TIERS, former_names=())
    write_session(run_dir, await ours.open(), "", _TIERS)
    other = make_etcd_store(client, cluster, _OTHER, session=lambda: theirs.facts, ttl_s=TTL_S)
    return Joined({"kind": "etcd", "cluster": cluster, "endpoints": [url], "ttl": f"{TTL_S}s"}, other)


async def etcd_peer(joined: Joined, number: int, stack: AsyncExitStack) -> EtcdStore:
    """Add one more node without a daemon to a cluster on etcd."""
    client = EtcdClient(cast(list[str], joined.settings["endpoints"]), per_try_s=WITHIN_S)
    stack.push_async_callback(client.close)
    cluster, who = str(joined.settings["cluster"]), Holder(f"node-{number}", f"boot-{number}", f"session-{number}")
    session = EtcdSession(client, cluster, who, ttl_s=TTL_S, tiers=FencingTiers(), former_names=())
    await session.open()
    return make_etcd_store(client, cluster, who, session=lambda: session.facts, ttl_s=TTL_S)


async def _sanlock(hosts: SanlockHosts, cluster: str, where: Path, stack: AsyncExitStack) -> Joined:
    image = where / IMAGE
    if not image.exists():
        create(image)
        os.truncate(image, area.AreaGeometry(area.HOSTS, area.BODY_BYTES, 0, "").end)
    await initialise.initialise_area(str(image), cluster, 1, hosts.host(1).socket)
    ours = LockSpace(cluster, str(image), 1, 1)
    theirs = replace(ours, host_id=2)
    daemons = {space: SanlockDaemon(hosts.host(space.host_id).socket) for space in (ours, theirs)}
    for space, daemon in daemons.items():
        stack.push_async_callback(daemon.leave, space, budget_s=WITHIN_S, wait=False)
    async with asyncio.timeout(WITHIN_S):
        # It polls, because no event tells that a host has joined.
        while any([await each.join(space, budget_s=WITHIN_S) for space, each in daemons.items()]):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    on_our_host = partial(SanlockStore, socket=hosts.host(1).socket)
    stack.enter_context(mock.patch.object(sanlock_store, "SanlockStore", on_our_host))
    other = make_sanlock_store(_OTHER, theirs, where, socket=hosts.host(2).socket)
    stack.push_async_callback(other.close)
    await other.open()
    settings = {"kind": "sanlock", "cluster": cluster, "device": str(image), "host_id": 1, "io_timeout": "1s"}
    return Joined(settings, other)


async def _kubernetes(plane: ControlPlane, where: Path, stack: AsyncExitStack) -> Joined:
    async def node(who: Holder, run_dir: Path, state_dir: Path) -> tuple[str, KubernetesStore]:
        pem = str(plane.kubelet_identity(who.node))
        access = StoreSettings(
            StoreKind.KUBERNETES, endpoints=(plane.url,), ca=str(plane.ca), cert=pem, key=pem, ttl_s=TTL_S
        )
        api = KubernetesApi(access)
        stack.push_async_callback(api.close)
        facts = await KubernetesSession(api, access, who, run_dir, state_dir).open()
        write_session(run_dir, facts)
        return pem, KubernetesStore(api, who, access.deadlines(), run_dir, lambda: facts)

    plane.wipe()
    stack.enter_context(mock.patch.object(StoreReadiness, "join_wait_reason", ""))  # no other daemon will answer
    _, other = await node(_OTHER, where, where)
    pem, _ = await node(holder("node-1", where / "run"), where / "run", where / "state")
    proof = {"ca": str(plane.ca), "cert": pem, "key": pem}
    return Joined({"kind": "kubernetes", "endpoints": [plane.url], "ttl": f"{TTL_S}s", **proof}, other)
