# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the stored data that the second build of 0.2.0 added."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import released_program as first
import released_program_0_2 as second
from released_program_0_2 import holder, lease, mounts, plain

from enforcer.daemon.base import lock
from enforcer.daemon.hotplug import multipathd
from enforcer.daemon.reservations.map_paths import MapPaths
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import Holder
from enforcer.node import run_files as lost
from enforcer.node.machine import Machine
from enforcer.node.removals import read_removals
from enforcer.storage.identity.map_memory import MapMemory
from enforcer.storage.identity.stack import DeviceLayer, LayerKind
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.external.retired import RetiredNodes
from enforcer.stores.interface import LeaseStore
from enforcer.stores.kubernetes.objects import ObjectClient
from enforcer.stores.kubernetes.records import DiskLease, NodeDisk, NodeSession, StoreState
from enforcer.stores.kubernetes.renewal_mark import read_mark
from enforcer.stores.rosters import HasRosters

__all__ = ["holder", "lease", "mounts", "plain"]

VERSION = "0.2.0"
PLACE = "0.2.0b"
POLICIES = SETTINGS = ASKING = ()  # only stored data is kept of this build
LOG = f"{PLACE}/log/audit.jsonl"
CLEAN = CleanRelease(ResourceId.parse("wwn-0x5000c500f/p1"), "node-2", "2026-11-22T11:03:00Z", "clean", ((2048, 8),))
LENT = first.DEVICES["san"]  # it was set read-only for a pod
KUBERNETES_KINDS = {  # the field that names an object, and its reader
    "DiskLease": ("disk", DiskLease.read),
    "NodeSession": ("node", NodeSession.read),
    "NodeDisk": ("node", NodeDisk.read),
    "StoreState": ("name", StoreState.read),
}


def log() -> list[str]:
    """Each record of the log and its rotated files, as a sentence."""
    return first.log(LOG)


async def records(store: LeaseStore) -> dict[str, object]:
    """Everything that a lease store tells."""
    said = await second.records(store)
    if isinstance(store, HasRosters):
        said["rosters"] = plain(dict(await store.rosters().read_all()))
    return said


async def kubernetes_objects(items: list[Any]) -> Any:
    """Read objects as the API server has listed them."""
    said = {}
    for kind, (key, read) in KUBERNETES_KINDS.items():
        api = Mock(items=AsyncMock(return_value=[item for item in items if item["kind"] == kind]))
        for stored in await ObjectClient(api, kind, key).all():
            fields = plain(read(stored))
            fields.pop("stored", None)  # the object itself
            said[f"{kind} {stored.of}"] = fields
    return said


def multipath_map(root: Path) -> DeviceLayer:
    """The map whose LUN the daemon remembers."""
    return DeviceLayer(DevNum(253, 3), "dm-3", root / "sys/block/dm-3", LayerKind.MULTIPATH, dm_uuid="mpath-35000c500a")


def lent_flags(root: Path, disks: Any) -> TemporaryReadOnlyFlags:
    """The flags on a node where nothing uses LENT."""
    devices = SimpleNamespace(known={LENT.dev: SimpleNamespace(device=LENT)})
    return TemporaryReadOnlyFlags(devices, SimpleNamespace(permitted_count=lambda _: 0), (), disks, root / "run")


def read_files(root: Path) -> Any:
    """Everything that the run and state directories below ``root`` say to the next daemon. It changes them."""
    run = root / "run"
    state = root / "state"
    machine = Machine(Holder("node-1", "boot-4", "s1"), state, root)
    retired = RetiredNodes(state / "external-retired.json")
    retired.load()
    disks = AsyncMock()
    asyncio.run(lent_flags(root, disks).clear_unused())
    said = {
        "earlier boots": machine.holder.after,
        "former names": machine.former_names,
        "etcd cluster": VerifyingClient(Mock(), state, "c/1").known,
        "kubernetes mark": read_mark(state)._asdict(),
        "retired": retired.entries,
        "beat": lost.read_heartbeat(run),
        "starting": lost.read_starting(run, 4711),
        "removals": read_removals(run),
        "map": MapMemory(run / "maps").recall(multipath_map(root)),
        "withheld paths": sorted(MapPaths(Mock(), Mock(), run, Mock(), notice=Mock()).withheld),
        "flags taken back": [str(call.args[1]) for call in disks.ask.await_args_list],
        "killed": lock.killed(run),
        "multipathd was refused": (run / multipathd.DUE_FILE).exists(),
    }
    return plain(said)
