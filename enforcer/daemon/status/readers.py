# SPDX-License-Identifier: GPL-2.0-or-later
"""Read the disks, /proc and the cluster manager for ``enforcer who``, off the loop and with timeouts.

A disk that hangs keeps its thread for as long as it hangs. So these reads have threads of their own, never those that
verdicts need. A device whose last read has not returned is not read again; that is reported instead.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from enforcer.cluster.view import ClusterView, Quorum, UseQuery
from enforcer.daemon.status.layers import ObservedMark
from enforcer.model.disks.resource import Device, DevNum
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.marks import inspection, local_names, medium
from enforcer.storage.marks.inspection import DiskMarks, ReservationDetails
from enforcer.storage.marks.local_names import LocalNames
from enforcer.storage.reservations import commands
from enforcer.storage.usage.scan import Usage
from enforcer.util.errors import EnforcerError

READ_S = 3.0  # for all disks, each time they are read
WATCH_S = 6.5  # a mark that is alive moves within this: ext4 writes its MMP block every 5 s
POLL_S = 0.5
THREADS = 1 << 16  # made when they are needed: disks that hang must not use them up
MAX_DEVICES = 32  # devices in one answer
USES_WAIT = WaitPolicy(5.0)


@dataclass(frozen=True, slots=True)
class DiskInspection:
    """One disk. ``unread``: why nothing is known of it, or ""."""

    signs: tuple[ObservedMark, ...] = ()
    reserved: ReservationDetails | None = None
    unread: str = ""


class LayerReader:
    """Reads the layers outside this process. All methods run on the daemon's loop."""

    def __init__(self, node: str, disks: DiskAccess) -> None:
        self._node, self._disks = node, disks
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="look")
        self._pending: dict[DevNum, asyncio.Future[DiskMarks]] = {}
        self._reports: dict[DevNum, asyncio.Future[ReservationReport]] = {}

    def close(self) -> None:
        """Start no more reads. One that hangs is not waited for."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def own_names(self) -> frozenset[str]:
        """Return the names that this node has in marks."""
        return (await asyncio.to_thread(self._local_identity)).names

    async def scan_uses(self) -> dict[DevNum, Usage]:
        """Scan /proc and sysfs for all uses on the machine. Raises EnforcerError if that takes too long."""
        try:
            async with asyncio.timeout(USES_WAIT.within_s):
                return dict(await self._disks.process_scanner.scan())
        except TimeoutError:
            reason = f"a scan of all processes has not ended within {USES_WAIT.within_s:g} s"
            raise EnforcerError(reason, hint="is there a dead file server? ps -eo stat,pid,wchan,args") from None

    async def read_disks(self, devices: Sequence[Device]) -> dict[DevNum, DiskInspection]:
        """Read the marks of each disk.

        A read takes at most READ_S, and the watch of a mark that could move at most WATCH_S.
        """
        here = functools.cache(self._local_identity)
        first = await self._read_all(devices, here)
        pulses = {(dev, m.layer, m.key): m.pulse for dev, seen in _readable(first) for m in seen.marks if m.pulse}
        still, moving = dict(pulses), set[tuple[DevNum, str, str]]()
        again = [d for d in devices if any(dev == d.dev for dev, _, _ in pulses)]
        clock = asyncio.get_running_loop().time
        end = clock() + WATCH_S
        while still and clock() < end:
            await asyncio.sleep(POLL_S)
            for dev, seen in _readable(await self._read_all(again, here)):
                for mark in seen.marks:
                    key = (dev, mark.layer, mark.key)
                    if key in still and still[key] != mark.pulse:
                        moving.add(key)
            still = {key: pulse for key, pulse in still.items() if key not in moving}
            again = [d for d in again if any(dev == d.dev for dev, _, _ in still)]
        found: dict[DevNum, DiskInspection] = {}
        for dev, result in first.items():
            if isinstance(result, str):
                found[dev] = DiskInspection(unread=result)
                continue
            signs = (
                ObservedMark(m.layer, m.owner, m.description, (dev, m.layer, m.key) in moving if m.pulse else None)
                for m in result.marks
                if m.excusable  # a reservation is shown as a whole
            )
            found[dev] = DiskInspection(tuple(signs), result.reserved)
        return found

    async def read_reservation(self, paths: Sequence[DevNum]) -> ReservationReport:
        """Return the first report that one of a LUN's paths gives within READ_S. Raises OSError."""
        loop, failed = asyncio.get_running_loop(), OSError(errno.ENOLINK, "this node has no path to it")
        for dev in paths:
            if dev not in self._reports:
                self._reports[dev] = loop.run_in_executor(self._threads, self._read_report, dev)
                self._reports[dev].add_done_callback(functools.partial(self._on_report_done, dev))
        end, asked = loop.time() + READ_S, {self._reports[dev] for dev in paths}
        while asked:
            done, asked = await asyncio.wait(asked, timeout=end - loop.time(), return_when=asyncio.FIRST_COMPLETED)
            if not done:
                raise TimeoutError
            for answer in done:
                try:
                    return answer.result()
                except OSError as error:
                    failed = error
        raise failed

    async def query_cluster_manager(self, view: ClusterView, use: UseQuery) -> tuple[Quorum, tuple[str, ...] | None]:
        """Return the quorum, and the nodes where the cluster manager runs the use.

        The nodes are None if it manages no such thing. The quorum is UNKNOWN without an answer.
        """
        try:
            async with asyncio.timeout(READ_S):
                quorum, opinion = await view.quorum(), await view.opinion(use)
        except (EnforcerError, TimeoutError):
            return Quorum.UNKNOWN, None
        if opinion.resource:
            return quorum, (opinion.holder,) if opinion.holder else ()
        return quorum, None

    async def _read_all(
        self, devices: Sequence[Device], here: Callable[[], LocalNames]
    ) -> dict[DevNum, DiskMarks | str]:
        loop = asyncio.get_running_loop()
        asked: dict[DevNum, asyncio.Future[DiskMarks]] = {}
        found: dict[DevNum, DiskMarks | str] = {}
        for device in devices[:MAX_DEVICES]:
            if device.dev in self._pending:
                found[device.dev] = "an earlier scan of it has not finished"
                continue
            asked[device.dev] = loop.run_in_executor(self._threads, self._read_disk, device.dev, here)
            self._pending[device.dev] = asked[device.dev]
            asked[device.dev].add_done_callback(functools.partial(self._on_read_done, device.dev))
        if asked:
            await asyncio.wait(asked.values(), timeout=READ_S)
        for dev, future in asked.items():
            if not future.done():
                found[dev] = f"no answer within {READ_S:g} s"
            elif error := future.exception():
                message = error.strerror if isinstance(error, OSError) else None
                found[dev] = message or os.strerror(getattr(error, "errno", 0) or 5)
            else:
                found[dev] = future.result()
        return found

    def _local_identity(self) -> LocalNames:
        return local_names.read_local_names(self._node, root=self._disks.root)

    def _read_disk(self, dev: DevNum, here: Callable[[], LocalNames]) -> DiskMarks:
        with medium.open_medium(self._disks, dev) as disk:
            return inspection.inspect_disk(disk, here)

    def _read_report(self, dev: DevNum) -> ReservationReport:
        with commands.open_port(self._disks, dev) as port:
            return port.report()

    def _on_report_done(self, dev: DevNum, future: asyncio.Future[ReservationReport]) -> None:
        del self._reports[dev]
        if not future.cancelled():
            future.exception()  # nobody may wait for it any more

    def _on_read_done(self, dev: DevNum, future: asyncio.Future[DiskMarks]) -> None:
        self._pending.pop(dev, None)
        if not future.cancelled():
            future.exception()  # whoever waited has the error already


def _readable(results: dict[DevNum, DiskMarks | str]) -> list[tuple[DevNum, DiskMarks]]:
    return [(dev, seen) for dev, seen in results.items() if not isinstance(seen, str)]
