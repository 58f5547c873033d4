# SPDX-License-Identifier: GPL-2.0-or-later
"""Tries on an idle LUN what the promise ``reservation`` needs. It changes only this node's keys, and writes no data.

Each command is judged by what the storage reports afterwards, and not by its answer. A refusal can only be shown
by a command without data, and some arrays that refuse writes let those pass, LIO for one. So a LUN is fit without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from enforcer.daemon.reservations.hidden_paths import Unreservable
from enforcer.daemon.reservations.joining import foreign
from enforcer.daemon.reservations.lease_reservations import Reservations, shows
from enforcer.daemon.reservations.lun_ports import ABORT_S, MOVE_S, why
from enforcer.model.disks.resource import Device
from enforcer.model.lease import Lease
from enforcer.model.outlasting import bare_holder, outlasts
from enforcer.model.reservations.left_keys import clear_command
from enforcer.model.reservations.reservation import Kind, Report
from enforcer.model.reservations.roster import Roster
from enforcer.settings.eviction import Eviction
from enforcer.util.errors import EnforcerError

AGAIN_S = 2.0  # until a path is asked again that may still have a key of the trial


@dataclass(frozen=True, slots=True)
class Check:
    """One finding."""

    name: str
    ok: bool
    says: str


@dataclass(slots=True)
class Findings:
    """The result of a trial. ``kind``: the type that this node needs for the whole LUN."""

    kind: Kind
    checks: list[Check] = field(default_factory=list)
    fit: bool = False
    persists: bool = False
    shared: bool = False  # it is fit for partitions, volumes and cluster filesystems too
    refuses: bool = False  # it has refused a path without a key
    eviction: str = Eviction.ABORT.value
    eviction_reason: str = ""
    evicts_beside_others: bool = True  # also while this node or a third one uses a part of the LUN


class _Failed(Exception):
    """A check has failed."""


class Trial:
    """One run. The caller has the ``lease`` of the whole LUN, and nothing uses the LUN here."""

    def __init__(self, reservations: Reservations, lease: Lease) -> None:
        self._reservations, self._lease = reservations, lease
        self._member = member = reservations.member(lease.resource.lun)
        self._ports, self._paths = member.ports, member.ports.paths()
        self._me, self._second_key = member.newcomer(), member.newcomer().key
        self._keys = {self._me.key, self._second_key}
        self._method = method = member.method()
        self._aborts = method.eviction is Eviction.ABORT
        self._found = Findings(
            member.ports.kind(shared=False),
            eviction=method.eviction.value,
            eviction_reason=method.why,
            evicts_beside_others=not (method.lio and method.passed_through),
        )
        self._preempted: Device | None = None  # a path that has no key, while the reservation stands
        self._unsure: list[Device] = []  # paths that may have one of the two keys

    async def run(self) -> Findings:
        """Raises EnforcerError if the store is away, or a reservation of enforcer may be needed there."""
        async with self._member.lock:
            if others := (await self._member.read()).members:
                whose = ", ".join(f"{each.node} ({each.role})" for each in others)
                lun = self._member.lun
                raise EnforcerError(f"{lun} is not idle: it is still reserved for {whose}", hint=shows(lun))
            try:
                await self._try_all()
            except _Failed:
                pass
            finally:
                await self._clean_up()
        return self._found

    async def sweep(self) -> None:
        """Remove what a silent path or store has kept, however long that takes. It needs no lease."""
        while self._unsure or self._member.entry == self._me:
            await asyncio.sleep(AGAIN_S)
            self._unsure = [path for path in self._unsure if path.dev in {each.dev for each in self._ports.paths()}]
            await self._unregister()
            if not self._unsure:  # this leaves the roster, and preempts the key of a login that has ended
                self._reservations.tidy_soon(self._member.lun)

    async def _try_all(self) -> None:
        found = self._found
        await self._check("paths", self._answer)
        await self._check("keys", self._no_keys)
        await self._check("node", self._told_apart)
        await self._check("register", self._register)
        await self._check("reserve", partial(self._reserve, found.kind))
        with contextlib.suppress(_Failed):
            await self._check("persistence", self._persistence)
        await self._check("abort", partial(self._abort, found.kind))
        if self._preempted is not None:  # it takes two paths that the storage registers apart
            with contextlib.suppress(_Failed):
                await self._check("refusal", partial(self._refusal, self._preempted))
        if not self._aborts:
            await self._check("reset", self._reset)
        await self._check("release", self._release)
        found.fit = True
        await self._check("shared", self._shared)
        found.shared = True

    async def _check(self, name: str, attempt: Callable[[], Awaitable[str]]) -> None:
        """Note what an attempt says. Raises _Failed."""
        try:
            said = await attempt()
        except (OSError, _Failed) as error:
            self._found.checks.append(Check(name, False, why(error)))
            raise _Failed from None
        self._found.checks.append(Check(name, True, said))

    async def _answer(self) -> str:
        _demand(bool(self._paths), "it has no path")
        await self._reports()
        return f"it reports its reservation by {_names(self._paths)}"

    async def _no_keys(self) -> str:
        found = await self._ports.report()
        if bare_holder(found) in self._member.own_keys(found):  # as the test of an older version has left it
            await self._member.leave()
        for report in await self._reports():
            _demand(not foreign(report), f"{foreign(report)}; it is left alone")
            _demand(report == Report(), f"a node of enforcer has left a key there; {shows(self._member.lun)}")
        return "no key is registered"

    async def _told_apart(self) -> str:
        await self._ports.abilities(anew=True)
        member = copy.copy(self._member)
        member.unable = ""  # what an earlier use has found is tried again
        reason = await self._reservations.fitness.against(member, self._found.kind, volatile=True)
        _demand(not reason, reason)
        said = [f"no other running node is {', '.join(member.initiators)}"] if member.initiators else []
        said += ["multipathd has no reservation_key for it"] if self._ports.maps() else []
        return "; ".join(said) or "it has neither a map nor an initiator name to compare"

    async def _register(self) -> str:
        await self._enter()
        self._unsure = list(self._paths)
        # Some arrays delay a registration for seconds if it comes while they work on another.
        registered = await self._ports.register(self._me.key, replacing=(), in_turn=True)
        lacking = [path for path in self._paths if path.dev not in registered]
        _demand(not lacking, f"{_names(lacking)} took no key")
        await self._expect(Report(keys=frozenset({self._me.key})))
        await self._count_paths()
        return "every path is registered"

    async def _count_paths(self) -> None:
        """Look for a hypervisor's hidden paths. The result replaces what an earlier use has found."""
        member, trouble = self._member, self._reservations.trouble
        if not member.hidden_paths.possible:
            return
        report = await self._ports.report()
        member.hidden_paths.forget()
        _demand(not member.hidden_paths.look(report, self._me.key, new=True), Unreservable.HIDDEN_PATHS)
        if trouble.get(member.lun) is Unreservable.HIDDEN_PATHS:
            trouble[member.lun] = ""

    async def _reserve(self, kind: Kind) -> str:
        await self._enter()
        await self._ports.move(lambda port: port.reserve(self._me.key, kind), [self._paths[-1].dev])
        await self._expect(self._held(kind))
        return f"every path reports the reservation of type {kind.name}"

    async def _persistence(self) -> str:
        abilities = await self._ports.abilities(anew=True)
        self._found.persists = abilities.can_persist and abilities.persists
        _demand(self._found.persists, "it forgets reservations when it loses power")
        return "it says that it keeps reservations without power; only a restart of the array can show that"

    async def _abort(self, kind: Kind) -> str:
        """The holding path takes another key, and stands for another node. Without one, the holder changes the type."""
        key, victim, holding = self._me.key, self._second_key, self._paths[-1]
        command = "PREEMPT AND ABORT" if self._aborts else "PREEMPT"
        if len(self._paths) > 1 and not self._ports.nvme:
            _demand(await self._ports.rekey(holding.dev, key, victim), f"{holding.name} cannot change its key")
            for path in self._paths[:-1]:  # some arrays have one registration for all paths of an adapter
                if await self._ports.rekey(path.dev, key, key):
                    await self._preempt(path, victim, kind)
                    has_key = await self._ports.rekey(holding.dev, key, key)
                    _demand(not has_key, f"after {command}, the preempted {holding.name} has the key of {path.name}")
                    self._preempted = holding
                    return f"{command} by {path.name} has removed the key of {holding.name}"
            await self._ports.rekey(holding.dev, victim, key)  # the storage registers hosts, and not paths
        if kind is not Kind.WEAR:
            await self._preempt(self._paths[0], key, Kind.WERO if kind is Kind.WE else Kind.WE)
        return f"{command} has changed the type; one registrant cannot try it on another's key"

    async def _reset(self) -> str:
        before = await self._ports.report()
        await self._enter()
        await self._ports.reset([path.dev for path in self._paths])
        await self._expect(before)
        return "it answers a reset of the LUN, and keeps its reservation"

    async def _refusal(self, path: Device) -> str:
        self._found.refuses = await self._ports.by(path.dev, lambda port: port.refuses(), MOVE_S)
        passed = f"{path.name} has no key, and its flush and its write of no blocks have passed"
        _demand(self._found.refuses, f"a refusal was not shown: {passed}")
        return f"it refuses {path.name}, which has no key"

    async def _preempt(self, by: Device, victim: int, kind: Kind) -> None:
        _demand(kind in (await self._ports.abilities()).kinds, f"this test needs the type {kind.name}, which it lacks")
        key, abort = self._me.key, self._aborts
        if abort and self._method.lio:
            await self._ports.await_quiet([by.dev])
        await self._ports.move(lambda port: port.preempt(key, victim, kind, abort=abort), [by.dev], ABORT_S)
        await self._expect(self._held(kind))

    async def _release(self) -> str:
        outlasted = await self._give_up(await self._ports.report())
        _demand(not outlasted, "the reservation has outlasted its key")
        await self._expect(Report())
        return "the reservation ends with its key"

    async def _shared(self) -> str:
        _demand(Kind.WEAR in (await self._ports.abilities()).kinds, "it does not know the type WEAR")
        await self._register()
        await self._reserve(Kind.WEAR)
        await self._abort(Kind.WEAR)
        await self._release()
        return "it takes the type WEAR too, which partitions, volumes and cluster filesystems need"

    async def _enter(self) -> None:
        """Enter the roster, if the lease is still this node's. Raises EnforcerError, OSError."""

        def entering(roster: Roster) -> tuple[Roster, None]:
            if not any(held.lease.token == self._lease.token for held in roster.leases_of(self._me.boot)):
                raise EnforcerError("the lease was taken over meanwhile", hint="try again")
            return roster.entering(self._me), None

        await self._member.note_and_wait()
        await self._member.change(entering)

    async def _clean_up(self) -> None:
        """The storage comes first, because it needs no store."""
        if not self._unsure and self._member.entry is None:
            return
        await self._unregister()
        with contextlib.suppress(OSError):
            if outlasts(report := await self._ports.report(), self._keys):
                await self._give_up(report)
        with contextlib.suppress(EnforcerError):
            await self._member.leave()
        try:
            await self._check("clean", self._clean)
        except _Failed:
            self._found.fit = self._found.shared = False

    async def _clean(self) -> str:
        _demand(not self._unsure, f"{_names(self._unsure)} may keep a key; enforcerd removes it when the path answers")
        report = await self._ports.report()
        stays = outlasts(report, self._member.own_keys(report))
        _demand(not stays, f"it stays reserved; try {clear_command(self._member.lun)}")
        left = self._keys & report.keys
        _demand(not left, f"it keeps the key {min(left, default=0):#x}; remove that with sg_persist or nvme")
        return "no key of this test is left"

    async def _give_up(self, report: Report) -> bool:
        """Remove this test's keys and its reservation. Tell whether that has taken a RELEASE."""
        return await self._ports.unregister([self._me.key], Kind(report.type or self._found.kind), self._second_key)

    async def _unregister(self) -> None:
        """A path gives up a key only if it has that very key."""
        for path in list(self._unsure):
            with contextlib.suppress(OSError):
                listed = (await self._ports.by(path.dev, lambda port: port.report())).keys
                for key in listed & self._keys:
                    await self._ports.rekey(path.dev, key, 0)
                self._unsure.remove(path)

    async def _reports(self) -> list[Report]:
        found = []
        for path in self._paths:
            try:
                found.append(await self._ports.by(path.dev, lambda port: port.report()))
            except OSError as error:
                raise _Failed(f"{path.name}: {why(error)}") from None
        return found

    async def _expect(self, wanted: Report) -> None:
        """Gateways that do not share their reservations differ here."""
        for path, report in zip(self._paths, await self._reports(), strict=True):
            _demand(report == wanted, f"{path.name} reports {_told(report)}, and should report {_told(wanted)}")

    def _held(self, kind: Kind) -> Report:
        return Report(kind, 0 if kind is Kind.WEAR else self._me.key, frozenset({self._me.key}))


def _demand(holds: bool, otherwise: str) -> None:
    if not holds:
        raise _Failed(otherwise)


def _names(paths: list[Device]) -> str:
    return ", ".join(sorted(path.name for path in paths))


def _told(report: Report) -> str:
    keys = " ".join(f"{key:#x}" for key in sorted(report.keys))
    held = f"type {report.type_name}" + (f" held by {report.holder:#x}" if report.holder else "")
    return f"{held if report.type else 'no reservation'} with {f'the keys {keys}' if keys else 'no key'}"
