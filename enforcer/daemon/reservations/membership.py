# SPDX-License-Identifier: GPL-2.0-or-later
"""This node on one reserved LUN. It carries out what ``joining.py`` and ``leaving.py`` decide."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import TypeVar

from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations import joining, leaving
from enforcer.daemon.reservations.bystanders import BesideBystander, Bystanders
from enforcer.daemon.reservations.eviction_method import EvictionMethod
from enforcer.daemon.reservations.hidden_paths import HiddenPaths, Unreservable
from enforcer.daemon.reservations.joining import JoinGoal, JoinOutcome, JoinProgress, JoinStep
from enforcer.daemon.reservations.lun_ports import ABORT_S, UNANSWERED, LunPorts, describe_error, is_unexecuted
from enforcer.model.disks.resource import DevNum
from enforcer.model.lease import Guarantee, Liveness
from enforcer.model.orphaned_reservations import all_keys, stray_keys
from enforcer.model.request_clock import during, own_timeouts, remaining_s
from enforcer.model.reservations.reservation import ReservationReport, ReservationType
from enforcer.model.reservations.roster import Boot, Roster, RosterMember, RosterRole
from enforcer.model.steps import STORE
from enforcer.settings.eviction import Eviction
from enforcer.storage.commands.transient_errors import PathInaccessible
from enforcer.storage.reservations.commands import ReservationPort
from enforcer.storage.reservations.key_notes import KeyNote
from enforcer.storage.reservations.keys import is_kept, is_same_node, key_of_node, new_key
from enforcer.stores.rosters import RosterStore
from enforcer.util.errors import EnforcerError, StoreUnavailable

T = TypeVar("T")
MAX_TRIES = 8  # of a loop that only a race makes go round more than three times
WAIT_S = 0.4  # between two checks of another node's eviction
_LATER_STAGES_S = 13.0  # of a caller's time: the watch of ext4's MMP mark takes 11 s
NO_ABORT = "it does not know PREEMPT AND ABORT"
VOLATILE = "it forgets reservations when it loses power; reservation_volatile = true in [lost] accepts that"


class _HiddenPathsError(OSError):
    """A step has found hidden paths, and has only registered."""


class Membership:
    """This node's membership of one reserved LUN.

    The caller of a method that sends commands holds ``lock``. ``in_use()`` is true if something here may write to the
    LUN.
    """

    def __init__(
        self, ports: LunPorts, rosters: RosterStore, me: Boot, luns: ReservedLuns, in_use: Callable[[], bool]
    ) -> None:
        self.lun, self.ports, self.me, self.in_use = ports.lun, ports, me, in_use
        self._rosters, self._luns = rosters, luns
        self.lock = asyncio.Lock()
        self.entry: RosterMember | None = None  # this boot's, as the store has reported it last
        self.entry_is_known = False  # whether the store has reported it to this process
        self.registered: set[DevNum] = set()  # paths that are known to have the entry's key
        self.registrations: int | None = None  # how many the storage listed when these paths were last asked
        self.initiators: tuple[str, ...] = ()
        self.unsupported_reason = ""  # a lack that only a registered node can find
        self.hidden_paths = HiddenPaths(ports, luns.directory)
        self.may_have_left_keys = False  # keys of this node may be at the storage although it has no use of the LUN
        # When it last joined, evicted or left; None if the storage was silent.
        self.last_report: ReservationReport | None = None
        self.evicted: tuple[RosterMember, ...] = ()  # the other boots that may still try to write
        self.is_joining = False  # it is about to become a writer
        self._probed = False
        self._owes_reset = False  # for a key that was removed, and that the roster does not know

    @property
    def role(self) -> RosterRole | None:
        return self.entry.role if self.entry is not None else None

    @property
    def deposed(self) -> bool:
        return self.entry is not None and self.entry.is_deposed

    @property
    def is_finished(self) -> bool:
        """True if this node has nothing at the storage or in the roster, and nothing under way."""
        has_keys = self.entry or self.may_have_left_keys or self.lun in self._luns.keys.luns
        return not (has_keys or self._owes_reset or self.lock.locked() or self.ports.has_pending_move)

    def eviction_method(self) -> EvictionMethod:
        """Choose how this node evicts another from the LUN."""
        return self.ports.eviction_method(self._luns.eviction)

    def new_entry(self, *, kept: bool = False) -> RosterMember:
        """An idle entry with a new key."""
        return RosterMember(*self.me, new_key(self.me[0], kept=kept), RosterRole.IDLE, self.initiators)

    def own_keys(self, report: ReservationReport) -> set[int]:
        """The keys of this node, of whichever boot."""
        return {key for key in all_keys(report) if is_same_node(key, key_of_node(self.me[0]))}

    def record_keys(self) -> None:
        """Record, before the first registration, that this boot may have keys there. Raises OSError."""
        self._luns.record_in_this_boot(self.lun)
        self._luns.keys.add(self.lun)
        self.may_have_left_keys = True

    async def record_keys_durably(self) -> None:
        """Do :meth:`record_keys`, and wait until the record that outlasts this boot is written.

        It raises OSError.
        """
        self.record_keys()
        await self._luns.keys.wait_saved(self.lun)

    async def read_roster(self) -> Roster:
        """Read the current roster. Raises StoreUnavailable."""
        return await during(STORE, self._rosters.change(self.lun, lambda roster: roster))

    async def change_roster(self, decide: Callable[[Roster], tuple[Roster, T]]) -> tuple[Roster, T]:
        """Change the roster, and return it with the rest of the decision. Raises StoreUnavailable."""
        decided: list[T] = []

        def change(roster: Roster) -> Roster:
            after, more = decide(roster)
            decided[:] = [more]
            return after

        self.entry_is_known = False  # a write without an answer may have been done
        roster = await during(STORE, self._rosters.change(self.lun, change))
        before, self.entry, self.entry_is_known = self.entry, roster.member(self.me), True
        if before is None or self.entry is None or before.key != self.entry.key:
            self.registered = set()
            self.registrations = None
        self.evicted = tuple(each for each in roster.without(self.me).members if each.is_deposed)
        names = tuple(each.node for each in self.evicted)
        self._luns.keys.write(self.lun, KeyNote(self.entry.key, names) if self.entry is not None else None)
        return roster, decided[0]

    async def run_to_goal(self, goal: JoinGoal, bystanders: Bystanders | None) -> JoinStep:
        """Run until the goal is reached or refused, and return the last step. Raises nothing.

        ``bystanders``: the run begins no reservation beside one of them. None for an eviction.
        """
        await self.ports.await_last_move()
        if self.ports.has_pending_move:
            return JoinStep(JoinOutcome.REFUSED, UNANSWERED)
        progress, self.is_joining = JoinProgress(), bool(goal.leases)
        # All callers wait for one eviction, so a lost answer must not use up its time. A slow store gets the rest.
        may_retry = bool(goal.victims)
        method = self.eviction_method()
        goal = _with_method(method, goal)
        try:
            await self.record_keys_durably()
            for attempt in range(MAX_TRIES + joining.MAX_WAITS):
                report = await self.ports.report()
                self.last_report = report
                if self.hidden_paths.found and not report.type and self.role is not RosterRole.WRITER:
                    return JoinStep(JoinOutcome.UNFIT, Unreservable.HIDDEN_PATHS)
                if not attempt and report.keys - {self.entry.key if self.entry is not None else 0}:
                    goal = replace(goal, on_paths=await self.ports.keys_on_paths(report.keys))
                now = replace(goal, me=self.new_entry(kept=any(map(is_kept, all_keys(report)))), in_use=self.in_use())
                advance = partial(self._advance, report=report, goal=now, progress=progress)
                try:
                    with own_timeouts() if may_retry else contextlib.nullcontext():
                        roster, step = await self.change_roster(advance)
                except StoreUnavailable:
                    if not may_retry:
                        raise
                    may_retry = False
                    continue
                if step.end is JoinOutcome.UNFIT and not report.type and (await self.ports.report()).type:
                    continue  # another node has reserved since that report, so nothing has vanished
                if step.end is JoinOutcome.DONE and self._owes_reset:
                    await self._reset([path.dev for path in self.ports.paths()])
                    continue
                if step.end is not None:
                    return step
                holds_back = bool(joining.reason_to_reserve(roster, self.me))
                is_first = step.reserve and not holds_back
                if (
                    is_first
                    and bystanders is not None
                    and (use := await bystanders.find_use(self.lun, force_read=True))
                ):
                    return BesideBystander(JoinOutcome.UNFIT, use)
                # Behind hidden paths, a guest may still join others, and remove the keys that fenced nodes have left.
                relied_on = bool(goal.victims) or step.reserve or (holds_back and report.type != ReservationType.WEAR)
                try:
                    progress = await self._execute(step, progress, report, goal, method, relied_on=relied_on)
                except PathInaccessible:  # the LUN has gone to a controller whose paths may have no key yet
                    await asyncio.sleep(WAIT_S)
                    progress = replace(progress, registered=0)
        except _HiddenPathsError:
            return JoinStep(JoinOutcome.UNFIT, Unreservable.HIDDEN_PATHS)
        except (OSError, EnforcerError) as error:
            return JoinStep(
                JoinOutcome.UNFIT if self.unsupported_reason else JoinOutcome.REFUSED,
                self.unsupported_reason or describe_error(error),
            )
        finally:
            self.is_joining = False
        return JoinStep(JoinOutcome.REFUSED, "it changes hands again and again")

    async def await_joiners(self) -> None:
        """Before a use without a reservation, wait a while for each node that may be about to reserve. Raises nothing.

        Such a node gives its reservation up when it sees our lease, but our writes would have failed by then.
        A live one gets the time that the caller can spare, because its command may hang.
        """
        with contextlib.suppress(EnforcerError):
            for reads in itertools.count(1):
                roster = await self.read_roster()
                idle = (m.boot for m in roster.without(self.me).members if m.role is RosterRole.IDLE)
                leases = [held for boot in idle for held in roster.leases_of(boot)]
                if not leases:
                    return
                await asyncio.sleep(WAIT_S)
                live = any(h.liveness is Liveness.LIVE and h.lease.guarantee is Guarantee.RESERVATION for h in leases)
                if reads >= joining.MAX_WAITS and not (live and remaining_s() > _LATER_STAGES_S):
                    return

    async def objection(self, goal: JoinGoal) -> str:
        """Return why :meth:`run_to_goal` would refuse at once, or "". It changes and raises nothing."""
        try:
            report = await self.ports.report()
            goal = replace(goal, on_paths=await self.ports.keys_on_paths(report.keys), in_use=self.in_use())
            return self._advance(
                await self.read_roster(), report, _with_method(self.eviction_method(), goal), JoinProgress()
            )[1].reason
        except (OSError, EnforcerError) as error:
            return describe_error(error)

    async def leave(self) -> tuple[Roster, ReservationReport | None]:
        """Leave the LUN, which nothing uses here. Returns what was read. Raises StoreUnavailable.

        A storage that does not answer keeps no lease: any node may preempt the key of an idle member.
        """
        self.may_have_left_keys = True
        try:
            report = None if self.ports.has_pending_move else await self.ports.report()
        except OSError as error:
            report = ReservationReport() if error.errno == errno.ENOTSUP else None
        self.last_report = report
        if report is not None and self.own_keys(report):
            self._luns.keys.add(self.lun)  # an older version has noted nothing
        roster, keys = await self.change_roster(partial(leaving.leave, report=report, me=self.me))
        try:
            if report is not None and keys and joining.describe_foreign(report):
                await self.ports.withdraw(keys)  # to preempt, a path would need our key in the place of fence_scsi's
                if report.holder in keys and (await self.ports.report()).holder in keys:
                    return roster, None
            elif report is not None and keys:
                kind = ReservationType(report.type) if report.type in tuple(ReservationType) else ReservationType.WE
                await self.ports.unregister(keys, kind, self.new_entry().key)
        except OSError as error:
            self.last_report = report if error.errno == errno.ENOTEMPTY else None
            return roster, None
        self.may_have_left_keys = report is None or bool(self.own_keys(report).difference(keys))
        if not self.may_have_left_keys:
            self._luns.keys.remove(self.lun)
        await self._luns.keys.flush()
        return roster, report

    def _advance(
        self, roster: Roster, report: ReservationReport, goal: JoinGoal, progress: JoinProgress
    ) -> tuple[Roster, JoinStep]:
        """Decide the next step. A node whose key shows now may be evicted again: the storage has been repaired."""
        missed = self._luns.missed
        missed.pairs -= {(self.lun, each.node) for each in roster.members if report.held_by(each.key)}
        return joining.advance(roster, report, goal, progress, missed.nodes_on(self.lun))

    async def _execute(
        self,
        step: JoinStep,
        progress: JoinProgress,
        report: ReservationReport,
        goal: JoinGoal,
        method: EvictionMethod,
        *,
        relied_on: bool,
    ) -> JoinProgress:
        """Send the commands of a step. Raises OSError, StoreUnavailable.

        ``relied_on`` means that the step gives this node a reservation to keep.
        """
        key, kind, aborted = self.entry.key if self.entry is not None else 0, step.kind, []
        if step.wait:
            await asyncio.sleep(WAIT_S)
        try:
            if step.register:
                strays = stray_keys(report, progress.registered, progress.preempted)
                replacing = goal.on_paths | self.own_keys(report) | strays
                self.registered = await self.ports.register(key, replacing=replacing)
                if self.hidden_paths.possible:
                    self.hidden_paths.check(await self.ports.report(), key, new=key not in report.keys)
            if relied_on and self.hidden_paths.found:
                raise _HiddenPathsError
            if step.register:
                await self._probe_once(key, kind, abort=method.eviction is Eviction.ABORT)
            # After a restart, the paths of a writer's map are all registered, and only those.
            paths = self.registered or {dev for each in self.ports.maps() for dev in each.below}
            paths = paths or {path.dev for path in self.ports.paths()}
            if method.lio and not step.plain.issuperset(step.preempt):
                paths = await self.ports.await_quiet(paths)
        except OSError:
            await self._unbar(step)
            raise
        if step.reserve:
            await self.ports.send_move(lambda port: port.reserve(key, kind), paths)
        self._owes_reset |= step.drain
        for victim in step.preempt:
            abort = victim not in step.plain
            try:
                if (
                    await self.ports.send_move(partial(_preempt, key, victim, kind, abort=abort), paths, ABORT_S)
                    and abort
                ):
                    aborted.append(victim)
            except OSError as error:
                if is_unexecuted(error):  # it must not count as an abort, which would spoil the proof of the next
                    await self._unbar(replace(step, preempt=step.preempt[step.preempt.index(victim) :]))
                raise
        if step.convert:
            await self.ports.send_move(lambda port: port.preempt(key, key, kind, abort=False), paths)
        if step.reset or step.drain:
            await self._reset(paths)
        return joining.progress_after(progress, step, key, aborted)

    async def _unbar(self, step: JoinStep) -> None:
        if step.preempt:
            await self.change_roster(lambda roster: (joining.unbarred(roster, step), None))

    async def _reset(self, paths: Collection[DevNum]) -> None:
        try:
            await self.ports.reset(paths)
        except PathInaccessible:
            raise
        except OSError as error:
            advice = "try again; if it never works, see reservation_eviction in enforcer.toml(5)"
            raise OSError(error.errno, f"the reset of the LUN has failed: {describe_error(error)}; {advice}") from error
        self._owes_reset = False

    async def _probe_once(self, key: int, kind: ReservationType, *, abort: bool) -> None:
        """Find out what the storage shows only to a registered node. Raises OSError."""
        if self._probed:
            return
        if not self._luns.volatile and not (await self.ports.abilities(refresh=True)).persists:
            self.unsupported_reason = VOLATILE
        else:
            try:  # nobody has this key, so nothing is aborted
                probe = partial(_preempt, key, key_of_node(self.me[0]), kind, abort=abort, repeatable=True)
                await self.ports.send_move(probe, self.registered)
            except OSError as error:
                if error.errno != errno.ENOTSUP:
                    raise
                self.unsupported_reason = NO_ABORT if abort else "it does not know PREEMPT"
        if self.unsupported_reason:
            raise OSError(errno.ENOTSUP, self.unsupported_reason)
        self._probed = True


def _with_method(method: EvictionMethod, goal: JoinGoal) -> JoinGoal:
    return replace(goal, lio=method.lio, passed_through=method.passed_through)


def _preempt(
    key: int, victim: int, kind: ReservationType, port: ReservationPort, *, abort: bool, repeatable: bool = False
) -> bool:
    return port.preempt(key, victim, kind, abort=abort, repeatable=repeatable)
