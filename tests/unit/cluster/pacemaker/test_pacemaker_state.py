# SPDX-License-Identifier: GPL-2.0-or-later
"""What crm_mon says is read as it is meant, or not at all."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cluster.pacemaker.pacemaker_state import parse_time, read_state
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

NODE = (
    '<node name="ha{n}" id="{n}" online="true" standby="false" standby_onfail="false" maintenance="false" '
    'pending="false" unclean="false" health="green" shutdown="false" expected_up="true" is_dc="true" type="member"/>'
)
RESOURCE = (
    '<resource id="{id}" resource_agent="ocf:heartbeat:Filesystem" role="{role}" active="true" orphaned="false" '
    'blocked="false" managed="true" failed="false" nodes_running_on="1"><node name="ha1" id="1"/></resource>'
)
STATE = f"""<pacemaker-result api-version="2.25" request="crm_mon">
  <pacemakerd sys_from="pacemakerd" state="running" last_updated="2026-11-22 11:40:26Z"/>
  <summary>
    <current_dc present="true" version="2.1.5" name="ha1" id="1" with_quorum="true" mixed_version="false"/>
    <cluster_options stonith-enabled="true" no-quorum-policy="stop" maintenance-mode="false"/>
  </summary>
  <nodes>{NODE.format(n=1)}{NODE.format(n=2)}</nodes>
  <resources>
    {RESOURCE.format(id="fs", role="Started")}
    <group id="g"><clone id="c">{RESOURCE.format(id="gfs:0", role="Starting")}</clone></group>
  </resources>
  <fence_history>
    <fence_event action="reboot" target="ha2" client="c.1" origin="ha1" status="pending"/>
    <fence_event action="reboot" target="ha2" client="c.1" origin="ha1" status="success" completed="2026-11-22"/>
    <fence_event action="on" target="ha3" client="c.1" origin="ha1" status="success" completed="2026-11-22"/>
    <fence_event action="off" target="ha3" client="c.1" origin="ha1" status="failed" completed="2026-11-22"/>
  </fence_history>
  <status code="0" message="OK"/>
</pacemaker-result>"""
WORDS = (
    'code="0"', 'state="running"', 'present="true"', 'with_quorum="true"', 'stonith-enabled="true"',
    'maintenance-mode="false"', 'online="true"', 'standby="false"', 'unclean="false"', 'pending="false"',
    'expected_up="true"', 'shutdown="false"', 'role="Started"', 'blocked="false"', 'managed="true"', 'failed="false"',
)  # grouped by meaning  # fmt: skip
PARTS = ("resources>", "nodes>", "summary>", "pacemakerd ", "status ", "current_dc ", "cluster_options ")


def test_the_state_is_read() -> None:
    state = read_state(STATE.encode())
    assert (state.with_quorum, state.stonith, state.maintenance) == (True, True, False)
    assert [(m.name, m.id, m.online, m.unclean, m.expected_up) for m in state.members] == [
        ("ha1", "1", True, False, True),
        ("ha2", "2", True, False, True),
    ]
    assert [(r.id, r.role, r.nodes, r.cloned) for r in state.running] == [
        ("fs", "Started", ("ha1",), False),
        ("gfs", "Starting", ("ha1",), True),
    ]


def test_of_the_history_only_what_turns_a_node_off_is_a_fencing() -> None:
    """A node that joins is unfenced ("on") in a healthy cluster, and that is under way for a while, too."""
    unfencing = '<fence_event action="on" target="ha1" client="c.1" origin="ha1" status="pending"/>'
    state = read_state(STATE.replace("<fence_history>", f"<fence_history>{unfencing}").encode())
    assert [(f.node, f.done) for f in state.fencings] == [("ha2", False), ("ha2", True)]


def test_a_fencing_is_abandoned_if_the_node_that_asked_for_it_is_lost_or_was_removed() -> None:
    away = STATE.replace('name="ha1" id="1" online="true"', 'name="ha1" id="1" online="false"')
    removed = STATE.replace('origin="ha1"', 'origin="ha9"')
    untold = STATE.replace('origin="ha1"', "")
    for text, abandoned in ((STATE, False), (away, True), (removed, True), (untold, False)):
        assert [f.abandoned for f in read_state(text.encode()).fencings] == [abandoned, False]


PACEMAKERD = STATE[STATE.index("  <pacemakerd ") : STATE.index("  <summary>")]


def printed_by(api: str, stack: str, options: str = 'stonith-enabled="true"') -> str:
    """The same state as a version prints it that has no element for pacemakerd."""
    stack = f'<summary><stack type="corosync"{stack}/>'
    changes = {PACEMAKERD: "", "<summary>": stack, 'api-version="2.25"': f'api-version="{api}"'}
    text = STATE.replace('stonith-enabled="true"', options)
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


VERSIONS = {
    "2.0.5": ("2.3", ""),
    "2.1.4": ("2.20", ""),
    "2.1.6": ("2.29", ' pacemakerd-state="running"'),
    "3.0.2": ("2.42", ' pacemakerd-state="running"', 'fencing-enabled="true" stonith-enabled="true"'),
    "later": ("2.50", ' pacemakerd-state="running"', 'fencing-enabled="true"'),
}


@pytest.mark.parametrize("form", VERSIONS.values(), ids=VERSIONS)
def test_each_version_of_pacemaker_is_read_alike(form: tuple[str, ...]) -> None:
    assert read_state(printed_by(*form).encode()) == read_state(STATE.encode())


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (printed_by("2.29", ""), "pacemakerd is in state ?"),
        (printed_by("", ""), "pacemakerd is in state ?"),
        (printed_by("2.42", ' pacemakerd-state=""'), "pacemakerd is in state ?"),
        (printed_by("2.42", ' pacemakerd-state="remote"'), "pacemakerd is in state remote"),
        (printed_by("2.42", ' pacemakerd-state="running"', ""), "whether fencing is enabled"),
        (printed_by("2.42", ' pacemakerd-state="running"', 'fencing-enabled="maybe"'), "neither true nor false"),
    ],
)
def test_a_version_that_should_say_it_and_does_not_is_unreadable(text: str, why: str) -> None:
    with pytest.raises(UnreadableOutput) as raised:
        read_state(text.encode())
    assert why in str(raised.value)


def test_fencing_is_enabled_only_if_all_its_attributes_say_so() -> None:
    text = printed_by("2.42", ' pacemakerd-state="running"', 'fencing-enabled="false" stonith-enabled="true"')
    assert not read_state(text.encode()).stonith


def test_a_pacemaker_that_shuts_down_still_knows_the_cluster() -> None:
    by_element = STATE.replace('state="running"', 'state="shutting_down"')
    by_attribute = printed_by("2.42", ' pacemakerd-state="shutting_down"')
    assert read_state(by_element.encode()).leaving and read_state(by_attribute.encode()).leaving
    assert not read_state(STATE.encode()).leaving


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-18 00:34:42Z",  # with TZ=UTC0
        "2026-12-18 01:34:42 +01:00",
        "2026-12-17 19:04:42 -05:30",
        "2026-12-18 00:34:42.123456Z",  # since 2.1.6
        "Fri Dec 18 00:34:42 2026",  # until 2.0.2
    ],
)
def test_a_time_is_the_same_instant_in_every_zone_and_form(text: str) -> None:
    assert parse_time(text) == 1797554082


@given(st.text(max_size=40) | st.from_regex(r"[0-9]{4}-[0-9]{2}-[0-9]{2} [0-9]{2}:[0-9]{2}:[0-9]{2} ?[+-]?[0-9:]{0,6}"))
def test_a_time_that_cannot_be_read_is_none(text: str) -> None:
    found = parse_time(text)
    assert found is None or isinstance(found, float)


@pytest.mark.parametrize("word", WORDS)
def test_a_value_that_is_missing_or_strange_makes_it_unreadable(word: str) -> None:
    """A "no" that nobody said would permit."""
    key = word.partition("=")[0]
    for instead in ("", f'{key}=""', f'{key}="perhaps"'):
        assert word in STATE
        with pytest.raises(UnreadableOutput):
            read_state(STATE.replace(word, instead, 1).encode())


@pytest.mark.parametrize("part", PARTS)
def test_a_part_that_is_missing_makes_it_unreadable(part: str) -> None:
    damaged = STATE.replace(f"<{part}", f"<other-{part}").replace(f"</{part}", f"</other-{part}")
    assert damaged != STATE
    with pytest.raises(UnreadableOutput):
        read_state(damaged.encode())


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "no XML"),
        ("<pacemaker-result>", "no XML"),
        ("<other/>", "something other"),
        ('<!DOCTYPE x [<!ENTITY a "b">]>' + STATE, "document type"),
        (STATE.replace('state="running"', 'state="starting_daemons"'), "starting_daemons"),
        (STATE.replace('present="true"', 'present="false"'), "no designated controller"),
        (STATE.replace('role="Started"', 'role="Levitating"'), "Levitating"),
        (STATE.replace("<fence_history>", '<fence_history status="1">'), "which fencings there were"),
        (
            '<pacemaker-result><status code="102" message="Not connected"><errors><error>Could not connect</error>'
            "</errors></status></pacemaker-result>",
            "Could not connect",
        ),
    ],
)
def test_what_pacemaker_does_not_know_is_unreadable_and_says_why(text: str, why: str) -> None:
    with pytest.raises(UnreadableOutput, match=why):
        read_state(text.encode())


@given(st.binary(max_size=200), st.integers(0, len(STATE)), st.integers(0, 60))
def test_no_garbage_escapes_as_another_error(garbage: bytes, at: int, cut: int) -> None:
    text = STATE.encode()
    for damaged in (garbage, text[:at] + garbage + text[at + cut :]):
        with contextlib.suppress(UnreadableOutput):
            read_state(damaged)
