# SPDX-License-Identifier: GPL-2.0-or-later
"""Lets a first use wait until its map has been updated to match the group.

The map is compared under the lease, because the holder may grow the volume until it releases it. So a map that is up to
date costs no further read. Any other is reloaded, and the request restarts, because the volume now has other sectors.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from enforcer.daemon.checks.grant_reads import GrantReads
from enforcer.daemon.lvm.idle_maps import IdleMaps
from enforcer.daemon.lvm.old_maps import MARK, OldMaps
from enforcer.daemon.requests.request import Request
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.lease import Denied, LeaseStatus
from enforcer.storage.lvm.commands import is_command

_MAX_TRIES = 4  # the group may change again
_RELOADED = Denied(LeaseStatus.UNKNOWN, "its map has just followed its group", remedy="try again", veto=MARK)


class VolumeReloads:
    """Wraps all stages to reload old maps. If a reload fails, the use is judged by the map as it is."""

    def __init__(self, old_maps: OldMaps, idle_maps: IdleMaps) -> None:
        self._old_maps, self._idle_maps = old_maps, idle_maps

    async def judge(self, stages: Callable[[Request], Awaitable[Verdict]], request: Request) -> Verdict:
        """Ask the stages, and ask them again after a reload."""
        exact = not is_command(request.caller.comm)  # LVM has the lock of its group, and loads its tables itself
        for left in reversed(range(_MAX_TRIES)):
            reloads, objections = self._idle_maps.reloads, list[Denied]()
            request.check_maps = partial(self._check, reloads, objections, exact=exact and left > 0)
            verdict, found = await stages(request), request.resolved
            if not left or verdict.effect is Effect.PERMIT or verdict.blocking or found.device is None:
                break
            maps = self._idle_maps.select_eligible((found.device, *found.others))
            # What an old map shows of a filesystem may be refused before the map is compared.
            suspected = objections or found.problem or verdict.source is Source.CLUSTER
            if not maps or not suspected or any(denied.unread for denied in objections):
                break
            for dev in maps if exact else ():
                request_clock.step(("the reload of {}", dev))
                await self._idle_maps.before_use(dev, request_clock.remaining_s() * 2 / 3)  # the stages need time too
            if not await self._idle_maps.reloaded_since(reloads, maps):
                if not (exact and objections):
                    break
                exact = False
            request.reset_resolved()
            request.wait_reason = ""
        return verdict

    async def _check(
        self, reloads: int, objections: list[Denied], devices: tuple[Device, ...], reads: GrantReads, *, exact: bool
    ) -> Denied | None:
        """Object to maps that are old, or not what the request has found. ``exact``: also to those that are behind."""
        denied: Denied | None = _RELOADED
        if not await self._idle_maps.reloaded_since(reloads, [device.dev for device in devices]):
            denied = await self._old_maps.check_use(
                devices, reads, self._idle_maps.select_eligible(devices) if exact else ()
            )
        if denied:
            objections.append(denied)
        return denied
