# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages for readers: a read-only mount of read-only devices shares its lease, or a rule lets it do without one.

Every other read-only mount needs the exclusive lease, because it may replay a journal. A reader becomes an ordinary
mount when its device is made writable. That needs the exclusive lease too, and a view of the disk that is not stale.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from enforcer.daemon.checks.caches import CACHES_WAIT
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.grant.acquirer import PERMIT_NS
from enforcer.daemon.leases.grant.sharing import STALE_READER, UMOUNT_FIRST, LeaseTerms
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.daemon.usage.uncounted_uses import SCAN_TIMEOUT_S
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum, Mode, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.rules import RuleMode
from enforcer.storage import caches, read_only
from enforcer.storage.disk_access import DiskAccess


class ReaderStage:
    """Judges the mounts of readers. ``leasing``: the stages that acquire a request's lease."""

    def __init__(
        self,
        leases: Leases,
        devices: Catalogue,
        disks: DiskAccess,
        leasing: Sequence[Stage],
        replicas: ReplicaFlags,
    ) -> None:
        self._replicas = replicas
        self._readers, self._devices, self._disks, self._leasing = leases.readers, devices, disks, leasing
        self._leases = leases

    async def forget_gone_readers(self, request: Request) -> Verdict | None:
        """Forget the readers that have gone, so that they block no request."""
        self._readers.forget_unused()
        return GO_ON

    async def judge(self, request: Request) -> Verdict | None:
        """Judge a reader's mount, and the call that makes its device writable. All else goes on."""
        found = request.resolved
        if found.dev is None:
            return GO_ON
        if request.entry.op is abi.Op.WRITABLE:
            return await self._make_writable(request, found.dev)
        members = (found.dev, *(other.dev for other in found.others))
        obeys = request.kind is UseKind.MOUNT and found.fstype in read_only.OBEYING_FSTYPES
        if may_read := obeys and all(map(self._is_guarded, members)):
            await self._forget_ended_uses(members)
        if not request.terms.raw:  # a pod may share the disk only because it is read-only
            await self._replicas.clear_for(members)
        if not may_read or not self._readers.can_be_reader(members):
            return GO_ON
        if not request.intent.read_only:
            return _refuse_like_kernel(request)
        if not self._readers.register(request.number, members, request.deadline_ns + PERMIT_NS):
            return GO_ON
        verdict = None
        try:
            verdict = await self._judge_mount(request, members)
        finally:
            if verdict is None or not verdict.reader:
                self._readers.end_permit(request.number)
        return verdict

    async def _forget_ended_uses(self, members: tuple[DevNum, ...]) -> None:
        """Forget the uses that a scan of all processes has found, and that have ended.

        Such a use would make a reader exclusive.
        """
        noted = [dev for dev in members if (known := self._devices.known.get(dev)) is not None and known.device.in_use]
        if noted and all(read_only.is_read_only(self._disks.root, dev) for dev in members):
            await self._leases.confirm_uses(noted, budget_s=SCAN_TIMEOUT_S)

    def _is_guarded(self, dev: DevNum) -> bool:
        """Return True for a guarded device. The kernel keeps only those read-only."""
        known = self._devices.known.get(dev)
        return known is not None and known.guarding.guarded

    async def _judge_mount(self, request: Request, members: tuple[DevNum, ...]) -> Verdict | None:
        request.terms = LeaseTerms(Mode.PR)
        verdict = await (
            self._permit_beside_writer(request, members) if request.decision.beside_writer else self._lease(request)
        )
        if verdict is None or verdict.effect is Effect.REFUSE:
            return verdict
        await self._replicas.record_protected(members)
        try:
            if still := self._readers.can_be_reader(members):
                await self._readers.set_flags(members)
        except OSError as error:
            reason = f"it cannot be kept read-only: {str(error) or 'no answer'}"
            return request.refuse(Source.POLICY, reason, "try again")
        if not still or not self._readers.permit(request.number, verdict.token):
            return request.refuse(Source.POLICY, "it was made writable while the mount waited", "mount it again")
        return replace(verdict, reader=True)

    async def _lease(self, request: Request) -> Verdict | None:
        for stage in self._leasing:
            if (verdict := await stage(request)) is not None:
                return verdict
        return GO_ON

    async def _permit_beside_writer(self, request: Request, members: tuple[DevNum, ...]) -> Verdict:
        """Permit a reader without a lease. It begins with what is on the disk now."""
        for dev in members:
            if (known := self._devices.known.get(dev)) is not None:
                await self._leases.acquirer.release_left_over(known.device, request.terms)
            try:
                await self._disks.ask(CACHES_WAIT, dev, partial(caches.flush_and_drop, self._disks, dev))
            except OSError as error:
                reason = f"cached blocks of {dev} could not be dropped: {str(error) or 'no answer'}"
                return request.refuse(Source.POLICY, reason, "try again")
        return request.permit(Source.POLICY, "a reader without a lease: it may see the disk change")

    async def _make_writable(self, request: Request, dev: DevNum) -> Verdict | None:
        if dev not in self._readers:
            return replace(request.permit(Source.POLICY, "its reader has gone"), final=False)
        verdict = await self._acquire_exclusive(request, dev)
        if verdict is not None and verdict.effect is not Effect.REFUSE:
            self._readers.remove(dev)
            self._replicas.forget(DevNum.from_kernel(request.entry.arg))
        return verdict

    async def _acquire_exclusive(self, request: Request, dev: DevNum) -> Verdict | None:
        """Take the exclusive lease for a mount that was a reader so far."""
        device, token, asked = request.resolved.device, self._readers.token(dev), request.entry.arg
        request.lease_reason = "a reader has it mounted, and it is to become writable"
        if device is None or not token:
            return request.refuse(Source.POLICY, STALE_READER, UMOUNT_FIRST)
        if any(entry.disk == asked for other, entry in self._readers.all().items() if other != dev):
            return request.refuse(Source.POLICY, "several partitions of the disk have readers", UMOUNT_FIRST)
        if read_only.skips_journal(self._disks.root, device.name):
            return request.refuse(Source.POLICY, "it was mounted without its journal", UMOUNT_FIRST)
        request.terms = LeaseTerms(Mode.EX, counted=1, reader_token=token)  # the mount itself
        verdict = await self._lease(request)
        if verdict is not None and verdict.effect is Effect.PERMIT and self._readers.token(dev) != token:
            return request.refuse(Source.POLICY, STALE_READER, UMOUNT_FIRST)
        return verdict


def _refuse_like_kernel(request: Request) -> Verdict | None:
    """Answer a writable mount of a read-only device as the kernel would (setup_bdev_super, fs/super.c).

    mount(8) then tries it read-only, and finds no exclusive lease of its first try in the way.
    """
    if request.decision.mode is RuleMode.AUDIT or b"ro" in request.entry.options.split(b","):  # mount(2) heeds it
        return GO_ON
    remedy = f"to write: blockdev --setrw {request.resolved.device.path if request.resolved.device else 'DEVICE'}"
    remedy += ", or the same for its whole disk; a reader may have left that flag set"
    return replace(request.refuse(Source.POLICY, "the device is read-only", remedy), errno=errno.EACCES, final=False)
