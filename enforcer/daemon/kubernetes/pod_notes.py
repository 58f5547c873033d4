# SPDX-License-Identifier: GPL-2.0-or-later
"""Notes in each lease which pods use it. A pod that was deleted by force is gone from the API, and its note stays.

The grant cannot do that alone: fsck takes a lease before any path names the pod, and later pods only bind the mount.
If another process keeps the mount after the pods, the note names that one instead.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.kubernetes.pod_stage import FindWorkload
from enforcer.daemon.leases.leases import Leases
from enforcer.model.disks.resource import ResourceId
from enforcer.model.kept import KEPT, KeptCause
from enforcer.model.lease import POD
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.kubelet_mounts import kubelet_mounts
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

RETRY_S = 300.0  # until it searches again for the pod of a mount that has none

NoteWriter = Callable[[Collection[ResourceId], Mapping[str, str]], Awaitable[None]]


class PodNotes:
    """Writes the pods that use a lease into its facts.

    It asks the API server only when the kubelet's mounts of a leased device, or its lease, have changed.
    """

    def __init__(
        self, find: FindWorkload, note: NoteWriter, devices: Catalogue, leases: Leases, disks: DiskAccess
    ) -> None:
        self._find, self._note, self._devices, self._leases, self._disks = find, note, devices, leases, disks
        self._done: dict[ResourceId, tuple[object, float]] = {}  # what was checked, and until when that holds (ns)
        self._noted_reasons: dict[tuple[ResourceId, int], str] = {}  # what was noted in the lease with this token

    async def run_once(self) -> None:
        """Scan the kubelet's mounts once. Raises nothing."""
        paths: dict[ResourceId, set[str]] = {}
        with contextlib.suppress(OSError, StoreUnavailable):
            for mount in await asyncio.to_thread(kubelet_mounts, self._disks.root) if self._leases.held() else ():
                for resource in known.device.resources if (known := self._devices.known.get(mount.dev)) else ():
                    paths.setdefault(resource, set()).add(mount.path)
            self._done = {resource: done for resource, done in self._done.items() if resource in paths}
            for resource, mount_paths in paths.items():
                if (held := self._leases.get(resource)) is not None:
                    await self._note_pods(resource, mount_paths, held.lease.token)
            await self._note_kept_reasons()

    async def _note_kept_reasons(self) -> None:
        """Note in each lease which leftover mount keeps it.

        A node reads the reasons of its few neighbours only, but a refused node has read the lease.
        """
        kept = {lease.resource: kept.why for lease, kept in self._leases.kept.local() if kept.cause is KeptCause.MOUNT}
        leases = {(lease.resource, lease.token): lease for lease, _ in self._leases.held()}
        self._noted_reasons = {key: reason for key, reason in self._noted_reasons.items() if key in leases}
        for key, lease in leases.items():
            reason = kept.get(lease.resource, "")
            if reason != self._noted_reasons.get(key, lease.facts.get(KEPT, "")):
                await self._note([lease.resource], {KEPT: reason, POD: ""} if reason else {KEPT: ""})
                self._noted_reasons[key] = reason

    async def _note_pods(self, resource: ResourceId, paths: set[str], token: int) -> None:
        before, until_ns = self._done.get(resource, (None, 0.0))
        if before == (paths, token) and boot_ns() < until_ns:
            return
        if workload := await self._find(paths):
            await self._note([resource], workload.facts())
        self._done[resource] = (paths, token), float("inf") if workload else boot_ns() + RETRY_S * 1e9
