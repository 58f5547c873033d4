# SPDX-License-Identifier: GPL-2.0-or-later
"""The rules of reports, of a rebuild and of joining, where tests/model and a real etcd do not reach."""

from __future__ import annotations

from dataclasses import replace

import pytest

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Handover, HeldLease, Holder, Lease, Liveness
from enforcer.stores.etcd.joining import ROUND_S, JoinPeers, JoinRecord
from enforcer.stores.rebuilding import changes_for_rebuild, changes_for_report
from enforcer.stores.retiring import check_retire
from enforcer.util.errors import EnforcerError

ONE, TWO = Holder("node-1", "b1", "s", ()), Holder("node-2", "b2", "s", ())


def lease(resource: str, holder: Holder, token: int, mode: Mode = Mode.EX) -> Lease:
    return Lease(ResourceId.parse(resource), mode, holder, token, "")


def test_of_two_reports_that_exclude_each_other_the_later_grant_stays() -> None:
    """node-1 was taken over while it was cut off, and does not know."""
    old, new = lease("a", ONE, 5), lease("a/p1", TWO, 9)
    assert changes_for_rebuild([old, new], {"node-1", "node-2"}, {}, "x") == ([], [old])


def test_shared_leases_and_both_sides_of_a_hand_over_stay() -> None:
    moving = [replace(lease("b", h, t), handover=Handover("node-2", "b2", "qemu:1")) for h, t in ((ONE, 5), (TWO, 9))]
    shared = [lease("a", ONE, 5, Mode.CW), lease("a", TWO, 9, Mode.CW)]
    assert changes_for_rebuild([*shared, *moving], {"node-1", "node-2"}, {}, "x") == ([], [])


def test_an_unreported_node_is_stranded_on_all_that_it_held_or_saw_and_keeps_its_names() -> None:
    part, name = lease("a/p1", TWO, 5), lease("name:job", TWO, 6)
    put, drop = changes_for_rebuild([part, name], {"node-1"}, {TWO: ["b"], ONE: ["c"]}, "x")
    assert [(str(each.resource), each.holder.boot_id) for each in put] == [("a", "unheard-x"), ("b", "unheard-x")]
    assert drop == [part]
    assert changes_for_rebuild([*put, name], {"node-1"}, {TWO: ["b"]}, "x") == ([], [])


def test_a_clone_cannot_report_for_an_unreported_original() -> None:
    stranded = changes_for_rebuild([], (), {TWO: ["a"]}, "x").put
    clone, rebooted = Holder("node-2", "c", "s", ()), Holder("node-2", "c", "s", ("b2",))
    assert changes_for_report(clone, [lease("a", clone, 99)], stranded, stopped=False) == ([], [])
    assert changes_for_report(rebooted, [], stranded, stopped=False) == ([], stranded)


def test_a_late_report_takes_nothing_from_a_holder_of_the_rebuilt_store() -> None:
    mine, theirs = lease("a/p1", ONE, 99), lease("a", TWO, 9)
    assert changes_for_report(ONE, [mine], [theirs], stopped=False) == ([], [])
    assert changes_for_report(ONE, [mine], [theirs], stopped=True) == ([mine], [])


@pytest.mark.parametrize(
    ("words", "live", "known", "waits_s"),
    [
        ({"b": JoinRecord("x", 11, 0), "c": JoinRecord("x", 1, 0)}, "bc", "bc", 0),
        ({"b": JoinRecord("x", 11, 9)}, "b", "b", 0),
        ({"b": JoinRecord("x", 11, 9)}, "b", "bc", ROUND_S),
        ({}, "b", "b", ROUND_S),
        ({}, "", "", ROUND_S),
        ({"b": JoinRecord("x", 9, 0)}, "b", "b", 30),
    ],
    ids=["one that has joined", "all, who join too", "one is off", "an older version", "alone", "one is silent"],
)
def test_a_node_joins_when_the_others_have_had_their_chance(words, live, known, waits_s) -> None:
    others = JoinPeers(words, dict.fromkeys(live, "x"), set(known))
    assert others.allows_join(10, waits_s, 30) and (not waits_s or not others.allows_join(10, waits_s - 0.1, 30))


def test_a_node_that_is_silent_only_by_the_clock_is_not_retired() -> None:
    """Its boot would not be barred, and could come back with a new deadline."""
    with pytest.raises(EnforcerError, match="may still write"):
        check_retire("node-2", ONE, [], [HeldLease(lease("a", TWO, 5), Liveness.SILENT)])
