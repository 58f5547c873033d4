# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what the released version writes, with that version itself, and keep what it answers to released_program.py.

This makes the samples of 0.1.0. make_samples_0_2.py uses its functions for those of 0.2.0.

    git worktree add /tmp/released aaaa68e
    make -C /tmp/released ready
    /tmp/released/.venv/bin/python tests/unit/released/make_samples.py /tmp/released

Policies, test cases and settings in samples/ are written by hand. The rest is made anew; it needs etcd and sanlock.
"""

from __future__ import annotations

import asyncio
import errno
import gzip
import json
import os
import sys
import tempfile
import time
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

sys.path.insert(0, str(Path(sys.argv[1]) / "tests/unit/cluster"))  # of the released version

import released_program as program
from lab_cluster import Cluster, serve
from lab_sanlock import Disk, SanlockHosts

from enforcer.audit.record import Origin, build, notice
from enforcer.audit.writer import AuditLog
from enforcer.cluster.board import DoubleUse
from enforcer.cluster.etcd_board import EtcdBoard
from enforcer.cluster.etcd_session import SessionFacts
from enforcer.cluster.external_tokens import HighestTokens
from enforcer.cluster.identity import write_session
from enforcer.cluster.same_cluster import SameCluster
from enforcer.daemon.reconcile import Reconciler
from enforcer.lost import files as lost
from enforcer.model.guarantee import Tiers
from enforcer.model.intent import Effect, Intent, Source, Verdict
from enforcer.model.lease import Guarantee, HeldLease, Holder, Lease, Liveness
from enforcer.model.resource import Mode, ResourceId, UseKind

HERE = Path(__file__).resolve().parent
SAMPLES = HERE / "samples"
BEGAN = datetime(2026, 11, 22, 12, 0, tzinfo=UTC)
ORIGIN = Origin("node-2", "1a2b3c4d-aaaa-4bbb-8ccc-123456789abc")
LUN = ResourceId.parse("wwn-0x5000c500a/p1")
NOTICES: dict[str, dict[str, object]] = {  # each kind that the daemon wrote, with its facts
    "start": {"policy": "ab" * 32, "store": "etcd", "adopted": False},
    "reload": {"policy": "cd" * 32},
    "quorum": {"quorate": False},
    "adopt": {},
    "conflict": {},
    "conflict-over": {},
    "alarm": {},
    "cut": {"disks": ["sdb"]},
    "cut-over": {"disks": ["sdb"]},
    "fence-run": {"node": "node-1", "agent": "fence_ipmilan"},
    "fence-failed": {"node": "node-1", "agent": "fence_ipmilan"},
    "fence-confirm": {"resources": [str(LUN)]},
    "stop": {"gate stays": True},
}


def verdicts() -> Iterator[Verdict]:
    """One from each source, one for each state of a holder, and the two effects that refuse nothing."""
    stages = {"classify": 800_000, "policy": 100_000, "store": 11_200_000}
    for source in Source:
        veto = "mmp" if source is Source.VETO else "pacemaker" if source is Source.VIEW else ""
        reason = f"the reason of {source}"
        yield Verdict(Effect.REFUSE, errno.EBUSY, source, reason, "san", "", 7, "etcd", stages_ns=stages, veto=veto)
    for liveness, guarantee in zip(Liveness, [*Guarantee, Guarantee.NONE, Guarantee.NONE], strict=True):
        lease = Lease(LUN, Mode.EX, Holder("node-1", "9f8e7d6c", "s1"), 41, "2026-11-22T11:03:00Z", guarantee)
        held = (HeldLease(lease, liveness),)
        yield Verdict(Effect.REFUSE, errno.EPERM, Source.STORE, "held by node-1", "san", "", 7, "etcd", blocking=held)
    yield Verdict(Effect.WOULD_REFUSE, 0, Source.STORE, "held by node-1", "trial", "", 7, "etcd", blocking=held)
    yield Verdict(Effect.REFUSE, errno.EBUSY, Source.POLICY, "no rule", "", "multi_attached", 7, remedy="do this")
    for _ in UseKind:
        yield Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is ours", "san", "", 7, "etcd", 42, (), "", stages)


def audit_records() -> list[dict[str, object]]:
    """A record for each verdict."""
    records = []
    for number, verdict in enumerate(verdicts(), 100):
        kind = [*UseKind][number % len(UseKind)]
        device = program.DEVICES["san"]
        wanted = Intent(number, kind, program.MOUNT, "ext4", "/dev/sdb1", "/srv/db", dev=device.dev, device=device)
        records.append(build(ORIGIN, wanted, verdict, at=BEGAN + timedelta(minutes=number)))
    return records


def write_log(path: Path, notices: dict[str, dict[str, object]], records: list[dict[str, object]]) -> None:
    """Three files, one of them packed; a torn line and the gap record that accounts for it; each kind of record."""
    for old in path.parent.glob(path.name + "*"):
        old.unlink()
    log = AuditLog(path, ORIGIN)
    for number, (kind, facts) in enumerate(notices.items()):
        at = BEGAN + timedelta(minutes=number)
        log.submit(notice(ORIGIN, kind, f"the sentence of {kind}", facts, at=at))
    rotate(log, path, len(notices), ".2")
    packed = path.with_name(path.name + ".2")
    path.with_name(path.name + ".2.gz").write_bytes(gzip.compress(packed.read_bytes(), mtime=0))
    packed.unlink()
    for record in records[:10]:
        log.submit(record)
    rotate(log, path, len(notices) + 10, ".1")
    log.submit(records[10])
    assert log.close()
    with path.open("ab") as torn:
        torn.write(b'{"schema":1,"seq":')
    log = AuditLog(path, ORIGIN)
    for record in records[11:]:
        log.submit(record)
    assert log.close()
    broken = path.read_bytes().replace(b"/srv/db", b"/srv/xx", 1)
    path.with_name("broken.jsonl").write_bytes(b"".join(broken.splitlines(keepends=True)[:4]))


def rotate(log: AuditLog, path: Path, written: int, ending: str) -> None:
    """As logrotate does it, under a daemon that goes on."""
    while log.counters()["written"] < written:
        time.sleep(0.01)
    path.rename(path.with_name(path.name + ending))


async def leases(
    cluster: Cluster, more: Callable[..., Awaitable[None]] | None = None, reading: Any = program
) -> object:
    """Three nodes: one after a restart of its keeper, two that share a LUN, and one that was fenced.

    ``more(one, two)`` writes what a later version has added. ``reading`` is the program of that version.
    """
    one, two, three = [await cluster.boot(f"node-{number}") for number in (1, 2, 3)]
    if cluster.kind == "etcd":
        one.store._guarantee = lambda _: Guarantee.CUT  # type: ignore[attr-defined]  # etcd alone has it
        await EtcdBoard(two.client, cluster.cluster, two.holder).post(
            [DoubleUse("node-2", two.holder.boot_id, LUN, "sdb1 is mounted at /srv", ("node-1",))]
        )
    await one.must_take("wwn-0x5000c500a/p1", "wwn-0x5000c500b")
    await two.must_take("wwn-0x5000c500c/p1/lv-a", mode=Mode.CW)
    await three.must_take("wwn-0x5000c500c/p1/lv-a", mode=Mode.CW)
    await three.must_take("wwn-0x5000c500d")
    for node in (one, two, three):
        await node.store.publish(frozenset({"wwn-0x5000c500a", "wwn-0x5000c500c"}), "ab" * 32)
    if more is not None:
        await more(one, two)
    await two.store.fence_confirm("node-3", "boot-of-node-3", "root on node-2", force=True)
    if cluster.kind == "etcd":
        await one.crash()
    if cluster.disk is None:
        one = await cluster.boot("node-1", session="s2")
        await one.store.adopt()
    return await reading.records(one.store)


async def stores(place: Path, work: Path, fill: Callable[[Cluster], Awaitable[object]] = leases) -> dict[str, object]:
    """The records of each store, as small as they can be packed; returns what the store says of them."""
    said = {}
    sqlite = Cluster("sqlite", work / "leases.sqlite")
    said["sqlite"] = await fill(sqlite)
    await sqlite.close()
    pack(work / "leases.sqlite", place / "leases.sqlite.gz")

    server = serve(work)
    try:
        etcd = Cluster("etcd", server.url, ttl_s=600, cluster="c/1")
        said["etcd"] = await fill(etcd)
        (place / "etcd.json").write_text(json.dumps(dump(server.url), indent=1) + "\n")
        same = SameCluster(etcd.nodes[0].client, work, "c/1")
        await same.call("/kv/range", {"key": "AA=="}, budget_s=10)
        await same.close()
        (place / "etcd-cluster.json").write_bytes((work / "etcd-cluster.json").read_bytes())
        await etcd.close()
    finally:
        server.kill()

    hosts = SanlockHosts(work)
    try:
        sanlock = Cluster("sanlock", work, disk=Disk(hosts, work, ahead=3, name="c1"), cluster="c1")
        said["sanlock"] = await fill(sanlock)
        pack(work / "shared.img", place / "sanlock.img.gz")
        (place / "sanlock-tokens.json").write_bytes((work / "state-1/sanlock-tokens.json").read_bytes())
        await sanlock.close()
    finally:
        hosts.stop()

    tokens = HighestTokens(work / "external-tokens.json", "c1")
    await tokens.raise_to({"wwn-0x5000c500a": 41})
    await tokens.distrust("the store forgot")
    (place / "external-tokens.json").write_bytes(tokens.path.read_bytes())
    return said


def write_seen(path: Path) -> None:
    """Which other nodes see a LUN, as the daemon remembers it over a restart."""
    devices = SimpleNamespace(seen=lambda: {"wwn-0x5000c500a": frozenset({"node-2"})})
    daemon: Any = SimpleNamespace(_devices=devices, _cache=path)
    Reconciler._remember(daemon)


def run_dir(place: Path) -> None:
    """What keeper, daemon and revoker write for each other."""
    write_session(place, SessionFacts(lease_id=17, create_revision=5, ttl_s=30), tiers=Tiers(3.0, 10.0))
    lost.write_deadline(place, 90 * 10**9, cut_s=3.0, watchdog_s=10.0)
    lost.write_promises(place, (lost.Promise("8:16", "sdb", ("wwn-a",), ("sdb", "sdc")),), ("wwn-b",))
    lost.write_beat(place, lost.Beat(80 * 10**9, 7, ("sdb",), 79 * 10**9, "", "sdc has no state"))


def pack(file: Path, to: Path) -> None:
    to.write_bytes(gzip.compress(file.read_bytes(), mtime=0))


def dump(url: str) -> list[dict[str, object]]:
    """Each key with its value and the revision that wrote it, in that order."""
    everything = b64encode(b"/").decode(), b64encode(b"0").decode()
    body = json.dumps({"key": everything[0], "range_end": everything[1]}).encode()
    with urllib.request.urlopen(f"{url}/v3/kv/range", body, timeout=10) as answer:
        found = json.load(answer)["kvs"]
    rows = [(int(kv["mod_revision"]), *(b64decode(kv[part]).decode() for part in ("key", "value"))) for kv in found]
    return [{"revision": revision, "key": key, "value": value} for revision, key, value in sorted(rows)]


if __name__ == "__main__":
    from make_replies import replies  # only 0.1.0 has what that imports

    os.chdir(SAMPLES)
    os.environ.update(TZ="UTC", COLUMNS="200")
    time.tzset()
    for folder in ("log", "stores", "run"):
        Path(folder).mkdir(exist_ok=True)
    write_log(Path(program.LOG), NOTICES, audit_records())
    run_dir(Path("run"))
    write_seen(Path("stores/seen.json"))
    with tempfile.TemporaryDirectory() as work:
        Path("replies.json").write_text(json.dumps(replies(Path(work)), indent=1, ensure_ascii=False) + "\n")
        records = asyncio.run(stores(Path("stores"), Path(work)))
    Path("answers.json").write_text(
        json.dumps({**program.answers(), "records": records}, indent=1, ensure_ascii=False) + "\n"
    )
