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

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.gone_luns import GoneLuns
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations import joining
from enforcer.daemon.reservations.bystanders import BesideBystander, Bystanders
from enforcer.daemon.reservations.configured import is_configured
from enforcer.daemon.reservations.fitness import ReservationFitness, shut_out_by
from enforcer.daemon.reservations.hidden_paths import Unreservable, luns_with_hidden_paths
from enforcer.daemon.reservations.joining import IN_USE, JoinGoal, JoinOutcome, JoinStep
from enforcer.daemon.reservations.leaving import lower_promises
from enforcer.daemon.reservations.lun_ports import ABORT_S, LunPorts, describe_error
from enforcer.daemon.reservations.map_paths import MapPaths
from enforcer.daemon.reservations.membership import Membership
from enforcer.daemon.reservations.refusals import deny_if_evicted, keys_hint, not_evicted
from enforcer.daemon.reservations.withdrawal import withdraw
from enforcer.daemon.usage.idle_check import CACHES_WAIT
from enforcer.model import request_clock
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Denied, Guarantee, HeldLease, Holder, Lease, LeaseStatus, Liveness
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.model.reservations.roster import Boot, Roster, RosterRole, boot_of
from enforcer.storage import caches
from enforcer.storage.disk_access import DiskAccess
from enforcer.storage.multipathd import MultipathdSocket
from enforcer.storage.paths import is_down
from enforcer.stores.interface import LeaseStore
from enforcer.stores.rosters import HasRosters, RosterStore
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
LAYER = "scsi-pr"
_UNNAMED = "[lost] reservation does not name it on this node"


class Reservations:
    """The reservations of one node.

    ``luns`` says which LUNs it may reserve. ``uses`` reads the kernel's counts of what may write to a device.
    """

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
        self.fitness = ReservationFitness(devices, disks, multipathd, luns)
        self.paths = MapPaths(disks, multipathd, luns.directory, self._is_device_used, notice=notice)
        hidden = filter(luns.is_configured, luns_with_hidden_paths(luns.directory))
        # LUN -> why it is not reserved, or ""
        self.problems: dict[str, str] = dict.fromkeys(hidden, Unreservable.HIDDEN_PATHS)
        self._recorded: dict[str, str] = {}  # the same, as far as it needs no new audit record
        self._transient: set[str] = set()  # LUNs whose problem is another node's use without a reservation
        # LUN -> the bystander that the last check found, or ""; it hinders no eviction.
        self._bystander_uses: dict[str, str] = {}
        self._members: dict[str, Membership] = {}
        self._evictions: dict[str, asyncio.Task[JoinStep]] = {}
        self._cleanup_due: set[str] = set()

    @cached_property
    def rosters(self) -> RosterStore:
        assert isinstance(self._store, HasRosters), "only a node that wants reservations asks"
        return self._store.rosters()

    @property
    def is_enabled(self) -> bool:
        """True if the settings name a LUN, or this node has reserved one under earlier settings."""
        return (not self._luns.is_empty or self._luns.may_have_registered) and self._has_rosters

    @cached_property
    def _has_rosters(self) -> bool:
        return isinstance(self._store, HasRosters)

    def member(self, lun: str) -> Membership:
        if lun not in self._members:
            ports, in_use = LunPorts(lun, self._devices.catalogue, self._disks), partial(self._is_lun_in_use, lun)
            self._members[lun] = Membership(ports, self.rosters, boot_of(self.me), self._luns, in_use)
        return self._members[lun]

    def members(self) -> list[Membership]:
        return list(self._members.values())

    def forget_gone(self) -> None:
        """Forget the LUNs that no node has any more, and that this node has left. A new daemon knows no more."""
        for lun in self._gone_luns.select_gone(lun for lun, member in self._members.items() if member.is_finished):
            for table in self._members, self.problems, self._recorded, self._bystander_uses:
                table.pop(lun, None)
            self._transient.discard(lun)

    def luns_with_keys(self) -> set[str]:
        """List the LUNs on which this boot may still have keys, also those of an earlier daemon."""
        return set(filter(self._luns.may_be_ours, self._luns.keys.luns))

    def is_writer(self, lun: str) -> bool:
        """True if the storage has taken this node as a writer."""
        return lun in self._members and self._members[lun].role is RosterRole.WRITER

    def is_deposed(self, lun: str) -> bool:
        """True if this node knows that it was evicted. It can join again once all its leases there have gone."""
        return lun in self._members and self._members[lun].deposed

    def can_promise(self, resources: Iterable[ResourceId]) -> bool:
        """True if leases of these, granted now, will be reserved before use, as :meth:`check_luns` found."""
        luns = {r.lun for r in resources}
        fit = all(not self.problems[x] if x in self.problems else self.is_writer(x) for x in luns)
        return bool(luns) and fit and not any(map(self._bystander_uses.get, luns))

    def would_try(self, lun: str) -> bool:
        """True if the next lease of this LUN is to be reserved, and nothing is known to prevent that."""
        return self.is_enabled and self._is_configured(lun) and not self.problems.get(lun) and not self._spared(lun)

    def _spared(self, lun: str) -> str:
        return self._bystanders.spared.get(lun, "")

    def _is_configured(self, lun: str) -> bool:
        return is_configured(self._devices, self._luns, lun)

    async def check_luns(self, resources: Iterable[ResourceId], *, in_use: bool = False) -> Denied | None:
        """Check whether these LUNs can be reserved, before the store is asked.

        It refuses a LUN that has evicted this node. ``in_use`` means that something here used them before there was a
        lease. It may have written, so nothing is promised.
        """
        wanted = list(resources)
        luns = {lun: self._is_configured(lun) for lun in sorted({r.lun for r in wanted})} if self.is_enabled else {}
        # A refusal for one half of a mirror must come before the other half is noted as unreserved.
        for lun, named in luns.items():
            if (named or self._luns.may_be_ours(lun)) and (denied := await deny_if_evicted(self.member(lun), in_use)):
                return denied
        for lun, named in luns.items():
            self._bystander_uses.pop(lun, None)
            if not named:
                self.problems.pop(lun, None)
                self._recorded.pop(lun, None)
                self._transient.discard(lun)
                continue
            member = self.member(lun)
            if in_use:
                self._record_problem(lun, IN_USE)
            elif not self._record_unreserved_use(member):
                try:
                    if refusal := await self._check_lun(member, [r for r in wanted if r.lun == lun]):
                        return Denied(LeaseStatus.UNKNOWN, refusal, remedy=keys_hint(lun))
                except EnforcerError as error:
                    return Denied.from_error(error)
                self._record_unreserved_use(member)  # the use of an earlier permit may have begun meanwhile
        return None

    def _record_unreserved_use(self, member: Membership) -> bool:
        """Record a use of the LUN here without a reservation, and return True if there is one.

        Then no further lease promises a reservation.
        """
        if not member.in_use() or member.role is RosterRole.WRITER:
            return False
        lun = member.lun
        self._bystander_uses[lun] = self._spared(lun)
        if not self._bystander_uses[lun]:  # that use may have had its lease first
            self._record_problem(lun, self.problems.get(lun) or IN_USE, transient=lun in self._transient)
        return True

    async def join(
        self, leases: Iterable[Lease], *, on_lowered: Callable[[str], None] = lambda _: None
    ) -> Denied | None:
        """Join the LUNs of these leases before their first use. Return a denial, or None.

        It raises nothing. ``on_lowered`` is called for each LUN whose leases promise no reservation in the store any
        more.
        """
        on_luns: dict[str, list[Lease]] = {}
        writing = [lease for lease in leases if lease.mode is not Mode.PR] if self.is_enabled else []
        for lease in writing:
            # A reservation that stands would refuse it.
            hidden = self.problems.get(lease.resource.lun) is Unreservable.HIDDEN_PATHS
            if lease.guarantee is Guarantee.RESERVATION or hidden or self.can_promise([lease.resource]):
                on_luns.setdefault(lease.resource.lun, []).append(lease)
        for lun, ours in sorted(on_luns.items()):
            if problem := await self._join(self.member(lun), ours, on_lowered):
                reason = f"the storage does not reserve {ours[0].resource} for this node: {problem}"
                return Denied(LeaseStatus.UNKNOWN, reason, remedy=keys_hint(lun))
        for lun in sorted({lease.resource.lun for lease in writing}):
            if self._bystander_uses.get(lun):
                self._bystanders.record_spared(lun, self._bystander_uses[lun])
        for lun in sorted({lease.resource.lun for lease in writing if lease.resource.path}):
            if (
                (self.problems.get(lun) or self._bystander_uses.get(lun))
                and not self.is_writer(lun)
                and not self._is_lun_in_use(lun)
            ):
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
        for problem in filter(None, (self.problems.get(lun, _UNNAMED) for lun in luns)):
            return not_evicted(denied, problem)
        shared = {r.lun for r in wanted if r.path}
        for lun in luns[1:]:
            goal = self._eviction_goal(lun, _holders(blocking, lun), shared=lun in shared)
            if problem := await self.member(lun).objection(goal):
                return not_evicted(denied, problem)
        for lun in luns:
            eviction = self._eviction_task(lun, blocking, shared=lun in shared)
            await asyncio.wait({eviction}, timeout=max(0.0, end - asyncio.get_running_loop().time()))
            if problem := eviction.result().reason if eviction.done() else "the storage has not ended its writes yet":
                return not_evicted(denied, problem)
        return None

    async def evict_now(self, lun: str, victims: Collection[Boot], *, shared: bool, force: bool = False) -> JoinStep:
        """Evict these boots from a LUN that :meth:`check_luns` has found fit. Raises nothing."""
        member = self.member(lun)
        async with member.lock:
            with request_clock.running(ABORT_S):  # any number of callers may wait for it, so it has its own clock
                goal = replace(self._eviction_goal(lun, victims, shared=shared), force=force)
                step = await member.run_to_goal(goal, bystanders=None)
        if step.end is JoinOutcome.DONE:
            if member.evicted:  # the LUN is reserved now
                self._bystander_uses.pop(lun, None)
            self._notice("evict", f"{', '.join(sorted(node for node, _ in victims))} is evicted from {lun}")
        elif step.reason is Unreservable.HIDDEN_PATHS:
            self._record_problem(lun, step.reason)
        return step

    async def leave(self, lease: Lease, others: Iterable[Lease] = ()) -> None:
        """Leave the LUN of a lease that nothing uses any more, unless this node has ``others`` there.

        Raises StoreUnavailable: then the lease must stay.
        """
        lun = lease.resource.lun
        if not self.is_enabled or any(each.mode is not Mode.PR for each in others):
            return
        if lun in self._transient:
            self._recorded.pop(lun, None)  # that cause comes and goes, so the next use is news
        member = self._members.get(lun)
        unsure = self._luns.may_be_ours(lun) and (member is None or not member.entry_is_known)
        if lease.guarantee is Guarantee.RESERVATION or unsure or (member is not None and member.entry is not None):
            member = self.member(lun)
            async with member.lock:
                if not member.in_use():
                    await member.leave()

    def schedule_cleanup(self, lun: str) -> None:
        """Have :meth:`clean_up` called for a LUN."""
        self._cleanup_due.add(lun)

    def luns_to_clean_up(self) -> set[ResourceId]:
        """Return the LUNs for :meth:`clean_up`.

        Each is returned once in a boot, and so are those on which this node may be left over.
        """
        if not self.is_enabled:
            return set()
        due, self._cleanup_due = self._cleanup_due, set()
        first = (
            lun
            for lun in self._devices.publication.luns()
            if self._may_have_keys(lun) and self._luns.is_cleanup_due(lun)
        )
        return set(map(ResourceId, (*first, *due)))

    async def clean_up(self, lun: str, lock: AbstractAsyncContextManager[None], held: Collection[ResourceId]) -> None:
        """Leave a LUN of which nothing is used or ``held`` here, in the name of earlier boots too. Raises nothing."""
        if not self.is_enabled or not (self._may_have_keys(lun) or lun in self._members):
            return
        member = self.member(lun)
        async with lock:
            if any(r.lun == lun for r in held) or member.in_use() or member.lock.locked():
                return
            try:
                async with member.lock:
                    roster, report = await self._flush_and_leave(member)
                if report is None:
                    self._luns.postpone_cleanup(lun)
                    return
                self._luns.record_in_this_boot(lun)
            except (OSError, EnforcerError) as error:
                log.warning("%s: this node may still be registered there: %s", lun, describe_error(error))
                self._luns.postpone_cleanup(lun)
                return
            deposed = [each.boot for each in roster.members if each.is_deposed]
            if (
                deposed
                and not report.type
                and not await self.check_luns([ResourceId(lun)])
                and self.problems.get(lun) == ""
            ):
                # An eviction that was only begun may never have reserved the LUN, and has freed no lease.
                if evicted := [each.node for each in roster.members if each.role is RosterRole.EVICTED]:
                    self._notice("alarm", f"{lun}: the storage has lost the reservation that held {evicted[0]} back")
                self._evictions[lun] = asyncio.create_task(self.evict_now(lun, deposed, shared=True))

    async def admit_paths(self, mapped: DevNum | None, paths: Collection[Device]) -> str:
        """Return why a multipath map must not get a table with these paths, or ""."""
        for lun in sorted({r.lun for path in paths for r in path.resources}):
            if self.may_have_key(lun) and (reason := await self.paths.admit(self.member(lun), mapped, paths)):
                return reason
        return ""

    def may_have_key(self, lun: str) -> bool:
        """True if this boot may have a key on the LUN."""
        return self.is_enabled and self._luns.may_be_ours(lun)

    def devices_in_use(self, lun: str) -> list[DevNum]:
        """The devices by which something here may write to a LUN."""
        return [
            each.dev for each in self._devices.catalogue.on_lun(lun) if self._is_device_used(each.dev) or each.in_use
        ]

    def awaits_scan(self, lun: str) -> bool:
        """Return True if a LUN counts as used only until a scan of all processes settles that."""
        seen = any(
            self._is_device_used(dev) or self._devices.uses.older.seen_since(dev)
            for dev in self._devices.uses.lost_devices()
        )
        return not (seen or self.devices_in_use(lun)) and self._is_lun_in_use(lun)

    async def _check_lun(self, member: Membership, wanted: Collection[ResourceId]) -> str:
        """Record whether a LUN can be reserved. Return why it cannot be used at all, or "".

        It raises StoreUnavailable.
        """
        shared = any(resource.path for resource in wanted)
        problem = await self.fitness.reason_unfit(
            member, member.ports.reservation_type(shared=shared), volatile=self._luns.volatile
        )
        if not problem and member.hidden_paths.found:
            self._record_problem(member.lun, Unreservable.HIDDEN_PATHS)
            return ""  # the join shows whether the LUN can be used
        needed = writer = ""
        use = "" if problem or member.role is RosterRole.WRITER else await self._find_bystander(member)
        self._bystander_uses[member.lun] = use
        if (problem or shared) and not use and member.role is not RosterRole.WRITER:
            roster = await member.read_roster()
            problem = problem or (writer := joining.unreserved_writer(roster, member.me))
            needed = problem and joining.reason_to_reserve(roster, member.me)
            needed = needed or shut_out_by(problem, roster, member.me, wanted)
        self._record_problem(member.lun, problem, transient=bool(writer))
        return needed and f"{member.lun} cannot be reserved: {problem}; and {needed}"

    async def _find_bystander(self, member: Membership) -> str:
        """Find a bystander that a join would meet, so that the lease can promise a cut instead.

        It raises StoreUnavailable.
        """
        if not (use := await self._bystanders.find_use(member.lun)):
            return ""
        with contextlib.suppress(OSError):
            if not (await member.ports.report()).type and not joining.reason_to_reserve(
                await member.read_roster(), member.me
            ):
                return use
        return ""

    async def _join(self, member: Membership, leases: list[Lease], on_lowered: Callable[[str], None]) -> str:
        alone = any(not lease.resource.path and lease.mode is Mode.EX for lease in leases)
        tokens = frozenset((lease.resource, lease.token) for lease in leases)
        goal = JoinGoal(
            member.new_entry(), member.ports.reservation_type(shared=not alone), tokens, alone, nvme=member.ports.nvme
        )
        try:
            async with member.lock:
                step = await member.run_to_goal(goal, self._bystanders)
                if step.end is JoinOutcome.UNFIT:
                    await self._continue_unreserved(member, step, on_lowered)
                elif step.end is JoinOutcome.DONE and member.hidden_paths.found and member.last_report is not None:
                    self._record_problem(member.lun, Unreservable.HIDDEN_PATHS)
                    is_free = await withdraw(member, member.last_report)
                    on_lowered(member.lun)
                    step = (
                        step
                        if is_free
                        else JoinStep(JoinOutcome.REFUSED, f"{Unreservable.HIDDEN_PATHS}, and its key has stayed")
                    )
        except EnforcerError as error:
            return describe_error(error)
        problem = step.reason if step.end is JoinOutcome.REFUSED else await self.paths.after_join(member)
        # The guard has no entry for a map that has just got another table, and would refuse the use.
        if loading := [each.dev for each in member.ports.maps() if self._devices.classifier.is_loading(each.dev)]:
            await self._devices.scanner.scan(loading)
        return problem

    async def _continue_unreserved(self, member: Membership, step: JoinStep, on_lowered: Callable[[str], None]) -> None:
        """Continue the use without a reservation, and lower its lease's promise. Raises StoreUnavailable."""
        if isinstance(step, BesideBystander):
            self._bystander_uses[member.lun] = step.reason
        else:
            self._record_problem(member.lun, step.reason, transient=isinstance(step, joining.BesideUnreserved))
        if member.role is not RosterRole.WRITER:
            await member.change_roster(partial(lower_promises, member.me))
            on_lowered(member.lun)
            await member.leave()

    async def _flush_and_leave(self, member: Membership) -> tuple[Roster, ReservationReport | None]:
        """Leave without a lease, whose release would have written the cache back. Raises OSError, StoreUnavailable."""
        if self._luns.may_be_ours(member.lun) and not (
            member.entry_is_known and member.role in (None, RosterRole.IDLE)
        ):
            for device in self._devices.catalogue.on_lun(member.lun)[::-1]:
                try:
                    await self._disks.ask(
                        CACHES_WAIT, device.dev, partial(caches.flush_and_drop, self._disks, device.dev)
                    )
                except OSError as error:
                    if not (is_down(error) or isinstance(error, FileNotFoundError)):
                        raise
        return await member.leave()

    def _eviction_task(self, lun: str, blocking: Iterable[HeldLease], *, shared: bool) -> asyncio.Task[JoinStep]:
        if lun not in self._evictions or self._evictions[lun].done():
            self._evictions[lun] = asyncio.create_task(self.evict_now(lun, _holders(blocking, lun), shared=shared))
        return self._evictions[lun]

    def _eviction_goal(self, lun: str, victims: Collection[Boot], *, shared: bool) -> JoinGoal:
        member = self.member(lun)
        kind = member.ports.reservation_type(shared=shared)
        return JoinGoal(member.new_entry(), kind, victims=frozenset(victims), nvme=member.ports.nvme)

    def _record_problem(self, lun: str, problem: str, *, transient: bool = False) -> None:
        (self._transient.add if transient else self._transient.discard)(lun)
        if problem and problem != self.problems.get(lun):
            log.warning("%s: no reservation is used: %s", lun, problem)
        if problem and problem != self._recorded.get(lun):
            self._notice("unreserved", f"{lun}: no reservation is used: {problem}")
        self.problems[lun] = self._recorded[lun] = problem

    def _may_have_keys(self, lun: str) -> bool:
        return self._luns.is_configured(lun) or lun in self._luns.keys.luns

    def _is_device_used(self, dev: DevNum) -> bool:
        return sum(self._uses(dev)) > 0

    def _is_lun_in_use(self, lun: str) -> bool:
        """Return True if the LUN may be in use here. A device with an unknown LUN may lie on this one."""
        devices = self._devices.catalogue.on_lun(lun)
        if sum(sum(self._uses(each.dev)) for each in devices) > 0:
            return True
        member = self.member(lun)
        lost = (
            self._devices.uses.lost_devices()
            if member.deposed or not member.entry_is_known or not member.ports.paths()
            else []
        )
        if any(map(self._is_device_used, lost)):
            return True
        numbers = [*lost, *(each.dev for each in devices)]
        if not self._devices.uses.has_uncounted_use(numbers):
            return False
        if (
            not self._devices.uses.first_scan_pending
            or not member.entry_is_known
            or member.role not in (None, RosterRole.IDLE)
        ):
            return True
        # The first scan may take minutes, and a use that begins without a reservation never gets one. This boot has
        # not written under a key here, so the kernel's own count of openers is enough.
        older = self._devices.uses.older
        return any(map(older.seen_since, numbers)) or older.any_open(numbers)


def _holders(blocking: Iterable[HeldLease], lun: str) -> set[Boot]:
    return {boot_of(held.lease.holder) for held in blocking if held.lease.resource.lun == lun}
