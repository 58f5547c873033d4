# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of 0.6.0 on any shared store, run with that version's own code in PYTHONPATH.

It reads one JSON list a line: "take" or "give", a volume and its sectors. It prints the answer.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import enforcer
from enforcer.cluster.etcd.client import EtcdClient
from enforcer.cluster.etcd.session import EtcdSession
from enforcer.cluster.etcd.store import EtcdStore
from enforcer.cluster.external.store import ExternalStore
from enforcer.cluster.kubernetes.api import Api
from enforcer.cluster.kubernetes.session import KubernetesSession
from enforcer.cluster.kubernetes.store import KubernetesStore
from enforcer.cluster.sanlock.client import Space
from enforcer.cluster.sanlock.store import SanlockStore
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.model.resource import ResourceId
from enforcer.settings import Store, StoreKind

ME = Holder("old", "boot-of-old", "s1")
WITHIN_S = 90.0


async def on_etcd(_place, url, cluster):
    client = EtcdClient([url], per_try_s=WITHIN_S)
    session = EtcdSession(client, cluster, ME, ttl_s=600)
    await session.open()
    store = EtcdStore(client, cluster, ME, session=lambda: session.facts, ttl_s=600)
    await store.open()
    return store


async def on_external(place, *command):
    store = ExternalStore(ME, "test", place, command=command, schema=2)
    await store.open()
    return store


async def on_sanlock(place, name, device, host, io_timeout_s, socket):
    store = SanlockStore(ME, Space(name, device, host, io_timeout_s), place, socket=socket)
    await store.open()
    async with asyncio.timeout(WITHIN_S):
        while store.trouble:  # noqa: ASYNC110, it looks for itself
            await asyncio.sleep(0.05)
    return store


async def on_kubernetes(place, url, ca, pem, ttl_s):
    access = Store(StoreKind.KUBERNETES, endpoints=(url,), ca=ca, cert=pem, key=pem, ttl_s=ttl_s)
    api, run_dir = Api(access), place / ME.boot_id
    session = KubernetesSession(api, access, ME, run_dir, place)
    store = KubernetesStore(api, ME, access.deadlines(), run_dir, lambda: session.facts)
    store.standing.join_s = 0
    await session.open()
    return store


JOINS = {"etcd": on_etcd, "external": on_external, "sanlock": on_sanlock, "kubernetes": on_kubernetes}


async def main(kind, place, arguments):
    store, tokens = await JOINS[kind](Path(place), *json.loads(arguments)), {}

    async def take(resource, extents):
        answer = await store.acquire(frozenset({Claim(resource, extents=extents)}), {}, budget_s=WITHIN_S)
        if isinstance(answer, Granted):
            tokens[resource] = answer.token
            return {"records": [each.state for each in answer.clean_before]}
        assert answer.blocking, answer
        return {"refused by": [(held.lease.holder.node, dict(held.lease.facts)) for held in answer.blocking]}

    async def give(resource, _extents):
        await store.release(frozenset({resource}), tokens.pop(resource))

    print(json.dumps(enforcer.__file__), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        question, name, extents = json.loads(line)
        answer = await {"take": take, "give": give}[question](ResourceId.parse(name), tuple(map(tuple, extents)))
        print(json.dumps(answer), flush=True)
    await store.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
