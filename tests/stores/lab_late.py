# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps one write of a node back. Its sender gets no answer, and the real store carries it out when the test says."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from unittest import mock

from lab_cluster import Node

from enforcer.stores.sanlock import area
from enforcer.util.errors import StoreUnavailable

Deliver = Callable[[], Awaitable[object]]


async def kept_back(node: Node, call: Awaitable[object], passes: int = 0) -> Deliver:
    """Run the call up to its write, and cancel it there. So many writes pass before, but not on sanlock."""
    if node.store.name == "sanlock":
        return await _failed_at_the_disk(node, call)
    owner, name, is_write = _WAYS[node.store.name](node.store)
    send = getattr(owner, name)
    caught = asyncio.get_running_loop().create_future()

    async def catch(*args, **how):
        nonlocal passes
        passes -= is_write(*args, **how)
        if passes >= 0:
            return await send(*args, **how)
        caught.set_result(partial(send, *args, **how))
        return await asyncio.Event().wait()

    with mock.patch.object(owner, name, catch):
        calling = asyncio.ensure_future(call)
        await asyncio.wait({calling, caught}, return_when=asyncio.FIRST_COMPLETED)
    calling.cancel()
    await asyncio.wait({calling})
    return caught.result()


_WAYS = {
    "etcd": lambda store: (getattr(store._client, "inner", store._client), "call", _writes_to_etcd),
    "external": lambda store: (store._peer, "call", lambda call, *_, **__: call in ("gone", "authorise")),
    "kubernetes": lambda store: (store.api, "_ask_any", lambda verb, path, _: verb == "PUT" and "/diskleases/" in path),
}


def _writes_to_etcd(*_: object, retry: bool = True, **__: object) -> bool:
    return not retry


async def _failed_at_the_disk(node: Node, call: Awaitable[object]) -> Deliver:
    """The write of the first header times out, and stays in the storage's queue."""
    write = area._pwrite
    queued = []

    def time_out(fd: int, at: int, data: bytes) -> None:
        if at < area.BODIES_AT:
            queued.append((at, data))
            raise StoreUnavailable("the disk does not answer")
        write(fd, at, data)

    def arrive() -> None:
        with open(node.store._area.device, "r+b") as disk:
            write(disk.fileno(), *queued[0])

    with mock.patch.object(area, "_pwrite", time_out):
        await asyncio.gather(call, return_exceptions=True)
    return partial(asyncio.to_thread, arrive)
