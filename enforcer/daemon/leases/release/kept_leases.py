# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases that are kept without a use, here and on other nodes, each with its reason. No verdict goes by them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.holdings import Held, Holdings
from enforcer.daemon.usage.counts import Uses
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum
from enforcer.model.kept import KEPT, Cause, Kept
from enforcer.model.lease import HeldLease, Lease, Liveness
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.usage.mount_points import Keeper, keepers, mount_points
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
_EVERY_S = 3.0
_SOON_S = 0.1  # a caller attaches its mount after the kernel's event
_REST_S = 0.5  # between two looks, in a burst of mounts
_UMOUNT_NS = 2_000_000_000  # most leases have gone by then, so nobody is searched for
_AGAIN_NS = 60_000_000_000  # between two searches, unless the process that was found ends
_REST = 10  # times the duration of a search, if that is longer
_SEARCH = Patience(600.0)


def _key(lease: Lease) -> str:
    """With the token, a reason cannot outlive its lease."""
    return f"{lease.token}:{lease.resource}"


class KeptLeases:
    """``releases.py`` finds the reasons of this node. Those of other nodes come with what they publish."""

    def __init__(self, held: Holdings) -> None:
        self._held = held
        self.published_by: Mapping[str, Mapping[str, str]] = {}  # node -> its :meth:`to_publish`
        self.left_over: Mapping[str, Kept] = {}  # written by LeftoverMounts

    def leases(self) -> dict[str, Lease]:
        """All leases of this node, by the names under which their reasons are published."""
        return {_key(held.lease): held.lease for held in self._held.values()}

    def _reason(self, held: Held) -> Kept | None:
        return held.kept or (self.left_over.get(_key(held.lease)) if self.left_over else None)

    def here(self) -> list[tuple[Lease, Kept]]:
        """List those of this node."""
        return [(held.lease, kept) for held in self._held.values() if (kept := self._reason(held))]

    def to_publish(self) -> dict[str, str]:
        return {_key(lease): kept.why for lease, kept in self.here()}

    def why(self, held: HeldLease) -> str:
        """Say why a lease in the store is kept without a use, or ""."""
        mine = self._held.get(held.lease.resource)
        if mine is not None and mine.lease.token == held.lease.token:
            return kept.why if (kept := self._reason(mine)) else ""
        if held.liveness is not Liveness.LIVE:
            return ""
        told = self.published_by.get(held.lease.holder.node, {})
        return for_terminal(held.lease.facts.get(KEPT) or told.get(_key(held.lease), ""))

    def explain(self, reason: str, blocking: Iterable[HeldLease]) -> str:
        """Add to the reason of a refusal why a lease in the way is kept."""
        for held in blocking:
            if why := self.why(held):
                return f"{reason}; {sentence(held.lease, why)}"
        return reason


class LeftoverMounts:
    """Names the process that keeps a leased filesystem which the host has unmounted.

    A filesystem that only a container ever had is in ordinary use. So ``file`` tells the next daemon which ones the
    host has had. A quiet round only reads the host's mount table.
    """

    def __init__(self, kept: KeptLeases, devices: Devices, uses: Uses, disks: DiskAccess, file: Path) -> None:
        self._kept = kept
        self._devices = devices
        self._uses = uses
        self._disks = disks
        self._file = file
        self._late = LateWrites()
        self._wake = asyncio.Event()
        self._seen: object = None
        self._had: set[str] = set()  # like all below, the names of leases
        self._due_ns: dict[str, int] = {}  # those that the host has unmounted -> the time of their next search
        self._pids: dict[str, int] = {}
        with contextlib.suppress(OSError):
            self._had = set(file.read_text(errors="replace").splitlines())

    def hear(self, event: KernelEvent) -> None:
        """Look soon after a mount, because it may not last for a round."""
        if event.kind is EventKind.MOUNT_DONE:
            self._wake.set()

    async def run(self) -> None:
        """For ever."""
        while True:
            until = next_tick(_EVERY_S)
            await wait_until(until, self._wake)
            early = asyncio.get_running_loop().time() < until
            await asyncio.sleep(_SOON_S * early)
            self._wake.clear()
            try:
                await self.once()
            except (OSError, EnforcerError) as error:
                log.debug("cannot scan for leftover mounts: %s", error)
            await asyncio.sleep(_REST_S * early)

    async def once(self) -> None:
        """One round. Raises OSError, KernelError."""
        leases = self._kept.leases()
        if not leases:  # perhaps they are not adopted yet
            return
        seen = await asyncio.to_thread((self._disks.root / "proc/1/mountinfo").read_bytes), set(leases)
        if seen != self._seen:
            await self._compare(leases)
            self._seen = seen
        used = {key: devices for key in self._due_ns if (devices := self._in_use(leases[key]))}
        self._kept.left_over = {key: kept for key, kept in self._kept.left_over.items() if key in used}
        if due := {key: devices for key, devices in used.items() if self._is_due(key)}:
            await self._search(due)

    async def _compare(self, leases: Mapping[str, Lease]) -> None:
        devices = {key: self._devices.entries.counted_for(lease.resource) for key, lease in leases.items()}
        wanted = {dev for some in devices.values() for dev in some}
        on_host = await asyncio.to_thread(mount_points, self._disks.root, wanted)
        mounted = {key for key, some in devices.items() if not on_host.keys().isdisjoint(some)}
        had = (self._had & leases.keys()) | mounted
        self._due_ns = {key: self._due_ns.get(key, boot_ns() + _UMOUNT_NS) for key in had - mounted}
        self._pids = {key: pid for key, pid in self._pids.items() if key in self._due_ns}
        if had != self._had:
            self._had = had
            write = partial(atomic_file.write, self._file, "".join(f"{key}\n" for key in had))
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._late.attempt, self._file, write)

    def _in_use(self, lease: Lease) -> list[DevNum]:
        return [dev for dev in self._devices.entries.counted_for(lease.resource) if self._devices.uses.in_use(dev)]

    def _is_due(self, key: str) -> bool:
        ended = key in self._pids and not (self._disks.root / f"proc/{self._pids[key]}").exists()
        return ended or boot_ns() >= self._due_ns[key]

    async def _search(self, due: Mapping[str, Collection[DevNum]]) -> None:
        began_ns = boot_ns()
        wanted = {dev for devices in due.values() for dev in devices}
        mounted = wanted & self._uses.mounted()
        found = await self._disks.ask(_SEARCH, None, partial(keepers, self._disks.root, wanted, mounted))
        reasons = {key: kept for key, kept in self._kept.left_over.items() if key not in due}
        for key, devices in due.items():
            self._due_ns[key] = boot_ns() + max(_AGAIN_NS, _REST * (boot_ns() - began_ns))
            self._pids.pop(key, None)
            if keeper := next((found[dev] for dev in devices if dev in found), None):
                self._pids[key] = keeper.pid
            if keeper or mounted.intersection(devices):
                reasons[key] = Kept(Cause.MOUNT, f"it is unmounted, but {_clause(keeper)}")
        self._kept.left_over = reasons


def _clause(keeper: Keeper | None) -> str:
    if keeper is None:
        return "a mount namespace without a process, or the kernel, still has the filesystem, as after fsfreeze"
    how = "a copy of the mount in its mount namespace" if keeper.copy else "a file or directory of it open"
    return f"{keeper.comm} (pid {keeper.pid}) still has {how}"


def sentence(lease: Lease, why: str) -> str:
    """Say it to people."""
    return f"{lease.holder.node} keeps {lease.resource} without a use: {why}"
