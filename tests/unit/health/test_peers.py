# SPDX-License-Identifier: GPL-2.0-or-later
"""The comparison of the nodes' states, from what they have published."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_peers import GUARDED, record, state_of

from enforcer.health import peers
from enforcer.model import node_state
from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import CODES
from enforcer.model.lease import Holder, NodeRecord
from enforcer.model.node_state import FindingSummary, GateState, GuardLevel, NodeState, summarize_guards


def found(*records, at=0):
    nodes = peers.peers_from_records(records)
    me = nodes.pop(at)
    return [(each.code, each.subject, each.disks) for each in peers.findings_for_node(me, nodes)]


@pytest.mark.parametrize(
    ("peer", "disks"),
    [
        (record("two", GUARDED | {"wwn-b": "a"}, policy="q"), ("wwn-b",)),
        (record("two", GUARDED | {"wwn-b": "o", "wwn-b/p1": "o"}, policy="q"), ("wwn-b",)),
        (record("two", GUARDED | {"wwn-b": "o"}), ("wwn-b",)),  # one rule may fit other disks there
        (record("two", GUARDED | {"wwn-b": "o"}, system=["wwn-b"]), ("wwn-b",)),
        (record("two", GUARDED, gate=GateState.OFF), ("wwn-a", "wwn-b")),
        (record("two", GUARDED, gate=GateState.OFF, live=False), ("wwn-a", "wwn-b")),
    ],
    ids=["audit", "off", "off by the same policy", "its system disk", "detached", "detached and silent"],
)
def test_both_nodes_name_the_peer_and_the_disk(peer, disks):
    records = (record("one", GUARDED), peer)
    assert found(*records) == [("peer-unguarded", "two", disks)]
    assert found(*records, at=1) == [("unguarded-here", "two", disks)]
    assert [(x.subject, x.disks) for x in peers.findings_for_cluster(peers.peers_from_records(records))] == [
        ("two", disks)
    ]


def settled(mine, theirs, policy):
    """The records of two nodes, after each has heard which parts the other lists."""
    asked = [*map(str, peers.listed_resources([record("one", mine), record("two", theirs)]))]
    records = (record("one", mine, asked=asked), record("two", theirs, asked=asked, policy=policy))
    assert sorted(map(str, peers.listed_resources(records))) == sorted(asked), "an answer is no new question"
    return records


@pytest.mark.parametrize("policy", ["p", "q"])
@pytest.mark.parametrize("whole", ["e", "o"])
def test_both_nodes_name_a_part_that_only_one_of_them_guards(whole, policy):
    records = settled({"wwn-b": whole, "wwn-b/p1": "e"}, {"wwn-b": whole, "wwn-b/p1": "o"}, policy)
    assert found(*records) == [("peer-unguarded", "two", ("wwn-b/p1",))]
    assert found(*records, at=1) == [("unguarded-here", "two", ("wwn-b/p1",))]


@pytest.mark.parametrize(
    ("mine", "theirs", "policy"),
    [
        (GUARDED, GUARDED, "q"),
        (GUARDED | {"wwn-b": "o"}, GUARDED | {"wwn-b": "o"}, "q"),
        (GUARDED | {"wwn-b/p2": "o"}, GUARDED | {"wwn-b/p2": "o"}, "q"),
        (GUARDED, GUARDED | {"wwn-its-own": "o"}, "q"),
        (GUARDED, GUARDED | {"wwn-b/lv-1": "o"}, "q"),
        (GUARDED | {"wwn-b": "o", "wwn-b/lv-1": "e"}, GUARDED | {"wwn-b": "o"}, "p"),
    ],
    ids=["other policy", "off on all", "part off on all", "local disk", "volume only there", "volume only here"],
)
def test_nodes_that_agree_have_no_finding(mine, theirs, policy):
    records = settled(mine, theirs, policy)
    assert (
        not found(*records)
        and not found(*records, at=1)
        and not [*peers.findings_for_cluster(peers.peers_from_records(records))]
    )


@pytest.mark.parametrize(
    ("records", "code"),
    [
        ([record("two", GUARDED, tells=False)], "peer-unknown"),
        ([record("two", GUARDED, boot="later")], "peer-unknown"),
        ([record("two", GUARDED, live=False), NodeRecord(Holder("two", "later", "s"), "", (), True)], "peer-unknown"),
        ([NodeRecord(Holder("two", "first", "s"), "", (), True)], "peer-unknown"),
        ([record("two", GUARDED, gate=GateState.UNPINNED)], "peer-unknown"),
        ([record("two", {"wwn-c": "e"}, gate=GateState.OFF)], "peer-unknown"),
        ([record("two", GUARDED, live=False)], "peer-silent"),
    ],
    ids=["older", "kept through a reboot", "two boots", "only a keeper", "unpinned", "detached", "silent"],
)
def test_a_node_that_may_not_enforce_is_never_taken_for_protected(records, code):
    assert found(record("one", GUARDED), *records) == [(code, "two", ("wwn-a", "wwn-b"))]


def test_an_unknown_node_that_sees_other_disks_is_no_finding():
    assert not found(record("one", GUARDED), record("two", {"wwn-c": "e"}, tells=False, live=False))


def test_the_last_policy_of_a_silent_node_blames_nobody():
    assert not found(record("one", {"wwn-a": "o"}), record("two", GUARDED, live=False))


def test_more_parts_than_a_state_lists_still_show_a_peer_that_differs():
    many = {"wwn-a": "e"} | {f"wwn-a/lv-{number}": "o" for number in range(500)}
    assert len(node_state.write(state_of(many), ["wwn-a"])) < 200
    assert not found(record("one", many), record("two", many))
    assert found(record("one", {"wwn-a": "e"}), record("two", many, policy="q"))[0][0] == "peer-unguarded"
    assert found(record("one", many), record("two", {"wwn-a": "o"}))[0][0] == "peer-unguarded"


def test_one_policy_excuses_no_detached_node_and_no_list_of_parts_is_a_difference():
    volume = {"wwn-a": "o", "wwn-a/lv-0": "e"}
    detached = record("two", volume, gate=GateState.OFF)
    assert found(record("one", volume), detached) == [("peer-unguarded", "two", ("wwn-a/lv-0",))]
    many = volume | {f"wwn-a/lv-{number}": "e" for number in range(500)}
    for mine in (volume, {"wwn-a": "o"}):
        assert not found(record("one", mine), record("two", many))
    assert found(record("one", {"wwn-a": "e"}), record("two", many, policy="q"))[0][0] == "peer-unguarded"


def test_the_state_of_a_node_with_many_luns_and_findings_stays_small():
    luns = {f"wwn-0x{number:032x}": "eo"[number > 2900] for number in range(3000)}
    findings = tuple(FindingSummary(code, x.severity, 99, False, "s" * 200) for code, x in CODES.items() if x.published)
    assert len(node_state.write(state_of(luns, findings=findings[:20]), luns)) <= node_state.SMALL_BYTES


NAMES = st.text('abc:"\\ é', min_size=1, max_size=3)
RESOURCES = st.builds(ResourceId, NAMES, st.lists(st.sampled_from(["p1", "p2", "lv-1"]), max_size=2).map(tuple))
JSON = st.recursive(
    st.none() | st.floats() | st.integers() | st.text("eoam0123-/", max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text("a/", max_size=3), inner, max_size=2),
    max_leaves=6,
)


@given(
    st.dictionaries(RESOURCES, st.sampled_from([GuardLevel.OFF, GuardLevel.AUDIT, GuardLevel.ENFORCE])), st.sets(NAMES)
)
def test_a_state_is_read_as_it_was_written(guards, names):
    state = NodeState("boot", ttl_s=30.0, guards=summarize_guards(guards.items()))
    text = node_state.write(state, names)
    assert text.isascii() and text.isprintable() and node_state.read(text, names) == state
    assert all(state.guards[resource.lun].level_of(resource.path) is guard for resource, guard in guards.items())


@given(st.sampled_from(["boot", "gate", "mode", "ttl", "luns", "more", "same", "findings", "later"]), JSON)
def test_a_damaged_state_raises_nothing(key, value):
    body = json.loads(node_state.write(state_of(GUARDED), GUARDED)) | {key: value}
    state = node_state.read(json.dumps(body), GUARDED)
    assert state == state_of(GUARDED) or key != "later"
    json.dumps(state and state.ttl_s, allow_nan=False)
