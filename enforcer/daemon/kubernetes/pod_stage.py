# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages for Kubernetes: which pod a request is for, and whether its claim lets nodes share the disk.

A read-only mount of a ReadOnlyMany claim becomes a reader. An open of a block volume that is ReadWriteMany or
ReadOnlyMany takes the shared lease. All else is exclusive, also if the claim cannot be found.

A caller chooses its own arguments. So they only name the pod, or make a mount a reader, which cannot write. Only the
kubelet's own bind of the device node leads to the shared lease.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.grant.acquirer import PERMIT_NS
from enforcer.daemon.leases.grant.sharing import LeaseTerms, terms_for_existing_use
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.kernel.abi import AskFlag, Op
from enforcer.model.disks.resource import Device, Mode, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.workload import READ_ONLY_MANY, READ_WRITE_MANY, Workload
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.read_only import OBEYING_FSTYPES
from enforcer.storage.usage.kubelet_mounts import kubelet_mounts, read_arguments

FindWorkload = Callable[[Iterable[str]], Awaitable[Workload | None]]
RAW_TERMS = LeaseTerms(Mode.CW, raw=True)
_EXCLUSIVE_READ = AskFlag.EXCLUSIVE | AskFlag.READ_ONLY
_KUBELETS = ("kubelet", "kubelite", "k3s")  # how their process names begin


class PodStage:
    """Finds the workload of a request, and applies the access modes of its claim.

    ``find(paths)``: the workload behind paths of the kubelet. It may raise TimeoutError.
    """

    def __init__(
        self, find: FindWorkload, devices: Catalogue, flags: TemporaryReadOnlyFlags, disks: DiskAccess
    ) -> None:
        self._find, self._devices, self._flags, self._disks = find, devices, flags, disks

    async def recognise(self, request: Request) -> Verdict | None:
        """Record the workload in a request for a guarded device."""
        device = request.resolved.device
        known = self._devices.known.get(device.dev) if device else None
        if known is None or not known.guarding.guarded or _is_probe(request):
            return GO_ON
        try:
            request.workload = await self._workload(request, known.device)
        except TimeoutError:
            request.claim_late = True
        return GO_ON

    async def _workload(self, request: Request, device: Device) -> Workload | None:
        if request.kind is not UseKind.MOUNT and (bound := await self._find(await self._bind_paths(device))):
            return bound
        # A caller's memory may hang, and mount(8) passes its target to the kernel only after the gate.
        request.arguments = tuple(await asyncio.to_thread(read_arguments, self._disks.root, request.entry.tid))
        found = await self._find([request.intent.target, *request.arguments])
        return found and replace(found, block=False)

    async def probe(self, request: Request) -> Verdict | None:
        """Permit a kubelet's probe without a lease."""
        if not _is_probe(request):
            return GO_ON
        permit = request.permit(Source.POLICY, "the kubelet only checks whether this node uses it")
        return replace(permit, commands_only=True)

    async def share(self, request: Request) -> Verdict | None:
        """Let the request share its disk, if the claim allows that."""
        workload, device = request.workload, request.resolved.device
        if request.claim_late and device is not None and not self._is_audit_only(device):
            # The kubelet tries again. An exclusive lease could keep other nodes out for as long as the pod lives.
            return request.refuse(Source.STORE, "the API server has not reported its claim in time", "try again")
        if device is None or request.resolved.others:
            return GO_ON
        modes = workload.modes if workload else frozenset()
        raw = workload is not None and workload.block and request.kind is UseKind.WRITE_OPEN
        reads = (
            request.kind is UseKind.MOUNT and request.intent.read_only and request.resolved.fstype in OBEYING_FSTYPES
        )
        if raw and READ_WRITE_MANY in modes:
            request.terms = replace(RAW_TERMS, counted=request.terms.counted)
        elif (raw or reads) and READ_ONLY_MANY in modes:
            audit_only = self._is_audit_only(device)
            if (
                audit_only or await self._flags.set_read_only(device, request.deadline_ns + PERMIT_NS, in_use=raw)
            ) and raw:
                request.terms = replace(RAW_TERMS, counted=request.terms.counted)
        elif device.dev in self._flags and not await self._bind_paths(device):
            # The open of a bound one may be on its way.
            await self._flags.clear(device.dev)
        return GO_ON

    async def terms_for_existing_use(self, device: Device) -> LeaseTerms:
        """Choose the mode for a use that began without a lease."""
        workload = None
        with suppress(TimeoutError):  # a use that has begun needs a lease in any case
            workload = await self._find(await self._bind_paths(device))
        modes = workload.modes if workload is not None and workload.block else frozenset()
        if READ_WRITE_MANY in modes:
            return RAW_TERMS
        if READ_ONLY_MANY in modes and (
            self._is_audit_only(device) or await self._flags.set_read_only(device, 0, in_use=True)
        ):
            return RAW_TERMS
        return await terms_for_existing_use(device)

    def _is_audit_only(self, device: Device) -> bool:
        """Return True if the device's rule is in mode audit, which changes nothing."""
        known = self._devices.known.get(device.dev)
        return known is not None and known.guarding.audit

    async def _bind_paths(self, device: Device) -> list[str]:
        """List the paths at which the kubelet has bound this device, or another on the same storage."""
        known = self._devices.known
        try:
            mounts = await asyncio.to_thread(kubelet_mounts, self._disks.root)
        except OSError:
            return []
        raw = (each for each in mounts if each.raw and each.dev in known)
        return [each.path for each in raw if known[each.dev].device.resources == device.resources]


def _is_probe(request: Request) -> bool:
    """Return True for the read-only exclusive open with which a kubelet ends a volume's teardown.

    It takes EBUSY for a use on its own node (DeviceOpened in pkg/volume/util/hostutil), and would never finish while
    another node has the volume. Any program can take the name, but the file is not open for writing.
    """
    is_read = request.entry.op is Op.FILE_OPEN and _EXCLUSIVE_READ in request.entry.flags
    return is_read and request.caller.comm.startswith(_KUBELETS)
