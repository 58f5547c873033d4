# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what 0.4.0 writes, with that version itself, and keep its answers to released_program_0_4.py.

    mkdir /tmp/released && git archive 52422e68 | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_4.py /tmp/released

Policy, settings and cluster.toml in samples/0.4.0/ are input. The rest is made anew. That needs etcd, sanlock, clang
and the lab's Kubernetes. The scripts of later releases call ``make``.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import make_samples_0_2 as second  # first, because it puts the labs of the released version on the path

# isort: split
import make_samples as first
import make_samples_0_2b as third
import make_samples_0_3 as fourth
import released_program_0_4 as program
import released_tables
from lab_cluster import Cluster, Node
from lab_kubernetes import KubernetesCluster
from released_program_0_2b import KUBERNETES_KINDS

import enforcer
from enforcer.audit.record import build
from enforcer.cli import this_node
from enforcer.cluster.etcd import same_cluster
from enforcer.cluster.keeper_state import KeeperState, write_state
from enforcer.lost import files as lost
from enforcer.model import node_state
from enforcer.model.findings import Severity
from enforcer.model.intent import Effect, Intent, Source, Verdict, Waited
from enforcer.model.lease import COPY, Claim, Granted, HeldLease, Holder, Lease, Liveness
from enforcer.model.node_state import Guard, LunGuard, NodeState, Summary
from enforcer.model.resource import Mode, ResourceId, UseKind
from enforcer.settings import changes, membership
from enforcer.workflow.volumes import letting_go
from enforcer.workflow.volumes.wishes import Wishes
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.packaging import bpf

_PLACE = first.SAMPLES / program.PLACE
_NODE = _PLACE / "node"  # the run and state directories of one node
_GUARDS = {
    "wwn-0x5000c500a": LunGuard(Guard.ENFORCE, ((("p2",), Guard.AUDIT),)),
    "wwn-0x5000c500c": LunGuard(Guard.OFF),
}
_Adding = Callable[[Cluster, Node, Node], Awaitable[None]]


def _write_log() -> None:
    """Write a record with each key that 0.4.0 added."""
    device = first.program.DEVICES["san"]
    lease = Lease(first.LUN, Mode.EX, Holder("node-1", "9f8e7d6c", "s1"), 41, "", facts={"comm": "mount"})
    held = (HeldLease(lease, Liveness.LIVE),)
    verdicts = (
        Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is ours", "san", token=42, lease_mode=Mode.CW),
        Verdict(Effect.REFUSE, errno.EPERM, Source.POLICY, "the rule refuses it", "san", forbidden=True),
        Verdict(Effect.REFUSE, errno.EACCES, Source.FAIL_MODE, "it could not ask", may_not_ask=True),
        Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, "in use", blocking=held, waited=Waited("the store", 10**9)),
    )
    records = first.audit_records()[:11]
    for number, verdict in enumerate(verdicts, 500):
        wanted = Intent(number, UseKind.MOUNT, first.program.MOUNT, "ext4", dev=device.dev, device=device)
        records.append(build(first.ORIGIN, wanted, verdict, at=first.BEGAN))
    notices: dict[str, dict[str, object]] = {
        "adopt": {"resources": [str(first.LUN)], "token": 41, "mode": "EX"},
        "conflict": {"resource": str(first.LUN), "detail": "sdb1 is mounted"},
    }
    first.write_log(Path(program.LOG), notices, records)
    (_PLACE / "log/broken.jsonl").unlink()


def _write_files() -> None:
    """Write the remembered cluster, the keeper's state, and a promise whose grant may still reach the store."""
    run = _NODE / "run"
    settings = program.settings_of(_NODE)
    with program.on_its_machine():
        membership.remember(settings, has_peers=True)
    (run / membership.FILE).unlink()  # as after a reboot
    told = changes.values(program.load_settings(settings.file), changes.KEEPER)
    write_state(run, KeeperState(4711, told, 5 * 10**9, "line 3 has a mistake", 40, 2, 10))
    promise = lost.promise_text(lost.Promise("8:16", "sdb", ("wwn-a",), ("sdb",)))
    lost.write_promise_texts(run, [promise], (), {"wwn-a": "cut"})


async def _added(cluster: Cluster, one: Node, two: Node) -> None:
    """Write what 0.3.0 wrote, a node's state, the lease of a copy, and a note that lists that lease."""
    await fourth._added(cluster, one, two)
    findings = (Summary("lease-kept", Severity.WARNING, 2, False, "wwn-0x5000c500a"),)
    published = replace(third._PUBLISHED, version=program.VERSION)
    names = published.luns | published.former
    for node in (one, two):
        state = node_state.write(NodeState(node.holder.boot_id, ttl_s=40.0, guards=_GUARDS, findings=findings), names)
        await node.store.publish(replace(published, state=state).entries(), "ab" * 32)
    answer = await two.store.acquire(frozenset({Claim(ResourceId("wwn-0x5000c5030"))}), {COPY: "yes"}, budget_s=90)
    assert isinstance(answer, Granted), answer
    (lease,) = answer.leases
    notes = letting_go.LettingGo(Mock(counted_for=lambda _: ()), Mock(), Wishes(Mock(store=two.store)))
    notes._leases.of.return_value.lease = lease
    notes._ended[lease.resource] = letting_go._Ended(letting_go.boot_ns())
    await notes._tell(await notes._leaving())


async def _fill(version: ModuleType, added: _Adding, cluster: Cluster) -> object:
    said: Any = await first.leases(cluster, partial(added, cluster), version)
    assert said["states"] and said["leaving"], cluster.kind
    if cluster.kind == "etcd":
        said["mounts"] = await version.mounts(cluster.nodes[-1].store.mount_board())
    return said


async def _kubernetes(work: Path, version: ModuleType, added: _Adding) -> dict[str, object]:
    """Keep a store that is in use."""
    plane = ControlPlane(work / "plane")
    try:
        plane.start()
        plane.apply_manifest()
        cluster = KubernetesCluster("kubernetes", work, ttl_s=600, plane=plane)
        said = await _fill(version, added, cluster)
        items = [item for kind in KUBERNETES_KINDS for item in cluster.admin("GET", f"{kind.lower()}s")["items"]]
        second.keep("stores/kubernetes-in-use.json", items, first.SAMPLES / version.PLACE)
        await cluster.close()
        return {"kubernetes": said, "kubernetes-in-use": await version.kubernetes_objects(items)}
    finally:
        plane.stop()


def make(version: ModuleType, write: Callable[[], None], added: _Adding, archives: dict[str, tuple[str, ...]]) -> None:
    """Record a release. ``version`` is its program, ``write`` makes its files, and ``added`` fills each store."""
    assert Path(enforcer.__file__).is_relative_to(second.SOURCE), "set PYTHONPATH: this is not the released version"
    os.chdir(first.SAMPLES)
    os.environ.update(TZ="UTC", COLUMNS="200")
    time.tzset()
    this_node.look = lambda _socket: this_node.ThisNode((), None)  # not this machine's disks
    same_cluster.PATIENCE_S = 60  # its file is copied at once, also on a busy machine
    place = first.SAMPLES / version.PLACE
    keep = partial(second.keep, place=place)
    for folder in ("log", "stores", "node/run", "node/state"):
        shutil.rmtree(place / folder, ignore_errors=True)
        (place / folder).mkdir(parents=True)
    write()
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        keep("replies.json", asyncio.run(second.replies(work / "daemon", version.ASKING, place)))
        answers = version.answers() | {"files": version.read_files(shutil.copytree(place / "node", work / "node"))}
        records = asyncio.run(first.stores(place / "stores", work, partial(_fill, version, added)))
        records |= asyncio.run(_kubernetes(work / "kubernetes", version, added))
        keep("answers.json", {**answers, "records": records})
        bpf.compile_object(work / "object.o")
        keep("tables.json", {**released_tables.layout(), "tables": released_tables.tables(work / "object.o")})
    shutil.copy(second.SOURCE / "docs/monitoring/output.schema.json", place)
    second.pack_source(place, archives)


def _write() -> None:
    _write_log()
    _write_files()


if __name__ == "__main__":
    make(program, _write, _added, third._ARCHIVES)
