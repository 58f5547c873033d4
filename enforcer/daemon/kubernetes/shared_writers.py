# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps a new pod from a ReadWriteMany block volume while another node may write to it for a deleted pod.

After a force delete, a controller starts the successor at once, and the shared lease alone would let both write. So
each other holder must confirm that its pods exist. This is asked after the grant. Of two nodes that come at one time,
the later one then finds the other, and checks the pods of both.

A pod has *begun* once the kubelet's loop device holds its bind open for writing (MapBlockVolume in
pkg/volume/util/util.go). That open was permitted, so the pod's later opens wait for nobody. The kernel remembers this
over a restart of the daemon.

A *reader* names its claim with ``readOnly: true``, so its containers may only read (makeBlockVolumes in
pkg/kubelet/kubelet_pods.go). The open of its loop device waits for nobody, and does not excuse any later open.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from dataclasses import replace
from functools import partial

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import Device, Mode, ResourceId
from enforcer.model.intent import Verdict
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.model.workload import READ_WRITE_MANY
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.usage.kubelet_mounts import kubelet_mounts, read_arguments, writable_loop_files
from enforcer.stores.kubernetes.nodes.questions import PodQuestions
from enforcer.stores.kubernetes.workloads.pods import PodLookup
from enforcer.stores.kubernetes.workloads.volume_paths import parse_paths
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable

_MAX_WAIT_S = 15.0  # for an answer, or for the renewal of an older node
_LAST_STAGES_S = 2.0  # of the caller's time is kept for what follows


class SharedWriters:
    """Asks the other holders before a new pod writes here, and answers their questions."""

    def __init__(
        self, pods: PodLookup, questions: PodQuestions, devices: Catalogue, leases: Leases, disks: DiskAccess
    ) -> None:
        self._pods = pods
        self._questions = questions
        self._devices = devices
        self._leases = leases
        self._disks = disks

    async def join(self, request: Request) -> Verdict | None:
        """Make a shared open depend on the other holders, unless it is for a writer that has begun, or a new reader."""
        workload = request.workload
        device = request.resolved.device
        if not request.terms.raw or device is None or workload is None or READ_WRITE_MANY not in workload.modes:
            return GO_ON
        try:
            bound, begun = await asyncio.to_thread(self._bound_pods, device.resources)
        except OSError:
            bound = begun = frozenset()
        writing = begun - workload.readers
        cgroup = request.caller.cgroup.replace("_", "-")  # systemd's slices spell a uid with underscores
        if any(uid in cgroup for uid in writing):
            return GO_ON
        # The API server may not list the pod whose bind the kubelet's losetup names.
        named = parse_paths(await asyncio.to_thread(read_arguments, self._disks.root, request.entry.tid)).pods
        pods = {pod.uid for pod in workload.pods} | (named & bound)
        new = pods - begun
        if new - workload.readers or not (new or pods & writing):
            request.check_writers = partial(self._check_writers, device, new or pods, request.deadline_ns)
        return GO_ON

    async def _check_writers(self, device: Device, pods: Collection[str], deadline_ns: int) -> Denied | None:
        try:
            if not (holders := await self._questions.holders(device.resources)):
                return None
            if await self._pods.find_deleted(pods) == set(pods):  # a slow kubelet may still start it
                return Denied(LeaseStatus.UNKNOWN, f"its pod was deleted, and {holders[0].lease.holder.node} uses it")
            until_ns = min(boot_ns() + _MAX_WAIT_S * 1e9, deadline_ns - _LAST_STAGES_S * 1e9)
            return await self._questions.ask(holders, int(until_ns))
        except StoreUnavailable as error:
            return replace(Denied.from_error(error), reason=f"its other writers cannot be asked: {error}")

    async def run(self) -> None:
        """Answer in each round, until it is cancelled."""
        while True:
            await tick(ROUND_S)
            await self.answer()

    async def answer(self) -> None:
        """Answer the other nodes once. It costs one request if this node shares a lease, else none. Raises nothing."""
        with contextlib.suppress(OSError, StoreUnavailable):
            await self._questions.withdraw()
            if not any(lease.mode is Mode.CW for lease, _ in self._leases.held()):
                return
            writers: dict[str, frozenset[str]] = {}
            for question, resources in (await self._questions.unanswered()).items():
                bound, begun = await asyncio.to_thread(self._bound_pods, resources)
                writers[question] = begun or bound  # the kubelet leaves the bind of a refused pod behind
            if writers:
                deleted = await self._pods.find_deleted(frozenset[str]().union(*writers.values()))
                await self._questions.answer({question: _answer(pods, deleted) for question, pods in writers.items()})

    def _bound_pods(self, resources: Collection[ResourceId]) -> tuple[frozenset[str], frozenset[str]]:
        """Find the uids of the pods with a bind of these resources, and of those that have begun. Raises OSError."""
        paths = set[str]()
        for mount in kubelet_mounts(self._disks.root):
            known = self._devices.known.get(mount.dev)
            if mount.raw and known and any(own.overlaps(each) for own in known.device.resources for each in resources):
                paths.add(mount.path)
        return parse_paths(paths).pods, parse_paths(paths & writable_loop_files(self._disks.root)).pods


def _answer(pods: frozenset[str], deleted: Collection[str]) -> str:
    if gone := pods.intersection(deleted):
        return f"may still write to it for a pod that was deleted or has failed (uid {min(gone)})"
    return "" if pods else "may still write to it without a pod"
