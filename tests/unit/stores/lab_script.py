# SPDX-License-Identifier: GPL-2.0-or-later
"""A peer of the external store that says whatever a test wants it to."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from lab_asking import Node

from enforcer.model.lease import Denied, Holder, LeaseStatus
from enforcer.stores.external.store import ExternalStore

Json = dict[str, Any]


ME = Holder("node-1", "boot-of-node-1", "s1")


OTHER = {"node": "node-2", "boot_id": "boot-of-node-2", "session": "s1"}


async def must_not_know(node: Node, *names: str, budget_s: float = 2.0) -> str:
    """The reason of a refusal that is no statement about anybody."""
    answer = await node.take(*names, budget_s=budget_s)
    assert isinstance(answer, Denied), answer
    assert answer.status is LeaseStatus.UNKNOWN
    assert answer.remedy
    assert answer.reason.startswith("the external lease store /"), answer.reason
    return answer.reason


def lease(resource: str, token: int = 7, **other: Any) -> Json:
    """One record as a peer tells it."""
    mine = {"node": ME.node, "boot_id": ME.boot_id, "session": ME.session}
    common = {"mode": "EX", "holder": mine, "since": "2026-01-01T00:00:00Z", "guarantee": "none", "facts": {}}
    return {"resource": resource, "token": token, "liveness": "live", **common, **other}


def grant(resource: str, token: int = 7, **other: Any) -> Json:
    """A grant of one LUN as this schema wants it, but for what a test puts into it."""
    last = {resource: {"node": ME.node, "token": token}}
    told = {"token": token, "kept": False, "leases": [lease(resource, token)], "taken_over": [], "last": last}
    return {"answer": "granted", **told, **other}


class Script:
    """A peer on a socket: ``says`` gives the answer to a request, as an object or as raw bytes; None is silence."""

    def __init__(self, path: Path, says: Callable[[Json], Json | bytes | None]) -> None:
        self.path, self.says = path, says
        self.calls: list[Json] = []
        self.greetings = 0

    def refused(self) -> list[Json]:
        """What was given back."""
        return [call for call in self.calls if call["call"] == "refused"]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while line := await reader.readline():
                request = json.loads(line)
                if request["call"] == "hello":
                    self.greetings += 1
                    said: Json | bytes | None = {"answer": "hello", "peer": "a script", "optional": []}
                    said = said if self.says is None else (self.says(request) or said)
                else:
                    self.calls.append(request)
                    said = self.says(request)
                if isinstance(said, dict):
                    said = json.dumps({"schema": 1, "id": request["id"], **said}).encode() + b"\n"
                if said is not None:
                    writer.write(said)
        writer.close()


@contextlib.asynccontextmanager
async def scripted(shared: Path, says: Callable[[Json], Json | bytes | None]) -> AsyncIterator[tuple[Node, Script]]:
    """One node at a peer that says what ``says`` gives."""
    script = Script(shared / "script.sock", says)
    server = await asyncio.start_unix_server(script.serve, str(script.path))
    node = Node(ME, ExternalStore(ME, "test", shared, path=str(script.path), former_names=()))
    await node.store.open()
    try:
        yield node, script
    finally:
        await node.store.close()
        server.close()
