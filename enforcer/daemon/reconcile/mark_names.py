# SPDX-License-Identifier: GPL-2.0-or-later
"""Adds to this node's record the facts that other nodes need to excuse its marks on a disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.disk_facts import ANY_LUN, PublishedFacts
from enforcer.storage.marks import system_id
from enforcer.util.clock import boot_ns

_REREAD_NS = 60_000_000_000


class MarkNames:
    """Reads LVM's settings again after each new lease, which may have left a mark, and once a minute."""

    def __init__(self, node: str, root: Path, devices: Devices, leases: Leases) -> None:
        self._node = node
        self._root = root
        self._devices = devices
        self._leases = leases
        self._read_for: tuple[str, int] | None = None
        self._next_ns = 0
        self._system_id = ""

    async def add_names(self, mine: PublishedFacts) -> PublishedFacts:
        """Add the names that differ from the node's, and the LUNs that it uses without a lease."""
        host = os.uname().nodename
        await self._read(host)
        return replace(
            mine,
            host=host if host != self._node and host.isprintable() else "",
            system_id=self._system_id if self._system_id != self._node else "",
            unleased=self._unleased(),
        )

    async def wait_until_due(self, next_lease: Callable[[], Awaitable[None]], round_s: float) -> None:
        """Wait for the next round. It is due at once if a lease may leave a system ID that the others do not know.

        They would take the group for a stranger's, and refuse its move. ``next_lease()`` waits for such a lease.
        """
        known = self._system_id
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(round_s):
                while self._system_id == known:
                    await next_lease()
                    with contextlib.suppress(Exception):  # the round reads again, and logs the failure
                        await self._read(os.uname().nodename)

    async def _read(self, host: str) -> None:
        now = host, self._leases.mark_checker.grants
        if now != self._read_for or boot_ns() >= self._next_ns:
            directory = os.environ.get("LVM_SYSTEM_DIR", system_id.DIRECTORY)
            self._system_id = (await asyncio.to_thread(system_id.read_system_ids, self._root, host, directory)).own
            self._read_for = now
            self._next_ns = boot_ns() + _REREAD_NS

    def _unleased(self) -> frozenset[str]:
        """List the guarded LUNs that are in use without a lease.

        A round says that a disk is guarded before it leases the uses that are older than the guard.
        """
        if self._devices.uses.first_scan_pending:
            return frozenset({ANY_LUN})
        uses = self._leases.uses
        counted = uses.counted_devices()
        perhaps_used = (
            known.device
            for dev, known in self._devices.known.items()
            if known.guarding.guarded and (known.device.in_use or dev in counted)
        )
        # First, because it needs no system call.
        uncovered = (x for x in perhaps_used if not self._leases.is_covered(x))
        used = (x for x in uncovered if x.in_use or uses.seems_used(x.dev))
        unleased = (x for x in used if not self._devices.table.metadata_leases(x))
        return frozenset(resource.lun for device in unleased for resource in device.resources)
