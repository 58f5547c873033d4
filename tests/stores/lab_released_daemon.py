# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon without a kernel, which has something to say for every verb of the control socket.

It has one mounted disk and an external store, where node-2 holds leases. make_samples_0_2.py keeps what the daemon of
0.2.0 answers here. A test sends the same requests to today's.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import released_program_0_2 as program
from lab_cluster import GFS_CLUSTERD, Cluster, until
from lab_court import Court
from lab_daemon import Lab
from lab_machine import Machine, naa, page83  # the released versions have no tools.rig
from lab_node import make_node
from lab_volumes import Shared, X, Y

from enforcer import settings
from enforcer.daemon.control import server
from enforcer.daemon.lvm.groups import GroupReader
from enforcer.daemon.wiring.core import StartOptions
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import Claim, Granted, Holder, NodeRecord
from enforcer.model.lease_names import resource_of

Json = dict[str, Any]
LUN = "wwn-0x5000c500a0000000"
POLICY = """
[[rule]]
id      = "san"
on      = ["mount"]
match   = { target = "/srv/db" }
prepare = [{ run = ["/bin/true"] }]
"""
STORE = f"""
[store]
kind = "external"
cluster = "test"
schema = 2
command = ["{sys.executable}", "-I", "-S", "{GFS_CLUSTERD}", "{{where}}/gfs"]
"""


class WithPeer(Lab):
    """A node with an external store, because the sqlite store leases no names."""

    def how(self) -> StartOptions:
        start, file = super().how(), self.where / "enforcer.toml"
        file.write_text(file.read_text() + STORE.format(where=self.where))
        return replace(start, settings=settings.load(file))


@asynccontextmanager
async def daemon(place: Path) -> AsyncIterator[Callable[[Json], Awaitable[list[Json]]]]:
    """Start it. The result sends one request, and returns every line of the reply."""
    lab, others = _mounted(WithPeer(place)), Cluster("external", place, schema=2)

    async def ask(request: Json) -> list[Json]:
        if request["verb"] in ("group", "handover"):
            return [{"ok": True, "data": await _of_volumes(place, request)}]
        reader, writer = await asyncio.open_unix_connection(str(place / "run/control.sock"), limit=1 << 20)
        writer.write(json.dumps(request).encode() + b"\n")
        lines = [json.loads(line) async for line in reader]
        writer.close()
        return lines

    async def is_settled() -> bool:
        nodes = (await lab.ask("cluster-mounts"))["nodes"]
        return all(node["mounts"] for node in nodes) and (place / "state/seen.json").exists()

    async with AsyncExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(server, "_uid", lambda _: 0)
        stack.push_async_callback(others.close)
        two = await others.boot("node-2")
        await two.store.publish(replace(program.PUBLISHED, luns=frozenset({LUN})).entries(), "cd" * 32)
        facts = {"kind": "mount", "fstype": "xfs", "target": "/srv/web", "comm": "mount", "uid": "0"}
        offered = replace(program.VOLUME, handover=program.TO_ONE)
        for claim in (offered, Claim(ResourceId("wwn-0x5000c500b")), Claim(resource_of("nightly"))):
            assert isinstance(await two.store.acquire(frozenset({claim}), facts, budget_s=30), Granted)
        await lab.start(stack)
        await until(is_settled)
        yield ask


def _mounted(lab: Lab) -> Lab:
    root = lab.where / "root"
    shutil.rmtree(root)
    Machine(root).scsi("sdb", "8:16", vpd83=page83(naa(LUN.removeprefix("wwn-0x"))))
    (lab.where / "policy.d/10-san.toml").write_text(POLICY)
    (root / "proc/1").mkdir(parents=True, exist_ok=True)
    (root / "proc/1/mountinfo").write_text("40 1 8:16 / /srv/db rw - ext4 /dev/sdb rw\n")
    fstype = (abi.C.c_ubyte * abi.FSTYPE_BYTES)(*b"ext4")
    lab.gate.tables.supers[0xA] = abi.Super(dev=DevNum(8, 16).to_kernel(), since_ns=1, fstype=fstype)
    return lab


async def _of_volumes(place: Path, request: Json) -> Json:
    """Ask a node that has a volume group. The machine of the whole daemon has no device-mapper."""
    (own := place / request["verb"]).mkdir()
    with pytest.MonkeyPatch.context() as patch:
        group = Shared(Court(make_node(own, patch)), patch)
        patch.setattr(GroupReader, "find_by_name", GroupReader.read_group)  # the lab answers that, whatever is asked
        group.activate(X, 100, 10)
        group.activate(Y, 200, 10)
        group.node.store.seen = (NodeRecord(Holder("node-2", "boot-of-node-2", "s1"), "", (), True),)
        await group.use(X)
        return json.loads(json.dumps(await getattr(group.volumes.verbs, request["verb"])(request)))
