# SPDX-License-Identifier: GPL-2.0-or-later
"""Malformed and huge values in what one node has published."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from lab_peers import GUARDED, record

from enforcer.daemon.checks.mark_peers import peers_in
from enforcer.health import peers
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.lease import UNREADABLE, Holder, NodeRecord
from enforcer.stores.exclusion import AbsenceTimes
from enforcer.stores.kubernetes.connection.api import _parsed
from enforcer.stores.sanlock import records

TWO = Holder("node-2", "boot", "session")
STATE = json.loads(disk_facts.read(record("node-2", GUARDED).luns).state)
WORDS = st.sampled_from(["", "e", "o", "2e", "wwn-a", "wwn-a/p1", "critical", "\ud800"])
VALUES = st.recursive(
    WORDS | st.none() | st.floats() | st.integers(), lambda x: st.lists(x) | st.dictionaries(WORDS, x), max_leaves=5
)


@given(st.sampled_from([*STATE, "same"]), VALUES)
@example("more", [[]])
def test_any_value_in_a_state_can_be_compared(key, value):
    odd = NodeRecord(TWO, "p", (*GUARDED, disk_facts.STATE + json.dumps(STATE | {key: value})), live=True)
    peers.listed_resources([odd])
    assert {
        x.subject for x in peers.findings_for_cluster(peers.peers_from_records([record("node-1", GUARDED), odd]))
    } <= {"node-1", "node-2"}


def test_huge_numbers_and_states_say_nothing():
    huge = "9" * 5000
    told = disk_facts.read(["a", f"about-names:{huge}", f"about-disk:{huge}::a", f"about-version:{huge}"])
    assert (told.luns, told.has_older_naming, told.disks) == ({"a"}, True, {}) and len(told.version) < 100
    for more in ({"more": {f"wwn-a/p{n}": "o" for n in range(999)}}, {"mode": huge * 99}):
        assert node_state.read(json.dumps(STATE | more), GUARDED) is None


@pytest.mark.parametrize("luns", [None, "wwn-a", [["wwn-a"]], {"wwn-a": 1}])
def test_sanlock_writes_back_what_it_cannot_read(luns):
    body = json.loads(records.SanlockRecords(nodes={"node-2": records.NodeEntry(TWO, 2)}).dump())
    body["nodes"][0]["luns"] = luns
    found = records.load(json.dumps(body).encode())
    assert found.nodes["node-2"].unread and json.loads(found.dump()) == body


def test_one_deep_object_leaves_the_rest_of_a_list_readable():
    rest = {"a": '"[{\\'}
    assert _parsed(json.dumps({"items": [rest, 0, rest]}).replace("0", "[" * 9000 + "]" * 9000).encode())["items"][
        ::2
    ] == [rest, rest]


def test_the_wait_for_a_takeover_does_not_run_while_a_session_is_unreadable():
    waiting = AbsenceTimes().after_read({}, [TWO], 1)
    assert waiting.since_ns and not waiting.after_read({"node-2": Holder("node-2", UNREADABLE, "")}, [TWO], 2).since_ns


def test_an_unreadable_record_excuses_no_mark():
    (peer,) = peers_in([NodeRecord(TWO, "", (), live=False, damaged="x", luns_unknown=True)], "node-1")
    assert peer.may_write_unguarded([])
