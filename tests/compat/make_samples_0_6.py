# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what 0.6.0 writes, with that version itself, and keep its answers to released_program_0_6.py.

    mkdir /tmp/released && git archive ef98fbb6 | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_6.py /tmp/released

All of samples/0.6.0/ is made anew. That needs etcd, sanlock, clang and the lab's Kubernetes.
"""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import make_samples_0_4 as fifth  # first, because it puts the labs of the released version on the path

# isort: split
import make_samples as first
import make_samples_0_2b as third
import make_samples_0_5 as sixth
import released_program_0_5
import released_program_0_6 as program
from lab_cluster import Cluster, Node

from enforcer._hold import plan, switch
from enforcer._hold.listing import LIST, Listing
from enforcer._next_boot.layers import BCACHE, MD, VOLUME, Layer
from enforcer.audit import _inbox
from enforcer.audit.record import notice
from enforcer.cluster import _boot_names, _offers
from enforcer.cluster.kubernetes.records import last_renewal
from enforcer.daemon.reporting._earlier_runs import EventNumbers
from enforcer.install import _leaving
from enforcer.linux._switch import OFF
from enforcer.lost import files as lost
from enforcer.lost._no_gate import DISARMED
from enforcer.model.disk_facts import Published
from enforcer.model.places import DETACHED
from enforcer.model.resource import DevNum
from enforcer.settings import load
from enforcer.storage._missed_keys import MissedKeys
from enforcer.storage._running_stacks import Kind, Running
from enforcer.workflow.disks import _replica_flags
from enforcer.workflow.disks._outdated_stacks import Outdated, OutdatedStacks
from enforcer.workflow.reservations._comparison import _Writer
from enforcer.workflow.reservations._hidden_paths import HiddenPaths

_PLACE = first.SAMPLES / program.PLACE
_NODE = _PLACE / "node"  # the root of one node
_RUN = _NODE / program.RUN
_KEY = 0x6D67_0000_0400_0029
_LOGIN = {"user": "alice", "login_uid": 1000}
_STACK = {"stack": "the md array /dev/md0", "leased_to": "node-1"}
_NOTICES: dict[str, dict[str, object]] = {  # each kind that 0.6.0 added, or added facts to
    "start": {**first.NOTICES["start"], "since": "2026-11-22T12:00:00.000Z", "last_record": "2026-11-22T11:00:00.000Z"},
    "hold": {"disks": ["wwn-0x5000c500a"], "count": 1},
    "mounted": {"source_path": "/dev/sdb1", "target": "/srv/db", "resources": [str(first.LUN)], "event": "E-1a2b3c-99"},
    "conflict": {"resource": str(first.LUN), "resources": [str(first.LUN), "wwn-0x5000c500b"]},
    "outdated": _STACK,
    "outdated-over": _STACK,
    "command": {"command": "setup --hold", **_LOGIN},
    "store-confirm": {"forced": False, **_LOGIN},
    "stop": {"gate stays": True, "pinned": True},
    "detach": {"command": "enforcer off", **_LOGIN},
    "off": _LOGIN,
    "on": _LOGIN,
}
_ARCHIVES = {  # 0.6.0 needs one more, because a tracked file may have 512 KiB
    "source-1.tar.xz": third._ARCHIVES["source-1.tar.xz"],
    "source-2.tar.xz": third._ARCHIVES["source-2.tar.xz"],
    "source-3.tar.xz": ("enforcer",),
    "source-4.tar.xz": third._ARCHIVES["source-3.tar.xz"],
}


def _write_hold() -> None:
    """Write a list with each variable and verdict, and the notes on a line, a disk and a device of the system."""
    held, hidden = "hold:3600140510000000000000000000000a1/*", "hide:3600140510000000000000000000000a2/*"
    own = Listing(rules=("free:uuid/0b7e4a52-6c1d-4f3e-9a80-5d2c7e1f4b36",), system=("sys/root",), groups=("sys",))
    shared = Listing(rules=(hidden,), exempt=("data/scratch",), groups=("data",))
    rules, groups = (*own.rules, held, hidden), ("data", "sys")
    listing = Listing(rules, own.system, shared.exempt, groups, ("/dev/sys/root",), ("data",), ("yes",))
    disk = plan.Disk("wwn-0x600140510000000000000000000000a2", ("vg:data",), ("lv:data/db",), shared)
    memory = plan.Memory({"3600140510000000000000000000000a2": disk}, {"/dev/sys/root": own})
    below = (
        Layer(MD, "/dev/md0", "5f0d3c7b:9d414b6e:8a210c5e:7f3a9e12"),
        Layer(BCACHE, "/dev/bcache0", "32a0920f-9cb8-4410-822b-b0edd88f5736"),
        Layer(VOLUME, "data/db", "Zq3Xy1-Zq3X-y1Zq-3Xy1-Zq3X-y1Zq-3Xy1Zq", is_plain=True),
    )
    notes = {"lines": {"/dev/data/db": below}, "waiting": ["/dev/data/db"], "managed": ["data"], **memory.as_json()}
    (_NODE / LIST).parent.mkdir(parents=True)
    switch.write(_NODE, listing, notes, turn_on=True)


def _write_outdated() -> None:
    """Write one outdated layer of each kind."""
    disks, signs = (DevNum(8, 16), DevNum(8, 32)), (("sys/dev/block/9:0/slaves/sdb", "4711"),)
    btrfs = Running(Kind.MOUNT, "filesystem on", "/dev/sdb", disks, signs, superblock=DevNum(0, 41))
    others = (
        Running(Kind.MD, "md array", "/dev/md0", (DevNum(9, 0),), signs, "md-5f0d3c7b9d414b6e8a210c5e7f3a9e12"),
        Running(Kind.BCACHE, "bcache", "/dev/bcache0", (DevNum(252, 0),), signs),
        Running(Kind.BCACHE_SET, "bcache cache on", "/dev/sdc", disks[1:], signs),
        Running(Kind.ZFS, "ZFS pool", "tank", disks, signs, "zfs-12345678901234567890"),
    )
    thin = Outdated(Running(Kind.MAP, "thin pool", "data/pool", (DevNum(253, 3),), signs), "node-2", 9 * 10**9, disks)
    layers = [*(Outdated(running, "node-2", 8 * 10**9) for running in (btrfs, *others)), thin]
    OutdatedStacks(_RUN / "outdated.json", program.BOOT).replace(layers)


async def _write_of_storage() -> None:
    """Write missed and seen keys, a LUN with hidden paths, and the flag of a replica."""
    missed = MissedKeys(_NODE / program.STATE)
    missed.pairs.add(("wwn-0x5000c500a", "node-2"))
    await missed._save()
    comparison = program.comparison(_RUN)
    comparison._seen.add(_Writer("wwn-0x5000c500b", "node-2", "boot-of-node-2", _KEY))
    comparison._note_seen()
    ports = Mock(lun=program.GUESTS_LUN, paths=lambda: ["sdb", "sdc"])
    assert HiddenPaths(ports, _RUN).look(Mock(listed=[_KEY] * 3), _KEY, new=True)
    devices = Mock(known={DevNum(8, 48): Mock(guarding=Mock(audit=False))})
    flags = _replica_flags.ReplicaFlags(devices, Mock(), Mock(), Mock(root=_NODE), _RUN)
    with (
        patch.object(_replica_flags.read_only, "whole_disk", return_value=None),
        patch.multiple(flags, _generation=lambda _: "17", _is_protected=AsyncMock(return_value=True)),
    ):
        await flags.note(devices.known)


def _write() -> None:
    """Write the log, and the files of a node."""
    first.write_log(Path(program.LOG), _NOTICES, first.audit_records()[:13])
    (_PLACE / "log/broken.jsonl").unlink()
    _RUN.mkdir()
    _write_hold()
    _write_outdated()
    asyncio.run(_write_of_storage())
    _inbox.put(_NODE / program.INBOX, notice(first.ORIGIN, "on", "the sentence of on", {}, at=first.BEGAN) | _LOGIN)
    _boot_names.give_up(_RUN, "localhost")
    _offers.note(_RUN, load(f"{released_program_0_5.PLACE}/settings/eviction.toml", as_written=True))
    lost.write_promise_texts(_RUN, [], (), held=True)
    EventNumbers(_RUN, _NODE / program.INBOX, program.BOOT).use(1234)
    for mark in (_NODE / OFF, _RUN / DETACHED, _RUN / DISARMED):
        mark.touch()


async def _added(cluster: Cluster, one: Node, two: Node) -> None:
    """Write what 0.5.0 wrote. The node that has left now has the mark of a move too."""
    with (
        patch.object(_leaving, "_marked", partial(_leaving._marked, leaves=True)),
        patch.object(released_program_0_5, "VERSION", program.VERSION),
    ):
        await sixth._added(cluster, one, two)
    if cluster.kind == "sanlock":  # it drops the record of the node that has left, which is fenced later
        (record,) = (each for each in await two.store.nodes() if each.holder.node == two.holder.node)
        await two.store.publish(_leaving._marked(record.luns, leaves=True), record.policy_digest)
    if cluster.kind == "kubernetes":
        await _retire_a_node(cluster, one)


async def _retire_a_node(cluster: Cluster, by: Node) -> None:
    """Write the session of a node whose taint was removed, and that was retired later."""
    gone = await cluster.boot("node-9")
    own, sessions = gone.store._parts.sessions, by.store._parts.sessions
    machine = {gone.holder.boot_id: "7c9e6679-7425-40de-944b-e07fc1f90ae7"}
    assert await own.change(await own.get("node-9"), machine=machine, sawTaint=True)  # only its own node may
    await gone.crash()
    session, names = await sessions.get("node-9"), sorted(Published(frozenset(), host="host-9").entries())
    assert await sessions.change(session, untainted=last_renewal(session.stored), retired=True, names=names)


if __name__ == "__main__":
    shutil.rmtree(_PLACE, ignore_errors=True)
    fifth.make(program, _write, _added, _ARCHIVES)
