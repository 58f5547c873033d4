# SPDX-License-Identifier: GPL-2.0-or-later
"""Test on an idle LUN what the promise ``reservation`` needs.

It changes only this node's keys, and writes no data.

Each command is judged by what the storage reports afterwards, and not by its answer. A refusal can only be shown by a
command without data, and some arrays that refuse writes let those pass, LIO for one. So a LUN is fit without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from enforcer.daemon.reservations.hidden_paths import Unreservable
from enforcer.daemon.reservations.joining import describe_foreign
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import ABORT_S, MOVE_S, describe_error
from enforcer.daemon.reservations.refusals import keys_hint
from enforcer.model.disks.resource import Device
from enforcer.model.lease import Lease
from enforcer.model.orphaned_reservations import orphaned_holder, outlasts_keys
from enforcer.model.reservations.left_keys import clear_command
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Roster
from enforcer.settings.eviction import Eviction
from enforcer.util.errors import EnforcerError

RETRY_S = 2.0  # until a path is asked again that may still have a key of the trial


@dataclass(frozen=True, slots=True)
class TrialCheck:
    """The result of one check of a trial."""

    name: str
    ok: bool
    says: str


@dataclass(slots=True)
class TrialResult:
    """The result of a trial. ``kind``: the type that this node needs for the whole LUN."""

    kind: ReservationType
    checks: list[TrialCheck] = field(default_factory=list)
    fit: bool = False
    persists: bool = False
    shared: bool = False  # it is fit for partitions, volumes and cluster filesystems too
    refuses: bool = False  # it has refused a path without a key
    eviction: str = Eviction.ABORT.value
    eviction_reason: str = ""
    evicts_beside_others: bool = True  # also while this node or a third one uses a part of the LUN


class _CheckFailed(Exception):
    """A check has failed."""


class ReservationTrial:
    """One trial of a LUN. The caller has the ``lease`` of the whole LUN, and nothing uses it here."""

    def __init__(self, reservations: Reservations, lease: Lease) -> None:
        self._reservations, self._lease = reservations, lease
        self._member = member = reservations.member(lease.resource.lun)
        self._ports, self._paths = member.ports, member.ports.paths()
        self._me, self._second_key = member.new_entry(), member.new_entry().key
        self._keys = {self._me.key, self._second_key}
        self._method = method = member.eviction_method()
        self._aborts = method.eviction is Eviction.ABORT
        self._result = TrialResult(
            member.ports.reservation_type(shared=False),
            eviction=method.eviction.value,
            eviction_reason=method.reason,
            evicts_beside_others=not (method.lio and method.passed_through),
        )
        self._preempted: Device | None = None  # a path that has no key, while the reservation stands
        self._paths_with_keys: list[Device] = []  # paths that may have one of the two keys

    async def run(self) -> TrialResult:
        """Run all checks, and clean up.

        It raises EnforcerError if the store is away, or a reservation of enforcer may be needed there.
        """
        async with self._member.lock:
            if others := (await self._member.read_roster()).members:
                whose = ", ".join(f"{each.node} ({each.role})" for each in others)
                lun = self._member.lun
                raise EnforcerError(f"{lun} is not idle: it is still reserved for {whose}", hint=keys_hint(lun))
            try:
                await self._run_checks()
            except _CheckFailed:
                pass
            finally:
                await self._clean_up()
        return self._result

    async def remove_leftovers(self) -> None:
        """Remove what a silent path or store has kept, however long that takes. It needs no lease."""
        while self._paths_with_keys or self._member.entry == self._me:
            await asyncio.sleep(RETRY_S)
            self._paths_with_keys = [
                path for path in self._paths_with_keys if path.dev in {each.dev for each in self._ports.paths()}
            ]
            await self._unregister()
            if not self._paths_with_keys:  # this leaves the roster, and preempts the key of a login that has ended
                self._reservations.schedule_cleanup(self._member.lun)

    async def _run_checks(self) -> None:
        found = self._result
        await self._check("paths", self._check_paths)
        await self._check("keys", self._check_no_keys)
        await self._check("node", self._check_node_identity)
        await self._check("register", self._register)
        await self._check("reserve", partial(self._reserve, found.kind))
        with contextlib.suppress(_CheckFailed):
            await self._check("persistence", self._check_persistence)
        await self._check("abort", partial(self._abort, found.kind))
        if self._preempted is not None:  # it takes two paths that the storage registers apart
            with contextlib.suppress(_CheckFailed):
                await self._check("refusal", partial(self._check_refusal, self._preempted))
        if not self._aborts:
            await self._check("reset", self._reset)
        await self._check("release", self._release)
        found.fit = True
        await self._check("shared", self._check_shared)
        found.shared = True

    async def _check(self, name: str, attempt: Callable[[], Awaitable[str]]) -> None:
        """Run one check, and record its result. Raises _CheckFailed."""
        try:
            message = await attempt()
        except (OSError, _CheckFailed) as error:
            self._result.checks.append(TrialCheck(name, False, describe_error(error)))
            raise _CheckFailed from None
        self._result.checks.append(TrialCheck(name, True, message))

    async def _check_paths(self) -> str:
        _require(bool(self._paths), "it has no path")
        await self._reports()
        return f"it reports its reservation by {_names(self._paths)}"

    async def _check_no_keys(self) -> str:
        found = await self._ports.report()
        if orphaned_holder(found) in self._member.own_keys(found):  # as the test of an older version has left it
            await self._member.leave()
        for report in await self._reports():
            _require(not describe_foreign(report), f"{describe_foreign(report)}; it is left alone")
            _require(
                report == ReservationReport(), f"a node of enforcer has left a key there; {keys_hint(self._member.lun)}"
            )
        return "no key is registered"

    async def _check_node_identity(self) -> str:
        await self._ports.abilities(refresh=True)
        member = copy.copy(self._member)
        member.unsupported_reason = ""  # what an earlier use has found is tried again
        reason = await self._reservations.fitness.reason_unfit(member, self._result.kind, volatile=True)
        _require(not reason, reason)
        message = [f"no other running node is {', '.join(member.initiators)}"] if member.initiators else []
        message += ["multipathd has no reservation_key for it"] if self._ports.maps() else []
        return "; ".join(message) or "it has neither a map nor an initiator name to compare"

    async def _register(self) -> str:
        await self._enter_roster()
        self._paths_with_keys = list(self._paths)
        # Some arrays delay a registration for seconds if it comes while they work on another.
        registered = await self._ports.register(self._me.key, replacing=(), sequentially=True)
        lacking = [path for path in self._paths if path.dev not in registered]
        _require(not lacking, f"{_names(lacking)} took no key")
        await self._expect(ReservationReport(keys=frozenset({self._me.key})))
        await self._check_hidden_paths()
        return "every path is registered"

    async def _check_hidden_paths(self) -> None:
        """Look for a hypervisor's hidden paths. The result replaces what an earlier use has found."""
        member, problems = self._member, self._reservations.problems
        if not member.hidden_paths.possible:
            return
        report = await self._ports.report()
        member.hidden_paths.forget()
        _require(not member.hidden_paths.check(report, self._me.key, new=True), Unreservable.HIDDEN_PATHS)
        if problems.get(member.lun) is Unreservable.HIDDEN_PATHS:
            problems[member.lun] = ""

    async def _reserve(self, kind: ReservationType) -> str:
        await self._enter_roster()
        await self._ports.send_move(lambda port: port.reserve(self._me.key, kind), [self._paths[-1].dev])
        await self._expect(self._expected_report(kind))
        return f"every path reports the reservation of type {kind.name}"

    async def _check_persistence(self) -> str:
        abilities = await self._ports.abilities(refresh=True)
        self._result.persists = abilities.can_persist and abilities.persists
        _require(self._result.persists, "it forgets reservations when it loses power")
        return "it says that it keeps reservations without power; only a restart of the array can show that"

    async def _abort(self, kind: ReservationType) -> str:
        """Test the preemption of a key.

        The holding path takes another key, and stands for another node. Without one, the holder changes the type.
        """
        key, victim, holding = self._me.key, self._second_key, self._paths[-1]
        command = "PREEMPT AND ABORT" if self._aborts else "PREEMPT"
        if len(self._paths) > 1 and not self._ports.nvme:
            _require(await self._ports.rekey(holding.dev, key, victim), f"{holding.name} cannot change its key")
            for path in self._paths[:-1]:  # some arrays have one registration for all paths of an adapter
                if await self._ports.rekey(path.dev, key, key):
                    await self._preempt(path, victim, kind)
                    has_key = await self._ports.rekey(holding.dev, key, key)
                    _require(not has_key, f"after {command}, the preempted {holding.name} has the key of {path.name}")
                    self._preempted = holding
                    return f"{command} by {path.name} has removed the key of {holding.name}"
            await self._ports.rekey(holding.dev, victim, key)  # the storage registers hosts, and not paths
        if kind is not ReservationType.WEAR:
            await self._preempt(
                self._paths[0], key, ReservationType.WERO if kind is ReservationType.WE else ReservationType.WE
            )
        return f"{command} has changed the type; one registrant cannot try it on another's key"

    async def _reset(self) -> str:
        before = await self._ports.report()
        await self._enter_roster()
        await self._ports.reset([path.dev for path in self._paths])
        await self._expect(before)
        return "it answers a reset of the LUN, and keeps its reservation"

    async def _check_refusal(self, path: Device) -> str:
        self._result.refuses = await self._ports.send_by(path.dev, lambda port: port.refuses_writes(), MOVE_S)
        passed = f"{path.name} has no key, and its flush and its write of no blocks have passed"
        _require(self._result.refuses, f"a refusal was not shown: {passed}")
        return f"it refuses {path.name}, which has no key"

    async def _preempt(self, by: Device, victim: int, kind: ReservationType) -> None:
        _require(kind in (await self._ports.abilities()).kinds, f"this test needs the type {kind.name}, which it lacks")
        key, abort = self._me.key, self._aborts
        if abort and self._method.lio:
            await self._ports.await_quiet([by.dev])
        await self._ports.send_move(lambda port: port.preempt(key, victim, kind, abort=abort), [by.dev], ABORT_S)
        await self._expect(self._expected_report(kind))

    async def _release(self) -> str:
        outlasted = await self._remove_own_keys(await self._ports.report())
        _require(not outlasted, "the reservation has outlasted its key")
        await self._expect(ReservationReport())
        return "the reservation ends with its key"

    async def _check_shared(self) -> str:
        _require(ReservationType.WEAR in (await self._ports.abilities()).kinds, "it does not know the type WEAR")
        await self._register()
        await self._reserve(ReservationType.WEAR)
        await self._abort(ReservationType.WEAR)
        await self._release()
        return "it takes the type WEAR too, which partitions, volumes and cluster filesystems need"

    async def _enter_roster(self) -> None:
        """Enter the roster, if the lease is still this node's. Raises EnforcerError, OSError."""

        def entering(roster: Roster) -> tuple[Roster, None]:
            if not any(held.lease.token == self._lease.token for held in roster.leases_of(self._me.boot)):
                raise EnforcerError("the lease was taken over meanwhile", hint="try again")
            return roster.with_member(self._me), None

        await self._member.record_keys_durably()
        await self._member.change_roster(entering)

    async def _clean_up(self) -> None:
        """Remove the trial's keys, and leave the roster. The storage comes first, as it needs no store."""
        if not self._paths_with_keys and self._member.entry is None:
            return
        await self._unregister()
        with contextlib.suppress(OSError):
            if outlasts_keys(report := await self._ports.report(), self._keys):
                await self._remove_own_keys(report)
        with contextlib.suppress(EnforcerError):
            await self._member.leave()
        try:
            await self._check("clean", self._check_clean)
        except _CheckFailed:
            self._result.fit = self._result.shared = False

    async def _check_clean(self) -> str:
        _require(
            not self._paths_with_keys,
            f"{_names(self._paths_with_keys)} may keep a key; enforcerd removes it when the path answers",
        )
        report = await self._ports.report()
        stays = outlasts_keys(report, self._member.own_keys(report))
        _require(not stays, f"it stays reserved; try {clear_command(self._member.lun)}")
        left = self._keys & report.keys
        _require(not left, f"it keeps the key {min(left, default=0):#x}; remove that with sg_persist or nvme")
        return "no key of this test is left"

    async def _remove_own_keys(self, report: ReservationReport) -> bool:
        """Remove this test's keys and its reservation. Return True if that has needed a RELEASE."""
        return await self._ports.unregister(
            [self._me.key], ReservationType(report.type or self._result.kind), self._second_key
        )

    async def _unregister(self) -> None:
        """Remove the trial's keys from each path. A path gives up a key only if it has that very key."""
        for path in list(self._paths_with_keys):
            with contextlib.suppress(OSError):
                listed = (await self._ports.send_by(path.dev, lambda port: port.report())).keys
                for key in listed & self._keys:
                    await self._ports.rekey(path.dev, key, 0)
                self._paths_with_keys.remove(path)

    async def _reports(self) -> list[ReservationReport]:
        found = []
        for path in self._paths:
            try:
                found.append(await self._ports.send_by(path.dev, lambda port: port.report()))
            except OSError as error:
                raise _CheckFailed(f"{path.name}: {describe_error(error)}") from None
        return found

    async def _expect(self, wanted: ReservationReport) -> None:
        """Require that every path gives this report. Gateways that do not share reservations differ here."""
        for path, report in zip(self._paths, await self._reports(), strict=True):
            _require(
                report == wanted,
                f"{path.name} reports {_describe_report(report)}, and should report {_describe_report(wanted)}",
            )

    def _expected_report(self, kind: ReservationType) -> ReservationReport:
        return ReservationReport(kind, 0 if kind is ReservationType.WEAR else self._me.key, frozenset({self._me.key}))


def _require(holds: bool, otherwise: str) -> None:
    if not holds:
        raise _CheckFailed(otherwise)


def _names(paths: list[Device]) -> str:
    return ", ".join(sorted(path.name for path in paths))


def _describe_report(report: ReservationReport) -> str:
    keys = " ".join(f"{key:#x}" for key in sorted(report.keys))
    held = f"type {report.type_name}" + (f" held by {report.holder:#x}" if report.holder else "")
    return f"{held if report.type else 'no reservation'} with {f'the keys {keys}' if keys else 'no key'}"
