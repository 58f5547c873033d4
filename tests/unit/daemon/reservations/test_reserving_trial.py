# SPDX-License-Identifier: GPL-2.0-or-later
"""A trial promises only what the array has shown, disturbs no use, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from lab_node import A1, DISK, OTHER, PART, A, turn
from lab_reserving import LUN, TRANSPORTS, story
from lab_waiting import LONG_S, until

from enforcer.daemon.reservations import trial
from enforcer.daemon.reservations.trial import ReservationTrial
from enforcer.daemon.status.trial_verb import TrialVerb
from enforcer.model.lease import Granted, Guarantee
from enforcer.policy.rules import RuleMode
from enforcer.util.errors import BadConfiguration, EnforcerError, UsageError
from tools.rig.array import WE, WERO, Array, ScsiPath

everywhere = pytest.mark.parametrize("by", TRANSPORTS)


def trial_of(node):
    return ReservationTrial(node.reservations, node.world.hold(node.me, LUN, Guarantee.NONE))


def failed(found):
    return {check.name: check.says for check in found.checks if check.ok is False}


def left(world):
    return world.array.type, world.array.keys, world.roles(), world.array.written


@pytest.mark.parametrize(("by", "kind"), [("disk", "WE"), ("map", "WERO"), ("nvme", "WE")])
@story
async def test_a_good_array_passes_although_the_settings_do_not_name_it(world, by, kind):
    found = await trial_of(world.node("node-1", by, named="")).run()
    assert (found.fit, found.shared, found.persists, found.kind.name, failed(found)) == (True, True, True, kind, {})
    assert "abort" in world.array.changes() and left(world) == (0, {}, {}, [])


@everywhere
@pytest.mark.parametrize("fault", [{"can_persist": False}, {"never_persists": True}])
@story
async def test_an_array_that_forgets_passes_as_volatile(world, by, fault):
    world.array = Array(**fault)
    found = await trial_of(world.node("node-1", by)).run()
    assert (found.fit, found.persists, list(failed(found))) == (True, False, ["persistence"])


@everywhere
@pytest.mark.parametrize(
    ("fault", "check"),
    [
        ({"unknown": {"read"}}, "paths"),
        ({"kinds": ()}, "node"),
        ({"unknown": {"register"}}, "register"),
        ({"unknown": {"reserve"}}, "reserve"),
        ({"ignored": {"reserve"}}, "reserve"),
        ({"unknown": {"abort"}}, "abort"),
        ({"ignored": {"abort"}}, "abort"),
        ({"loses": {"register"}}, "register"),
        ({"loses": {"reserve"}}, "reserve"),
        ({"loses": {"abort"}}, "abort"),
    ],
    ids=str,
)
@story
async def test_an_array_fails_where_it_lacks_something_and_keeps_no_key(world, by, fault, check):
    world.array = Array(**{name: type(value)(value) for name, value in fault.items()})
    found = await trial_of(world.node("node-1", by)).run()
    assert (found.fit, list(failed(found))) == (False, [check]) and left(world) == (0, {}, {}, [])


@story
async def test_gateways_that_do_not_share_their_reservations_fail(world):
    node, apart = world.node("node-1", "map"), Array()
    node.links[0].array = apart
    found = await trial_of(node).run()
    assert not found.fit and "sda reports no reservation" in failed(found)["reserve"]
    assert not apart.keys and not world.array.keys


@story
async def test_an_array_that_registers_hosts_and_not_paths_passes(world):
    node = world.node("node-1", "map")
    node.links[1].who = node.links[0].who
    assert (await trial_of(node).run()).shared and left(world) == (0, {}, {}, [])


@everywhere
@story
async def test_an_array_without_wear_passes_for_whole_luns_only(world, by):
    world.array.kinds = (WE, WERO)
    found = await trial_of(world.node("node-1", by)).run()
    assert (found.fit, found.shared, list(failed(found))) == (True, False, ["shared"])


@everywhere
@story
async def test_nothing_is_sent_beside_a_foreign_key(world, by):
    world.array.keys["stranger"] = 0x1234
    found = await trial_of(world.node("node-1", by)).run()
    assert "the key 0x1234 is registered there" in failed(found)["keys"] and world.array.changes() == []


@everywhere
@story
async def test_a_foreign_key_that_comes_meanwhile_stays(world, by):
    world.array.first["reserve"] = lambda: world.array.keys.update(stranger=0x1234)
    assert not (await trial_of(world.node("node-1", by)).run()).fit
    assert left(world) == (0, {"stranger": 0x1234}, {}, [])


@story
async def test_nothing_is_sent_with_a_dead_path_a_key_of_multipathd_or_the_host_identifier_of_another_node(world):
    dead, keyed, clone = world.node("node-1", "map"), world.node("node-2", "map"), world.node("node-3", "nvme")
    dead.links[1].down, keyed.multipathd.key = True, "0x2"
    published = SimpleNamespace(luns=(), initiators=frozenset({"nvme." + b"node-3".ljust(16, b"\0").hex()}))
    clone.neighbours.append(SimpleNamespace(node="node-4", active=True, published=published))
    for node, said in ((dead, "sdb: No such device"), (keyed, "has a reservation_key"), (clone, "from node-4")):
        assert said in str(failed(await trial_of(node).run()))
    assert world.array.changes() == []


@everywhere
@story
async def test_a_reservation_that_holds_an_evicted_node_back_is_not_touched(world, by):
    holder, taker = world.node("node-1", by), world.node("node-2", by)
    await holder.mount()
    holder.pauses()
    await taker.mount()
    await taker.umount()
    before = world.array.changes()
    with pytest.raises(EnforcerError, match=r"still reserved for node-1 \(evicted\)") as caught:
        await trial_of(taker).run()
    assert caught.value.hint == "enforcer who wwn-a shows its keys"
    assert world.array.changes() == before and not any(holder.writes())


@everywhere
@story
async def test_the_keys_go_without_the_store(world, by):
    node = world.node("node-1", by)
    world.array.first["register"] = lambda: setattr(node, "cut_off", True)
    with pytest.raises(EnforcerError, match="did not answer"):
        await trial_of(node).run()
    assert not world.array.keys


@story
async def test_nothing_is_reserved_once_the_lease_has_gone(world):
    world.array.first["register"] = world.records.clear
    with pytest.raises(EnforcerError, match="taken over"):
        await trial_of(world.node("node-1")).run()
    assert "reserve" not in world.array.changes() and left(world) == (0, {}, {}, [])


@everywhere
@story
async def test_a_command_that_lands_after_the_trial_is_undone(world, by, monkeypatch):
    monkeypatch.setattr(trial, "RETRY_S", 0)
    attempt = trial_of(node := world.node("node-1", by))
    found, go_on = await world.given_up("reserve", attempt.run())
    assert not found.fit and "may keep a key" in failed(found)["clean"]
    go_on()
    await node.answered()
    sweep = asyncio.create_task(attempt.remove_leftovers())
    await until(lambda: not world.array.keys)
    await node.round()
    await sweep
    assert left(world) == (0, {}, {}, [])


@everywhere
@story
async def test_the_next_daemon_removes_the_keys_of_one_that_was_killed(world, by):
    node, at_death = world.node("node-1", by, named=""), []
    world.array.first["abort"] = lambda: at_death.extend(
        (dict(world.array.keys), world.array.holder, {**world.members})
    )
    await trial_of(node).run()
    world.array.type, (world.array.keys, world.array.holder, members) = WERO, at_death
    world.members.update(members)
    node.start(named="")
    await node.reservations.leave(world.records[LUN, "node-1"])
    assert left(world) == (0, {}, {}, [])


# -- with the real leases of a node ---------------------------------------------------------------------------------


@pytest.fixture
def array(node):
    node.disks.targets[DISK] = ScsiPath(made := Array(), "node-1")
    return made


def verb(node, store=None):
    return TrialVerb(
        node.devices.catalogue, node.leases.idle_luns, node.reservations(), store or node.store, lambda *_: None
    )


@story
async def test_the_trial_holds_the_lease_and_a_caller_here_waits_for_its_end(node, array):
    go_on = array.hang("abort")
    answer = asyncio.create_task(verb(node).answer({"lun": A.lun}))
    await until(lambda: "abort" not in array.first)
    assert list(node.store.ours()) == [A]
    caller = asyncio.create_task(node.leases.acquire(node.there[PART], 1, {}, budget_s=LONG_S))
    await turn(50)
    assert not caller.done()
    go_on()
    assert isinstance(await caller, Granted) and not array.keys and list(node.store.ours()) == [A1]
    assert (await answer)["setting"] == '[lost]\nreservation = ["wwn-a"]\n'


@story
async def test_the_trial_ends_cleanly_if_its_asker_is_cancelled(node, array):
    go_on, trials = array.hang("abort"), verb(node)
    answer = asyncio.create_task(trials.answer({"lun": A.lun}))
    await until(lambda: "abort" not in array.first)
    answer.cancel()
    go_on()
    await until(lambda: not node.store.ours())
    assert not array.keys and not node.store.members[A.lun]


@story
async def test_the_setting_accepts_what_the_array_forgets_and_is_missing_if_it_fails(node, array):
    array.never_persists = True
    assert (await verb(node).answer({"lun": A.lun}))["setting"].endswith("\nreservation_volatile = true\n")
    array.unknown.add("abort")
    assert (await verb(node).answer({"lun": A.lun}))["setting"] == "" and not node.store.ours()


@pytest.mark.parametrize(
    ("case", "said"),
    [
        ("used here", "this node uses it"),
        ("used elsewhere", "in use on node-2"),
        ("stranded", "stranded: node-2"),
        ("watched", "no rule enforces"),
        ("unguarded", "no rule enforces"),
        ("system", "sda1 holds /usr"),
        ("unreadable", "cannot be read"),
        ("no store", "did not answer"),
    ],
)
@story
async def test_a_lun_that_may_be_in_use_is_refused(node, array, case, said, monkeypatch):
    if case == "used here":
        await node.take(node.there[PART])
    if case in ("used elsewhere", "stranded"):
        node.store.hold(A1, guarantee=Guarantee.RESERVATION)
    if case == "stranded":
        del node.store.present[OTHER.node]
    if case in ("watched", "unguarded"):
        rules = (replace(node.policy.rules[0], mode=RuleMode.AUDIT),) if case == "watched" else ()
        node.policy = replace(node.policy, rules=rules)
        node.build()
    if case == "system":
        node.add(replace(node.there[PART], system="holds /usr"))
    if case == "unreadable":
        # This open always fails, so no file is left to close.
        monkeypatch.setattr("enforcer.daemon.checks.marks.read_all_marks", lambda *_, **__: open("/"))  # noqa: SIM115, raises
    node.store.out_of_reach, before = case == "no store", dict(node.store.records)
    with pytest.raises(EnforcerError, match=said):
        await verb(node).answer({"lun": A.lun})
    assert array.changes() == [] and node.store.records == before


@story
async def test_a_request_that_cannot_be_met_says_why(node):
    for request, store, error in (
        ({"lun": 7}, None, UsageError),
        ({"lun": "wwn-none"}, None, EnforcerError),
        ({"lun": A.lun}, SimpleNamespace(name="sqlite"), BadConfiguration),
    ):
        with pytest.raises(error) as raised:
            await verb(node, store).answer(request)
        assert raised.value.hint


@pytest.mark.parametrize("adapters", ["0011", "0101", "0110", "0000"])
@story
async def test_an_array_that_registers_by_adapter_passes_in_any_order_of_the_paths(world, adapters):
    node = world.node("node-1", "map", paths=4)
    for link, adapter in zip(node.links, adapters, strict=True):
        link.who = f"node-1,i,0x{adapter}"
    for _ in range(3):
        found = await trial_of(node).run()
        assert (found.shared, found.refuses, failed(found)) == (True, "1" in adapters, {})
        assert left(world) == (0, {}, {}, [])


@story
async def test_no_registration_comes_while_the_array_works_on_another(world):
    plain, busy, second = world.array.register, threading.Lock(), threading.Event()

    def register(*arguments):
        if busy.locked():
            second.set()
        with busy:
            second.wait(0.02)
            return plain(*arguments)

    world.array.register = register
    assert (await trial_of(world.node("node-1", "map", paths=3)).run()).shared
    assert not second.is_set()


@pytest.mark.parametrize(
    ("fault", "shown"),
    [
        ({}, True),
        ({"ignored": {"flush"}}, True),
        ({"unknown": {"flush"}}, True),
        ({"ignored": {"empty write"}}, True),
        ({"ignored": {"flush", "empty write"}}, False),
        ({"enforces": False}, False),
    ],
)
@story
async def test_a_refusal_is_shown_without_data_or_the_test_says_that_it_was_not(world, fault, shown):
    world.array = Array(**fault)
    found = await trial_of(world.node("node-1", "map")).run()
    assert found.refuses is shown and ("was not shown" in failed(found).get("refusal", "")) is not shown
    assert left(world) == (0, {}, {}, [])
