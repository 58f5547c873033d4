# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node reads of the others' claims."""

import random

import pytest

from enforcer.daemon.claims import peers
from enforcer.model.disks import disk_facts
from enforcer.model.disks.disk_claims import ClaimKind
from enforcer.model.disks.disk_facts import PublishedFacts
from enforcer.model.lease import Holder, NodeRecord


@pytest.mark.parametrize("seed", range(20))
def test_claims_are_read_as_they_were_published(seed):
    dice = random.Random(seed)
    luns = frozenset(f"wwn-{dice.getrandbits(32):x}" for _ in range(dice.randrange(40)))
    claims = {lun: kind for lun in sorted(luns) if (kind := dice.choice([*ClaimKind, None]))}
    assert disk_facts.read(PublishedFacts(luns, claims=claims).entries()).claims == claims


def test_an_older_node_that_does_not_say_what_it_guards_claims_nothing():
    record = NodeRecord(
        Holder("node-2", "boot", "session"), "", (*PublishedFacts(frozenset({"wwn-a"})).entries(),), True
    )
    assert peers.claims_on({"wwn-a": "wwn-a"}, [record], ClaimKind.LASTING) == {}


def test_of_too_many_luns_that_nobody_lists_the_oldest_are_forgotten_but_none_of_this_node():
    before = {f"wwn-{number}": frozenset({"node-2"}) for number in range(peers.MAX_GONE + 2)}
    kept = peers.ever_listed(before, {"wwn-x": frozenset({"retired"})}, {"node-2"}, {"wwn-0"})
    assert before.keys() - kept.keys() == {"wwn-1"} and "wwn-x" not in kept
