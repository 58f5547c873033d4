# SPDX-License-Identifier: GPL-2.0-or-later
"""Raises the count of a virtual machine's boot, which reveals a restored copy.

See ``stores/etcd/boot_counts.py``.

The count is the boot clock in seconds. So it grows whatever has become of the last one, and shows when the next is due.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.model.deadlines import SECOND_NS
from enforcer.model.guarantee import clock_may_stop
from enforcer.model.lease import Holder
from enforcer.node import machine
from enforcer.node.session import SessionFacts
from enforcer.settings import Settings
from enforcer.settings.lost import HypervisorPauses
from enforcer.settings.terms import may_hold_leases
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError

if TYPE_CHECKING:
    from enforcer.stores.etcd.boot_counts import BootCounts

log = logging.getLogger("enforcer-keeper")
INTERVAL_S = 300  # each write stays in etcd's history
_RETRY_S = 10  # after a failure


class BootCounter:
    """Writes the counts beside the renewals, one at a time, since the disk must get them in order."""

    def __init__(self, chosen: Settings, root: Path) -> None:
        """Find out whether this machine is virtual.

        ``root`` is where /proc is.
        """
        cpuinfo = ""
        with contextlib.suppress(OSError):
            cpuinfo = (root / "proc/cpuinfo").read_text(errors="replace")
        # The setting "no" is not heeded, because a machine that is never paused can still be restored.
        self._is_virtual = clock_may_stop(cpuinfo) or chosen.lost.hypervisor_pauses is HypervisorPauses.YES
        self._store = chosen.store
        self._run_dir, self._state_dir = Path(chosen.paths.run_dir), Path(chosen.paths.state_dir)
        self._task: asyncio.Task[None] | None = None
        self._session = self._due_s = 0
        self._error = ""

    def tick(self, counts: BootCounts, me: Holder, session: SessionFacts) -> None:
        """Start a count if one may be due, without waiting."""
        if not self._is_virtual or (self._task is not None and not self._task.done()):
            return
        if session.create_revision != self._session:  # the store may have lost the record too
            self._session, self._due_s = session.create_revision, 0
        if _now_s() >= self._due_s and may_hold_leases(self._run_dir, self._store):
            self._due_s = _now_s() + _RETRY_S
            self._task = asyncio.create_task(self._count(counts, me, session))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _count(self, counts: BootCounts, me: Holder, session: SessionFacts) -> None:
        count = _now_s()
        if not await self._save(me.boot_id, count):
            return
        try:
            last, revision = await counts.read_count(me.boot_id)
            if last is not None and last <= count < last + INTERVAL_S:  # of the keeper before, or its answer was lost
                self._due_s = last + INTERVAL_S
            elif await counts.write(me, session, count, revision):
                self._due_s = count + INTERVAL_S
        except EnforcerError as error:
            log.debug("this boot has not counted: %s", error)  # the renewals report the store's errors

    async def _save(self, boot_id: str, count: int) -> bool:
        thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="count")  # the loop's few are for names of hosts
        message = ""
        try:
            await asyncio.wrap_future(thread.submit(machine.write_count, self._state_dir, boot_id, count))
        except OSError as error:
            message = str(error)
            if message != self._error:
                log.warning("this boot cannot count, so a restored backup may pass for its reboot: %s", error)
        finally:
            thread.shutdown(wait=False)
        self._error = message
        return not message


def _now_s() -> int:
    return boot_ns() // SECOND_NS
