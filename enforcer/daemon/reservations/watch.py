# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the reservations of this node again and again: another node may have evicted it, or the storage may forget."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.shutdowns import ShutDown, shut_down_in_time, shut_down_mounts
from enforcer.daemon.reservations import leaving
from enforcer.daemon.reservations.hidden_paths import Unreservable
from enforcer.daemon.reservations.joining import BY_HYPERVISOR
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.leaving import Standing
from enforcer.daemon.reservations.map_paths import WRITING
from enforcer.daemon.reservations.membership import Membership
from enforcer.daemon.reservations.withdrawal import withdraw
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Guarantee, Lease
from enforcer.model.reservations.reservation import Kind, Report
from enforcer.model.reservations.roster import Member, Role
from enforcer.storage.reservations.keys import is_kept
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_PATHS_S = 1.0  # a path that has failed must leave its map before it can come back
_ALARMS = {
    Standing.DEPOSED: "this node was evicted, so its uses there are stopped; umount them, or end them",
    Standing.VANISHED: "the storage has lost this node's reservation; its leases promise nothing until their uses end",
}


class Watch:
    """``held()``: this node's leases. ``notice(kind, sentence)`` writes to the audit log.

    ``evicted(lun)`` hears of an eviction, also while the store is away. ``stop_others(lun, used, shut_down)`` follows,
    with the devices that are in use, and those whose filesystems have been shut down.
    ``hear_rosters`` gets those of each round, or None if the store has not answered.
    """

    def __init__(
        self,
        reservations: Reservations,
        held: Callable[[], Iterable[Lease]],
        notice: Callable[[str, str], None],
        root: Path = Path("/"),
        *,
        evicted: Callable[[str], None],
        stop_others: Callable[[str, list[DevNum], set[DevNum]], Awaitable[None]],
        shut_down: ShutDown | None = None,
        hear_rosters: Callable[[Mapping[str, tuple[Member, ...]] | None], None],
    ) -> None:
        self._hear_rosters = hear_rosters
        self._shut_down = shut_down or partial(shut_down_mounts, root)
        self._evicted = evicted
        self._stop_others = stop_others
        self._reservations, self._held, self._notice = reservations, held, notice
        self._alarms: dict[str, Standing] = {}
        self._harmless: set[str] = set()  # of those LUNs: the node was evicted while it had only a lease there
        self._looks: dict[str, asyncio.Task[None]] = {}
        self._told: Mapping[str, tuple[Member, ...]] | None = None  # None: the store has not answered

    def alarms(self) -> list[str]:
        """The alarms that stand, for people."""
        return [said for _, said in self.alarms_by_lun()]

    def alarms_by_lun(self) -> list[tuple[str, str]]:
        """List the same alarms, each after its LUN."""
        luns = sorted(self._alarms.keys() - self._harmless)
        return [(lun, f"{lun}: {_ALARMS[self._alarms[lun]]}") for lun in luns]

    async def run(self, every_s: float) -> None:
        """For ever, unless this node reserves nothing. A LUN that hangs delays no other."""
        await asyncio.gather(self._follow_reservations(every_s), self._follow_paths())

    async def _follow_reservations(self, every_s: float) -> None:
        while self._reservations.wanted:
            await self.begin()
            await tick(every_s)

    async def _follow_paths(self) -> None:
        """It never waits for the store."""
        running: dict[str, asyncio.Task[None]] = {}
        while self._reservations.wanted:
            await tick(_PATHS_S)
            running = {lun: task for lun, task in running.items() if not task.done()}
            writers = [m for m in self._reservations.members() if m.role in WRITING and m.lun not in running]
            for member in await self._reservations.paths.with_failed_paths(writers) if writers else ():
                running[member.lun] = asyncio.create_task(self._look_at_paths(member))

    async def _look_at_paths(self, member: Membership) -> None:
        await self._reservations.paths.offer(member.ports)
        with contextlib.suppress(OSError):
            await self._keep_paths(member, await member.ports.report())

    async def _keep_paths(self, member: Membership, report: Report | None) -> None:
        """Take out the paths that could fail a write, while this node's reservation stands."""
        entry = member.entry
        if report is None or entry is None or entry.role not in WRITING or not report.held_by(entry.key):
            return
        with contextlib.suppress(OSError):
            await self._reservations.paths.find_lost_keys(member, report)
        if trouble := await self._reservations.paths.withhold(member):
            log.warning("%s: %s", member.lun, trouble)

    async def begin(self) -> list[asyncio.Task[None]]:
        """Begin one look at each LUN that concerns this node."""
        reservations, node = self._reservations, self._reservations.me.node
        try:
            self._told = await reservations.rosters.all()
        except EnforcerError:
            self._told = None
        self._hear_rosters(self._told)
        reservations.forget_gone()
        leases = [lease for lease in self._held() if not is_pool(lease.resource.lun)]
        promised = {lease.resource.lun for lease in leases if lease.guarantee is Guarantee.RESERVATION}
        listed = {lun for lun, members in (self._told or {}).items() if any(m.node == node for m in members)}
        own = {member.lun for member in reservations.members() if member.entry or member.left_keys}
        own |= reservations.keyed()
        held = {lease.resource.lun for lease in leases}
        self._looks = {lun: look for lun, look in self._looks.items() if not look.done()}
        for lun in promised | listed | own | set(self._alarms) | {lun for lun, _ in reservations.paths.withheld}:
            if lun not in self._looks:
                self._looks[lun] = asyncio.create_task(self._look(reservations.member(lun), leased=lun in held))
        empty = {lun for lun, members in (self._told or {}).items() if not members} - self._looks.keys()
        if known := empty.intersection(member.lun for member in reservations.members()):
            lun = min(known)  # one in a round, because each node of a LUN does the same
            self._looks[lun] = asyncio.create_task(self._remove_roster(lun))
        return list(self._looks.values())

    async def _remove_roster(self, lun: str) -> None:
        """Remove a roster that has only boots which are over. Any change leaves those out, and keeps a newcomer."""
        with contextlib.suppress(EnforcerError):
            await self._reservations.rosters.change(lun, lambda roster: roster)

    async def _look(self, member: Membership, *, leased: bool) -> None:
        try:
            if not member.lock.locked():
                report: Report | None = None
                async with member.lock:
                    with contextlib.suppress(OSError):
                        report = await member.ports.report()
                    standing = await self._standing(member, report, leased=leased)
                    if standing is Standing.SOUND and report is not None:
                        await self._look_for_hidden_paths(member, report)
                if standing is Standing.SOUND:
                    await self._keep_paths(member, report)
                await self._react(member, standing, leased=leased)
            if not member.deposed or self._alarms.get(member.lun) is not Standing.DEPOSED:
                await self._reservations.paths.offer(member.ports)
        except Exception:
            log.exception("%s: cannot check its reservation; retrying", member.lun)

    async def _look_for_hidden_paths(self, member: Membership, report: Report) -> None:
        """Give a reservation up if the hypervisor has gained a path. The next look repeats what has failed."""
        entry, lun = member.entry, member.lun
        key = entry.key if entry is not None else report.holder  # a withdrawal leaves the roster first
        if key not in member.own_keys(report) or not member.hidden_paths.look(report, key):
            return
        if self._reservations.trouble.get(lun) is not Unreservable.HIDDEN_PATHS:
            self._reservations.trouble[lun] = Unreservable.HIDDEN_PATHS
            log.warning("%s: no reservation is used: %s", lun, Unreservable.HIDDEN_PATHS)
            self._notice("unreserved", f"{lun}: no reservation is used: {Unreservable.HIDDEN_PATHS}")
        if report.type != Kind.WEAR or entry is None or BY_HYPERVISOR not in entry.initiators:
            with contextlib.suppress(EnforcerError):
                await withdraw(member, report)

    async def _standing(self, member: Membership, report: Report | None, *, leased: bool) -> Standing | None:
        """None if nothing can be told, or nothing is at stake."""
        entry, told = member.entry, self._told.get(member.lun, ()) if self._told is not None else None
        unlisted = entry is None and told is not None and all(each.boot != member.me for each in told)
        # Until the member has read its roster, in_use() takes any doubt for a use. That would raise a false alarm.
        if unlisted and not member.known and member.in_use():
            with contextlib.suppress(EnforcerError):
                await member.change(lambda roster: (roster, None))
        if not (member.in_use() or (leased and member.role is Role.WRITER)):
            if not (leased or _has_to_stay(entry, told, report)):
                self._reservations.tidy_soon(member.lun)
            return None
        if entry is not None and entry.role is not Role.BARRED and (told is None or entry in told):
            if entry.deposed:
                return Standing.DEPOSED
            if entry.role is Role.IDLE or report is None:
                return None
            if report.held_by(entry.key):
                return Standing.SOUND
        unreserved = entry is None and report is not None and not any(map(report.held_by, member.own_keys(report)))
        if unreserved and self._reservations.awaits_scan(member.lun):
            return None  # a daemon may have ended between a grant and its reservation; the scan tells of any use
        remembered = entry or replace(member.newcomer(), key=0)
        try:
            if report is not None:
                return (await member.change(partial(leaving.examine, report=report, me=remembered)))[1]
            roster, _ = await member.change(lambda roster: (roster, None))
            return Standing.DEPOSED if member.deposed and not roster.leases_of(member.me) else None
        except EnforcerError:
            if report is None or entry is None or entry.role not in WRITING:
                return Standing.DEPOSED if member.role is Role.EVICTED else None
            stopped = self._alarms.get(member.lun) is Standing.DEPOSED
            return Standing.DEPOSED if stopped else leaving.standing(report, entry.key)

    async def _react(self, member: Membership, standing: Standing | None, *, leased: bool) -> None:
        lun = member.lun
        if standing not in _ALARMS:
            if not (leased or member.in_use()):
                self._alarms.pop(lun, None)
                self._harmless.discard(lun)
        elif standing is Standing.DEPOSED and self._reservations.awaits_scan(lun):
            self._evicted(lun)  # the scan will tell whether there are uses to stop
        elif self._alarms.get(lun) is not standing or (lun in self._harmless and member.in_use()):
            self._alarms[lun] = standing
            if standing is Standing.DEPOSED and not member.in_use():
                self._harmless.add(lun)
                log.info("%s: this node was evicted; nothing used the LUN here", lun)
            else:
                self._harmless.discard(lun)
                log.critical("%s: %s", lun, _ALARMS[standing])
                self._notice("alarm", f"{lun}: {_ALARMS[standing]}")
            if standing is Standing.DEPOSED:
                try:
                    self._evicted(lun)  # first, because a shutdown may hang
                finally:
                    await self._stop_uses(lun)

    async def _stop_uses(self, lun: str) -> None:
        used = self._reservations.used_on(lun)
        shut_down = await shut_down_in_time(self._shut_down, used)
        await self._stop_others(lun, used, shut_down)


def _has_to_stay(entry: Member | None, told: tuple[Member, ...] | None, report: Report | None) -> bool:
    """True for an idle member that holds a deposed boot back, as before. Also if there is nobody to ask."""
    if told is None or (entry is None and report is None and not told):
        return True
    if entry is None or entry.role is not Role.IDLE or entry not in told:
        return False
    return report is None or (report.held_by(entry.key) and (is_kept(entry.key) or any(m.deposed for m in told)))
