# SPDX-License-Identifier: GPL-2.0-or-later
"""What a client and etcd have said to each other: requests as the client counts them, bytes as the kernel does."""

from __future__ import annotations

import socket
import struct
from collections.abc import Mapping
from typing import NamedTuple

from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.client import EtcdClient
from enforcer.stores.http.http1 import HttpConnection

_BYTES = struct.Struct("120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received of struct tcp_info (linux/tcp.h)


class Traffic(NamedTuple):
    """Since a client began. Only connections that it still has are counted, so it must not lose any meanwhile."""

    requests: int
    bytes: int  # both ways, with the heads of HTTP, without those of TCP

    def __sub__(self, before: Traffic) -> Traffic:
        return Traffic(self.requests - before.requests, self.bytes - before.bytes)


class CountingClient(EtcdClient):
    """The product's client, which counts its calls."""

    requests = 0

    async def call(
        self,
        path: str,
        body: Mapping[str, object],
        *,
        budget_s: float,
        retry: bool = True,
        headers: Mapping[str, str] | None = None,
        per_try_s: float = 0.0,
    ) -> Json:
        self.requests += 1
        return await super().call(path, body, budget_s=budget_s, retry=retry, headers=headers, per_try_s=per_try_s)

    @property
    def traffic(self) -> Traffic:
        """While no call is under way."""
        return Traffic(self.requests, sum(_bytes(kept) for idle in self._idle.values() for kept in idle))


def _bytes(connection: HttpConnection) -> int:
    kernel = connection._writer.get_extra_info("socket")
    acked, received = _BYTES.unpack(kernel.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES.size))
    return int(acked + received)
