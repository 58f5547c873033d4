# SPDX-License-Identifier: GPL-2.0-or-later
"""The life of a lease on one node, as rules: what any order of events keeps, and what a few orders come to."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model import lifecycle as life
from enforcer.model.lease import Guarantee
from enforcer.model.lifecycle import LeaseAction, LeaseState, Phase, phase_at, step

tokens = st.integers(1, 6)
events = st.one_of(
    st.builds(life.Asked, st.booleans()),
    st.builds(life.StoreGranted, tokens, st.booleans(), st.booleans()),
    st.just(life.NotGranted()),
    st.just(life.MadeUsable()),
    st.builds(life.Adopted, tokens, st.booleans()),
    st.builds(life.StoreRead, st.none() | tokens),
    st.just(life.Unused()),
    st.builds(life.UsesChecked, st.booleans()),
    st.just(life.Released()),
)
LIVE = LeaseState(Phase.LIVE, 3, 3)


@given(st.lists(events, max_size=12))
def test_whatever_happens(history: list[life.Event]) -> None:
    state = LeaseState()
    for event in history:
        before, (state, actions) = state, step(state, event)
        assert state.highest >= before.highest, "a token only grows"
        assert not state.live or state.token == state.highest, "what is live is the highest token ever seen"
        if LeaseAction.RELEASE in actions:
            assert before.phase in (Phase.CLOSING, Phase.TAKEN_OVER) and not state.live
        if LeaseAction.PERMIT in actions:
            assert state.live and (not state.unusable or LeaseAction.MAKE_USABLE in actions)
        if before.uncertain and state.live:
            assert isinstance(event, life.StoreGranted | life.Adopted | life.StoreRead), (
                "only the store leads back to live"
            )
        if before.live and not state.live:
            assert LeaseAction.PUBLISH in actions, "the guard is told first"


def test_it_is_released_in_three_steps() -> None:
    closing, actions = step(LIVE, life.Unused())
    assert (closing.phase, actions) == (Phase.CLOSING, (LeaseAction.PUBLISH, LeaseAction.CHECK_USES))
    assert step(closing, life.UsesChecked(False)) == (LIVE, (LeaseAction.PUBLISH,))
    sent, actions = step(closing, life.UsesChecked(True))
    assert actions == (LeaseAction.RELEASE,)
    assert step(sent, life.UsesChecked(False))[0] == sent, "told to the store: perhaps it is another node's by now"
    assert step(sent, life.StoreRead(None))[0] == sent
    assert step(sent, life.Released())[0] == LeaseState(highest=3)


def test_what_the_store_does_not_know_is_not_live() -> None:
    lost, actions = step(LIVE, life.StoreRead(None))
    assert (lost.phase, actions) == (Phase.TAKEN_OVER, (LeaseAction.PUBLISH,))
    assert step(lost, life.Asked(True))[1] == (LeaseAction.ASK,)
    assert step(lost, life.StoreGranted(9, True, False))[0] == LeaseState(Phase.LIVE, 9, 9, unusable=True)


@pytest.mark.parametrize("event", [life.StoreGranted(2, True, True), life.StoreRead(2), life.Adopted(2, True)])
def test_a_lower_token_than_ever_seen_is_nobodys(event: life.Event) -> None:
    for state in (LIVE, LeaseState(highest=3), LeaseState(Phase.CLOSING, 3, 3)):
        after, actions = step(state, event)
        assert (after.phase, after.highest) == (Phase.CLOSING, 3)
        assert LeaseAction.PERMIT not in actions and step(after, life.UsesChecked(False))[0].phase is Phase.CLOSING


def test_a_grant_is_freshened_unless_it_was_in_use_here_all_the_time() -> None:
    assert LeaseAction.MAKE_USABLE in step(LeaseState(), life.StoreGranted(4, True, True))[1]
    assert LeaseAction.MAKE_USABLE in step(LIVE, life.StoreGranted(4, True, True))[1], "idle: nobody knows who wrote"
    assert LeaseAction.MAKE_USABLE not in step(LIVE, life.StoreGranted(4, True, False))[1]
    assert LeaseAction.MAKE_USABLE not in step(LeaseState(), life.StoreGranted(4, False, True))[1]


def test_a_reserved_lease_that_was_being_released_is_stale_until_it_is_reserved_again() -> None:
    closing = LeaseState(Phase.CLOSING, 3, 3, uncertain=True)
    assert step(closing, life.StoreGranted(3, fresh=False, idle=True, reserves=True))[0].unusable
    assert not step(LIVE, life.StoreGranted(3, fresh=False, idle=True, reserves=True))[0].unusable


def test_what_a_live_lease_becomes_by_the_clock() -> None:
    def at(now_ns: int, in_use: bool, guarantee: Guarantee = Guarantee.NONE) -> Phase:
        return phase_at(LIVE, now_ns, expiring_ns=10, stop_ns=20, in_use=in_use, guarantee=guarantee)

    assert [at(9, True), at(10, True), at(19, True)] == [Phase.LIVE, Phase.EXPIRING, Phase.EXPIRING]
    assert at(20, True) is Phase.STRANDED and at(20, False) is Phase.LOST
    assert at(20, True, Guarantee.CUT) is Phase.LOST and at(20, True, Guarantee.RESERVATION) is Phase.STRANDED
    assert phase_at(LeaseState(), 99, expiring_ns=10, stop_ns=20, in_use=False) is Phase.FREE
