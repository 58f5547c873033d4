# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what 0.2.0 writes, with that version itself, and keep what it answers to released_program_0_2.py.

    mkdir /tmp/released && git archive 92dfc30 | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_2.py /tmp/released

Policies, test cases and settings in samples/0.2.0/ are input. The rest is made anew; it needs etcd, sanlock and clang.
"""

from __future__ import annotations

import asyncio
import io
import json
import lzma
import os
import shutil
import sys
import tarfile
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path += [  # the labs of that version come first, because they fit its code
    str(Path(sys.argv[1], "tests", part).resolve())
    for part in ("stores", "unit", "unit/cluster", "unit/daemon", "unit/storage", "unit/workflow")
]
sys.path.append(str(Path(__file__).resolve().parents[1] / "stores"))

import lab_external
import make_samples as first
import released_program_0_2 as program
import released_tables
from lab_cluster import Cluster, Node, external
from lab_released_daemon import Json, daemon

import enforcer
from enforcer.audit.record import notice
from enforcer.cli import this_node
from enforcer.cluster import identity
from enforcer.cluster.mount_board import HasMountBoard
from enforcer.model.errors import Exit
from enforcer.model.lease import Claim, Granted, Holder
from enforcer.model.lease_names import resource_of
from enforcer.model.resource import ResourceId

SOURCE = Path(sys.argv[1]).resolve()
PLACE = first.SAMPLES / program.PLACE
GONE = {"resource": str(first.LUN), "mode": "EX", "token": 42, "since": "2026-11-22T11:00:00Z"}
NOTICES: dict[str, dict[str, object]] = {  # each kind that 0.2.0 added, or added facts to
    "start": first.NOTICES["start"],
    "adopt": {"resources": [str(first.LUN)], "token": 40},
    "lease-gone": {**GONE, "until": "2026-11-22T12:02:00.000Z"},
    "handover": {"resource": str(program.VOLUME.resource), "token": 44},
    "prepare": {"rule": "san", "steps": ["systemctl start -- a.service"]},
    "command-failed": {"rule": "san", "device": "sdb1"},
    "fence-unproven": {},
    **{kind: {"name": "vip", "token": 43} for kind in ("lease-acquire", "lease-release", "lease-lost")},
    **{kind: {"pid": 4711, "uid": 0, "at_ns": 5 * 10**9} for kind in ("protected", "unlock")},
    "selftest": {"scratch": "7:0", "pid": 4711},
}
PREPARE = {"client": "c", "source": "/dev/sdb", "target": "/srv/db", "fstype": "ext4"}
REQUESTS = (  # of programs; the command does not send them, or would go on to mount
    {"verb": "hello"},
    {"verb": "prepare", **PREPARE, "only": True},
    {"verb": "prepare-stop", "client": "c", "mounted": False},
    {"verb": "selftest", "major": 8, "minor": 16, "refuse": True},
    {"verb": "no-such-verb"},
)
ARCHIVES = {  # what a wheel is built from. One archive would be larger than a tracked file may be
    "source-1.tar.xz": ("enforcer/cli", "enforcer/workflow", "enforcer/storage", "enforcer/cluster"),
    "source-2.tar.xz": (
        *("enforcer", "bpf", "policy", "docs/man", "docs/external-protocol.md", "tools/bpf.py", "tools/examples"),
        *("tools/hatch_build.py", "tools/install.sh", "tools/install-docs.sh", "tools/ocf", "tools/systemd"),
        *("tools/witness", "CHANGELOG.md", "LICENSE", "README.md", "pyproject.toml"),
    ),
}


def keep(name: str, value: object, place: Path = PLACE) -> None:
    (place / name).write_text(json.dumps(value, indent=1, ensure_ascii=False) + "\n")


def write_log() -> None:
    """Write the new kinds of records, and enough others to fill three files."""
    at = program.BEGAN
    lost = notice(first.ORIGIN, "lease-gone", f"{first.LUN} was lost", {**GONE, "token": 45, "until": ""}, at=at)
    first.write_log(Path(program.LOG), NOTICES, [*first.audit_records()[:8], lost, *program.audit_records()])
    (PLACE / "log/broken.jsonl").unlink()


async def take(node: Node, *claims: Claim) -> None:
    answer = await node.store.acquire(frozenset(claims), {"volume": "vg/x"}, budget_s=90)
    assert isinstance(answer, Granted), answer


async def added(one: Node, two: Node) -> None:
    """Write what 0.2.0 added: extents, a hand-over, a lease for a name, LVM's own leases, mounts, facts of disks."""
    moving = replace(program.VOLUME, handover=program.TO_ONE)
    await take(two, moving)
    if two.store.name != "sqlite":  # it serves one node, so the source is not live
        await take(one, moving)
    await take(one, Claim(ResourceId.parse("wwn-0x5000c500e/p1/lv-y"), extents=((40960, 8192),)))
    await take(one, Claim(resource_of(program.NAME)))
    await take(two, Claim(ResourceId.parse("wwn-0x5000c500e/p1/vg")))
    for node in (one, two):
        await node.store.publish(program.PUBLISHED.entries(), "ab" * 32)
    if isinstance(two.store, HasMountBoard):
        await two.store.mount_board().post({mount.id: mount for mount in program.MOUNTS})


async def fill(cluster: Cluster) -> object:
    """Fill a store, and return what it tells."""
    said: Any = await first.leases(cluster, added, program)
    if isinstance(store := cluster.nodes[-1].store, HasMountBoard):
        said["mounts"] = await program.mounts(store.mount_board())
    return said


async def conversation(work: Path, schema: int) -> dict[str, object]:
    """Record every line between node-1 and the example peer."""
    work.mkdir()
    peer, others, talk = lab_external.serve(work / "gfs", work / "peer.sock"), Cluster("external", work), []

    async def between(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, to_peer = await asyncio.open_unix_connection(str(work / "peer.sock"))
        async for line in reader:
            to_peer.write(line)
            writer.write(answer := await answers.readline())
            talk.append({"request": json.loads(line), "answer": json.loads(answer)})
        to_peer.close()

    try:
        others.schema = schema
        await take(await others.boot("node-2"), replace(program.VOLUME, handover=program.TO_ONE))
        await take(await others.boot("node-3"), Claim(resource_of(program.NAME)))
        before = await others.boot("node-1", boot="an-earlier-boot")
        await take(before, Claim(ResourceId.parse("wwn-0x5000c500a/p1"), extents=((2048, 4096),)))
        await before.crash()
        async with await asyncio.start_unix_server(between, str(work / "between.sock")):
            store = external(Holder("node-1", "boot-of-node-1", "s1"), work, schema, path=str(work / "between.sock"))
            return {"said": await program.conversation(store), "talk": talk}
    finally:
        await others.close()
        peer.kill()
        peer.wait()


async def replies(work: Path, asking: tuple[str, ...] = program.ASKING, place: Path = PLACE) -> dict[str, Any]:
    """Each command with the requests that it sends, their replies, and what it prints."""
    work.mkdir()
    boot_id, talk, found = identity.holder("node-1", work / "run").boot_id, [], {}

    async with daemon(work) as ask:

        async def heard(request: Json) -> list[Json]:
            text = json.dumps(await ask(request)).replace(str(work), "/node").replace(boot_id, "boot-of-node-1")
            text = text.replace(f'"host": "{os.uname().nodename}"', '"host": "host-1"')
            talk.append({"request": request, "lines": json.loads(text)})
            return json.loads(text)

        async def between(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            lines = await heard(json.loads(await reader.readline()))
            writer.writelines(json.dumps(line).encode() + b"\n" for line in lines)
            writer.close()

        async with await asyncio.start_unix_server(between, str(work / "between.sock")):
            for command in asking:
                said = await asyncio.to_thread(program.run, f"--socket {work}/between.sock {command}")
                assert said["exit"] != Exit.NOT_RUNNING, f"{command}: the lab has not answered"
                found[command], talk = {"talk": talk, "said": said}, []
        for request in REQUESTS:
            await heard(request)
    shutil.copy(work / "state/seen.json", place / "stores")
    return {**found, "": {"talk": talk}}


def pack_source(place: Path = PLACE, archives: dict[str, tuple[str, ...]] = ARCHIVES) -> None:
    """Pack without owners and times, so that the same source gives the same bytes."""
    packed = set()
    for name, parts in archives.items():
        found = {file for part in parts for file in (SOURCE / part, *(SOURCE / part).rglob("*")) if file.is_file()}
        files = sorted(file for file in found - packed if file.suffix not in (".pyc", ".o"))
        packed |= found
        with tarfile.open(fileobj=(whole := io.BytesIO()), mode="w") as archive:
            for file in files:
                entry = tarfile.TarInfo(str(file.relative_to(SOURCE)))
                entry.size, entry.mode = file.stat().st_size, 0o755 if file.stat().st_mode & 0o100 else 0o644
                entry.mtime = int(program.BEGAN.timestamp())  # a wheel can hold no time before 1980
                archive.addfile(entry, io.BytesIO(file.read_bytes()))
        (place / name).write_bytes(lzma.compress(whole.getvalue()))


def main(work: Path) -> None:
    from tools import bpf  # only this build has it there

    assert Path(enforcer.__file__).is_relative_to(SOURCE), "set PYTHONPATH: this is not the released version"
    os.chdir(first.SAMPLES)
    os.environ.update(TZ="UTC", COLUMNS="200")
    time.tzset()
    this_node.look = lambda _socket: this_node.ThisNode((), None)  # not this machine's disks
    for folder in ("log", "stores", "run"):
        shutil.rmtree(PLACE / folder, ignore_errors=True)
        (PLACE / folder).mkdir()
    write_log()
    program.write_run(PLACE / "run")
    keep("replies.json", asyncio.run(replies(work / "daemon")))
    for schema in (1, 2):
        keep(f"stores/external-schema-{schema}.json", asyncio.run(conversation(work / f"peer-{schema}", schema)))
    records = asyncio.run(first.stores(PLACE / "stores", work, fill))
    keep("answers.json", {**program.answers(), "records": records})
    bpf.compile_object(work / "object.o")
    keep("tables.json", {**released_tables.layout(), "tables": released_tables.tables(work / "object.o")})
    shutil.copy(SOURCE / "docs/monitoring/output.schema.json", PLACE)
    pack_source()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        main(Path(work))
