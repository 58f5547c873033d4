# SPDX-License-Identifier: GPL-2.0-or-later
"""The floor: the least that a daemon in Python must do behind our kernel programs. Only for the guests of the lab.

It takes over the pinned gate of an enforcerd that was stopped, with its table of what is guarded. For a new lease it
makes two calls to etcd, asks the disk for its name and its reservation, drops the caches, and reads what can hold a
partition table, a group's header or a mark. It judges none of that, and has no policy, no records and no threads.
So it protects nothing.

python -m tools.bench.floor_daemon NODE URL...
"""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import struct
import sys
from collections.abc import Coroutine
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from enforcer.daemon.requests.stages import self_test
from enforcer.kernel import abi, program
from enforcer.kernel.events import EventStream, KernelEvent
from enforcer.kernel.tables import Tables
from enforcer.kernel.upcall import UpcallServer
from enforcer.model.disks.resource import DevNum
from enforcer.storage import dmtable
from enforcer.storage.caches import BLKFLSBUF
from enforcer.storage.commands.sending import scsi_in
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.lvm import label
from enforcer.storage.marks.medium import DiskMedium
from enforcer.storage.marks.reader import HEAD_BYTES
from enforcer.storage.marks.reservation import PersistentReserveIn
from enforcer.stores.etcd.connection.api import Etcd, delete, get_prefix, if_unwritten_since, put
from enforcer.stores.etcd.connection.client import EtcdClient

PINS, RUN = Path("/sys/fs/bpf/enforcer"), Path("/run/enforcer")
BUDGET_S = 10
LINGER_S = 0.5  # after the last use; LVM closes a disk and opens it again
_INQUIRY = struct.pack(">3BHx", 0x12, 1, 0x83, 252)


class Lease(NamedTuple):
    """``for_lvm``: of a group's metadata. Then the gate asks about each open, for no other program may write."""

    key: str
    for_lvm: bool


@cache
def _disk_of(dev: DevNum) -> DevNum:
    """The whole disk of a partition. The lab's disks do not change."""
    place = Path(f"/sys/dev/block/{dev}")
    return DevNum.parse((place / "../dev").read_text()) if (place / "partition").exists() else dev


@cache
def _prefix_of(disk: DevNum) -> str:
    return f"/floor/{Path(f'/sys/dev/block/{disk}/device/wwid').read_text().strip()}/"


class Floor:
    """Answers the gate."""

    def __init__(self, node: str, tables: Tables, upcall: UpcallServer, etcd: Etcd, disks: DiskAccess) -> None:
        self._node, self._tables, self._upcall, self._etcd, self._disks = node.encode(), tables, upcall, etcd, disks
        self._mapper = next(
            int(line.split()[0]) for line in Path("/proc/devices").read_text().splitlines() if "device-mapper" in line
        )
        self._held: dict[int, Lease] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._texts: dict[DevNum, label.MetadataSlot] = {}  # of the groups, as last read
        self._store = asyncio.Lock()  # a release must not overtake the next lease
        self._tasks: set[asyncio.Task[None]] = set()

    def asked(self, tid: int, unique: int) -> None:
        """Answer at once what needs no lease."""
        ask = self._tables.asks.get(tid)
        assert ask is not None
        if abi.c_text(ask.fstype) == self_test.FSTYPE:
            return self._reply(unique, ask, error=self_test.ERRNO)
        if ask.op == abi.Op.FILE_IOCTL:
            passive = dmtable.linear_range(dmtable.read_table(tid, ask.arg).targets)
            return self._reply(unique, ask, flags=abi.ReplyFlag.CARRIER if passive else 0)
        dev = ask.dev
        if not dev:
            number = os.stat(abi.c_text(ask.source)).st_rdev  # noqa: PTH116, the floor makes no Path
            dev = DevNum(os.major(number), os.minor(number)).to_kernel()
        entry = self._tables.guard.get(dev)
        if entry is not None and entry.state == abi.GuardState.UNGUARDED:
            return self._reply(unique, ask, dev=dev)
        if timer := self._timers.pop(dev, None):
            timer.cancel()
        return self._start(self._lease(unique, ask, dev))

    def happened(self, event: KernelEvent) -> None:
        """Give a lease back soon after its last use."""
        dev = event.dev.to_kernel()
        if event.kind is abi.EventKind.USE_END and dev in self._held:
            if timer := self._timers.get(dev):
                timer.cancel()
            self._timers[dev] = asyncio.get_running_loop().call_later(LINGER_S, lambda: self._start(self._release(dev)))

    async def _lease(self, unique: int, ask: abi.Ask, dev: int) -> None:
        async with self._store:
            lease = self._held.get(dev) or await self._acquire(DevNum.from_kernel(dev), abi.c_text(ask.comm))
        if lease is None:
            return self._reply(unique, ask, error=errno.EBUSY)
        self._held[dev] = lease
        self._guard(dev, abi.GuardState.LIVE, abi.GuardFlag.CLUSTER if lease.for_lvm else 0)
        return self._reply(unique, ask, dev=dev, flags=abi.ReplyFlag.CLUSTER if lease.for_lvm else 0)

    async def _acquire(self, dev: DevNum, comm: bytes) -> Lease | None:
        if dev.major == self._mapper:
            below, part = dmtable.targets_of(self._disks, dev)[0].params.decode().split()
            disk = DevNum.parse(below)
        else:
            disk = _disk_of(dev)
            part = str(dev.minor - disk.minor)
        prefix = _prefix_of(disk)
        lease = Lease(prefix + part, dev == disk and comm.startswith((b"lv", b"vg")))
        while True:
            seen = await self._etcd.read([get_prefix(prefix)], budget_s=BUDGET_S)
            if any(pair.key == lease.key and pair.value != self._node for pair in seen.ranges[0]):
                return None
            unchanged = if_unwritten_since(prefix, seen.revision)
            if (await self._etcd.write([unchanged], [put(lease.key, self._node)], budget_s=BUDGET_S)).succeeded:
                break
        self._read(disk, dev)
        return lease

    def _read(self, disk: DevNum, dev: DevNum) -> None:
        """Read what another node or the array can have changed. A group's text only if its header names a new one."""
        with self._disks.opened(disk, os.O_RDONLY | os.O_DIRECT) as whole:
            scsi_in(whole, _INQUIRY, 252)
            DiskMedium(whole, passed_through=lambda: False).reserve_in(PersistentReserveIn.READ_RESERVATION)
            whole.ioctl(BLKFLSBUF)
            head = whole.read(0, HEAD_BYTES)
            for start, size in (label.metadata_areas(head) or [])[:1]:  # LVM puts the first header at 4 KiB
                for slot in label.read_slots(start, size, lambda at, length: head[at : at + length])[:1]:
                    if self._texts.get(disk) != slot:
                        slot.read_text(whole.read, slot.length)
                        self._texts[disk] = slot
        if dev != disk:
            with self._disks.opened(dev, os.O_RDONLY | os.O_DIRECT) as part:
                part.ioctl(BLKFLSBUF)
                part.read(0, HEAD_BYTES)

    async def _release(self, dev: int) -> None:
        async with self._store:
            counts = self._tables.ledger.get(dev)
            if dev in self._held and not (counts and counts.uses):
                self._guard(dev, abi.GuardState.FREE)
                await self._etcd.write([], [delete(self._held.pop(dev).key)], budget_s=BUDGET_S)

    def _guard(self, dev: int, state: abi.GuardState, flags: int = 0) -> None:
        self._tables.guard.put(dev, abi.GuardTableEntry(state=state, flags=flags, error=-errno.EBUSY))

    def _reply(self, unique: int, ask: abi.Ask, *, error: int = 0, dev: int = 0, flags: int = 0) -> None:
        self._upcall.send_verdict(unique, bytes(abi.Reply(ask.nonce, ask.intent, -error, dev, flags)))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """End at an error: a caller must not wait for ever, and no figure may come of it."""
        self._tasks.discard(task)
        if not task.cancelled() and task.exception():
            signal.raise_signal(signal.SIGTERM)
            task.result()


async def serve(node: str, urls: list[str]) -> None:
    """Until SIGTERM. Prints ``ready`` when the gate is answered."""
    stop, attached = asyncio.Event(), program.load(program.object_path(), PINS)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    tables, upcall, etcd = (
        Tables(attached.maps),
        UpcallServer(RUN / abi.UPCALL, must_wait=lambda _tid: False),
        Etcd(EtcdClient(urls)),
    )
    floor, events = Floor(node, tables, upcall, etcd, DiskAccess()), EventStream(attached.maps["events"])
    with ExitStack() as stack:
        stack.callback(upcall.close)
        stack.callback(tables.configure, anchor_pid=0, anchor_ino=0, anchor_dev=0)
        tables.register_process(abi.DAEMON, os.getpid())
        await upcall.start(floor.asked, lambda _: None, stop.set)
        pid, inode, device = await asyncio.to_thread(upcall.anchor_identity)
        tables.configure(anchor_pid=pid, anchor_ino=inode, anchor_dev=device)
        await events.start(floor.happened)
        await etcd.read([get_prefix("/floor/")], budget_s=BUDGET_S)  # it connects
        print("ready", flush=True)
        await stop.wait()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1], sys.argv[2:]))
