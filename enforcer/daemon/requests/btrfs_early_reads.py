# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks the superblocks that btrfs has read before its mount had the lease.

Under fsconfig(2), btrfs on Linux 6.12 claims its members before the gate can ask, and chooses the one with the newest
superblock (open_fs_devices, fs/btrfs/volumes.c). After the verdict it reads that superblock again, but keeps its choice
(open_ctree, fs/btrfs/disk-io.c). If the holder has gone on without that member, the mount would begin with old data.

btrfs leaves the superblocks in the page cache. So they are read from there before the grant drops them, and compared
with the disks afterwards. The result belongs to the claim, because each further mount shares the members that are open.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.resource import DevNum, UseKind
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.policy.rules import RuleMode
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.filesystems import superblocks
from enforcer.storage.filesystems.superblocks import BtrfsSuperblock
from enforcer.storage.paths import open_live
from enforcer.storage.usage.scan import Usage

_SUPERBLOCK = WaitPolicy(8.0, max_threads=4, step="the superblock of {}")
_CHANGED = "btrfs has read its members before this node had their lease, and they have changed since"


@dataclass(slots=True)
class _BtrfsClaim:
    """A member that btrfs has open for a mount."""

    since_ns: int
    superblock: BtrfsSuperblock | None  # None if that is not known
    checked: bool = False


class BtrfsEarlyReads:
    """Records what btrfs has read, and refuses the mount if that is out of date."""

    def __init__(self, devices: Devices, leases: Leases, disks: DiskAccess) -> None:
        self._devices = devices
        self._leases = leases
        self._disks = disks
        self._claims: dict[DevNum, _BtrfsClaim] = {}

    async def record(self, request: Request) -> Verdict | None:
        """Read the cached superblocks. Call it before the store is asked."""
        claimed = self._claimed_members(request)
        if not claimed:
            return GO_ON
        for dev in filter(self._devices.uses.is_only_mount, claimed):
            # The new claim proves that it has ended, and hides that from other checks.
            self._devices.classifier.record_use(dev, Usage())
        uses = self._leases.uses
        self._claims = {dev: claim for dev, claim in self._claims.items() if uses.claim_ns(dev) == claim.since_ns}
        for dev, read in (await self._read_superblocks(set(claimed) - set(self._claims), cached=True)).items():
            self._claims.setdefault(dev, _BtrfsClaim(claimed[dev], read))
        return GO_ON

    async def check(self, request: Request, verdict: Verdict) -> Verdict:
        """Replace the permit of a mount by a refusal if btrfs would go by what it has read too early."""
        if verdict.effect is not Effect.PERMIT or not verdict.token or request.decision.mode is RuleMode.AUDIT:
            return verdict
        claims = {dev: self._claim(dev, since_ns) for dev, since_ns in self._claimed_members(request).items()}
        if all(claim.checked for claim in claims.values()):
            return verdict
        now = await self._read_superblocks(set(claims), cached=False)
        # Another mount may have passed meanwhile, and is writing.
        if all(claim.checked for claim in claims.values()) or _is_current(
            {d: c.superblock for d, c in claims.items()}, now
        ):
            for claim in claims.values():
                claim.checked = True
            return verdict
        self._leases.acquirer.end_permit(request.permit_number)
        reason = _CHANGED if all(now.values()) else "a member that btrfs has opened has no readable superblock any more"
        return request.refuse(Source.STORE, reason, "mount it again")

    def _claim(self, dev: DevNum, since_ns: int) -> _BtrfsClaim:
        if dev not in self._claims or self._claims[dev].since_ns != since_ns:
            self._claims[dev] = _BtrfsClaim(since_ns, None)
        return self._claims[dev]

    def _claimed_members(self, request: Request) -> dict[DevNum, int]:
        """List the members that btrfs has claimed and not mounted yet, each with the time of its claim."""
        found = request.resolved
        if found.fstype != "btrfs" or found.dev is None or request.kind is not UseKind.MOUNT:
            return {}
        members = (found.dev, *(other.dev for other in found.others))
        return {dev: since_ns for dev in members if (since_ns := self._leases.uses.claim_ns(dev))}

    async def _read_superblocks(self, members: set[DevNum], *, cached: bool) -> dict[DevNum, BtrfsSuperblock | None]:
        def read(dev: DevNum) -> BtrfsSuperblock | None:
            with open_live(self._disks, dev, os.O_RDONLY if cached else os.O_RDONLY | os.O_DIRECT) as disk:
                return superblocks.parse_btrfs(disk.read(superblocks.BTRFS_AT, superblocks.BTRFS_SIZE))

        async def ask(dev: DevNum) -> BtrfsSuperblock | None:
            try:
                return await retry_until_ready(partial(self._disks.ask, _SUPERBLOCK, dev, partial(read, dev)))
            except OSError:
                return None

        ordered = sorted(members)
        return dict(zip(ordered, await all_answers(map(ask, ordered)), strict=True))


def _is_current(before: Mapping[DevNum, BtrfsSuperblock | None], now: Mapping[DevNum, BtrfsSuperblock | None]) -> bool:
    """Return True if the members are the same, and the one that btrfs chose is still among the newest."""
    early = {dev: each for dev, each in before.items() if each is not None}
    late = {dev: each for dev, each in now.items() if each is not None}
    if len(late) < len(now) or any(
        replace(each, generation=late[dev].generation) != late[dev] for dev, each in early.items()
    ):
        return False
    newest = max(each.generation for each in late.values())
    if len(early) < len(before):
        return all(each.generation == newest for each in late.values())
    chosen = max(early, key=lambda dev: (early[dev].generation, -early[dev].devid))
    return late[chosen].generation == newest
