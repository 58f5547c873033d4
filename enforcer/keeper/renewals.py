# SPDX-License-Identifier: GPL-2.0-or-later
"""Derives this node's write deadline from sanlock's renewals, as read from the shared disk.

sanlock writes its time into this host's delta lease at every renewal. A read that finds another one than the read
before proves a renewal after that earlier read had begun. So the beginning of the earlier read is t0: too early by one
period of ours at most, and never too late, whatever became of the clocks. The write was ours only if the daemon says,
after that read, that it is in the lock space; a daemon that hangs says nothing, and the deadline passes by itself.

**How long a renewal lasts** follows from the io_timeout with which sanlock has joined the lock space. It keeps that
one, whatever our settings say by now, and writes it beside its time. Other hosts judge this one by it, so we do too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace

from enforcer.settings import StoreSettings
from enforcer.stores.sanlock.area import DeltaLease, RecordArea
from enforcer.stores.sanlock.client import SOCKET, LockSpace, SanlockDaemon
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
READ_INTERVAL_S = 1.0


class SanlockRenewals:
    """The last renewal that the reads have proven.

    All times are nanoseconds of the boot clock.
    """

    def __init__(self) -> None:
        self.renewed_ns = 0  # t0; 0: none was seen yet
        self.io_timeout_s = 0  # sanlock's, at that renewal
        self._last: tuple[DeltaLease, int] | None = None

    def record_read(self, delta: DeltaLease, began_ns: int, *, ours: bool) -> None:
        """Record one more read, which began at ``began_ns``."""
        renewed = self._last is not None and self._last[0] != delta and delta.timestamp and ours
        if renewed and self._last is not None and delta.io_timeout_s:
            self.renewed_ns, self.io_timeout_s = self._last[1], delta.io_timeout_s
        self._last = (delta, began_ns)


async def follow(
    store: StoreSettings,
    publish: Callable[[int | None, float], Awaitable[None]],
    socket: str = SOCKET,
    *,
    joined: Callable[[int], None] = lambda _: None,
) -> None:
    """Follow sanlock's renewals for ever.

    ``publish`` receives the deadline (None if it is not known yet), and for how many seconds to stay with it.
    ``joined`` receives the io_timeout by which sanlock renews, or 0 before the first renewal.
    """
    space = LockSpace(store.cluster, store.device, store.host_id, int(store.io_timeout_s))
    area, daemon, renewals = (
        RecordArea(store.device, store.cluster, timed_access=nullcontext),
        SanlockDaemon(socket),
        SanlockRenewals(),
    )
    thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="renewals")
    loop, last_problem = asyncio.get_running_loop(), ""
    try:
        while True:
            began_ns = boot_ns()
            read = loop.run_in_executor(thread, area.deltas)
            while not read.done():  # a disk that hangs stops nothing but the renewals
                await asyncio.wait({read}, timeout=0.1)
                if not read.done():
                    await publish(_deadline(store, renewals), READ_INTERVAL_S)
            problem = ""
            try:
                delta = read.result()[store.host_id]
                renewals.record_read(delta, began_ns, ours=await daemon.is_joined(space, budget_s=READ_INTERVAL_S))
                problem = _timeout_mismatch(store, delta)
                joined(renewals.io_timeout_s)
            except StoreUnavailable as error:
                problem = str(error)
            if problem != last_problem:
                log.warning("%s", problem or "sanlock's renewals are seen again")
            last_problem = problem
            await publish(_deadline(store, renewals), READ_INTERVAL_S)
    finally:
        thread.shutdown(wait=False)


def _deadline(store: StoreSettings, renewals: SanlockRenewals) -> int | None:
    if not renewals.renewed_ns:
        return None
    return replace(store, io_timeout_s=float(renewals.io_timeout_s)).deadlines().stop_ns(renewals.renewed_ns)


def _timeout_mismatch(store: StoreSettings, delta: DeltaLease) -> str:
    """Return a warning if sanlock has joined with another io_timeout than the settings name, or ""."""
    if not delta.timestamp or delta.io_timeout_s == store.io_timeout_s:
        return ""
    return (
        f"sanlock is in the lock space {store.cluster} with an io_timeout of {delta.io_timeout_s} s, which counts, and "
        f"not {store.io_timeout_s:g} s as [store] io_timeout in enforcer.toml; it changes when this node joins again"
    )
