# SPDX-License-Identifier: GPL-2.0-or-later
"""Formats a shared disk as the record area of a cluster: once, by hand, and never over other data."""

from __future__ import annotations

import time
from contextlib import nullcontext

from enforcer.stores.sanlock import records as sanlock_records
from enforcer.stores.sanlock.area import LOCK, LOCK_AT, RecordArea
from enforcer.stores.sanlock.client import SOCKET, LockSpace, SanlockDaemon
from enforcer.stores.sanlock.records import SanlockRecords
from enforcer.util.errors import EnforcerError
from enforcer.util.plural import counted

FORMAT_S = 120.0


async def initialise_area(device: str, cluster: str, io_timeout_s: int, socket: str = "") -> None:
    """Format the device as a record area.

    It blocks the loop for as long as the disk takes. Raises EnforcerError, StoreUnavailable.

    An area of ours is recreated only if every host has left it and nobody holds a lease. Its first token is the time in
    milliseconds, so that tokens go on growing.
    """
    area = RecordArea(device, cluster, timed_access=nullcontext)
    blocker, ours = area.format_blocker()
    if not blocker and ours and (leases := sanlock_records.load(area.read().body).leases):
        blocker = f"holds {counted(len(leases), 'lease')}, the first of {leases[0].holder.node} on {leases[0].resource}"
    if blocker:
        raise EnforcerError(f"{device} {blocker}", hint="wipe a disk that nobody needs; leave one that is in use")
    space = LockSpace(cluster, device, 1, io_timeout_s, area.sector_bytes())
    await SanlockDaemon(socket or SOCKET).format(space, LOCK, LOCK_AT, budget_s=FORMAT_S)
    area.format(SanlockRecords().dump(), time.time_ns() // 1_000_000)
