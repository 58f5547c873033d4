# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that replays a dirty journal before the mount of a ReadOnlyMany claim becomes a reader.

The daemon takes the exclusive lease, mounts the filesystem for a moment, and releases the lease as after any other
mount. So the ordinary release proves that the replay is on the disk. The pod's own mount begins after that, as a reader
like all later ones, and can never write.

If the daemon cannot do that, the pod's mount stays exclusive and replays the journal itself.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from weakref import WeakValueDictionary

from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.requests.stages.agreement_stage import last_try_ns
from enforcer.daemon.requests.volume_messages import all_blockers_live
from enforcer.daemon.usage.temporary_flags import TemporaryReadOnlyFlags
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import Device, DevNum, Mode, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import CLAIM
from enforcer.model.workload import READ_ONLY_MANY
from enforcer.policy.rules import RuleMode
from enforcer.storage import read_only
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.filesystems import journals
from enforcer.storage.marks import medium
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
#: For reads and replays, so a read waits for a replay whose caller has left.
_JOURNAL = WaitPolicy(4.0, step="the journal of {}")
_POLL_S = 0.5
_NEXT_TRY_NS = 150_000_000_000  # a kubelet pauses for 122 s at most
_DIRTY = "its journal must be replayed"


class ReplayStage:
    """Replays journals for readers. ``replay(dev, fstype, options)`` mounts for that, blocks, and raises OSError."""

    def __init__(
        self,
        leases: Leases,
        flags: TemporaryReadOnlyFlags,
        disks: DiskAccess,
        replay: Callable[[DevNum, str, list[str]], None],
    ) -> None:
        self._leases = leases
        self._flags = flags
        self._disks = disks
        self._replay = replay
        self._locks = WeakValueDictionary[DevNum, asyncio.Lock]()

    async def judge(self, lease: Stage, request: Request) -> Verdict | None:
        """Go on if the mount can succeed. ``lease`` takes the lease that the request wants."""
        device = request.resolved.device
        if device is None or not _will_be_reader(request) or device.dev in self._leases.readers:
            return GO_ON
        terms = request.terms
        try:
            async with self._locks.setdefault(device.dev, asyncio.Lock()):
                skips = journals.skips_replay(_mount_arguments(request))
                refusal = None if skips else await self._ensure_clean_journal(lease, request, device)
                refusal = refusal or await self._refuse_early_open(request, device)
        except TimeoutError:
            refusal = request.refuse(Source.POLICY, "its journal was not read or replayed in time", "try again")
        except OSError as error:
            reason = f"its journal cannot be read: {error.strerror or error}"
            refusal = request.refuse(Source.POLICY, reason, "see the kernel's log for the disk")
        finally:
            request.terms = terms
            request.may_wait = True
        if refusal is not None:
            self._leases.acquirer.end_permit(request.permit_number)
        return refusal

    async def _ensure_clean_journal(self, lease: Stage, request: Request, device: Device) -> Verdict | None:
        """Go on with a clean journal under the lease of a reader, or as an exclusive mount. Raises OSError."""
        rule_waits_ns = boot_ns() + request.decision.wait_s * 1e9
        dirty = await self._seems_dirty(request, device)
        request.may_wait = False  # the mode that it needs may change while it waits
        while True:
            writes = dirty and (device.dev in self._flags or not self._is_read_only(device))
            request.lease_reason = _DIRTY if dirty else ""
            request.terms = LeaseTerms(Mode.EX if writes else Mode.PR)
            if writes:
                await self._leases.acquirer.release_left_over(device, LeaseTerms(Mode.PR))
                if self._leases.is_covered(device):
                    # Another use here keeps the lease anyway.
                    return await self._fall_back_to_exclusive(request, device)
            verdict = await lease(request) if writes or not request.decision.beside_writer else None
            if verdict is not None and verdict.effect is not Effect.PERMIT:
                before = dirty
                dirty = await self._seems_dirty(request, device) if verdict.blocking else dirty
                waits = boot_ns() < rule_waits_ns or _is_replaying(request, verdict)
                if dirty == before and not (verdict.blocking and waits and boot_ns() < last_try_ns(request)):
                    return _add_workaround(request, verdict) if dirty and verdict.blocking else verdict
                await asyncio.sleep(_POLL_S)
            elif writes:
                if (refusal := await self._replay_and_release(request, device)) or not _will_be_reader(request):
                    return refusal
                dirty = False
            elif not await self._is_dirty(request, device):  # only now can no writer change it
                request.lease_reason = ""
                return GO_ON
            elif dirty:
                refusal = request.refuse(Source.POLICY, "the device is read-only", "map it writable for one mount")
                return replace(_add_workaround(request, refusal), errno=errno.EROFS)
            else:
                self._leases.acquirer.end_permit(request.permit_number)
                dirty = True

    async def _replay_and_release(self, request: Request, device: Device) -> Verdict | None:
        """Replay the journal under the exclusive lease, and release that. Raises OSError."""
        request.unfinished = True
        lent = device.dev in self._flags
        await self._flags.clear(device.dev)
        if self._is_read_only(device) or (lent and _has_opened(request)):
            return request.refuse(Source.POLICY, "the device was still read-only", "try again")
        if await self._is_dirty(request, device):  # another node may have replayed it just before the grant
            fstype = request.resolved.fstype
            replay = partial(
                self._replay, device.dev, fstype, journals.replay_options(fstype, _mount_arguments(request))
            )
            try:
                await self._disks.ask(_JOURNAL, device.dev, replay)
                failure = "it is still dirty" if await self._is_dirty(request, device) else ""
            except TimeoutError:
                raise
            except OSError as error:
                failure = str(error)
            if failure:
                log.warning("the journal of %s is left to its mount, which stays exclusive: %s", device.name, failure)
                return await self._fall_back_to_exclusive(request, device)
        request.lease_reason = ""
        self._leases.acquirer.end_permit(request.permit_number)
        while not _has_opened(request) and boot_ns() < last_try_ns(request):
            await self._leases.acquirer.release_left_over(device, LeaseTerms(Mode.PR))
            if not any(map(self._leases.get, device.resources)):
                return GO_ON
            await asyncio.sleep(_POLL_S)
        # A reader would keep the exclusive lease for as long as its pod lives.
        reason = "its journal is replayed, but the exclusive lease is not released yet"
        return await self._refuse_early_open(request, device) or request.refuse(Source.POLICY, reason, "try again")

    async def _fall_back_to_exclusive(self, request: Request, device: Device) -> Verdict | None:
        """Let the next stages treat the mount as any other, so they set no flag."""
        lent = device.dev in self._flags
        await self._flags.clear(device.dev)
        if lent and (self._is_read_only(device) or _has_opened(request)):
            return request.refuse(Source.POLICY, "the device was still read-only", "try again")
        request.workload = request.workload and replace(request.workload, modes=frozenset())
        return GO_ON

    async def _refuse_early_open(self, request: Request, device: Device) -> Verdict | None:
        """Refuse once if btrfs has opened the device before the gate could ask.

        It checks the flag only at that open (btrfs_open_one_device, fs/btrfs/volumes.c), so a remount could write.
        """
        if not _will_be_reader(request) or not _has_opened(request) or self._is_read_only(device):
            return GO_ON
        if not await self._flags.set_read_only(device, boot_ns() + _NEXT_TRY_NS):
            return GO_ON
        return request.refuse(Source.POLICY, "btrfs has opened the device before it was read-only", "try again")

    def _is_read_only(self, device: Device) -> bool:
        return read_only.is_read_only(self._disks.root, device.dev)

    async def _seems_dirty(self, request: Request, device: Device) -> bool:
        """Check the journal without a lease.

        The holder's reservation may fail the read, and then the store names that holder.
        """
        try:
            return await self._is_dirty(request, device)
        except TimeoutError:
            raise
        except OSError:
            return False

    async def _is_dirty(self, request: Request, device: Device) -> bool:
        def read() -> bool:
            with medium.open_medium(self._disks, device.dev) as disk:
                return journals.is_dirty(request.resolved.fstype, disk.read)

        return await retry_until_ready(lambda: self._disks.ask(_JOURNAL, device.dev, read))


def _will_be_reader(request: Request) -> bool:
    """Return True for a mount with a journal that the next stage makes a reader."""
    if request.workload is None or READ_ONLY_MANY not in request.workload.modes or request.kind is not UseKind.MOUNT:
        return False
    enforced = request.decision.mode is not RuleMode.AUDIT
    journaled = request.resolved.fstype in journals.JOURNALED
    return enforced and journaled and request.intent.read_only and not request.resolved.others


def _mount_arguments(request: Request) -> list[str]:
    """List the options of mount(2), and the arguments of mount(8), which uses fsconfig(2)."""
    return [from_bytes(request.entry.options), *request.arguments]


def _has_opened(request: Request) -> bool:
    return AskFlag.OPENED in request.entry.flags


def _is_replaying(request: Request, refusal: Verdict) -> bool:
    """Return True if another node has the exclusive lease for a read-only mount of the same claim."""
    if request.workload is None or not all_blockers_live(refusal):
        return False
    lease = refusal.blocking[0].lease
    return lease.mode is Mode.EX and "read_only" in lease.facts and lease.facts.get(CLAIM) == request.workload.claim


def _add_workaround(request: Request, refusal: Verdict) -> Verdict:
    option = journals.skip_option(request.resolved.fstype)
    if any(held.lease.mode is not Mode.PR for held in refusal.blocking) and not request.decision.beside_writer:
        return refusal  # a writer keeps out every reader
    first = refusal.remedy or "end the other pods that use it, and start this one first"
    workaround = f"or accept an incomplete view: add {option} to the mountOptions of its PersistentVolume"
    return replace(refusal, remedy=f"{first}; {workaround}")
