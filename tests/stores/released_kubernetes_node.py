# SPDX-License-Identifier: GPL-2.0-or-later
"""A Kubernetes node of dd9a9d6e, run with that version's own code from samples/0.2.0b/.

It reads one JSON list a line, a question and its arguments, and prints the answer.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import enforcer
from enforcer.cluster.kubernetes.api import Api
from enforcer.cluster.kubernetes.session import KubernetesSession
from enforcer.cluster.kubernetes.store import KubernetesStore
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.model.resource import Mode, ResourceId
from enforcer.settings import Store, StoreKind

WITHIN_S = 30.0


class Node:
    def __init__(self, access: Store, holder: Holder, place: Path) -> None:
        api = Api(access)
        run_dir = place / holder.boot_id
        self.session = KubernetesSession(api, access, holder, run_dir, place)
        self.store = KubernetesStore(api, holder, access.deadlines(), run_dir, lambda: self.session.facts)
        self.store.standing.join_s = 0

    async def take(self, name: str, mode: str) -> str:
        """The reason of the refusal, or ""."""
        claims = frozenset({Claim(ResourceId.parse(name), Mode(mode))})
        answer = await self.store.acquire(claims, {}, budget_s=WITHIN_S)
        return "" if isinstance(answer, Granted) else answer.reason

    async def give(self, name: str) -> None:
        resource = ResourceId.parse(name)
        await self.store.release(frozenset({resource}), self.store._parts.sure[resource].token)

    async def sweep(self, *luns: str) -> list[str]:
        """Publish these LUNs, and return the nodes that a round then knows."""
        await self.store.publish(frozenset(luns), "p")
        self.store._looks.sweep_soon()
        return sorted(record.holder.node for record in await (await self.store.nearby()).nodes())

    async def adopt(self) -> list[str]:
        return [str(lease.resource) for lease in await self.store.adopt()]

    async def renew(self) -> None:
        await self.session.renew(budget_s=WITHIN_S)

    async def nodes(self) -> list[str]:
        return [record.holder.node for record in await self.store.nodes()]


async def main(url: str, ca: str, pem: str, name: str, place: str, ttl_s: str) -> None:
    access = Store(StoreKind.KUBERNETES, endpoints=(url,), ca=ca, cert=pem, key=pem, ttl_s=int(ttl_s))
    node = Node(access, Holder(name, f"boot-of-{name}", "s1"), Path(place))
    await node.session.open()
    print(json.dumps(enforcer.__file__), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        question, *arguments = json.loads(line)
        print(json.dumps(await getattr(node, question)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
