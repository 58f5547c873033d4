# SPDX-License-Identifier: GPL-2.0-or-later
"""The JSON of a roster."""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.reservations.roster import RosterMember, RosterRole
from enforcer.stores import rosters

MEMBERS = st.builds(
    RosterMember,
    st.text(),
    st.text(),
    st.integers(0, 2**64 - 1),
    st.sampled_from(RosterRole),
    st.lists(st.text(), max_size=2).map(tuple),
    st.integers(0, 9),
)
ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)
(ONE,) = rosters.encode_members([RosterMember("node-1", "boot-1", 7, RosterRole.WRITER)])


@given(st.lists(MEMBERS, max_size=3))
def test_members_come_back_as_they_were_written(members: list[RosterMember]) -> None:
    assert rosters.decode_members(json.loads(json.dumps(rosters.encode_members(members)))) == tuple(members)


@given(ANY_JSON, st.sampled_from(sorted(ONE)))
def test_any_json_is_a_roster_or_a_value_error(value: object, field: str) -> None:
    for told in (value, [{**ONE, field: value}]):
        with contextlib.suppress(ValueError):
            rosters.decode_members(told)


@pytest.mark.parametrize("field", sorted(ONE))
def test_a_member_without_a_field_is_not_skipped(field: str) -> None:
    with pytest.raises(ValueError, match="damaged"):
        rosters.decode_members([{name: value for name, value in ONE.items() if name != field}])


def test_a_field_of_a_later_version_is_ignored() -> None:
    assert rosters.decode_members([{**ONE, "later": 1}]) == rosters.decode_members([ONE])
