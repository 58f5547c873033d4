# SPDX-License-Identifier: GPL-2.0-or-later
"""What the released daemon answers on its control socket, and what its own command makes of that.

make_samples.py runs this with the released version. Its tests have a node without a kernel; that is what is asked here.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import released_program as program

sys.path.insert(0, str(Path(sys.argv[1]) / "tests/unit/workflow"))  # of the released version

from lab_node import ME, SECOND, B, make_node

from enforcer.audit.record import Origin
from enforcer.audit.writer import AuditLog
from enforcer.cluster.board import DoubleUse
from enforcer.cluster.view import NoCluster
from enforcer.daemon import control, layered, report
from enforcer.daemon.reactions import Reactions
from enforcer.daemon.verbs import Parts, Verbs
from enforcer.model.lease import Holder, NodeRecord
from enforcer.storage.usage import Usage, Writer
from enforcer.workflow.asks import Asks
from enforcer.workflow.fencing import Fenced
from enforcer.workflow.looking import Looking, OnDisk


def replies(place: Path) -> dict[str, Any]:
    """Each command with the requests that it sends, their replies, and what it prints."""
    with pytest.MonkeyPatch.context() as patch:
        return asyncio.run(_replies(place, patch))


async def _replies(place: Path, patch: pytest.MonkeyPatch) -> dict[str, Any]:
    parts = _parts(place, patch)
    verbs, heard = Verbs(parts), []

    async def reload(_request: object) -> dict[str, object]:
        return {"generation": 8, "digest": "cd" * 32, "rules": 1}  # as Service._reload

    def listen(name: str, verb: control.Verb) -> control.Verb:
        async def answer(request: Any) -> dict[str, object]:
            reply = await verb(request)
            heard.append({"request": request, "reply": reply})
            return reply

        return answer

    reading = {"status": verbs.status, "who": verbs.who, "layers": layered.verb(parts)}
    acting = {"fence-confirm": verbs.fence_confirm, "fence-run": verbs.fence_run, "policy-reload": reload}
    served = [{name: listen(name, verb) for name, verb in some.items()} for some in (reading, acting)]
    socket = place / "control.sock"
    server = control.Control(socket, reading=served[0], acting=served[1], audit=parts.recorder.log, group=None)
    await server.start()
    found = {}
    for command in program.ASKING:
        said = await asyncio.to_thread(program.run, f"--socket {socket} {command}")
        found[command] = {"talk": heard.copy(), "said": said}
        heard.clear()
    await server.close()
    parts.recorder.log.close()
    return found


def _parts(place: Path, patch: pytest.MonkeyPatch) -> Parts:
    """Two LUNs: one in use here, and leased to node-2."""
    node = make_node(place, patch)
    node.store.hold(B)
    node.store.seen = (
        NodeRecord(ME, "ab" * 32, ("wwn-a", "wwn-b"), True),
        NodeRecord(Holder("node-2", "boot-2", "s1"), "cd" * 32, ("wwn-b",), False),
    )
    node.used[SECOND] = Usage(mounted_at=["/srv"], writers=[Writer(7, "dd")])
    looking = Looking("node-1", place)

    async def disks(devices: list[Any]) -> dict[object, OnDisk]:
        return {each.dev: OnDisk() for each in devices}

    async def fence(name: str, **_: object) -> Fenced:
        return Fenced(name, "fence_ipmilan", ("boot-2",), (str(B),))

    patch.setattr(looking, "disks", disks)
    nobody: Any = None
    log = AuditLog(place / "audit.jsonl", Origin("node-1", "boot-1"))
    tables = SimpleNamespace(guard=node.tables.guard, ledger=node.tables.ledger, stats={}, config={})
    return Parts(
        attached=SimpleNamespace(programs=["a"], misses=lambda: {"a": 0}, pinned=None),
        tables=tables,
        devices=node.devices,
        leases=node.leases,
        asks=Asks(*[nobody] * 7),
        reactions=Reactions(*[nobody] * 6),
        recorder=SimpleNamespace(log=log, notice=lambda *_: None),
        store=node.store,
        view=NoCluster(),
        holder=ME,
        run_dir=place,
        audit_only=False,
        warnings=["one warning"],
        policy=lambda: node.policy,
        deadline_ns=lambda: None,
        lost=lambda: report.lost(place, 47.0),
        store_state=lambda: ("", True),
        looking=looking,
        conflicts=SimpleNamespace(known=(DoubleUse("node-1", "boot-1", B, "sdb is mounted at /srv", ("node-2",)),)),
        fences=SimpleNamespace(run=fence),
    )
