# SPDX-License-Identifier: GPL-2.0-or-later
"""The reservations behind this node's leases.

A node joins a LUN between the grant and the permit, and leaves it before its last lease there goes. So a lease that
promises ``reservation`` means: nothing is written under it before the storage knows this node's key. Whoever wants such
a lease of a node without a session evicts that node first. The eviction frees the lease, and the store then grants it
as any other. ``joining.py`` has the rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import cached_property, partial
from shlex import quote

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.gone_luns import GoneLuns
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations import joining, leaving
from enforcer.daemon.reservations.bystanders import BesideBystander, Bystanders
from enforcer.daemon.reservations.fitness import Fitness, shut_out_by
from enforcer.daemon.reservations.hidden_paths import Unreservable, noted_luns
from enforcer.daemon.reservations.joining import DEPOSED, IN_USE, End, Goal, Step
from enforcer.daemon.reservations.lun_ports import ABORT_S, LunPorts, why
from enforcer.daemon.reservations.map_paths import MapPaths
from enforcer.daemon.reservations.membership import Membership
from enforcer.daemon.reservations.named import is_named
from enforcer.daemon.reservations.withdrawal import withdraw
from enforcer.daemon.usage.idle_check import CACHES
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Denied, Guarantee, HeldLease, Holder, Lease, Liveness, Standing
from enforcer.model.reservations.reservation import Report
from enforcer.model.reservations.roster import Boot, Member, Role, Roster, boot_of
from enforcer.storage import caches
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.paths import is_down
from enforcer.stores.interface import LeaseStore
from enforcer.stores.rosters import HasRosters, Rosters
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
LAYER = "scsi-pr"
SHOWS = "enforcer who DEVICE shows its keys"
_LOOK_S = 1.0  # for a look of the watch that is under way
_UNNAMED = "[lost] reservation does not name it on this node"


def not_evicted(denied: Denied, trouble: str) -> Denied:
    """Add to a refusal why its holder keeps the lease."""
    return replace(denied, reason=f"{denied.reason}; it was not evicted: {trouble}")


class Reservations:
    """One node's. ``luns``: which it may reserve; ``uses``: the kernel's counts of what may write to a device."""

    def __init__(
        self,
        devices: Devices,
        store: LeaseStore,
        me: Holder,
        disks: DiskAccess,
        luns: ReservedLuns,
        uses: Callable[[DevNum], tuple[int, int]],
        *,
        notice: Callable[[str, str], None],
        multipathd: MultipathdSocket | None = None,
        bystanders: Bystanders,
    ) -> None:
        self._bystanders, self._gone_luns = bystanders, GoneLuns(devices)
        self._devices, self._store, self.me = devices, store, me
        self._disks, self._luns, self._uses, self._notice = disks, luns, uses, notice
        multipathd = multipathd or MultipathdSocket()
        self.fitness = Fitness(devices, disks, multipathd, luns)
        self.paths = MapPaths(disks, multipathd, luns.place, self._used, notice=notice)
        hidden = filter(luns.named, noted_luns(luns.place))
        # LUN -> why it is not reserved, or ""
        self.trouble: dict[str, str] = dict.fromkeys(hidden, Unreservable.HIDDEN_PATHS)
        self._recorded: dict[str, str] = {}  # the same, as far as it needs no new audit record
        self._passing: set[str] = set()  # LUNs whose trouble is another node's use without a reservation
        self._beside: dict[str, str] = {}  # LUN -> the bystander that the last look met, or ""; it hinders no eviction
        self._members: dict[str, Membership] = {}
        self._evictions: dict[str, asyncio.Task[Step]] = {}
        self._untidy: set[str] = set()

    @cached_property
    def rosters(self) -> Rosters:
        assert isinstance(self._store, HasRosters), "only a node that wants reservations asks"
        return self._store.rosters()

    @property
    def wanted(self) -> bool:
        """True if the settings name a LUN, or this node has reserved one under earlier settings."""
        return (not self._luns.none or self._luns.noted) and self._has_rosters

    @cached_property
    def _has_rosters(self) -> bool:
        return isinstance(self._store, HasRosters)

    def member(self, lun: str) -> Membership:
        if lun not in self._members:
            ports, in_use = LunPorts(lun, self._devices.catalogue, self._disks), partial(self._in_use, lun)
            self._members[lun] = Membership(ports, self.rosters, boot_of(self.me), self._luns, in_use)
        return self._members[lun]

    def members(self) -> list[Membership]:
        return list(self._members.values())

    def forget_gone(self) -> None:
        """Forget the LUNs that no node has any more, and that this node has left. A new daemon knows no more."""
        for lun in self._gone_luns.among(lun for lun, member in self._members.items() if member.is_over):
            for table in self._members, self.trouble, self._recorded, self._beside:
                table.pop(lun, None)
            self._passing.discard(lun)

    def keyed(self) -> set[str]:
        """List the LUNs on which this boot may still have keys, also those of an earlier daemon."""
        return set(filter(self._luns.may_be_ours, self._luns.keys.luns))

    def writes(self, lun: str) -> bool:
        """True if the storage has taken this node as a writer."""
        return lun in self._members and self._members[lun].role is Role.WRITER

    def deposed(self, lun: str) -> bool:
        """True if this node knows that it was evicted. It can join again once all its leases there have gone."""
        return lun in self._members and self._members[lun].deposed

    def promised(self, resources: Iterable[ResourceId]) -> bool:
        """True if leases of these, granted now, will be reserved before they are used; as :meth:`look` found it."""
        luns = {r.lun for r in resources}
        fit = all(not self.trouble[x] if x in self.trouble else self.writes(x) for x in luns)
        return bool(luns) and fit and not any(map(self._beside.get, luns))

    def would_try(self, lun: str) -> bool:
        """True if the next lease of this LUN is to be reserved, and nothing is known to prevent that."""
        return self.wanted and self._is_named(lun) and not self.trouble.get(lun) and not self._spared(lun)

    def _spared(self, lun: str) -> str:
        return self._bystanders.spared.get(lun, "")

    def _is_named(self, lun: str) -> bool:
        return is_named(self._devices, self._luns, lun)

    async def look(self, resources: Iterable[ResourceId], *, in_use: bool = False) -> Denied | None:
        """Learn, before the store is asked, whether these LUNs can be reserved. Refuses one that has evicted this node.

        ``in_use``: something here used them before there was a lease. It may have written, so nothing is promised.
        """
        wanted = list(resources)
        luns = {lun: self._is_named(lun) for lun in sorted({r.lun for r in wanted})} if self.wanted else {}
        # A refusal for one half of a mirror must come before the other half is noted as unreserved.
        for lun, named in luns.items():
            if (named or self._luns.may_be_ours(lun)) and (denied := await _if_evicted(self.member(lun), in_use)):
                return denied
        for lun, named in luns.items():
            self._beside.pop(lun, None)
            if not named:
                self.trouble.pop(lun, None)
                self._recorded.pop(lun, None)
                self._passing.discard(lun)
                continue
            member = self.member(lun)
            if in_use:
                self._troubled(lun, IN_USE)
            elif not self._note_unreserved_use(member):
                try:
                    if refusal := await self._try(member, [r for r in wanted if r.lun == lun]):
                        return Denied(Standing.UNKNOWN, refusal, remedy=shows(lun))
                except EnforcerError as error:
                    return Denied.by(error)
                self._note_unreserved_use(member)  # the use of an earlier permit may have begun meanwhile
        return None

    def _note_unreserved_use(self, member: Membership) -> bool:
        """Tell whether the LUN is used here without a reservation. Then no further lease promises one."""
        if not member.in_use() or member.role is Role.WRITER:
            return False
        lun = member.lun
        self._beside[lun] = self._spared(lun)
        if not self._beside[lun]:  # that use may have had its lease first
            self._troubled(lun, self.trouble.get(lun) or IN_USE, passes=lun in self._passing)
        return True

    async def take(self, leases: Iterable[Lease], *, lowered: Callable[[str], None] = lambda _: None) -> Denied | None:
        """Join the LUNs of these leases, before their first use. Why they cannot be used, or None. Raises nothing.

        ``lowered`` hears of each LUN whose leases promise no reservation in the store any more.
        """
        on_luns: dict[str, list[Lease]] = {}
        writing = [lease for lease in leases if lease.mode is not Mode.PR] if self.wanted else []
        for lease in writing:
            # A reservation that stands would refuse it.
            hidden = self.trouble.get(lease.resource.lun) is Unreservable.HIDDEN_PATHS
            if lease.guarantee is Guarantee.RESERVATION or hidden or self.promised([lease.resource]):
                on_luns.setdefault(lease.resource.lun, []).append(lease)
        for lun, ours in sorted(on_luns.items()):
            if trouble := await self._join(self.member(lun), ours, lowered):
                reason = f"the storage does not reserve {ours[0].resource} for this node: {trouble}"
                return Denied(Standing.UNKNOWN, reason, remedy=shows(lun))
        for lun in sorted({lease.resource.lun for lease in writing}):
            if self._beside.get(lun):
                self._bystanders.spare(lun, self._beside[lun])
        for lun in sorted({lease.resource.lun for lease in writing if lease.resource.path}):
            if (self.trouble.get(lun) or self._beside.get(lun)) and not self.writes(lun) and not self._in_use(lun):
                await self.member(lun).await_joiners()
        return None

    async def evict(self, denied: Denied, wanted: Collection[ResourceId], budget_s: float) -> Denied | None:
        """Evict the holders that a refusal names, if all of them can be. None if their leases are free now.

        An eviction goes on after its caller has given up, because the answer to an abort or a reset is its proof.
        """
        blocking = denied.blocking
        if not blocking or any(held.liveness is not Liveness.PREEMPTIBLE for held in blocking):
            return denied
        end = asyncio.get_running_loop().time() + budget_s
        luns = sorted({held.lease.resource.lun for held in blocking})
        # All LUNs come first: the holder must not lose one for a use that another will refuse.
        for trouble in filter(None, (self.trouble.get(lun, _UNNAMED) for lun in luns)):
            return not_evicted(denied, trouble)
        shared = {r.lun for r in wanted if r.path}
        for lun in luns[1:]:
            goal = self._evicting(lun, _holders(blocking, lun), shared=lun in shared)
            if trouble := await self.member(lun).objection(goal):
                return not_evicted(denied, trouble)
        for lun in luns:
            eviction = self._eviction(lun, blocking, shared=lun in shared)
            await asyncio.wait({eviction}, timeout=max(0.0, end - asyncio.get_running_loop().time()))
            if trouble := eviction.result().why if eviction.done() else "the storage has not ended its writes yet":
                return not_evicted(denied, trouble)
        return None

    async def evict_now(self, lun: str, victims: Collection[Boot], *, shared: bool, force: bool = False) -> Step:
        """Evict these boots from a LUN that :meth:`look` has found fit. Raises nothing."""
        member = self.member(lun)
        async with member.lock:
            with request_clock.running(ABORT_S):  # any number of callers may wait for it, so it has its own clock
                step = await member.pursue(replace(self._evicting(lun, victims, shared=shared), force=force))
        if step.end is End.DONE:
            if member.evicted:  # the LUN is reserved now
                self._beside.pop(lun, None)
            self._notice("evict", f"{', '.join(sorted(node for node, _ in victims))} is evicted from {lun}")
        elif step.why is Unreservable.HIDDEN_PATHS:
            self._troubled(lun, step.why)
        return step

    async def give_up(self, lease: Lease, others: Iterable[Lease] = ()) -> None:
        """Leave the LUN of a lease that nothing uses any more, unless this node has ``others`` there.

        Raises StoreUnavailable: then the lease must stay.
        """
        lun = lease.resource.lun
        if not self.wanted or any(each.mode is not Mode.PR for each in others):
            return
        if lun in self._passing:
            self._recorded.pop(lun, None)  # that cause comes and goes, so the next use is news
        member = self._members.get(lun)
        unsure = self._luns.may_be_ours(lun) and (member is None or not member.known)
        if lease.guarantee is Guarantee.RESERVATION or unsure or (member is not None and member.entry is not None):
            member = self.member(lun)
            async with member.lock:
                if not member.in_use():
                    await member.leave()

    def tidy_soon(self, lun: str) -> None:
        """Have :meth:`end_earlier` called for a LUN."""
        self._untidy.add(lun)

    def left_by_earlier_boots(self) -> set[ResourceId]:
        """The LUNs for :meth:`end_earlier`: each once in a boot, and those on which this node may be left over."""
        if not self.wanted:
            return set()
        untidy, self._untidy = self._untidy, set()
        first = (lun for lun in self._devices.publication.luns() if self._may_have_keys(lun) and self._luns.due(lun))
        return set(map(ResourceId, (*first, *untidy)))

    async def end_earlier(
        self, lun: str, turn: AbstractAsyncContextManager[None], held: Collection[ResourceId]
    ) -> None:
        """Leave a LUN of which nothing is used or ``held`` here, in the name of earlier boots too. Raises nothing."""
        if not self.wanted or not (self._may_have_keys(lun) or lun in self._members):
            return
        member = self.member(lun)
        async with turn:
            if any(r.lun == lun for r in held) or member.in_use() or member.lock.locked():
                return
            try:
                async with member.lock:
                    roster, report = await self._leave(member)
                if report is None:
                    self._luns.later(lun)
                    return
                self._luns.over(lun)
            except (OSError, EnforcerError) as error:
                log.warning("%s: this node may still be registered there: %s", lun, why(error))
                self._luns.later(lun)
                return
            deposed = [each.boot for each in roster.members if each.deposed]
            if deposed and not report.type and not await self.look([ResourceId(lun)]) and self.trouble.get(lun) == "":
                # An eviction that was only begun may never have reserved the LUN, and has freed no lease.
                if evicted := [each.node for each in roster.members if each.role is Role.EVICTED]:
                    self._notice("alarm", f"{lun}: the storage has lost the reservation that held {evicted[0]} back")
                self._evictions[lun] = asyncio.create_task(self.evict_now(lun, deposed, shared=True))

    async def admit(self, mapped: DevNum | None, paths: Collection[Device]) -> str:
        """Say why a multipath map must not get a table with these paths, or ""."""
        for lun in sorted({r.lun for path in paths for r in path.resources}):
            if self.concerns(lun) and (reason := await self.paths.admit(self.member(lun), mapped, paths)):
                return reason
        return ""

    def concerns(self, lun: str) -> bool:
        """True if this boot may have a key on the LUN."""
        return self.wanted and self._luns.may_be_ours(lun)

    def used_on(self, lun: str) -> list[DevNum]:
        """The devices by which something here may write to a LUN."""
        return [each.dev for each in self._devices.catalogue.on_lun(lun) if self._used(each.dev) or each.in_use]

    def awaits_scan(self, lun: str) -> bool:
        """Tell whether a LUN counts as used only by a doubt, which a scan of all processes will settle."""
        seen = any(self._used(dev) or self._devices.uses.older.seen_since(dev) for dev in self._devices.uses.lost())
        return not (seen or self.used_on(lun)) and self._in_use(lun)

    async def _try(self, member: Membership, wanted: Collection[ResourceId]) -> str:
        """Note whether a LUN can be reserved. Says why it cannot be used at all, or "". Raises StoreUnavailable."""
        shared = any(resource.path for resource in wanted)
        trouble = await self.fitness.against(member, member.ports.kind(shared=shared), volatile=self._luns.volatile)
        if not trouble and member.hidden_paths.found:
            self._troubled(member.lun, Unreservable.HIDDEN_PATHS)
            return ""  # the join tells whether the LUN can be used
        needed = writer = ""
        use = "" if trouble or member.role is Role.WRITER else await self._bystander(member)
        self._beside[member.lun] = use
        if (trouble or shared) and not use and member.role is not Role.WRITER:
            roster = await member.read()
            trouble = trouble or (writer := joining.unreserved_writer(roster, member.me))
            needed = trouble and joining.needs_reservation(roster, member.me)
            needed = needed or shut_out_by(trouble, roster, member.me, wanted)
        self._troubled(member.lun, trouble, passes=bool(writer))
        return needed and f"{member.lun} cannot be reserved: {trouble}; and {needed}"

    async def _bystander(self, member: Membership) -> str:
        """Foresee what a join would find, so that the lease can promise a cut instead. Raises StoreUnavailable."""
        if not (use := await self._bystanders.on(member.lun)):
            return ""
        with contextlib.suppress(OSError):
            if not (await member.ports.report()).type and not joining.needs_reservation(await member.read(), member.me):
                return use
        return ""

    async def _join(self, member: Membership, leases: list[Lease], lowered: Callable[[str], None]) -> str:
        alone = any(not lease.resource.path and lease.mode is Mode.EX for lease in leases)
        tokens = frozenset((lease.resource, lease.token) for lease in leases)
        goal = Goal(member.newcomer(), member.ports.kind(shared=not alone), tokens, alone, nvme=member.ports.nvme)
        try:
            async with member.lock:
                step = await member.pursue(goal, self._bystanders)
                if step.end is End.UNFIT:
                    await self._do_without(member, step, lowered)
                elif step.end is End.DONE and member.hidden_paths.found and member.seen is not None:
                    self._troubled(member.lun, Unreservable.HIDDEN_PATHS)
                    is_free = await withdraw(member, member.seen)
                    lowered(member.lun)
                    step = (
                        step if is_free else Step(End.REFUSED, f"{Unreservable.HIDDEN_PATHS}, and its key has stayed")
                    )
        except EnforcerError as error:
            return why(error)
        trouble = step.why if step.end is End.REFUSED else await self.paths.after_join(member)
        # The guard has no entry for a map that has just got another table, and would refuse the use.
        if loading := [each.dev for each in member.ports.maps() if self._devices.classifier.is_loading(each.dev)]:
            await self._devices.scanner.look_at(loading)
        return trouble

    async def _do_without(self, member: Membership, step: Step, lowered: Callable[[str], None]) -> None:
        """The use goes on, so its lease must not promise a reservation. Raises StoreUnavailable."""
        if isinstance(step, BesideBystander):
            self._beside[member.lun] = step.why
        else:
            self._troubled(member.lun, step.why, passes=isinstance(step, joining.BesideUnreserved))
        if member.role is not Role.WRITER:
            await member.change(partial(_lowered, member.me))
            lowered(member.lun)
            await member.leave()

    async def _leave(self, member: Membership) -> tuple[Roster, Report | None]:
        """Leave without a lease, whose release would have written the cache back. Raises OSError, StoreUnavailable."""
        if self._luns.may_be_ours(member.lun) and not (member.known and member.role in (None, Role.IDLE)):
            for device in self._devices.catalogue.on_lun(member.lun)[::-1]:
                try:
                    await self._disks.ask(CACHES, device.dev, partial(caches.drop_caches, self._disks, device.dev))
                except OSError as error:
                    if not (is_down(error) or isinstance(error, FileNotFoundError)):
                        raise
        return await member.leave()

    def _eviction(self, lun: str, blocking: Iterable[HeldLease], *, shared: bool) -> asyncio.Task[Step]:
        if lun not in self._evictions or self._evictions[lun].done():
            self._evictions[lun] = asyncio.create_task(self.evict_now(lun, _holders(blocking, lun), shared=shared))
        return self._evictions[lun]

    def _evicting(self, lun: str, victims: Collection[Boot], *, shared: bool) -> Goal:
        member = self.member(lun)
        kind = member.ports.kind(shared=shared)
        return Goal(member.newcomer(), kind, victims=frozenset(victims), nvme=member.ports.nvme)

    def _troubled(self, lun: str, trouble: str, *, passes: bool = False) -> None:
        (self._passing.add if passes else self._passing.discard)(lun)
        if trouble and trouble != self.trouble.get(lun):
            log.warning("%s: no reservation is used: %s", lun, trouble)
        if trouble and trouble != self._recorded.get(lun):
            self._notice("unreserved", f"{lun}: no reservation is used: {trouble}")
        self.trouble[lun] = self._recorded[lun] = trouble

    def _may_have_keys(self, lun: str) -> bool:
        return self._luns.named(lun) or lun in self._luns.keys.luns

    def _used(self, dev: DevNum) -> bool:
        return sum(self._uses(dev)) > 0

    def _in_use(self, lun: str) -> bool:
        """A doubt is a use: a device whose LUN nobody can tell may lie on this one."""
        devices = self._devices.catalogue.on_lun(lun)
        if sum(sum(self._uses(each.dev)) for each in devices) > 0:
            return True
        member = self.member(lun)
        lost = self._devices.uses.lost() if member.deposed or not member.known or not member.ports.paths() else []
        if any(map(self._used, lost)):
            return True
        numbers = [*lost, *(each.dev for each in devices)]
        if not self._devices.uses.used_uncounted(numbers):
            return False
        if not self._devices.uses.unseen or not member.known or member.role not in (None, Role.IDLE):
            return True
        # The first look may take minutes, and a use that begins without a reservation never gets one. This boot has
        # not written under a key here, so the kernel's own count of openers is enough.
        older = self._devices.uses.older
        return any(map(older.seen_since, numbers)) or older.any_open(numbers)


def shows(lun: str) -> str:
    """Say how to see the keys of a LUN."""
    return SHOWS.replace("DEVICE", quote(lun))


def _holders(blocking: Iterable[HeldLease], lun: str) -> set[Boot]:
    return {boot_of(held.lease.holder) for held in blocking if held.lease.resource.lun == lun}


def _lowered(me: Boot, roster: Roster) -> tuple[Roster, None]:
    """Raises EnforcerError if the lease was taken over, or only a reservation holds another node back."""
    if not roster.leases_of(me) or ((mine := roster.member(me)) is not None and mine.deposed):
        raise EnforcerError("the lease was taken over meanwhile")
    if reason := joining.needs_reservation(roster, me):
        raise EnforcerError(reason)
    return leaving.lowered(roster, me), None


async def _if_evicted(member: Membership, in_use: bool) -> Denied | None:
    """Refuse a LUN that is in use here since before an eviction. A new lease would hinder the next holder."""
    lun, entry = member.lun, member.entry
    if member.in_use() and (in_use or not member.known):
        try:
            entry = await _read_entry(member)
        except EnforcerError as error:
            return Denied.by(error)
        if in_use and not member.in_use():
            return Denied(Standing.UNKNOWN, f"{lun}: its use has ended meanwhile", remedy="try again")
    if entry is not None and entry.deposed and member.in_use():
        return Denied(Standing.UNKNOWN, f"{lun}: {DEPOSED}", remedy=f"umount it here; enforcer uses {quote(lun)}")
    return None


async def _read_entry(member: Membership) -> Member | None:
    """Read the roster. A slow path can hold the member's lock for long, and without it no entry is replaced."""
    try:
        async with asyncio.timeout(_LOOK_S):
            await member.lock.acquire()
    except TimeoutError:
        entry = (await member.read()).member(member.me)
        if member.entry is None and not member.known:  # a new daemon would take its own reservation for none
            member.entry = entry
        return entry
    try:
        await member.change(lambda roster: (roster, None))
    finally:
        member.lock.release()
    return member.entry
