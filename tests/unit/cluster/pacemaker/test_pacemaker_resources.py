# SPDX-License-Identifier: GPL-2.0-or-later
"""Who is the cluster's own agent, and what it may do beside the resources of others."""

from __future__ import annotations

from dataclasses import replace

import pytest
from test_pacemaker_rules import DISK, LUN, ON_PART, VOLUME, WHOLE, having, member, running, with_fs

from enforcer.cluster.pacemaker.pacemaker_caller import PacemakerCaller
from enforcer.cluster.pacemaker.pacemaker_configuration import CibConfiguration, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_rules import decide
from enforcer.cluster.view import Opinion, OpinionKind, UseQuery
from enforcer.model.disks.resource import UseKind

START, STOP, MONITOR = (PacemakerCaller("fs", action) for action in ("start", "stop", "monitor"))
HAND = PacemakerCaller(by_hand=True)
WRITE = replace(ON_PART, kind=UseKind.WRITE_OPEN)
GROUP = CibConfiguration((ManagedResource("vg", (), ("data",)), ManagedResource("fs", ("/dev/vg/one",))))
DISK_OF_GROUP = UseQuery(DISK, (LUN,), aliases=("vg:data",), kind=UseKind.WRITE_OPEN)


def opinion(picture: ClusterContext, caller: PacemakerCaller, use: UseQuery = ON_PART) -> Opinion:
    return decide(replace(picture, caller=caller), use)


def test_the_clusters_own_start_needs_no_role_that_shows_it() -> None:
    """With record-pending=false the role is "Stopped" until the agent has ended."""
    assert opinion(with_fs(running("Stopped")), START).kind is OpinionKind.VOUCHES
    assert opinion(with_fs(running("Stopped", failed=True)), START).kind is OpinionKind.VOUCHES  # it is tried again
    for other in (PacemakerCaller(), HAND, MONITOR, PacemakerCaller("ip", "monitor")):
        assert opinion(with_fs(running("Stopped")), other).objects


def test_nor_does_its_stop() -> None:
    for role in ("Started", "Stopping"):
        assert opinion(with_fs(running(role, "ha1")), STOP, WRITE).kind is OpinionKind.VOUCHES
    assert opinion(with_fs(running("Started", "ha1")), HAND, WRITE).objects
    no_quorum = having(with_fs(running("Started", "ha1")), with_quorum=False)
    assert opinion(no_quorum, STOP, WRITE).kind is OpinionKind.NO_OBJECTION  # the lease store decides
    assert opinion(no_quorum, START).objects


def test_an_agent_may_manage_what_is_active_here() -> None:
    assert opinion(with_fs(running("Started", "ha1")), MONITOR, WRITE).kind is OpinionKind.VOUCHES


@pytest.mark.parametrize("caller", [START, STOP, MONITOR])
def test_no_agent_may_use_what_is_active_elsewhere(caller: PacemakerCaller) -> None:
    for use in (ON_PART, WRITE):
        assert opinion(with_fs(running("Started", "ha2")), caller, use).reason == "fs is active on ha2"


@pytest.mark.parametrize("role", ["Starting", "Stopping"])
def test_a_hand_beside_the_agent_at_work_is_refused(role: str) -> None:
    for use in (ON_PART, WRITE):
        found = opinion(with_fs(running(role, "ha1")), HAND, use)
        assert found.reason == "fs is active here, and only the cluster's own agent may use it"


def test_the_agent_of_another_resource_is_not_taken_for_the_one_that_the_role_names() -> None:
    """Whoever is unknown may be: a daemon can do the work for an agent."""
    starting = with_fs(running("Starting", "ha1"))
    assert opinion(starting, PacemakerCaller()).kind is OpinionKind.VOUCHES
    for other in (PacemakerCaller("ip", "start"), PacemakerCaller("backup", "monitor"), PacemakerCaller("ip", "stop")):
        assert opinion(starting, other).objects


def test_an_agent_covers_all_of_its_device_and_no_more() -> None:
    assert opinion(with_fs(running("Stopped")), START, UseQuery(DISK, (LUN,))).kind is OpinionKind.NO_OBJECTION


def test_the_agent_of_what_lies_below_may_start_before_what_stands_on_it() -> None:
    """A RAID, a replicated disk: the lease store decides."""
    for action in ("start", "stop"):
        assert opinion(with_fs(running("Stopped")), PacemakerCaller("raid", action)).kind is OpinionKind.NO_OBJECTION
        assert opinion(with_fs(running("Started", "ha2")), PacemakerCaller("raid", action)).objects
        assert opinion(with_fs(running("Started", "ha1")), PacemakerCaller("raid", action)).objects


@pytest.mark.parametrize("action", ["start", "stop"])
def test_lvm_writes_to_the_disks_of_its_group_while_the_cluster_starts_or_stops_it(action: str) -> None:
    """A system ID, a tag. Nobody else does beside it."""
    stopped = with_fs(running(id="vg"), running(), configuration=GROUP)
    assert opinion(stopped, PacemakerCaller("vg", action), DISK_OF_GROUP).kind is OpinionKind.VOUCHES
    assert opinion(stopped, HAND, DISK_OF_GROUP).objects
    elsewhere = with_fs(running("Started", "ha2", id="vg"), running(), configuration=GROUP)
    assert opinion(elsewhere, PacemakerCaller("vg", action), DISK_OF_GROUP).reason == "vg is active on ha2"


def test_resources_may_have_volumes_of_one_group_on_different_nodes() -> None:
    one, two = (ManagedResource(name, (), ("data",), volumes=(f"data/{name}",)) for name in ("one", "two"))
    state = (running("Stopped", id="one"), running("Started", "ha2", id="two"))
    picture = with_fs(*state, configuration=CibConfiguration((one, two)))
    for name in ("one", "one_rimage_0", "one_tmeta"):
        use = UseQuery(VOLUME, (LUN,), aliases=("vg:data", f"lv:data/{name}"), kind=UseKind.DM_LOAD)
        assert opinion(picture, PacemakerCaller("one", "start"), use).kind is OpinionKind.VOUCHES
    for name in ("two", "one_more"):
        use = UseQuery(VOLUME, (LUN,), aliases=("vg:data", f"lv:data/{name}"), kind=UseKind.DM_LOAD)
        assert opinion(picture, PacemakerCaller("one", "start"), use).reason == "two is active on ha2"


def test_in_standby_and_maintenance_a_hand_is_judged_as_before() -> None:
    standby = having(with_fs(running("Stopped")), members=(member(1, standby=True), *WHOLE.state.members[1:]))
    assert opinion(standby, HAND).objects
    assert opinion(having(with_fs(running("Stopped")), maintenance=True), HAND).kind is OpinionKind.NO_OBJECTION
