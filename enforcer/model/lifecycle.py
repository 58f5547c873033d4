# SPDX-License-Identifier: GPL-2.0-or-later
"""The pure state machine of one resource on one node: (state, event) -> (state, actions).

``daemon/leases`` asks here what follows from what happened and does it; ``tools/model`` drives the same function
through every order of events for two nodes. So what is explored is what runs.

The rules, each of which a mutant breaks:

- Nothing is permitted but what is live, not stale, and under a session whose deadline has not passed. The deadline
  alone is waived for a device that this node writes to anyway, if :func:`allows_waiver` says so.
- A release closes the guard's table first, scans for uses second, and notifies the store last. A use that is found
  leads back to live; once the store was notified, only a grant does.
- A token only grows. A lower one than ever seen comes from a store that forgot (restored from a copy, recreated), and
  nothing that it says is known.
- What the store does not know any more is never live, whatever we think.

Time enters twice: whoever asks says whether the session is live at that moment, and :func:`phase_at` returns what a
live lease has become by the clock alone, because nobody may be there to run an event when a deadline passes.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum

from enforcer.model.disks.resource import Mode
from enforcer.model.lease import SELF_FENCING, Guarantee
from enforcer.util.replace import replace


class Phase(StrEnum):
    """The phase of a lease of this node."""

    FREE = "free"  # nothing of ours
    ACQUIRING = "acquiring"  # the store was asked
    LIVE = "live"
    CLOSING = "closing"  # nothing new starts; perhaps it is being released, perhaps it is gone
    TAKEN_OVER = "taken over"  # the store does not know it as ours any more; what uses it here goes on to count
    EXPIRING = "expiring"  # by the clock: every renewal that may fail has failed
    LOST = "lost"  # by the clock: the deadline has passed, and what used it is silenced
    STRANDED = "stranded"  # by the clock: the deadline has passed, and nothing silences what uses it


class LeaseAction(Enum):
    """The actions that the caller has to carry out, in the returned order."""

    PERMIT = "the use may begin"
    ASK = "ask the store for the set"
    REFUSE = "deny: nothing that the store says is known"
    MAKE_USABLE = "drop cached blocks, then report MadeUsable, and only then permit and publish"
    PUBLISH = "write the guard's table"
    CHECK_USES = "count the uses again and open every device exclusively, then report UsesChecked"
    RELEASE = "release it in the store, then report Released if it answered"


@dataclass(frozen=True, slots=True)
class LeaseState:
    """This node's view of one lease. ``uncertain``: once closing, only a grant leads back to live."""

    phase: Phase = Phase.FREE
    token: int = 0  # 0: none
    highest: int = 0  # token ever seen
    unusable: bool = False  # another node may have written since: cached blocks must go before it is used
    uncertain: bool = False

    @property
    def live(self) -> bool:
        """True if the guard's table shows the lease as live. The guard checks the deadline itself."""
        return self.phase is Phase.LIVE


@dataclass(frozen=True, slots=True)
class Asked:
    """A caller wants to use the resource. ``session_live``: the kernel's deadline has not passed.

    ``waived``: the guard waives the deadline for all devices of this use.
    """

    session_live: bool
    waived: bool = False


@dataclass(frozen=True, slots=True)
class StoreGranted:
    """The store has granted the lease.

    ``fresh``: others could write since. ``idle``: nothing uses it here. ``reserves``: a lease that is not live has to
    be reserved at the storage before it is used, whatever was there, because the reservation may be half released.
    """

    token: int
    fresh: bool
    idle: bool
    reserves: bool = False


@dataclass(frozen=True, slots=True)
class NotGranted:
    """The store has refused, or has not answered."""


@dataclass(frozen=True, slots=True)
class MadeUsable:
    """The lease may admit writers.

    No cached block is older than the grant, or it was in use here all the time.
    """


@dataclass(frozen=True, slots=True)
class Adopted:
    """This daemon has started, and the store has a lease of this boot. ``idle``: nothing uses it here."""

    token: int
    idle: bool


@dataclass(frozen=True, slots=True)
class StoreRead:
    """A read of the store has shown our lease with this token; None for no lease."""

    token: int | None


@dataclass(frozen=True, slots=True)
class Unused:
    """No use and no permit seems to be left."""


@dataclass(frozen=True, slots=True)
class UsesChecked:
    """The uses were checked after the table showed CLOSING. An uncertain result counts as a use."""

    unused: bool


@dataclass(frozen=True, slots=True)
class Released:
    """The store answered that it does not know this token any more."""


Event = Asked | StoreGranted | NotGranted | MadeUsable | Adopted | StoreRead | Unused | UsesChecked | Released
Step = tuple[LeaseState, tuple[LeaseAction, ...]]
_NOTHING: tuple[LeaseAction, ...] = ()
_PUBLISH = (LeaseAction.PUBLISH,)


def step(state: LeaseState, event: Event) -> Step:
    """Return the next state and its actions. An event that does not fit the state changes nothing."""
    match event:
        case Asked(session_live, waived):
            if state.live and not state.unusable and (session_live or waived):
                return state, (LeaseAction.PERMIT,)
            free = state.phase is Phase.FREE
            return (replace(state, phase=Phase.ACQUIRING) if free else state), (LeaseAction.ASK,)
        case StoreGranted(token, fresh, idle, reserves):
            unsure = (fresh and (idle or not state.live)) or (reserves and not state.live)
            return _after_grant(state, token, unusable=state.unusable or unsure)
        case NotGranted():
            return (replace(state, phase=Phase.FREE) if state.phase is Phase.ACQUIRING else state), _NOTHING
        case MadeUsable():
            return (replace(state, unusable=False), _PUBLISH) if state.phase is not Phase.FREE else (state, _NOTHING)
        case Adopted(token, idle):
            return _after_lease_seen(state, token, unusable=idle)
        case StoreRead(token):
            return _after_lease_gone(state) if token is None else _after_lease_seen(state, token, unusable=True)
        case Unused():
            if state.live:
                return replace(state, phase=Phase.CLOSING, uncertain=False), (
                    LeaseAction.PUBLISH,
                    LeaseAction.CHECK_USES,
                )
            held = state.phase in (Phase.CLOSING, Phase.TAKEN_OVER)
            return state, (LeaseAction.PUBLISH, LeaseAction.CHECK_USES) if held else _NOTHING
        case UsesChecked(unused):
            return _after_use_check(state, unused)
        case Released():
            return LeaseState(highest=state.highest), _PUBLISH


def _after_grant(state: LeaseState, token: int, *, unusable: bool) -> Step:
    if token < state.highest:
        return _after_stale_token(state, token), (LeaseAction.REFUSE, LeaseAction.PUBLISH)
    after = LeaseState(Phase.LIVE, token, token, unusable)
    return after, (LeaseAction.MAKE_USABLE, LeaseAction.PERMIT, LeaseAction.PUBLISH) if unusable else (
        LeaseAction.PERMIT,
        LeaseAction.PUBLISH,
    )


def _after_lease_gone(state: LeaseState) -> Step:
    """Handle a store that has no lease of ours. That is expected after an unanswered release."""
    if state.phase in (Phase.FREE, Phase.ACQUIRING) or (state.phase is Phase.CLOSING and state.uncertain):
        return state, _NOTHING
    return replace(state, phase=Phase.TAKEN_OVER, uncertain=True), _PUBLISH


def _after_lease_seen(state: LeaseState, token: int, *, unusable: bool) -> Step:
    """Handle a store that has a lease of ours. ``unusable`` applies if we knew of none."""
    if token < state.highest:
        return _after_stale_token(state, token), _PUBLISH
    if state.phase in (Phase.FREE, Phase.ACQUIRING):
        return LeaseState(Phase.LIVE, token, token, unusable), _PUBLISH
    return replace(state, token=token, highest=token), _PUBLISH


def _after_stale_token(state: LeaseState, token: int) -> LeaseState:
    """Handle a token that went back: the lease is released once unused, and nothing starts under it."""
    return LeaseState(Phase.CLOSING, token, state.highest, True, True)


def _after_use_check(state: LeaseState, unused: bool) -> Step:
    if state.phase not in (Phase.CLOSING, Phase.TAKEN_OVER):
        return state, _NOTHING
    if unused:
        return replace(state, uncertain=True), (LeaseAction.RELEASE,)
    if state.phase is Phase.CLOSING and not state.uncertain:
        return replace(state, phase=Phase.LIVE), _PUBLISH
    return state, _PUBLISH


def allows_waiver(mode: Mode, guarantee: Guarantee) -> bool:
    """Return True if a device may be reopened after the deadline, while a writable use goes on.

    That use writes anyway, and no other node gets such a lease before this node is fenced or evicted. A promise to fall
    silent forbids it: the cut begins at the deadline, and might miss a use that begins later.
    """
    return mode is Mode.EX and guarantee not in SELF_FENCING


def is_idle(*, permits: bool, counted: bool, inherited: bool, lun_unknown: bool) -> bool:
    """Return True if the counts allow a lease to be released.

    ``counted``: a device that is known to lie on it is in use, with a path or without. ``lun_unknown``: a device is in
    use whose LUN is unknown. An ``inherited`` lease, whose use this daemon has not seen start, may be for that.
    """
    return not (permits or counted or (inherited and lun_unknown))


def phase_at(
    state: LeaseState,
    now_ns: int,
    *,
    expiring_ns: int,
    stop_ns: int,
    in_use: bool,
    guarantee: Guarantee = Guarantee.NONE,
) -> Phase:
    """Return the phase by the clock.

    Both times are as :class:`enforcer.model.deadlines.Deadlines` counts them.
    """
    if not state.live or now_ns < expiring_ns:
        return state.phase
    if now_ns < stop_ns:
        return Phase.EXPIRING
    return Phase.STRANDED if in_use and guarantee not in SELF_FENCING else Phase.LOST
