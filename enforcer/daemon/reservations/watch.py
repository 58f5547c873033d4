# SPDX-License-Identifier: GPL-2.0-or-later
"""Poll this node's reservations: another node may have evicted it, or the storage may forget."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from enforcer.daemon.base.ticks import tick
from enforcer.daemon.devices.shutdowns import ShutDown, shut_down_mounts, shut_down_with_timeout
from enforcer.daemon.reservations import leaving
from enforcer.daemon.reservations.hidden_paths import Unreservable
from enforcer.daemon.reservations.joining import BY_HYPERVISOR
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.leaving import MemberStatus
from enforcer.daemon.reservations.map_paths import WRITING
from enforcer.daemon.reservations.membership import Membership
from enforcer.daemon.reservations.withdrawal import withdraw
from enforcer.model.disks.pools import is_pool
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Guarantee, Lease
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.storage.reservations.keys import is_kept
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_PATHS_S = 1.0  # a path that has failed must leave its map before it can come back
_ALARMS = {
    MemberStatus.DEPOSED: "this node was evicted, so its uses there are stopped; umount them, or end them",
    MemberStatus.VANISHED: (
        "the storage has lost this node's reservation; its leases promise nothing until their uses end"
    ),
}


class ReservationWatch:
    """Polls this node's reservations, and reacts to their loss.

    ``held()`` lists this node's leases. ``notice(kind, message)`` writes to the audit log. ``on_evicted(lun)`` is
    called after an eviction, even while the store is away. ``stop_others(lun, used, shut_down)`` follows, with the
    devices that are in use, and those whose filesystems have been shut down. ``on_rosters`` gets the rosters of each
    round, or None if the store has not answered.
    """

    def __init__(
        self,
        reservations: Reservations,
        held: Callable[[], Iterable[Lease]],
        notice: Callable[[str, str], None],
        root: Path = Path("/"),
        *,
        on_evicted: Callable[[str], None],
        stop_others: Callable[[str, list[DevNum], set[DevNum]], Awaitable[None]],
        shut_down: ShutDown | None = None,
        on_rosters: Callable[[Mapping[str, tuple[RosterMember, ...]] | None], None],
    ) -> None:
        self._on_rosters = on_rosters
        self._shut_down = shut_down or partial(shut_down_mounts, root)
        self._on_evicted = on_evicted
        self._stop_others = stop_others
        self._reservations, self._held, self._notice = reservations, held, notice
        self._alarms: dict[str, MemberStatus] = {}
        self._harmless: set[str] = set()  # of those LUNs: the node was evicted while it had only a lease there
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._rosters: Mapping[str, tuple[RosterMember, ...]] | None = None  # None: the store has not answered

    def alarms(self) -> list[str]:
        """List the active alarms, for people."""
        return [message for _, message in self.alarms_by_lun()]

    def alarms_by_lun(self) -> list[tuple[str, str]]:
        """List the active alarms, each with its LUN."""
        luns = sorted(self._alarms.keys() - self._harmless)
        return [(lun, f"{lun}: {_ALARMS[self._alarms[lun]]}") for lun in luns]

    async def run(self, every_s: float) -> None:
        """Poll forever, unless this node reserves nothing. A LUN that hangs delays no other."""
        await asyncio.gather(self._follow_reservations(every_s), self._follow_paths())

    async def _follow_reservations(self, every_s: float) -> None:
        while self._reservations.is_enabled:
            await self.start_round()
            await tick(every_s)

    async def _follow_paths(self) -> None:
        """Poll the writers' maps for failed paths. It never waits for the store."""
        running: dict[str, asyncio.Task[None]] = {}
        while self._reservations.is_enabled:
            await tick(_PATHS_S)
            running = {lun: task for lun, task in running.items() if not task.done()}
            writers = [m for m in self._reservations.members() if m.role in WRITING and m.lun not in running]
            for member in await self._reservations.paths.with_failed_paths(writers) if writers else ():
                running[member.lun] = asyncio.create_task(self._check_paths(member))

    async def _check_paths(self, member: Membership) -> None:
        await self._reservations.paths.offer(member.ports)
        with contextlib.suppress(OSError):
            await self._withhold_bad_paths(member, await member.ports.report())

    async def _withhold_bad_paths(self, member: Membership, report: ReservationReport | None) -> None:
        """Take out the paths that could fail a write, while this node's reservation stands."""
        entry = member.entry
        if report is None or entry is None or entry.role not in WRITING or not report.held_by(entry.key):
            return
        with contextlib.suppress(OSError):
            await self._reservations.paths.find_lost_keys(member, report)
        if problem := await self._reservations.paths.withhold(member):
            log.warning("%s: %s", member.lun, problem)

    async def start_round(self) -> list[asyncio.Task[None]]:
        """Start one check of each LUN that concerns this node."""
        reservations, node = self._reservations, self._reservations.me.node
        try:
            self._rosters = await reservations.rosters.read_all()
        except EnforcerError:
            self._rosters = None
        self._on_rosters(self._rosters)
        reservations.forget_gone()
        leases = [lease for lease in self._held() if not is_pool(lease.resource.lun)]
        promised = {lease.resource.lun for lease in leases if lease.guarantee is Guarantee.RESERVATION}
        listed = {lun for lun, members in (self._rosters or {}).items() if any(m.node == node for m in members)}
        own = {member.lun for member in reservations.members() if member.entry or member.may_have_left_keys}
        own |= reservations.luns_with_keys()
        held = {lease.resource.lun for lease in leases}
        self._checks = {lun: task for lun, task in self._checks.items() if not task.done()}
        for lun in promised | listed | own | set(self._alarms) | {lun for lun, _ in reservations.paths.withheld}:
            if lun not in self._checks:
                self._checks[lun] = asyncio.create_task(self._check(reservations.member(lun), leased=lun in held))
        empty = {lun for lun, members in (self._rosters or {}).items() if not members} - self._checks.keys()
        if known := empty.intersection(member.lun for member in reservations.members()):
            lun = min(known)  # one in a round, because each node of a LUN does the same
            self._checks[lun] = asyncio.create_task(self._remove_roster(lun))
        return list(self._checks.values())

    async def _remove_roster(self, lun: str) -> None:
        """Remove a roster that has only boots which are over. Any change leaves those out, and keeps a newcomer."""
        with contextlib.suppress(EnforcerError):
            await self._reservations.rosters.change(lun, lambda roster: roster)

    async def _check(self, member: Membership, *, leased: bool) -> None:
        try:
            if not member.lock.locked():
                report: ReservationReport | None = None
                async with member.lock:
                    with contextlib.suppress(OSError):
                        report = await member.ports.report()
                    status = await self._status(member, report, leased=leased)
                    if status is MemberStatus.SOUND and report is not None:
                        await self._check_hidden_paths(member, report)
                if status is MemberStatus.SOUND:
                    await self._withhold_bad_paths(member, report)
                await self._react(member, status, leased=leased)
            if not member.deposed or self._alarms.get(member.lun) is not MemberStatus.DEPOSED:
                await self._reservations.paths.offer(member.ports)
        except Exception:
            log.exception("%s: cannot check its reservation; retrying", member.lun)

    async def _check_hidden_paths(self, member: Membership, report: ReservationReport) -> None:
        """Withdraw a reservation if the hypervisor has gained a path. The next check retries a failure."""
        entry, lun = member.entry, member.lun
        key = entry.key if entry is not None else report.holder  # a withdrawal leaves the roster first
        if key not in member.own_keys(report) or not member.hidden_paths.check(report, key):
            return
        if self._reservations.problems.get(lun) is not Unreservable.HIDDEN_PATHS:
            self._reservations.problems[lun] = Unreservable.HIDDEN_PATHS
            log.warning("%s: no reservation is used: %s", lun, Unreservable.HIDDEN_PATHS)
            self._notice("unreserved", f"{lun}: no reservation is used: {Unreservable.HIDDEN_PATHS}")
        if report.type != ReservationType.WEAR or entry is None or BY_HYPERVISOR not in entry.initiators:
            with contextlib.suppress(EnforcerError):
                await withdraw(member, report)

    async def _status(
        self, member: Membership, report: ReservationReport | None, *, leased: bool
    ) -> MemberStatus | None:
        """Return this node's status on the LUN. None if it is unknown, or nothing is at stake."""
        entry, members_listed = member.entry, self._rosters.get(member.lun, ()) if self._rosters is not None else None
        unlisted = (
            entry is None and members_listed is not None and all(each.boot != member.me for each in members_listed)
        )
        # Until the member has read its roster, in_use() takes uncertainty for a use. That would raise a false alarm.
        if unlisted and not member.entry_is_known and member.in_use():
            with contextlib.suppress(EnforcerError):
                await member.change_roster(lambda roster: (roster, None))
        if not (member.in_use() or (leased and member.role is RosterRole.WRITER)):
            if not (leased or _has_to_stay(entry, members_listed, report)):
                self._reservations.schedule_cleanup(member.lun)
            return None
        if (
            entry is not None
            and entry.role is not RosterRole.BARRED
            and (members_listed is None or entry in members_listed)
        ):
            if entry.is_deposed:
                return MemberStatus.DEPOSED
            if entry.role is RosterRole.IDLE or report is None:
                return None
            if report.held_by(entry.key):
                return MemberStatus.SOUND
        unreserved = entry is None and report is not None and not any(map(report.held_by, member.own_keys(report)))
        if unreserved and self._reservations.awaits_scan(member.lun):
            return None  # a daemon may have ended between a grant and its reservation; the scan finds any use
        remembered = entry or replace(member.new_entry(), key=0)
        try:
            if report is not None:
                return (await member.change_roster(partial(leaving.examine, report=report, me=remembered)))[1]
            roster, _ = await member.change_roster(lambda roster: (roster, None))
            return MemberStatus.DEPOSED if member.deposed and not roster.leases_of(member.me) else None
        except EnforcerError:
            if report is None or entry is None or entry.role not in WRITING:
                return MemberStatus.DEPOSED if member.role is RosterRole.EVICTED else None
            stopped = self._alarms.get(member.lun) is MemberStatus.DEPOSED
            return MemberStatus.DEPOSED if stopped else leaving.writer_status(report, entry.key)

    async def _react(self, member: Membership, status: MemberStatus | None, *, leased: bool) -> None:
        lun = member.lun
        if status not in _ALARMS:
            if not (leased or member.in_use()):
                self._alarms.pop(lun, None)
                self._harmless.discard(lun)
        elif status is MemberStatus.DEPOSED and self._reservations.awaits_scan(lun):
            self._on_evicted(lun)  # the scan will show whether there are uses to stop
        elif self._alarms.get(lun) is not status or (lun in self._harmless and member.in_use()):
            self._alarms[lun] = status
            if status is MemberStatus.DEPOSED and not member.in_use():
                self._harmless.add(lun)
                log.info("%s: this node was evicted; nothing used the LUN here", lun)
            else:
                self._harmless.discard(lun)
                log.critical("%s: %s", lun, _ALARMS[status])
                self._notice("alarm", f"{lun}: {_ALARMS[status]}")
            if status is MemberStatus.DEPOSED:
                try:
                    self._on_evicted(lun)  # first, because a shutdown may hang
                finally:
                    await self._stop_uses(lun)

    async def _stop_uses(self, lun: str) -> None:
        used = self._reservations.devices_in_use(lun)
        shut_down = await shut_down_with_timeout(self._shut_down, used)
        await self._stop_others(lun, used, shut_down)


def _has_to_stay(
    entry: RosterMember | None, members_listed: tuple[RosterMember, ...] | None, report: ReservationReport | None
) -> bool:
    """True for an idle member that holds a deposed boot back, as before. Also if there is nobody to ask."""
    if members_listed is None or (entry is None and report is None and not members_listed):
        return True
    if entry is None or entry.role is not RosterRole.IDLE or entry not in members_listed:
        return False
    return report is None or (
        report.held_by(entry.key) and (is_kept(entry.key) or any(m.is_deposed for m in members_listed))
    )
