# SPDX-License-Identifier: GPL-2.0-or-later
"""The entries by which a node tells of its uses without a lease."""

from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.disk_facts import LEFT, USE, PublishedFacts, UnleasedUse, read
from enforcer.model.disks.resource import ResourceId

_USES = st.frozensets(st.builds(UnleasedUse, st.text(min_size=1).map(ResourceId.parse), st.booleans()))


@given(_USES)
def test_they_are_read_as_they_were_written(uses):
    told = PublishedFacts(frozenset({"wwn-a"}), uses=uses)
    assert read(told.entries()) == told


@given(st.text())
def test_none_is_taken_for_a_lun(rest):
    told = read([USE + rest, LEFT])
    assert not told.luns and not told.disks
