# SPDX-License-Identifier: GPL-2.0-or-later
"""A node has watched only when it has reached the store for a whole ttl without a break."""

from __future__ import annotations

import pytest

from enforcer.stores.contact import ContactTracker


def watched_at(events):
    """The seconds of the reads that count. An event is a second with a session, or with None for a failure."""
    found, second = [], 0
    attendance = ContactTracker(10, lambda: second * 10**9)
    for second, session in events:
        attendance.record_failure() if session is None else attendance.record_read(session, age_ns=0)
        found += [second] * attendance.is_steady
    return found


def reads(*seconds, session=1):
    return [(second, session) for second in seconds]


def test_after_its_start_it_watches_for_a_ttl():
    assert watched_at(reads(100, 105, 109, 110, 113)) == [110, 113]


@pytest.mark.parametrize(
    "then",
    [[(12, None), *reads(14, 23, 24)], reads(14, 23, 24, session=2), reads(14, session=0) + reads(14, 23, 24)],
    ids=["a failure", "a new session", "no session"],
)
def test_a_break_restarts_the_timer(then):
    assert watched_at(reads(0, 5, 10) + then) == [10, 24]


def test_an_answer_that_has_waited_counts_from_its_request():
    second = 0
    attendance = ContactTracker(10, lambda: second * 10**9)
    for second, age_s, watched in ((0, 0, False), (3, 0, False), (12, 6, False), (13, 1, True)):  # noqa: B007, for the clock
        attendance.record_read(1, age_ns=age_s * 10**9)
        assert attendance.is_steady == watched


def test_a_long_silence_is_a_break_and_a_late_round_is_none():
    assert watched_at(reads(0, 9, 18, 29, 38, 39)) == [18, 39]
