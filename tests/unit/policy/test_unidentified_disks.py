# SPDX-License-Identifier: GPL-2.0-or-later
"""A lease keeps no other node off a disk that each of them calls by another name. Rules that speak of it refuse it."""

from __future__ import annotations

from pathlib import Path

import pytest
from policy_samples import device, intent, policy, rule

from enforcer.model.disks.resource import ResourceId, UseKind
from enforcer.policy.engine import NO_FACTS, Decision, PolicyFacts, PolicyVerdict, apply_guard, decide, decide_guard
from enforcer.policy.parse import load
from enforcer.policy.rules import RULE_USES, Match, Policy, RuleMode

SHIPPED = Path(__file__).resolve().parents[3] / "policy"
VDB = device(
    ResourceId("node-n1:vdb"), name="vdb", aliases=("/dev/vdb",), unidentified="vdb reports no identity", size_bytes=1
)
NAMED = Match(device=("/dev/vdb",))


def judged(some: Policy, kind: UseKind = UseKind.MOUNT, facts: PolicyFacts = NO_FACTS) -> Decision:
    """What a caller hears, as the daemon decides it."""
    return apply_guard(decide(some, intent(kind, VDB), facts), decide_guard(some, VDB, facts))


def test_a_rule_that_names_it_refuses_it_and_says_what_to_do() -> None:
    decision = judged(policy(rule(match=NAMED)))
    assert (decision.action, decision.mode, decision.rule) == (PolicyVerdict.REFUSE, RuleMode.ENFORCE, "r")
    assert "vdb reports no identity" in decision.reason and "[disks] of enforcer.toml" in decision.reason


def test_so_does_a_rule_that_says_that_its_disks_are_shared() -> None:
    assert judged(policy(rule(multi_attached=True))).action is PolicyVerdict.REFUSE


@pytest.mark.parametrize("kind", sorted(RULE_USES))
def test_it_is_refused_for_every_use_if_a_rule_names_it_for_one(kind: UseKind) -> None:
    """Another rule, or none, would give a lease that no other node ever meets."""
    mounts = rule("mounts", on=frozenset({UseKind.MOUNT}), match=NAMED)
    for some in (policy(mounts), policy(mounts, rule("all"))):
        assert judged(some, kind).action is PolicyVerdict.REFUSE, some


@pytest.mark.parametrize(
    ("more", "facts"),
    [
        ({}, NO_FACTS),
        ({"match": Match(device=("*",))}, NO_FACTS),
        ({"match": Match(device=("wwn-*", "/dev/*"))}, NO_FACTS),
        ({"match": NAMED, "multi_attached": False}, NO_FACTS),
        ({"match": NAMED, "multi_attached": True}, PolicyFacts(alone=True)),
    ],
    ids=[
        "no mask",
        "a mask for everything",
        "the same beside a mask for others",
        "the rule says that it is not shared",
        "a store for one node",
    ],
)
def test_a_disk_of_this_node_alone_is_leased_as_before(more: dict[str, object], facts: PolicyFacts) -> None:
    assert judged(policy(rule(**more)), facts=facts).action is PolicyVerdict.LEASE


def test_the_shipped_policy_permits_it() -> None:
    shipped = load([SHIPPED])
    assert {judged(shipped, kind).action for kind in RULE_USES} == {PolicyVerdict.PERMIT}
    assert not decide_guard(shipped, VDB).guarded


def test_a_rule_that_only_records_does_not_make_another_one_refuse() -> None:
    watched = rule("watched", mode=RuleMode.AUDIT, on=frozenset({UseKind.SWAP}), match=NAMED)
    some = policy(watched, rule("all"))
    assert judged(some, UseKind.MOUNT).action is PolicyVerdict.LEASE
    recorded = judged(policy(watched), UseKind.SWAP)
    assert (recorded.action, recorded.mode) == (PolicyVerdict.REFUSE, RuleMode.AUDIT)


def test_a_disk_whose_name_cannot_be_determined_is_refused_where_no_rule_matches() -> None:
    """A rule may mean it by the name that could not be found out."""
    disk = device(ResourceId("wwn-a"), problem="sda has not been read yet", unidentified="sda has not been read yet")
    decision = decide(
        policy(rule(match=Match(device=("given-db",)))), intent(dev=disk), PolicyFacts(unresolved=disk.problem)
    )
    assert decision.action is PolicyVerdict.REFUSE and "has not been read yet" in decision.reason
