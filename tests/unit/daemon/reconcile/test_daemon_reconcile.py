# SPDX-License-Identifier: GPL-2.0-or-later
"""The loop that settles differences between the store, the kernel's counts and what we think we hold."""

from __future__ import annotations

import json
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from lab_node import ME, OTHER, PART, SAN, SECOND, A, B, Node, Store, disk, run
from lab_reconciling import Round
from lab_waiting import HANG_S, in_vain

from enforcer.daemon.leases.store_health import StoreHealth
from enforcer.daemon.status.sections import store_section
from enforcer.keeper import watchdog_feeding
from enforcer.kernel.abi import GuardState
from enforcer.linux.files import atomic_file
from enforcer.model.disks.disk_facts import read
from enforcer.model.disks.resource import DevNum, ResourceId
from enforcer.model.lease import NodeRecord
from enforcer.node.session import NO_SESSION
from enforcer.policy.rules import Policy
from enforcer.storage.usage.scan import Usage
from enforcer.stores.etcd.session import SessionFacts
from enforcer.util.errors import LeaseLost, SessionEnded, SessionMissing, StoreUnavailable

MOUNTED = Usage(mounted_at=["/srv"])
NEIGHBOUR = NodeRecord(OTHER, "digest", ("wwn-a", "wwn-z"), True)


@pytest.fixture
def turn(node: Node, tmp_path: Path) -> Round:
    return Round(node, tmp_path / "seen.json")


# -- what a store hears ------------------------------------------------------------------------------------------


def test_an_interested_store_is_notified_of_leases_that_are_used(turn: Round, monkeypatch: pytest.MonkeyPatch) -> None:
    heard: list[frozenset[ResourceId]] = []

    async def in_use(resources: frozenset[ResourceId]) -> None:
        heard.append(resources)

    async def scenario() -> None:
        turn.node.store.hold(A, ME)
        turn.node.store.hold(B, ME)
        await turn.go()
        assert heard == [], "and no other store is asked"
        monkeypatch.setattr(turn.node.store, "notify_in_use", in_use, raising=False)
        turn.node.count(SECOND, uses=1)
        await turn.go()

    run(scenario())
    assert heard == [frozenset({B})]


# -- uses without a lease ----------------------------------------------------------------------------------------


def test_what_was_in_use_before_is_leased_at_once(turn: Round) -> None:
    turn.node.used[SECOND] = MOUNTED
    run(turn.go())
    assert set(turn.node.store.ours()) == {B} and turn.node.state(SECOND) is GuardState.LIVE
    assert turn.notices == [("adopt", "sdb, in use here, is leased now")]
    assert turn.node.store.facts == [{"use": "mounted at /srv"}]


def test_what_was_in_use_before_is_kept_until_a_scan_finds_nobody(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.used[SECOND] = MOUNTED
        await turn.go()
        turn.node.pass_s(20)
        await turn.node.leases.releaser.release_unused()
        assert turn.node.store.ours() and turn.node.state(SECOND) is GuardState.LIVE
        turn.node.used.clear()
        turn.node.pass_s(20)
        await turn.node.leases.releaser.release_unused()
        assert turn.node.store.ours() == {}
        await turn.go(3)
        assert turn.node.store.ours() == {} and len(turn.notices) == 1

    run(scenario())


def test_the_lease_of_a_disk_that_was_pulled_out_is_released_after_its_last_use(turn: Round) -> None:
    """It was mounted before anybody counted, and a program had it open too."""

    async def scenario() -> None:
        node = turn.node
        node.used[SECOND] = Usage(mounted_at=["/srv"])
        await turn.go()
        node.count(SECOND, uses=1)
        del node.there[SECOND]
        node.devices.classifier.forget(SECOND)
        await turn.go()
        await node.leases.releaser.release_unused()
        assert B in node.store.ours()
        node.count(SECOND)
        node.used.clear()
        node.leases.on_use_ended(SECOND)
        node.pass_s(20)
        await turn.go()
        await node.leases.releaser.release_unused()
        assert not node.store.ours() and SECOND not in node.devices.known

    run(scenario())


def test_an_adopted_lease_is_kept_for_a_use_that_nobody_counted(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B, ME)
        turn.node.used[SECOND] = MOUNTED
        await turn.go(2)
        await turn.node.leases.releaser.release_unused()
        assert turn.node.store.ours() and "acquire" not in turn.node.store.calls

    run(scenario())


@pytest.mark.parametrize("store_away", [False, True])
def test_a_left_over_count_without_a_lease_is_written_off_once_nobody_has_the_disk(
    turn: Round, store_away: bool
) -> None:
    async def scenario() -> None:
        node = turn.node
        node.store.out_of_reach = store_away
        node.store.hold(B)
        node.count(SECOND, inflight=1)
        node.opening(SECOND)
        await turn.go(2)
        node.opening()
        node.openers[SECOND] = 1
        await turn.go(2)
        assert watchdog_feeding.has_guarded_use(node.tables)
        node.openers.clear()
        await turn.go()
        assert not watchdog_feeding.has_guarded_use(node.tables)

    run(scenario())


@pytest.mark.parametrize("counts", [{"uses": 1}, {"inflight": 1}])
def test_a_counted_use_must_be_seen_twice(turn: Round, counts: dict[str, int]) -> None:
    async def scenario() -> None:
        await turn.go()
        turn.node.openers[SECOND] = 1
        turn.node.count(SECOND, **counts)
        await turn.go()
        assert turn.node.store.ours() == {}
        await turn.go()
        assert set(turn.node.store.ours()) == {B}
        assert (turn.node.state(SECOND) is GuardState.LIVE) == ("uses" in counts), "the other may be left over"

    run(scenario())


def test_a_count_that_was_left_over_is_no_use(turn: Round) -> None:
    """The kernel seems to open the device, but nobody has it open."""

    async def scenario() -> None:
        turn.node.count(SECOND, inflight=1)
        await turn.go(4)
        assert turn.node.store.ours() == {}

    run(scenario())


def test_a_use_that_comes_and_goes_is_not_seen_twice(turn: Round) -> None:
    async def scenario() -> None:
        for uses in (1, 0, 1, 0, 1):
            turn.node.count(SECOND, uses=uses)
            await turn.go()
        assert turn.node.store.ours() == {}

    run(scenario())


def test_a_waiting_or_refused_caller_is_not_taken_for_a_use(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.count(SECOND, uses=1, unpermitted=1)
        await turn.go(4)
        assert turn.node.store.ours() == {}
        turn.node.count(SECOND, uses=2, unpermitted=1)
        await turn.go(2)
        assert set(turn.node.store.ours()) == {B}

    run(scenario())


def test_a_device_that_comes_to_be_guarded_while_in_use(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.policy = Policy()
        turn.node.used[SECOND] = MOUNTED
        turn.node.count(PART, uses=1)
        await turn.go(3)
        assert turn.node.store.ours() == {} and turn.node.state(SECOND) is GuardState.UNGUARDED
        turn.guard(SAN)
        await turn.go()
        assert set(turn.node.store.ours()) == {B}
        await turn.go()
        assert set(turn.node.store.ours()) == {B, ResourceId("wwn-a", ("p1",))}

    run(scenario())


def test_a_lun_that_another_node_comes_to_see_while_in_use(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.policy = Policy()
        turn.node.used[PART] = MOUNTED
        await turn.go(2)
        turn.node.store.seen = (NEIGHBOUR,)
        await turn.go(2)
        assert (
            set(turn.node.store.ours()) == {ResourceId("wwn-a", ("p1",))} and turn.node.state(PART) is GuardState.LIVE
        )

    run(scenario())


def test_what_is_not_guarded_needs_no_lease(turn: Round) -> None:
    turn.node.add(disk(DevNum(8, 32), "vda", ResourceId("local-1")))
    turn.node.used[DevNum(8, 32)] = MOUNTED
    run(turn.go(3))
    assert turn.node.store.ours() == {}


def test_a_conflict_is_reported_once(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.store.hold(B)
        turn.node.used[SECOND] = MOUNTED
        await turn.go(4)
        ((kind, text),) = turn.notices
        assert kind == "conflict" and "sdb is mounted at /srv here" in text and "node-2" in text
        assert turn.conflicts.warnings == [text]
        assert turn.node.store.calls.count("acquire") == 4  # but tried again and again
        turn.node.store.records.clear()
        await turn.go()
        assert set(turn.node.store.ours()) == {B}

    run(scenario())


def test_a_conflict_reaches_its_listener(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.used[SECOND] = MOUNTED
        turn.start()
        shown = turn.conflicts.warnings  # as the verbs get it
        turn.node.store.hold(B)
        await turn.go()
        assert len(shown) == 1

    run(scenario())


def test_a_use_that_is_over_is_no_conflict(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.policy = Policy()
        turn.node.used[SECOND] = MOUNTED
        await turn.go()
        turn.node.used.clear()
        turn.node.store.hold(B)
        turn.guard(SAN)
        await turn.go(2)
        assert turn.notices == []

    run(scenario())


# -- what others see ---------------------------------------------------------------------------------------------


def test_without_store_and_cache_every_named_lun_may_be_somebody_elses(turn: Round) -> None:
    turn.node.policy, turn.node.sessions, turn.node.store.out_of_reach = Policy(), True, True
    turn.node.add(disk(DevNum(8, 32), "vda", ResourceId("node-node-1:vda")))
    run(turn.go(2))
    assert turn.node.state(SECOND) is turn.node.state(PART) is GuardState.FREE  # guarded, and not ours
    assert turn.node.state(DevNum(8, 32)) is GuardState.UNGUARDED  # a name that says nothing beyond this node


def test_what_others_see_is_guarded_and_remembered(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.policy, turn.node.sessions = Policy(), True
        turn.node.store.seen = (NEIGHBOUR, NodeRecord(ME, "", ("wwn-a", "wwn-b"), True))
        await turn.go()
        assert turn.node.state(PART) is GuardState.FREE and turn.node.state(SECOND) is GuardState.UNGUARDED
        assert json.loads(turn.cache.read_text()) == {"wwn-a": ["node-2"], "wwn-z": ["node-2"]}
        turn.node.store.out_of_reach = True
        turn.start()  # another daemon, and the store is away
        await turn.go()
        assert turn.node.state(PART) is GuardState.FREE and turn.node.state(SECOND) is GuardState.UNGUARDED

    run(scenario())


def test_of_two_nodes_that_publish_at_once_each_sees_the_other(turn: Round, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a store that answers a whole round from one look at it, which came before either of them published."""
    store = turn.node.store

    async def look() -> Store:
        then = Store()
        then.records, then.turns, then.seen = dict(store.records), dict(store.turns), store.seen
        return then

    async def other_publishes(call: str) -> None:
        if call == "publish":
            store.seen = (NEIGHBOUR,)

    monkeypatch.setattr(store, "take_snapshot", look, raising=False)
    store.during = other_publishes
    run(turn.go())
    assert turn.node.devices.other_nodes.nodes_by_lun() == {lun: frozenset({OTHER.node}) for lun in NEIGHBOUR.luns}


def test_what_a_node_saw_outlives_it(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.policy, turn.node.sessions = Policy(), True
        turn.node.store.seen = (NEIGHBOUR,)
        await turn.go()
        turn.node.store.seen = (replace(NEIGHBOUR, live=False),)
        await turn.go(2)
        assert turn.node.state(PART) is GuardState.FREE

    run(scenario())


@pytest.mark.parametrize("content", ["", "{", "[]", "7", '{"wwn-a": 7}', "\0"])
def test_a_damaged_cache_makes_it_stricter(turn: Round, content: str) -> None:
    turn.cache.write_text(content)
    turn.node.policy, turn.node.sessions, turn.node.store.out_of_reach = Policy(), True, True
    run(turn.go())
    assert turn.node.state(SECOND) is GuardState.FREE and turn.node.devices.other_nodes.is_visibility_unknown()


# -- the store ---------------------------------------------------------------------------------------------------


def test_a_store_out_of_reach_raises_nothing_and_is_tried_again(turn: Round) -> None:
    async def scenario() -> None:
        turn.node.store.out_of_reach = True
        turn.node.used[SECOND] = MOUNTED
        await turn.go(2)
        assert turn.state == StoreHealth("the lease store did not answer", adopted=False)
        assert turn.node.state(SECOND) is GuardState.FREE
        turn.node.store.out_of_reach = False
        await turn.go()
        assert turn.state == StoreHealth(adopted=True)
        assert turn.node.state(SECOND) is GuardState.LIVE and turn.node.store.published

    run(scenario())


def test_an_error_of_ours_ends_nothing(turn: Round, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async def fail() -> None:
            raise RuntimeError("a mistake")

        with monkeypatch.context() as patched:
            patched.setattr(turn.node.store, "nodes", fail)
            await turn.go()
        turn.node.count(SECOND, uses=1)
        await turn.go(2)
        assert turn.node.store.ours() and turn.state == StoreHealth(adopted=True)

    run(scenario())


def test_a_lease_that_was_lost_meanwhile_is_taken_again(turn: Round) -> None:
    """The store forgot it: nothing new may start until it is granted anew, which is tried while it is in use."""

    async def scenario() -> None:
        await turn.go()
        await turn.node.take(turn.node.there[SECOND])
        turn.node.count(SECOND, uses=1)
        turn.node.store.records.clear()
        await turn.go()
        assert turn.node.state(SECOND) is not GuardState.LIVE
        await turn.go(3)
        assert turn.node.state(SECOND) is GuardState.LIVE and turn.node.store.ours()

    run(scenario())


def test_a_node_without_a_session_learns_that_it_was_taken_over(turn: Round, monkeypatch: pytest.MonkeyPatch) -> None:
    """A boot that was confirmed fenced gets no session any more, so it can publish nothing; it reads what it lost."""

    async def scenario() -> None:
        async def no_session(*_: object) -> None:
            raise LeaseLost("this node has no live session in the lease store")

        await turn.go()
        await turn.node.take(turn.node.there[SECOND])
        turn.node.count(SECOND, uses=1)
        turn.session = SessionFacts(1, 2, 30)  # another than it published under
        monkeypatch.setattr(turn.node.store, "publish", no_session)
        turn.node.store.records.clear()
        await turn.go()
        assert turn.node.state(SECOND) is not GuardState.LIVE

    run(scenario())


def test_what_is_seen_is_published_when_it_changes(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go(3)
        ((entries, digest),) = turn.node.store.published
        assert (read(entries).luns, digest) == ({"wwn-a", "wwn-b"}, turn.node.policy.digest)
        turn.session = SessionFacts(1, 2, 30)  # the record hangs on the session
        await turn.go(2)
        turn.node.add(disk(DevNum(8, 32), "sdc", ResourceId("wwn-c")))
        await turn.go(2)
        turn.node.store.out_of_reach = True
        await turn.go()
        turn.node.store.out_of_reach = False
        await turn.go(2)
        assert [len(read(entries).luns) for entries, _ in turn.node.store.published] == [2, 2, 3, 3]

    run(scenario())


def test_leases_of_before_are_taken_up_once(turn: Round) -> None:
    async def scenario() -> None:
        mine = turn.node.store.hold(A, ME)
        await turn.go(3)
        assert turn.node.held() == {A: (mine.token, "live")}
        assert turn.node.store.calls.count("adopt") == 1 and len(turn.notices) == 1

    run(scenario())


def test_what_the_system_lives_on_is_found_again(turn: Round) -> None:
    async def scenario() -> None:
        await turn.go()
        assert turn.node.state(SECOND) is GuardState.FREE
        turn.node.system = {SECOND: "holds /usr"}
        turn.node.add(disk(SECOND, "sdb", B, system="holds /usr"))
        turn.node.devices.classifier.write(turn.node.devices.known[SECOND])
        await turn.go()
        assert turn.node.state(SECOND) is GuardState.UNGUARDED

    run(scenario())


def test_a_slow_disk_for_what_others_see_holds_up_no_round(turn: Round, monkeypatch: pytest.MonkeyPatch) -> None:
    writers, answers = list[threading.Thread](), threading.Event()

    def write(*_: object) -> None:
        writers.append(threading.current_thread())
        assert writers[-1] is not threading.main_thread()
        answers.wait(HANG_S)

    async def scenario() -> None:
        turn.node.store.seen = (NEIGHBOUR,)
        monkeypatch.setattr(atomic_file, "write", write)
        await in_vain(turn.go(2), lambda: writers)
        answers.set()
        assert len(writers) == 1 and writers[0] is not threading.main_thread()

    run(scenario())


@pytest.mark.parametrize(
    ("error", "missed"), [(SessionMissing("x"), True), (SessionEnded("x"), True), (StoreUnavailable(NO_SESSION), False)]
)
def test_the_class_of_an_error_shows_status_that_the_session_is_missing(
    turn: Round, monkeypatch: pytest.MonkeyPatch, error: Exception, missed: bool
) -> None:
    async def fail(*_: object) -> None:
        raise error

    def no_session() -> bool:
        return (
            "no_session"
            in store_section(
                turn.node.store, turn.state, turn.conflicts, keeper_runs=lambda: True, granted_ttl_s=lambda: None
            )["store"]
        )

    with monkeypatch.context() as patch:
        patch.setattr(turn.node.store, "publish", fail)
        run(turn.go())
    assert no_session() is missed
    run(turn.go())
    assert not no_session()
