# SPDX-License-Identifier: GPL-2.0-or-later
"""Delivers the kernel's events from the ring buffer, in order, on the daemon's loop.

An event only wakes somebody; the truth is in the tables. So a lost event costs time, never safety.
"""

from __future__ import annotations

import asyncio
import ctypes as C
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile

from enforcer.kernel import abi
from enforcer.kernel.libbpf import library, wrap_ring_callback
from enforcer.model.disks.resource import DevNum

BATCH_SIZE = 32  # events between two passes of the loop: thousands pile up while no daemon runs
RING_BYTES = 1 << 20  # bpf/maps.h

_KNOWN_FLAGS = sum(abi.EventFlag)


@dataclass(frozen=True, slots=True)
class PassedMount:
    """The facts that the daemon would have read in /proc, had the caller waited."""

    target: bytes
    cgroup: bytes
    exe: bytes
    exe_ino: int
    exe_bytes: int


@dataclass(slots=True, unsafe_hash=True)  # not frozen: a frozen one is slower to make, and callers wait
class KernelEvent:
    """One record of the ring buffer; strings are raw bytes of foreign origin."""

    kind: abi.EventKind
    at_ns: int
    intent: int
    tid: int
    tgid: int
    uid: int
    start_ns: int
    dev: DevNum
    mode: int
    error: int
    state: int
    flags: abi.EventFlag
    syscall_nr: int
    mount_ns: int
    comm: bytes
    fstype: bytes
    object: int = 0  # the kernel's address of a file or superblock: names it, and nothing else
    source: bytes = b""  # of a mount whose device is not there, or that has passed
    passed: PassedMount | None = None


def decode(data: bytes) -> KernelEvent | None:
    """Read one record; None if it is too short or of a kind that this version does not know."""
    if len(data) < C.sizeof(abi.RawEvent):
        return None
    raw = abi.RawEvent.from_buffer_copy(data)
    try:
        kind = abi.EventKind(raw.kind)
    except ValueError:
        return None
    return KernelEvent(
        kind,
        raw.at_ns,
        raw.intent,
        raw.tid,
        raw.tgid,
        raw.uid,
        raw.start_ns,
        DevNum.from_kernel(raw.dev),
        raw.mode,
        raw.error,
        raw.state,
        abi.EventFlag(raw.flags & _KNOWN_FLAGS),
        raw.syscall_nr,
        raw.mount_ns,
        abi.c_text(raw.comm),
        abi.c_text(raw.fstype),
        raw.object,
        *_decode_mount_details(kind, data),
    )


def _decode_mount_details(kind: abi.EventKind, data: bytes) -> tuple[bytes, PassedMount | None]:
    """Decode the source and all else that follows the event in its record."""
    if kind is abi.EventKind.NO_DEVICE and len(data) >= C.sizeof(abi.MissingDeviceEvent):
        return abi.c_text(abi.MissingDeviceEvent.from_buffer_copy(data).source), None
    if kind is not abi.EventKind.PASSED or len(data) < C.sizeof(abi.PassedMountEvent):
        return b"", None
    raw = abi.PassedMountEvent.from_buffer_copy(data)
    names = list(takewhile(bool, bytes(raw.cgroup).split(b"\0")))
    cgroup = b"/" + b"/".join(reversed(names))
    passed = PassedMount(abi.c_text(raw.target), cgroup, abi.c_text(raw.exe), raw.exe_ino, raw.exe_bytes)
    return abi.c_text(raw.source), passed


class EventStream:
    """Reads the ring buffer whenever it has something, from :meth:`start` on."""

    def __init__(self, descriptor: int) -> None:
        """Raises KernelError."""
        self.unknown_count = self._batch_left = 0
        self._handler: Callable[[KernelEvent], None] | None = None
        self._callback = wrap_ring_callback(self._receive)  # must outlive the ring buffer
        self._ring = library().call_pointer(
            "ring_buffer__new", descriptor, self._callback, None, None, what="ring buffer"
        )
        self._epoll = library().call_checked("ring_buffer__epoll_fd", self._ring, what="ring buffer")

    async def start(self, handle: Callable[[KernelEvent], None]) -> None:
        """Hand each event to ``handle``, on the running loop; what happened before is delivered first."""
        self._handler = handle
        asyncio.get_running_loop().add_reader(self._epoll, self.drain)
        await self.catch_up()

    async def catch_up(self) -> None:
        """Deliver all pending events. Those of a local disk's mount cause no wake-up."""
        for _ in range(RING_BYTES // C.sizeof(abi.RawEvent) // BATCH_SIZE):
            if self.drain():
                break
            await asyncio.sleep(0)

    def drain(self) -> bool:
        """Deliver some events. True if there are no more."""
        self._batch_left = BATCH_SIZE
        library().call("ring_buffer__consume", self._ring)
        return self._batch_left > 0

    def close(self) -> None:
        """Detach from the loop and free the ring buffer."""
        asyncio.get_running_loop().remove_reader(self._epoll)
        library().call("ring_buffer__free", self._ring)

    def _receive(self, data: bytes) -> bool:
        self._batch_left -= 1
        event = decode(data)
        if event is None:
            self.unknown_count += 1
        elif self._handler is not None:
            self._handler(event)
        return self._batch_left > 0
