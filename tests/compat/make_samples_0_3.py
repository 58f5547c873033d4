# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what 0.3.0 writes, with that version itself, and keep its answers to released_program_0_3.py.

    mkdir /tmp/released && git archive 3f4fc01d | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_3.py /tmp/released

Policy and settings in samples/0.3.0/ are input. The rest is made anew. That needs etcd, sanlock, clang and the lab's
Kubernetes.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import make_samples_0_2 as second  # first, because it puts the labs of the released version on the path

# isort: split
import make_samples as first
import make_samples_0_2b as third
import released_program_0_3 as program
import released_tables
from lab_cluster import Cluster, Node
from lab_kubernetes import KubernetesCluster
from released_program_0_2b import KUBERNETES_KINDS

import enforcer
from enforcer.audit.record import build
from enforcer.cli import this_node
from enforcer.cluster.kubernetes import ring
from enforcer.cluster.rosters import HasRosters
from enforcer.lost import removals
from enforcer.model.intent import Effect, Intent, Source, Verdict
from enforcer.model.lease import HOST, Claim, Granted, Guarantee, HeldLease, Holder, Lease, Liveness
from enforcer.model.resource import Mode, ResourceId, UseKind
from enforcer.model.roster import Member, Role, Roster
from enforcer.storage.key_notes import KeyNote, KeyNotes
from enforcer.storage.map_memory import DeadMaps
from enforcer.workflow.leasing import kept_leases
from enforcer.workflow.reservations.map_paths import MapPaths
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.packaging import bpf

_PLACE = first.SAMPLES / program.PLACE
_NODE = _PLACE / "node"  # the run and state directories of one node
_KEY = 1 << 63 | 7
_keep = partial(second.keep, place=_PLACE)


def _write_log() -> None:
    """Write the adoption of a pool, and a refusal that names it."""
    pool = program.POOLS[0]
    device = first.program.DEVICES["san"]
    wanted = Intent(400, UseKind.MOUNT, first.program.MOUNT, "ext4", dev=device.dev, device=device)
    holder = Holder("node-1", "9f8e7d6c", "s1")
    lease = Lease(pool.resource, Mode.EX, holder, 41, "", facts={pool.resource.lun: pool.name})
    held = (HeldLease(lease, Liveness.LIVE),)
    verdict = Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, f"in use on node-1 ({pool})", blocking=held)
    records = [*first.audit_records()[:11], build(first.ORIGIN, wanted, verdict, at=first.BEGAN)]
    first.write_log(Path(program.LOG), {"adopt": {"resources": [str(pool.resource)], "token": 41}}, records)
    (_PLACE / "log/broken.jsonl").unlink()


def _write_files() -> None:
    """Write the new files of the run and state directories."""
    run = _NODE / "run"
    notes = KeyNotes(run, _NODE / "state")
    for lun in ("wwn-a", "wwn-b"):
        notes.add(lun)
    notes.write("wwn-a", KeyNote(_KEY, ("node-3",)))
    paths = MapPaths(Mock(), Mock(), run, Mock())
    paths._keys["wwn-a", "sdb"] = _KEY
    paths._note({("wwn-a", "sdb"), ("wwn-a", "sdc")})
    DeadMaps(run / "dead-maps", Mock()).add(program.DEAD_MAP, "17")
    devices = Mock(counted_for=lambda _: [program.DEAD_MAP])
    mounts = kept_leases.LeftoverMounts(Mock(), devices, Mock(), Mock(), run / "mounted-on-host")
    with patch.object(kept_leases, "mount_points", return_value={program.DEAD_MAP: ["/srv"]}):
        asyncio.run(mounts._compare({"41:wwn-a": Mock()}))
    removals.note(run, removals.Removal("sdb", removals.Kind.WRITING, "8:16", ("wwn-a",), evicted=True))
    with patch.object(ring, "boot_ns", return_value=80 * 10**9):
        ring.note_watch(run)


async def _added(cluster: Cluster, one: Node, two: Node) -> None:
    """Write what 0.2.0 wrote, a pool of each kind with a member, and the host name of an evicted node."""
    await third._added(cluster, one, two)
    cluster.promises = Guarantee.NONE
    await one.store.publish(replace(third._PUBLISHED, version=program.VERSION).entries(), "ab" * 32)
    for number, pool in enumerate(program.POOLS):
        claims = frozenset({Claim(pool.resource), Claim(ResourceId(f"wwn-0x5000c502{number}"))})
        answer = await one.store.acquire(claims, {pool.resource.lun: pool.name, HOST: "host-1"}, budget_s=90)
        assert isinstance(answer, Granted), answer
    if isinstance(one.store, HasRosters):
        evicted = Member("node-7", "boot-of-node-7", _KEY, Role.EVICTED, host="host-7")
        await one.store.rosters().change("wwn-0x5000c5020", lambda roster: Roster((evicted,), roster.leases))


async def _fill(cluster: Cluster) -> object:
    said: Any = await first.leases(cluster, partial(_added, cluster), program)
    if cluster.kind == "etcd":
        said["mounts"] = await program.mounts(cluster.nodes[-1].store.mount_board())
    return said


async def _kubernetes(work: Path) -> dict[str, object]:
    """Keep a store that is in use."""
    plane = ControlPlane(work / "plane")
    try:
        plane.start()
        plane.apply_manifest()
        cluster = KubernetesCluster("kubernetes", work, ttl_s=600, plane=plane)
        said = await _fill(cluster)
        items = [item for kind in KUBERNETES_KINDS for item in cluster.admin("GET", f"{kind.lower()}s")["items"]]
        _keep("stores/kubernetes-in-use.json", items)
        await cluster.close()
        return {"kubernetes": said, "kubernetes-in-use": await program.kubernetes_objects(items)}
    finally:
        plane.stop()


def _main(work: Path) -> None:
    assert Path(enforcer.__file__).is_relative_to(second.SOURCE), "set PYTHONPATH: this is not the released version"
    os.chdir(first.SAMPLES)
    os.environ.update(TZ="UTC", COLUMNS="200")
    time.tzset()
    this_node.look = lambda _socket: this_node.ThisNode((), None)  # not this machine's disks
    for folder in ("log", "stores", "node/run", "node/state"):
        shutil.rmtree(_PLACE / folder, ignore_errors=True)
        (_PLACE / folder).mkdir(parents=True)
    _write_log()
    _write_files()
    _keep("replies.json", asyncio.run(second.replies(work / "daemon", program.ASKING, _PLACE)))
    answers = program.answers()
    records = asyncio.run(first.stores(_PLACE / "stores", work, _fill)) | asyncio.run(_kubernetes(work / "kubernetes"))
    _keep("answers.json", {**answers, "files": program.read_files(_NODE), "records": records})
    bpf.compile_object(work / "object.o")
    _keep("tables.json", {**released_tables.layout(), "tables": released_tables.tables(work / "object.o")})
    shutil.copy(second.SOURCE / "docs/monitoring/output.schema.json", _PLACE)
    second.pack_source(_PLACE, third._ARCHIVES)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        _main(Path(work))
