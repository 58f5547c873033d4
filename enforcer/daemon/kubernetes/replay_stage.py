# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that replays a dirty journal before the mount of a ReadOnlyMany claim becomes a reader.

The daemon takes the exclusive lease, mounts the filesystem for a moment, and gives the lease back as after any other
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

from enforcer.daemon.leases.grant.sharing import Want
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request, Stage
from enforcer.daemon.requests.stages.agreement import soon_ns
from enforcer.daemon.requests.volume_words import all_live
from enforcer.daemon.usage.lent_flags import LentFlags
from enforcer.kernel.abi import AskFlag
from enforcer.model.disks.resource import Device, DevNum, Mode, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import CLAIM
from enforcer.model.workload import READ_ONLY_MANY
from enforcer.policy.rules import RuleMode
from enforcer.storage import read_only
from enforcer.storage.commands.not_now import until_ready
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.filesystems import journals
from enforcer.storage.marks import medium
from enforcer.util.clock import boot_ns
from enforcer.util.escape import from_bytes

log = logging.getLogger(__name__)
#: For reads and replays, so a read waits for a replay whose caller has left.
_JOURNAL = Patience(4.0, step="the journal of {}")
_POLL_S = 0.5
_NEXT_TRY_NS = 150_000_000_000  # a kubelet pauses for 122 s at most
_DIRTY = "its journal must be replayed"


class ReplayStage:
    """Replays journals for readers. ``replay(dev, fstype, options)`` mounts for that, blocks, and raises OSError."""

    def __init__(
        self, leases: Leases, flags: LentFlags, disks: DiskAccess, replay: Callable[[DevNum, str, list[str]], None]
    ) -> None:
        self._leases = leases
        self._flags = flags
        self._disks = disks
        self._replay = replay
        self._turns = WeakValueDictionary[DevNum, asyncio.Lock]()

    async def judge(self, lease: Stage, request: Request) -> Verdict | None:
        """Go on if the mount can succeed. ``lease`` takes the lease that the request wants."""
        device = request.found.device
        if device is None or not _will_read(request) or device.dev in self._leases.readers:
            return GO_ON
        want = request.want
        try:
            async with self._turns.setdefault(device.dev, asyncio.Lock()):
                skips = journals.skips_replay(_words(request))
                refusal = None if skips else await self._clean(lease, request, device)
                refusal = refusal or await self._reopen(request, device)
        except TimeoutError:
            refusal = request.refuse(Source.POLICY, "its journal was not read or replayed in time", "try again")
        except OSError as error:
            why = f"its journal cannot be read: {error.strerror or error}"
            refusal = request.refuse(Source.POLICY, why, "see the kernel's log for the disk")
        finally:
            request.want = want
            request.waits = True
        if refusal is not None:
            self._leases.taking.permit_over(request.permit_number)
        return refusal

    async def _clean(self, lease: Stage, request: Request, device: Device) -> Verdict | None:
        """Go on with a clean journal under the lease of a reader, or as an exclusive mount. Raises OSError."""
        rule_waits_ns = boot_ns() + request.decision.wait_s * 1e9
        dirty = await self._seems_dirty(request, device)
        request.waits = False  # the mode that it needs may change while it waits
        while True:
            writes = dirty and (device.dev in self._flags or not self._is_read_only(device))
            request.because = _DIRTY if dirty else ""
            request.want = Want(Mode.EX if writes else Mode.PR)
            if writes:
                await self._leases.taking.release_left_over(device, Want(Mode.PR))
                if self._leases.covered(device):
                    return await self._alone(request, device)  # another use here keeps the lease anyway
            verdict = await lease(request) if writes or not request.decision.beside_writer else None
            if verdict is not None and verdict.effect is not Effect.PERMIT:
                before = dirty
                dirty = await self._seems_dirty(request, device) if verdict.blocking else dirty
                waits = boot_ns() < rule_waits_ns or _is_replaying(request, verdict)
                if dirty == before and not (verdict.blocking and waits and boot_ns() < soon_ns(request)):
                    return _with_way_around(request, verdict) if dirty and verdict.blocking else verdict
                await asyncio.sleep(_POLL_S)
            elif writes:
                if (refusal := await self._replayed(request, device)) or not _will_read(request):
                    return refusal
                dirty = False
            elif not await self._is_dirty(request, device):  # only now can no writer change it
                request.because = ""
                return GO_ON
            elif dirty:
                refusal = request.refuse(Source.POLICY, "the device is read-only", "map it writable for one mount")
                return replace(_with_way_around(request, refusal), errno=errno.EROFS)
            else:
                self._leases.taking.permit_over(request.permit_number)
                dirty = True

    async def _replayed(self, request: Request, device: Device) -> Verdict | None:
        """Replay the journal under the exclusive lease, and give that back. Raises OSError."""
        request.unfinished = True
        lent = device.dev in self._flags
        await self._flags.take_back(device.dev)
        if self._is_read_only(device) or (lent and _has_opened(request)):
            return request.refuse(Source.POLICY, "the device was still read-only", "try again")
        if await self._is_dirty(request, device):  # another node may have replayed it just before the grant
            fstype = request.found.fstype
            replay = partial(self._replay, device.dev, fstype, journals.replay_options(fstype, _words(request)))
            try:
                await self._disks.ask(_JOURNAL, device.dev, replay)
                trouble = "it is still dirty" if await self._is_dirty(request, device) else ""
            except TimeoutError:
                raise
            except OSError as error:
                trouble = str(error)
            if trouble:
                log.warning("the journal of %s is left to its mount, which stays exclusive: %s", device.name, trouble)
                return await self._alone(request, device)
        request.because = ""
        self._leases.taking.permit_over(request.permit_number)
        while not _has_opened(request) and boot_ns() < soon_ns(request):
            await self._leases.taking.release_left_over(device, Want(Mode.PR))
            if not any(map(self._leases.of, device.resources)):
                return GO_ON
            await asyncio.sleep(_POLL_S)
        # A reader would keep the exclusive lease for as long as its pod lives.
        why = "its journal is replayed, but the exclusive lease is not released yet"
        return await self._reopen(request, device) or request.refuse(Source.POLICY, why, "try again")

    async def _alone(self, request: Request, device: Device) -> Verdict | None:
        """Let the next stages treat the mount as any other, so they set no flag."""
        lent = device.dev in self._flags
        await self._flags.take_back(device.dev)
        if lent and (self._is_read_only(device) or _has_opened(request)):
            return request.refuse(Source.POLICY, "the device was still read-only", "try again")
        request.workload = request.workload and replace(request.workload, modes=frozenset())
        return GO_ON

    async def _reopen(self, request: Request, device: Device) -> Verdict | None:
        """Refuse once if btrfs has opened the device before the gate could ask.

        It looks at the flag only at that open (btrfs_open_one_device, fs/btrfs/volumes.c), so a remount could write.
        """
        if not _will_read(request) or not _has_opened(request) or self._is_read_only(device):
            return GO_ON
        if not await self._flags.lend(device, boot_ns() + _NEXT_TRY_NS):
            return GO_ON
        return request.refuse(Source.POLICY, "btrfs has opened the device before it was read-only", "try again")

    def _is_read_only(self, device: Device) -> bool:
        return read_only.is_read_only(self._disks.root, device.dev)

    async def _seems_dirty(self, request: Request, device: Device) -> bool:
        """Look without a lease. The holder's reservation may fail the read, and then the store names that holder."""
        try:
            return await self._is_dirty(request, device)
        except TimeoutError:
            raise
        except OSError:
            return False

    async def _is_dirty(self, request: Request, device: Device) -> bool:
        def read() -> bool:
            with medium.opened(self._disks, device.dev) as disk:
                return journals.is_dirty(request.found.fstype, disk.read)

        return await until_ready(lambda: self._disks.ask(_JOURNAL, device.dev, read))


def _will_read(request: Request) -> bool:
    """True for a mount with a journal that the next stage makes a reader."""
    if request.workload is None or READ_ONLY_MANY not in request.workload.modes or request.kind is not UseKind.MOUNT:
        return False
    enforced = request.decision.mode is not RuleMode.AUDIT
    journaled = request.found.fstype in journals.JOURNALED
    return enforced and journaled and request.intent.read_only and not request.found.others


def _words(request: Request) -> list[str]:
    """The options of mount(2), and the arguments of mount(8), which passes its options by fsconfig(2)."""
    return [from_bytes(request.entry.options), *request.arguments]


def _has_opened(request: Request) -> bool:
    return AskFlag.OPENED in request.entry.flags


def _is_replaying(request: Request, refusal: Verdict) -> bool:
    """True if another node has the exclusive lease for a read-only mount of the same claim."""
    if request.workload is None or not all_live(refusal):
        return False
    lease = refusal.blocking[0].lease
    return lease.mode is Mode.EX and "read_only" in lease.facts and lease.facts.get(CLAIM) == request.workload.claim


def _with_way_around(request: Request, refusal: Verdict) -> Verdict:
    option = journals.skip_option(request.found.fstype)
    if any(held.lease.mode is not Mode.PR for held in refusal.blocking) and not request.decision.beside_writer:
        return refusal  # a writer keeps out every reader
    first = refusal.remedy or "end the other pods that use it, and start this one first"
    way = f"or accept an incomplete view: add {option} to the mountOptions of its PersistentVolume"
    return replace(refusal, remedy=f"{first}; {way}")
