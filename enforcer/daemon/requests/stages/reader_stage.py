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

from enforcer.daemon.checks.caches import CACHES
from enforcer.daemon.devices.catalogue import Catalogue
from enforcer.daemon.leases.grant.sharing import STALE_READER, UMOUNT_FIRST, Want
from enforcer.daemon.leases.grant.taking import PERMIT_NS
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.usage.replica_flags import ReplicaFlags
from enforcer.daemon.usage.uncounted_uses import LOOK_S
from enforcer.kernel import abi
from enforcer.model.disks.resource import DevNum, Mode, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.rules import RuleMode
from enforcer.storage import caches, read_only
from enforcer.storage.disk_access import DiskAccess


class ReaderStage:
    """``leasing``: the stages that take the lease which a request wants."""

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

    async def settle(self, request: Request) -> Verdict | None:
        """Forget the readers that have gone, so that they are in nobody's way."""
        self._readers.forget_unused()
        return GO_ON

    async def judge(self, request: Request) -> Verdict | None:
        """Judge a reader's mount, and the call that makes its device writable. All else goes on."""
        found = request.found
        if found.dev is None:
            return GO_ON
        if request.entry.op is abi.Op.WRITABLE:
            return await self._make_writable(request, found.dev)
        members = (found.dev, *(other.dev for other in found.others))
        obeys = request.kind is UseKind.MOUNT and found.fstype in read_only.OBEYING
        if may_read := obeys and all(map(self._is_guarded, members)):
            await self._forget_ended_uses(members)
        if not request.want.raw:  # a pod may share the disk only because it is read-only
            await self._replicas.clear_for(members)
        if not may_read or not self._readers.could_read(members):
            return GO_ON
        if not request.intent.read_only:
            return _as_the_kernel(request)
        if not self._readers.enter(request.number, members, request.deadline_ns + PERMIT_NS):
            return GO_ON
        verdict = None
        try:
            verdict = await self._mount(request, members)
        finally:
            if verdict is None or not verdict.reader:
                self._readers.permit_over(request.number)
        return verdict

    async def _forget_ended_uses(self, members: tuple[DevNum, ...]) -> None:
        """A look at all processes may have noted a use that is over. That use would make a reader exclusive."""
        noted = [dev for dev in members if (known := self._devices.known.get(dev)) is not None and known.device.in_use]
        if noted and all(read_only.is_read_only(self._disks.root, dev) for dev in members):
            await self._leases.confirm_uses(noted, budget_s=LOOK_S)

    def _is_guarded(self, dev: DevNum) -> bool:
        """The kernel keeps only a guarded device read-only."""
        known = self._devices.known.get(dev)
        return known is not None and known.guarding.guarded

    async def _mount(self, request: Request, members: tuple[DevNum, ...]) -> Verdict | None:
        request.want = Want(Mode.PR)
        verdict = await (self._beside(request, members) if request.decision.beside_writer else self._lease(request))
        if verdict is None or verdict.effect is Effect.REFUSE:
            return verdict
        await self._replicas.note(members)
        try:
            if still := self._readers.could_read(members):
                await self._readers.set_flags(members)
        except OSError as error:
            why = f"it cannot be kept read-only: {str(error) or 'no answer'}"
            return request.refuse(Source.POLICY, why, "try again")
        if not still or not self._readers.permit(request.number, verdict.token):
            return request.refuse(Source.POLICY, "it was made writable while the mount waited", "mount it again")
        return replace(verdict, reader=True)

    async def _lease(self, request: Request) -> Verdict | None:
        for stage in self._leasing:
            if (verdict := await stage(request)) is not None:
                return verdict
        return GO_ON

    async def _beside(self, request: Request, members: tuple[DevNum, ...]) -> Verdict:
        """Permit it without a lease. It begins with what is on the disk now."""
        for dev in members:
            if (known := self._devices.known.get(dev)) is not None:
                await self._leases.taking.release_left_over(known.device, request.want)
            try:
                await self._disks.ask(CACHES, dev, partial(caches.drop_caches, self._disks, dev))
            except OSError as error:
                why = f"cached blocks of {dev} could not be dropped: {str(error) or 'no answer'}"
                return request.refuse(Source.POLICY, why, "try again")
        return request.permit(Source.POLICY, "a reader without a lease: it may see the disk change")

    async def _make_writable(self, request: Request, dev: DevNum) -> Verdict | None:
        if dev not in self._readers:
            return replace(request.permit(Source.POLICY, "its reader has gone"), final=False)
        verdict = await self._exclusive(request, dev)
        if verdict is not None and verdict.effect is not Effect.REFUSE:
            self._readers.remove(dev)
            self._replicas.forget(DevNum.from_kernel(request.entry.arg))
        return verdict

    async def _exclusive(self, request: Request, dev: DevNum) -> Verdict | None:
        """Take the exclusive lease for a mount that was a reader so far."""
        device, token, asked = request.found.device, self._readers.token(dev), request.entry.arg
        request.because = "a reader has it mounted, and it is to become writable"
        if device is None or not token:
            return request.refuse(Source.POLICY, STALE_READER, UMOUNT_FIRST)
        if any(entry.disk == asked for other, entry in self._readers.all().items() if other != dev):
            return request.refuse(Source.POLICY, "several partitions of the disk have readers", UMOUNT_FIRST)
        if read_only.skips_journal(self._disks.root, device.name):
            return request.refuse(Source.POLICY, "it was mounted without its journal", UMOUNT_FIRST)
        request.want = Want(Mode.EX, counted=1, read_under=token)  # the mount itself
        verdict = await self._lease(request)
        if verdict is not None and verdict.effect is Effect.PERMIT and self._readers.token(dev) != token:
            return request.refuse(Source.POLICY, STALE_READER, UMOUNT_FIRST)
        return verdict


def _as_the_kernel(request: Request) -> Verdict | None:
    """Answer a writable mount of a read-only device as the kernel would (setup_bdev_super, fs/super.c).

    mount(8) then tries it read-only, and finds no exclusive lease of its first try in the way.
    """
    if request.decision.mode is RuleMode.AUDIT or b"ro" in request.entry.options.split(b","):  # mount(2) heeds it
        return GO_ON
    remedy = f"to write: blockdev --setrw {request.found.device.path if request.found.device else 'DEVICE'}"
    remedy += ", or the same for its whole disk; a reader may have left that flag set"
    return replace(request.refuse(Source.POLICY, "the device is read-only", remedy), errno=errno.EACCES, final=False)
