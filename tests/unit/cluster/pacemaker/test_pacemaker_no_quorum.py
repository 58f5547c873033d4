# SPDX-License-Identifier: GPL-2.0-or-later
"""With no-quorum-policy=ignore, fencing stands in for the quorum, and nothing else does."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from test_pacemaker_rules import GONE, LOST, ON_PART, WHOLE, having, member, running
from test_pacemaker_state import NODE, STATE
from test_pacemaker_view import HEALTHY, Cluster
from test_pacemaker_view import cluster as cluster

from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_rules import decide, is_quorum_waived, membership_objection
from enforcer.cluster.pacemaker.pacemaker_state import ignores_quorum, read_state
from enforcer.cluster.view import FencingEvent, OpinionKind, Quorum

ALONE = Votes(1, quorate=False, two_node=False, total=1, expected=2)
SURVIVOR = having(
    replace(WHOLE, votes=ALONE),
    with_quorum=False,
    _ignores_quorum=True,
    members=(member(1), member(2, **GONE)),
    running=(running("Starting", "ha1"),),
)
NO_QUORUM, NOT_FENCED = "no quorum: 1 of 2 votes", "fencing not confirmed for ha2"
REFUSED = {
    "another policy": (having(SURVIVOR, _ignores_quorum=False), NO_QUORUM),
    "no stonith": (having(SURVIVOR, stonith=False), NO_QUORUM),
    "no startup-fencing": (
        replace(SURVIVOR, configuration=replace(WHOLE.configuration, startup_fencing=False)),
        NO_QUORUM,
    ),
    "Pacemaker has not heard of the cut": (having(SURVIVOR, with_quorum=True), NO_QUORUM),
    "nor of a second cut": (having(SURVIVOR, members=(member(1), member(2))), NO_QUORUM),
    "lost": (having(SURVIVOR, members=(member(1), member(2, **LOST))), NOT_FENCED),
    "never seen": (having(SURVIVOR, members=(member(1), member(2, unclean=True, **GONE))), NOT_FENCED),
    "being fenced": (having(SURVIVOR, fencings=(FencingEvent("ha2", "k", done=False),)), NOT_FENCED),
}


@pytest.mark.parametrize("lease_store", [True, False])
def test_the_survivor_of_a_fencing_starts_its_resource(lease_store: bool) -> None:
    assert decide(replace(SURVIVOR, lease_store=lease_store), ON_PART).kind is OpinionKind.VOUCHES


@pytest.mark.parametrize("lease_store", [True, False])
@pytest.mark.parametrize(("picture", "reason"), REFUSED.values(), ids=REFUSED)
def test_when_uncertain_the_start_is_refused_and_waits(picture: ClusterContext, reason: str, lease_store: bool) -> None:
    picture = replace(picture, lease_store=lease_store)
    opinion = decide(picture, ON_PART)
    assert (opinion.kind, opinion.reason, opinion.may_pass) == (OpinionKind.OBJECTS, reason, True)
    assert membership_objection(picture, member(1)) == opinion and not is_quorum_waived(picture)


def test_a_remote_node_is_online_without_a_vote() -> None:
    remote = replace(member(3), name="far", id="far")
    assert not decide(having(SURVIVOR, members=(*SURVIVOR.state.members, remote)), ON_PART).objects


def test_the_waiver_ends_no_other_refusal() -> None:
    assert decide(having(SURVIVOR, running=(running("Stopped"),)), ON_PART).objects
    leaving = decide(having(SURVIVOR, leaving=True), ON_PART)
    assert (leaving.reason, leaving.may_pass) == ("Pacemaker is shutting down on this node", False)


@pytest.mark.parametrize("policy", ["ignore", "stop", "freeze", "demote", "suicide", "fence", "unknown", None])
def test_the_policy_is_the_one_that_crm_mon_reports(policy: str | None) -> None:
    text = STATE.replace('no-quorum-policy="stop"', f'no-quorum-policy="{policy}"' if policy else "")
    assert ignores_quorum(read_state(text.encode())) is (policy == "ignore")


@pytest.mark.parametrize(
    ("pairs", "is_on"),
    [
        ("", True),
        ('<nvpair id="a" name="startup-fencing" value="Yes"/>', True),
        ('<nvpair id="a" name="startup-fencing" value="on"/><nvpair id="b" name="startup-fencing" value="0"/>', False),
        ('<nvpair id-ref="off"/>', False),
    ],
)
def test_startup_fencing_is_on_only_if_no_set_can_switch_it_off(pairs: str, is_on: bool) -> None:
    text = f"""<configuration><crm_config><cluster_property_set id="s">{pairs}</cluster_property_set></crm_config>
    <resources/><rsc_defaults><nvpair id="off" name="startup-fencing" value="false"/></rsc_defaults></configuration>"""
    assert read_configuration(text.encode()).startup_fencing is is_on


def test_status_and_fencing_on_demand_learn_of_the_waiver(cluster: Cluster) -> None:
    def told(peer: str) -> tuple[Quorum, Quorum, str]:
        text = HEALTHY.replace('with_quorum="true"', 'with_quorum="false"').replace('"stop"', '"ignore"')
        cluster.says("crm_mon", text.replace(NODE.format(n=2), peer))
        health = asyncio.run(cluster.view().health())
        return asyncio.run(cluster.view().quorum()), health.quorum, health.summary

    cluster.votes = ALONE
    lost = NODE.format(n=2).replace('online="true"', 'online="false"')
    *quorum, line = told(lost)
    assert quorum == [Quorum.LOST] * 2 and "NO QUORUM" in line and NOT_FENCED in line
    *quorum, line = told(lost.replace('expected_up="true"', 'expected_up="false"'))
    assert quorum == [Quorum.HELD] * 2 and "no quorum needed (1 of 2 votes)" in line and "refused" not in line
    cluster.says("crm_mon", "")
    assert asyncio.run(cluster.view().quorum()) is Quorum.LOST
