# SPDX-License-Identifier: GPL-2.0-or-later
"""A node without a kernel that mounts and unmounts, and somebody who is told of it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lab_node import SECOND, Node, turn
from lab_waiting import until

from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.leases.lease_events import LeaseEvents
from enforcer.daemon.mounts.mount_memory import MountMemory
from enforcer.daemon.mounts.mounts import MountTracker
from enforcer.kernel import abi
from enforcer.kernel.abi import EventFlag, EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Caller, Effect, Intent, Source, Verdict
from enforcer.model.mounted import GuardedMount
from enforcer.util.clock import boot_ns

MOUNT = Caller(pid=77, tid=77, uid=0, comm="mount", unit="session-3.scope")


@dataclass
class Subscriber:
    """Reads the events of a node from now on."""

    news: EventPublisher
    request: Mapping[str, object] = field(default_factory=dict)
    told: list[Mapping[str, Any]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.gone: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.task = asyncio.ensure_future(self.news.stream(self.request, self.take, self.gone))

    async def take(self, event: Mapping[str, object]) -> None:
        self.told.append(event)

    async def next(self, count: int = 1) -> list[Mapping[str, Any]]:
        """The next events, without those before."""
        await until(lambda: len(self.told) >= count)
        found, self.told[:count] = self.told[:count], []
        return found

    async def leave(self) -> None:
        self.gone.set_result(b"")
        await self.task


async def subscribe(news: EventPublisher, request: Mapping[str, object] | None = None) -> Subscriber:
    """What happens from now on is told."""
    subscriber = Subscriber(news, request or {})
    await turn()
    return subscriber


class Mounting:
    """What programs do on the node, as the kernel tells of it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.places: dict[str, bytes] = {}
        (node.sysfs / "proc/1").mkdir(parents=True)
        self.start()

    def start(self) -> None:
        """A daemon that begins, perhaps after another."""
        self.news = EventPublisher("node-1")
        node, memory = self.node, MountMemory(self.node.sysfs / "mounts.json", "boot-1")
        self.heard: list[tuple[str, GuardedMount]] = []
        self.mounts = MountTracker(
            node.devices,
            node.tables,
            node.current,
            self.news,
            memory,
            node.sysfs,
            changed=lambda *change: self.heard.append(change),
            found=lambda *_: None,
        )
        self.leases = LeaseEvents(self.news)

    def attach(self, dev: DevNum, *targets: str, options: str = "rw") -> None:
        """Its mount points from now on."""
        for number, target in enumerate(targets):
            line = f"{40 + number} 1 {dev} / {target} rw - ext4 /dev/x {options}"
            self.places[f"{dev} {number}"] = line.encode()
        for key in [key for key in self.places if key.startswith(f"{dev} ")][len(targets) :]:
            del self.places[key]
        (self.node.sysfs / "proc/1/mountinfo").write_bytes(b"\n".join(self.places.values()) + b"\n")

    def superblock(self, address: int, dev: DevNum = SECOND) -> None:
        """The kernel has one more."""
        entry = abi.Super(dev=dev.to_kernel(), since_ns=boot_ns(), fstype=(abi.C.c_ubyte * 32)(*b"ext4"))
        self.node.tables.supers[address] = entry

    def tell(self, kind: EventKind, dev: DevNum, address: int, **more: Any) -> None:
        about = {
            "at_ns": boot_ns(), "intent": 5, "tid": 77, "tgid": 77, "uid": 0, "start_ns": 1, "mode": 0, "error": 0,
            "state": 0, "flags": EventFlag(0), "syscall_nr": 165, "mount_ns": 0, "comm": b"mount", "fstype": b"ext4",
        } | more  # grouped by meaning  # fmt: skip
        self.mounts.on_kernel_event(KernelEvent(kind, dev=dev, object=address, **about))

    def permit(self, dev: DevNum, target: str = "", caller: Caller = MOUNT) -> None:
        """The verdict for a caller that wants to mount it."""
        intent = Intent(5, UseKind.MOUNT, caller, "ext4", "/dev/x", target, dev=dev)
        self.mounts.on_verdict(intent, Verdict(Effect.PERMIT, 0, Source.STORE, "the lease is held here"))

    async def mount(self, address: int, dev: DevNum = SECOND, target: str = "/srv/db") -> None:
        self.permit(dev, target)
        self.superblock(address, dev)
        self.attach(dev, target)
        self.tell(EventKind.MOUNT_DONE, dev, address)
        await self.mounts.refresh()

    async def umount(self, address: int, dev: DevNum = SECOND) -> None:
        self.attach(dev)
        self.tell(EventKind.UMOUNT, dev, 0)
        del self.node.tables.supers[address]
        self.tell(EventKind.SB_GONE, dev, address)
        await self.mounts.refresh()
