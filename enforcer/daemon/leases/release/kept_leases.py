# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases that are kept without a use, here and on other nodes, each with its reason.

No verdict depends on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import next_tick, wait_until
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.holdings import Holdings, OwnLease
from enforcer.daemon.usage.counts import UseCounts
from enforcer.kernel.abi import EventKind
from enforcer.kernel.events import KernelEvent
from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.disks.resource import DevNum
from enforcer.model.kept import KEPT, KeptCause, KeptReason
from enforcer.model.lease import HeldLease, Lease, Liveness
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.usage.mount_points import MountUser, find_mount_users, mount_points
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
_EVERY_S = 3.0
_SOON_S = 0.1  # a caller attaches its mount after the kernel's event
_REST_S = 0.5  # between two checks, in a burst of mounts
_UMOUNT_NS = 2_000_000_000  # most leases have gone by then, so nobody is searched for
_RESCAN_NS = 60_000_000_000  # between two searches, unless the process that was found ends
_REST_FACTOR = 10  # times the duration of a search, if that is longer
_SEARCH = WaitPolicy(600.0)


def _key(lease: Lease) -> str:
    """Return the key of a lease. It has the token, so that a reason cannot outlive its lease."""
    return f"{lease.token}:{lease.resource}"


class KeptLeases:
    """The reasons for which unused leases are kept.

    ``releaser.py`` finds those of this node. Other nodes publish theirs.
    """

    def __init__(self, held: Holdings) -> None:
        self._held = held
        self.published_by: Mapping[str, Mapping[str, str]] = {}  # node -> its :meth:`to_publish`
        self.left_over: Mapping[str, KeptReason] = {}  # written by LeftoverMounts

    def leases(self) -> dict[str, Lease]:
        """Return all leases of this node, by the keys under which their reasons are published."""
        return {_key(held.lease): held.lease for held in self._held.values()}

    def _reason(self, held: OwnLease) -> KeptReason | None:
        return held.kept or (self.left_over.get(_key(held.lease)) if self.left_over else None)

    def local(self) -> list[tuple[Lease, KeptReason]]:
        """List the kept leases of this node, each with its reason."""
        return [(held.lease, kept) for held in self._held.values() if (kept := self._reason(held))]

    def to_publish(self) -> dict[str, str]:
        return {_key(lease): kept.why for lease, kept in self.local()}

    def reason_for(self, held: HeldLease) -> str:
        """Return the reason for which a lease in the store is kept without a use, or ""."""
        mine = self._held.get(held.lease.resource)
        if mine is not None and mine.lease.token == held.lease.token:
            return kept.why if (kept := self._reason(mine)) else ""
        if held.liveness is not Liveness.LIVE:
            return ""
        published = self.published_by.get(held.lease.holder.node, {})
        return for_terminal(held.lease.facts.get(KEPT) or published.get(_key(held.lease), ""))

    def explain(self, reason: str, blocking: Iterable[HeldLease]) -> str:
        """Add to the reason of a refusal why a blocking lease is kept."""
        for held in blocking:
            if why := self.reason_for(held):
                return f"{reason}; {describe_kept(held.lease, why)}"
        return reason


class LeftoverMounts:
    """Names the process that keeps a leased filesystem which the host has unmounted.

    A filesystem that only a container ever had is in ordinary use. So ``file`` tells the next daemon which ones the
    host has had. A quiet round only reads the host's mount table.
    """

    def __init__(self, kept: KeptLeases, devices: Devices, uses: UseCounts, disks: DiskAccess, file: Path) -> None:
        self._kept = kept
        self._devices = devices
        self._uses = uses
        self._disks = disks
        self._file = file
        self._late = LateWrites()
        self._wake = asyncio.Event()
        self._last_snapshot: object = None
        self._host_mounted: set[str] = set()  # like all below, the names of leases
        self._due_ns: dict[str, int] = {}  # those that the host has unmounted -> the time of their next search
        self._pids: dict[str, int] = {}
        with contextlib.suppress(OSError):
            self._host_mounted = set(file.read_text(errors="replace").splitlines())

    def on_event(self, event: KernelEvent) -> None:
        """Schedule a scan soon after a mount, because the mount may not last for a round."""
        if event.kind is EventKind.MOUNT_DONE:
            self._wake.set()

    async def run(self) -> None:
        """Scan for leftover mounts until cancelled."""
        while True:
            until = next_tick(_EVERY_S)
            await wait_until(until, self._wake)
            early = asyncio.get_running_loop().time() < until
            await asyncio.sleep(_SOON_S * early)
            self._wake.clear()
            try:
                await self.run_once()
            except (OSError, EnforcerError) as error:
                log.debug("cannot scan for leftover mounts: %s", error)
            await asyncio.sleep(_REST_S * early)

    async def run_once(self) -> None:
        """Run one scan. Raises OSError, KernelError."""
        leases = self._kept.leases()
        if not leases:  # perhaps they are not adopted yet
            return
        snapshot = await asyncio.to_thread((self._disks.root / "proc/1/mountinfo").read_bytes), set(leases)
        if snapshot != self._last_snapshot:
            await self._compare_with_host(leases)
            self._last_snapshot = snapshot
        used = {key: devices for key in self._due_ns if (devices := self._in_use(leases[key]))}
        self._kept.left_over = {key: kept for key, kept in self._kept.left_over.items() if key in used}
        if due := {key: devices for key, devices in used.items() if self._is_due(key)}:
            await self._search(due)

    async def _compare_with_host(self, leases: Mapping[str, Lease]) -> None:
        devices = {key: self._devices.entries.devices_keeping(lease.resource) for key, lease in leases.items()}
        wanted = {dev for some in devices.values() for dev in some}
        on_host = await asyncio.to_thread(mount_points, self._disks.root, wanted)
        mounted = {key for key, some in devices.items() if not on_host.keys().isdisjoint(some)}
        had = (self._host_mounted & leases.keys()) | mounted
        self._due_ns = {key: self._due_ns.get(key, boot_ns() + _UMOUNT_NS) for key in had - mounted}
        self._pids = {key: pid for key, pid in self._pids.items() if key in self._due_ns}
        if had != self._host_mounted:
            self._host_mounted = had
            write = partial(atomic_file.write, self._file, "".join(f"{key}\n" for key in had))
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._late.attempt, self._file, write)

    def _in_use(self, lease: Lease) -> list[DevNum]:
        return [dev for dev in self._devices.entries.devices_keeping(lease.resource) if self._devices.uses.in_use(dev)]

    def _is_due(self, key: str) -> bool:
        ended = key in self._pids and not (self._disks.root / f"proc/{self._pids[key]}").exists()
        return ended or boot_ns() >= self._due_ns[key]

    async def _search(self, due: Mapping[str, Collection[DevNum]]) -> None:
        began_ns = boot_ns()
        wanted = {dev for devices in due.values() for dev in devices}
        mounted = wanted & self._uses.mounted_devices()
        found = await self._disks.ask(_SEARCH, None, partial(find_mount_users, self._disks.root, wanted, mounted))
        reasons = {key: kept for key, kept in self._kept.left_over.items() if key not in due}
        for key, devices in due.items():
            self._due_ns[key] = boot_ns() + max(_RESCAN_NS, _REST_FACTOR * (boot_ns() - began_ns))
            self._pids.pop(key, None)
            if keeper := next((found[dev] for dev in devices if dev in found), None):
                self._pids[key] = keeper.pid
            if keeper or mounted.intersection(devices):
                reasons[key] = KeptReason(KeptCause.MOUNT, f"it is unmounted, but {_describe_keeper(keeper)}")
        self._kept.left_over = reasons


def _describe_keeper(keeper: MountUser | None) -> str:
    if keeper is None:
        return "a mount namespace without a process, or the kernel, still has the filesystem, as after fsfreeze"
    how = "a copy of the mount in its mount namespace" if keeper.copy else "a file or directory of it open"
    return f"{keeper.comm} (pid {keeper.pid}) still has {how}"


def describe_kept(lease: Lease, why: str) -> str:
    """Describe a kept lease for the user."""
    return f"{lease.holder.node} keeps {lease.resource} without a use: {why}"
