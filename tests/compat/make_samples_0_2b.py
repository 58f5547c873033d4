# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what the second build of 0.2.0 writes, with that build itself, and keep its answers to released_program_0_2b.py.

    mkdir /tmp/released && git archive dd9a9d6e | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_2b.py /tmp/released

All of samples/0.2.0b/ is made anew. That needs etcd, sanlock, clang and the lab's Kubernetes.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import make_samples_0_2 as second  # first, because it puts the labs of the released version on the path

# isort: split
import make_samples as first
import released_program_0_2
import released_program_0_2b as program
import released_tables
from lab_cluster import Cluster, Node, serve
from lab_kubernetes import KubernetesCluster

import enforcer
from enforcer.audit.record import build
from enforcer.cluster.board import DoubleUse
from enforcer.cluster.etcd import rebuild as etcd_rebuild
from enforcer.cluster.etcd.client import EtcdClient
from enforcer.cluster.etcd.same_cluster import SameCluster
from enforcer.cluster.external.retired import RetiredNodes
from enforcer.cluster.kubernetes import rebuild as kubernetes_rebuild
from enforcer.cluster.kubernetes.mark import Mark, write_mark
from enforcer.cluster.kubernetes.stops import Stops
from enforcer.cluster.machine import Machine
from enforcer.cluster.rebuilding import Report
from enforcer.cluster.rosters import HasRosters
from enforcer.cluster.store import KeepsCleanReleases
from enforcer.daemon import lock
from enforcer.daemon.disks.multipathd import Multipathd
from enforcer.daemon.rounds.neighbours import Neighbours
from enforcer.lost import files as lost
from enforcer.lost import removals
from enforcer.model.errors import EnforcerError
from enforcer.model.intent import Effect, Intent, Judged, Source, Verdict
from enforcer.model.lease import UNHEARD, Guarantee, HeldLease, Holder, Lease, Liveness, NodeRecord
from enforcer.model.resource import Mode, UseKind
from enforcer.model.roster import Member, Role, Roster
from enforcer.model.workload import Pod, Workload
from enforcer.storage.hardware import Hardware
from enforcer.storage.map_memory import MapMemory
from enforcer.workflow.reservations.map_paths import MapPaths
from tools.lab.kubernetes.control_plane import ControlPlane
from tools.packaging import bpf

_PLACE = first.SAMPLES / program.PLACE
_NODE = _PLACE / "node"  # the run and state directories of one node, and its sysfs
_WORKLOAD = Workload((Pod("default", "db-0", "0c5e7f3a-9d41-4b6e-8a21-5f0d3c7b9e12"),), "default/data")
_NOTICES: dict[str, dict[str, object]] = {  # each kind that this build added
    "veto-clear": {"resources": [str(first.LUN)]},
    **{kind: {} for kind in ("evict", "multipathd", "reservation-test", "unreserved")},
    **{kind: {} for kind in ("node-retire", "store-report", "store-rebuild")},
}
_PUBLISHED = replace(
    released_program_0_2.PUBLISHED,
    kept={"41:wwn-0x5000c500a/p1": "a write is still on its way"},
    initiators=frozenset({"iqn.2026-01.test:one"}),
    reserves=True,
)
_ARCHIVES = {  # what a wheel is built from
    "source-1.tar.xz": ("enforcer/workflow", "enforcer/storage"),
    "source-2.tar.xz": ("enforcer/cli", "enforcer/cluster", "enforcer/daemon"),
    "source-3.tar.xz": (
        *("enforcer", "bpf", "policy", "docs/man", "tools/examples", "tools/packaging", "tools/shipped"),
        *("CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "README.md", "SECURITY.md", "pyproject.toml"),
    ),
}
_keep = partial(second.keep, place=_PLACE)


def _write_log() -> None:
    """Write the new kinds of records, and a refusal with pods and transports."""
    device = replace(program.LENT, transports=frozenset({"iscsi"}))
    wanted = Intent(300, UseKind.MOUNT, first.program.MOUNT, "ext4", dev=device.dev, device=device, workload=_WORKLOAD)
    lease = Lease(first.LUN, Mode.EX, Holder("node-1", "9f8e7d6c", "s1"), 41, "", facts=_WORKLOAD.facts())
    held = (HeldLease(lease, Liveness.LIVE),)
    judged = Judged("lease", "enforce", ((device, frozenset()),))
    verdict = Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, "held by node-1", blocking=held, judged=judged)
    refusal = build(first.ORIGIN, wanted, verdict, at=first.BEGAN)
    first.write_log(Path(program.LOG), _NOTICES, [*first.audit_records()[:11], refusal])
    (_PLACE / "log/broken.jsonl").unlink()


def _write_files() -> None:
    """Write the new files of the run and state directories. The rebuilt etcd adds its own."""
    run = _NODE / "run"
    state = _NODE / "state"
    uuid = _NODE / "sys/class/dmi/id/product_uuid"
    layer = program.multipath_map(_NODE)
    for folder in (run, state, uuid.parent, layer.directory):
        folder.mkdir(parents=True)
    for node, boot, hardware in (("node-1", "of-a-clone", "9"), ("old-name", "boot-2", "1"), ("node-1", "boot-3", "1")):
        uuid.write_text(f"5f0d3c7b-9d41-4b6e-8a21-0c5e7f3a9e1{hardware}\n")
        Machine(Holder(node, boot, "s1"), state, _NODE).remember()
    write_mark(state, Mark("node-1 0123456789abcdef", 7, "5f0d3c7b9e120c5e", 5 * 10**9, 80 * 10**9))
    RetiredNodes(state / "external-retired.json").add([NodeRecord(Holder("node-3", "boot-9", "s1"), "", (), False)])

    lost.write_beat(run, lost.Beat(80 * 10**9, 7, ("dm-3",), 79 * 10**9, ends_groups=True, removes=True))
    with patch("os.getpid", return_value=4711):
        lost.write_starting(run, 5 * 10**9)
    for kind, address in zip(removals.Kind, ("2:0:0:1", layer.dm_uuid, "transport=tcp"), strict=True):
        removals.note(run, removals.Removal("dm-3", kind, address, ("wwn-a",)))
    (layer.directory / "diskseq").write_text("17\n")
    path = Hardware("wwn-a", ("eui-a",), "S1", "iscsi", "a problem", "its WWN", "a reason", ("scsi-a",), "wwn-b")
    MapMemory(run / "maps").note(layer, path)
    MapPaths(Mock(), Mock(), run, Mock())._note({("wwn-a", "sdb"), ("wwn-a", "sdc")})
    asyncio.run(program.lent_flags(_NODE, AsyncMock(root=_NODE)).lend(program.LENT, 0))
    Multipathd(run, Mock(), Mock()).may_be_refused()
    (run / lock.LOCK).write_text("4710\n")
    with patch.object(lock, "lingering"), patch.object(lock, "upcall_mount"), lock.held(run):
        (run / lock.LOCK).unlink()
    (run / ".revoker.json.spare").unlink()
    devices = Mock(seen=lambda: {"wwn-0x5000c500a": {"node-2"}})
    Neighbours.remember(Mock(_devices=devices, _cache=_PLACE / "stores/seen.json"))


async def _added(cluster: Cluster, one: Node, two: Node) -> None:
    """Write what the first build wrote, and a reader, a clean release and a roster with each role."""
    await second.added(one, two)
    await one.store.publish(_PUBLISHED.entries(), "ab" * 32)
    await two.must_take("wwn-0x5000c5010", mode=Mode.PR)
    if isinstance(two.store, KeepsCleanReleases):
        granted = await two.must_take(str(program.CLEAN.resource))
        await two.store.release_clean(program.CLEAN, granted.token)
    if isinstance(two.store, HasRosters):
        cluster.promises = Guarantee.RESERVATION
        await two.must_take("wwn-0x5000c5011")
        members = [
            Member(f"node-{number}", f"boot-of-node-{number}", 1 << 63 | number, role, (f"iqn.test:{number}",), aborts)
            for number, role, aborts in zip((1, 2, 5, 6), Role, (0, 0, 1, 2), strict=True)
        ]
        await two.store.rosters().change("wwn-0x5000c5011", lambda roster: Roster(tuple(members), roster.leases))
    if cluster.kind == "kubernetes":
        await one.store.note([first.LUN], _WORKLOAD.facts())
        await two.store.post([DoubleUse("node-2", two.holder.boot_id, first.LUN, "sdb1 is mounted", ("node-1",))])


async def _fill(cluster: Cluster) -> object:
    said: Any = await first.leases(cluster, partial(_added, cluster), program)
    if cluster.kind == "etcd":
        said["mounts"] = await program.mounts(cluster.nodes[-1].store.mount_board())
    return said


async def _report(node: Node, leases: tuple[Lease, ...]) -> None:
    await node.store.rebuilder().report(AsyncMock(return_value=Report(leases, {"node-9": frozenset({"wwn-b"})})))


async def _rebuilt_etcd(work: Path) -> object:
    """Keep a stopped store to which node-1 has reported and node-9 has not, and the same store after its rebuild."""
    work.mkdir()
    server = serve(work)
    try:
        client = SameCluster(EtcdClient([server.url]), work, "c/1", "node-1", grants=True)
        node = await Cluster("etcd", server.url, ttl_s=600, cluster="c/1").boot("node-1", client=client)
        used = await node.must_take("wwn-a")
        with patch.object(etcd_rebuild, "SLACK_S", 10**6), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3):  # the rebuild stops the store, and then waits for reports
                await node.store.rebuilder().rebuild(force=True)
        await _report(node, used.leases)
        _keep("stores/etcd-stopped.json", first.dump(server.url))
        with patch.object(etcd_rebuild, "SLACK_S", -1000):
            await node.store.rebuilder().rebuild(force=False)
        await _report(node, used.leases)
        await node.must_take("wwn-c")
        _keep("stores/etcd-rebuilt.json", first.dump(server.url))
        said = [program.lease(held.lease) for held in await node.store.leases()]
        await node.store.close()
        shutil.copy(work / "etcd-cluster.json", _NODE / "state")
        return said
    finally:
        server.kill()


async def _kubernetes(work: Path) -> dict[str, object]:
    """Keep a stopped store with an unheard node, the same store after its rebuild, and another one in use."""
    said = {}

    async def keep(name: str) -> None:
        items = [
            item for kind in program.KUBERNETES_KINDS for item in cluster.admin("GET", f"{kind.lower()}s")["items"]
        ]
        _keep(f"stores/{name}.json", items)
        said[name] = await program.kubernetes_objects(items)

    plane = ControlPlane(work / "plane")
    try:
        plane.start()
        plane.apply_manifest()
        cluster = KubernetesCluster("kubernetes", work, ttl_s=600, plane=plane)
        node = await cluster.boot("node-1", after=("boot-0",))
        await (await cluster.boot("node-9")).crash()
        used = await node.must_take("wwn-a")
        stops = Stops(node.store.api)
        await stops.stop("an administrator wants it rebuilt")
        await _report(node, used.leases)
        with patch.object(kubernetes_rebuild, "SLACK_S", -1000):
            with contextlib.suppress(EnforcerError):  # node-9 has not reported
                await node.store.rebuilder().rebuild(force=False)
            await node.store.fence_confirm("node-9", UNHEARD + (await stops.read()).stop, "root on node-1")
            await keep("kubernetes-stopped")
            await node.store.rebuilder().rebuild(force=False)
        await node.store.retire("node-9")
        await keep("kubernetes-rebuilt")
        await cluster.close()
        plane.wipe()
        cluster = KubernetesCluster("kubernetes", work / "anew", ttl_s=600, plane=plane)
        said["kubernetes"] = await _fill(cluster)
        await keep("kubernetes-in-use")
        await cluster.close()
        return said
    finally:
        plane.stop()


def _main(work: Path) -> None:
    assert Path(enforcer.__file__).is_relative_to(second.SOURCE), "set PYTHONPATH: this is not the released version"
    os.chdir(first.SAMPLES)
    shutil.rmtree(_PLACE, ignore_errors=True)
    for folder in ("log", "stores"):
        (_PLACE / folder).mkdir(parents=True)
    _write_log()
    _write_files()
    records = asyncio.run(first.stores(_PLACE / "stores", work, _fill))
    records["etcd-rebuilt"] = asyncio.run(_rebuilt_etcd(work / "rebuilt"))
    records |= asyncio.run(_kubernetes(work / "kubernetes"))
    files = program.read_files(shutil.copytree(_NODE, work / "node"))
    _keep("answers.json", {"log": program.log(), "files": files, "records": records, "commands": {}, "options": {}})
    bpf.compile_object(work / "object.o")
    _keep("tables.json", {**released_tables.layout(), "tables": released_tables.tables(work / "object.o")})
    second.pack_source(_PLACE, _ARCHIVES)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        _main(Path(work))
