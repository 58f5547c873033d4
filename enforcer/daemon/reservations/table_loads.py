# SPDX-License-Identifier: GPL-2.0-or-later
"""The multipath tables that the gate has permitted, and that device-mapper may not have yet.

No map shows the paths of such a table. A node that joins the LUN meanwhile may fail to register one of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable

from enforcer.model.disks.resource import DevNum
from enforcer.model.request_clock import remaining_s
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.dmtable import TableLoader

_POLL_S = 0.02  # no event reports a load that fails
_FORGET_S = 1.0  # another thread may get the id of one that has ended, and would seem to load while it runs
_WAIT_S = 8.0  # where no caller waits
_SPARE_S = 1.0  # of a caller's time, so that its refusal names the cause


class TableLoads:
    """Tracks permitted table loads until they end. It belongs to one event loop."""

    def __init__(self, disks: DiskAccess) -> None:
        self._disks = disks
        self._loads: dict[int, tuple[TableLoader, frozenset[DevNum]]] = {}  # by thread, which loads one table at a time

    def record_load(self, tid: int, address: int, paths: Iterable[DevNum]) -> None:
        """Note that a thread is permitted to load its table at this address."""
        if not self._loads:
            asyncio.get_running_loop().call_later(_FORGET_S, self._forget_ended)
        self._loads[tid] = TableLoader(tid, address, proc=self._disks.root / "proc"), frozenset(paths)

    async def await_end(self, paths: Collection[DevNum]) -> bool:
        """Wait until no table with one of these paths is on its way. False if that takes too long."""
        clock = asyncio.get_running_loop().time
        end_s = clock() + (remaining_s() or _WAIT_S) - _SPARE_S
        while any(not named.isdisjoint(paths) and loader.is_loading() for loader, named in self._loads.values()):
            if clock() >= end_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _forget_ended(self) -> None:
        self._loads = {tid: (loader, paths) for tid, (loader, paths) in self._loads.items() if loader.is_loading()}
        if self._loads:
            asyncio.get_running_loop().call_later(_FORGET_S, self._forget_ended)
