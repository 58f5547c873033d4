# SPDX-License-Identifier: GPL-2.0-or-later
"""The CIBs and callers of the vendors' clusters, as tests/vm/pacemaker has recorded them with LAB_RECORD=1."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.obstacles import find_obstacles
from enforcer.cluster.pacemaker.pacemaker_caller import UNKNOWN_CALLER, PacemakerCaller
from enforcer.cluster.pacemaker.pacemaker_configuration import read_configuration
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_rules import decide
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, PacemakerNode, ResourceInstance
from enforcer.cluster.view import OpinionKind, ResolvedDevice, StorageTool, UseQuery
from enforcer.model.disks.resource import DevNum, ResourceId, UseKind

SAMPLES = Path(__file__).with_name("guides")
ON_SQLITE = ("system_id", "tagging", "nfs", "crypt", "iscsi", "drbd", "gfs2", "gfs2-luks")
MEMBERS = tuple(PacemakerNode(f"node-{n}", str(n), True, False, False, False, False, True) for n in (1, 2))
HAND = PacemakerCaller(by_hand=True)


def cib(name):
    return read_configuration((SAMPLES / f"{name}.xml").read_bytes())


def place(words):
    return DevNum.parse(words[0]), tuple(map(ResourceId.parse, words[1:]))


def calls(name, action=None, **wanted):
    """List the picture and the use of each recorded call that fits. There is at least one."""
    found = []
    for call in map(json.loads, (SAMPLES / f"{name}.jsonl").read_text().splitlines()):
        if action not in (None, call["agent"][1]) or any(call[key] != value for key, value in wanted.items()):
            continue
        running = (
            ResourceInstance(x, role, True, False, False, tuple(nodes), many)
            for x, role, nodes, many in call["running"]
        )
        picture = ClusterContext(
            Votes(int(call["node"][-1]), True, True, 2, 2),
            ClusterState(True, True, False, MEMBERS, tuple(running)),
            cib(name),
            {path: ResolvedDevice(*place(words)) for path, words in call["sites"].items()}.get,
            False,
            PacemakerCaller(*call["agent"]),
            frozenset(call["groups"]),
        )
        use = UseQuery(*place(call["place"]), tuple(call["aliases"]), UseKind(call["kind"]), is_disk=call["is_disk"])
        found.append((picture, replace(use, tool=call["tool"] and StorageTool(call["tool"]), leased=call["leased"])))
    assert found
    return found


def with_all(picture, **change):
    running = tuple(replace(each, **change) for each in picture.state.running)
    return replace(picture, state=replace(picture.state, running=running))


def started(picture, who=HAND):
    return replace(with_all(picture, role="Started", nodes=(picture.me.name,)), caller=who)


def on_the_standby(picture):
    return with_all(picture, role="Started", nodes=tuple(x.name for x in MEMBERS if x != picture.me))


def in_maintenance(picture):
    return replace(picture, state=replace(picture.state, maintenance=True))


@pytest.mark.parametrize("name", ON_SQLITE)
def test_each_request_of_a_start_needs_no_shared_store_and_is_refused_to_a_person(name):
    for picture, use in calls(name, "start", leased=False):
        assert decide(picture, use).kind is OpinionKind.VOUCHES, use
        assert decide(replace(on_the_standby(picture), caller=HAND), use).objects, use


@pytest.mark.parametrize("stonith", [False, True])
@pytest.mark.parametrize("quorate", [False, True])
def test_at_shutdown_the_stop_removes_its_tag_unless_another_node_could_start_unfenced(stonith, quorate):
    for picture, use in calls("tagging", "stop"):
        state, votes = replace(picture.state, leaving=True, stonith=stonith), replace(picture.votes, quorate=quorate)
        vouches = decide(replace(picture, state=state, votes=votes), use).kind is OpinionKind.VOUCHES
        assert vouches is (stonith or quorate)


@pytest.mark.parametrize("name", ["system_id", "tagging"])
@pytest.mark.parametrize("program", ["lvextend", "lvcreate"])
def test_lvm_works_on_a_group_only_while_it_is_active_here(name, program):
    for recorded, use in calls(name, program=program, tool="LVM"):
        picture = replace(recorded, caller=HAND)
        assert decide(picture, use).kind is decide(in_maintenance(picture), use).kind is OpinionKind.VOUCHES
        assert decide(picture, replace(use, tool=None)).objects
        assert decide(replace(picture, active_groups=frozenset()), use).objects
        assert decide(with_all(picture, role="Stopping"), use).objects
        assert decide(on_the_standby(picture), use).objects


def test_lvm_activates_no_volume_that_the_stop_of_the_resource_would_leave():
    picture, use = calls("system_id", program="lvcreate", tool="LVM", aliases=["lv:shared/backup", "vg:shared"])[0]
    narrow = tuple(replace(each, volumes=("shared/db",)) for each in picture.configuration.managed)
    picture = replace(picture, configuration=replace(picture.configuration, managed=narrow))
    assert decide(picture, use).objects and not decide(replace(picture, lease_store=True), use).objects


def test_under_a_lease_no_tool_passes_on_the_standby_and_no_agent_of_another_resource():
    picture, mount = calls("crypt", "start", kind="mount")[0]
    raw = replace(mount, kind=UseKind.WRITE_OPEN, leased=True)
    assert decide(on_the_standby(started(picture)), replace(raw, tool=StorageTool.OTHER)).objects
    assert decide(started(picture, PacemakerCaller("backup", "start")), raw).objects
    assert not decide(started(picture, PacemakerCaller("fs", "monitor")), raw).objects


@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.parametrize("who", [HAND, UNKNOWN_CALLER], ids=["a person", "a service"])
@pytest.mark.parametrize(
    ("name", "program"),
    [
        ("system_id", "vgchange"),
        ("system_id", "mount"),
        ("crypt", "cryptsetup"),
        ("gfs2-luks", "mount"),
        ("iscsi", "targetcli"),
    ],
)
def test_a_raw_open_of_a_filesystem_or_its_disk_is_refused_on_the_active_node(name, program, who, leased):
    picture, use = calls(name, "start", program=program)[0]
    raw = replace(use, kind=UseKind.WRITE_OPEN, tool=None, leased=leased)
    assert decide(started(picture, who), raw).objects and decide(in_maintenance(started(picture, who)), raw).objects
    assert decide(started(picture, who), replace(raw, tool=StorageTool.OTHER)).objects is not leased


@pytest.mark.parametrize("leased", [False, True])
def test_a_service_opens_another_volume_of_the_group_but_nobody_mounts_it(leased):
    picture, mount = calls("system_id", "", program="mount")[0]
    raw = replace(mount, kind=UseKind.WRITE_OPEN, leased=leased)
    assert not decide(picture, raw).objects and decide(replace(picture, caller=HAND), raw).objects
    assert decide(picture, mount).objects and decide(in_maintenance(picture), mount).objects


@pytest.mark.parametrize(("name", "is_alone"), [("crypt", True), ("gfs2-luks", False)])
def test_the_header_of_luks_is_changed_only_where_no_clone_has_it_unlocked(name, is_alone):
    picture, use = calls(name, "start", program="cryptsetup", kind="write-open")[0]
    assert decide(started(picture), replace(use, leased=True)).objects is not is_alone


def test_cryptsetup_resizes_the_map_of_the_resource_and_creates_no_other():
    _, table = calls("crypt", "start", kind="dm-load")[0]
    picture, mount = calls("crypt", "start", kind="mount")[0]
    assert decide(started(picture), replace(table, reloads=mount.dev)).kind is OpinionKind.VOUCHES
    assert decide(started(picture), replace(table, reloads=DevNum(253, 99))).objects


@pytest.mark.parametrize(("name", "by_volume"), [("system_id", False), ("gfs2-luks", True)])
def test_only_a_group_under_lvmlockd_is_leased_by_volume(name, by_volume):
    for picture, use in calls(name, "start", program="lvchange"):
        in_doubt = replace(picture, votes=replace(picture.votes, quorate=False))
        assert decide(picture, use).by_volume is decide(in_doubt, use).by_volume is by_volume


def test_a_clone_of_md_has_an_obstacle_with_any_store():
    cloned = read_configuration((SAMPLES / "md.xml").read_bytes().replace(b"group", b"clone"))
    assert "second node" in next(find_obstacles(cloned.managed, lease_store=True)).sentence


@pytest.mark.parametrize(("lease_store", "named"), [(False, {"md", "nvmet-lun"}), (True, {"nvmet-lun"})])
def test_only_the_clusters_that_would_not_start_have_an_obstacle(lease_store, named):
    names = (*ON_SQLITE, "md", "nvmet-lun")
    assert {name for name in names if [*find_obstacles(cib(name).managed, lease_store=lease_store)]} == named


def test_a_node_that_has_never_seen_its_peer_stops_nothing_on_its_own_evidence():
    picture, use = calls("tagging", "stop")[0]
    members = tuple(
        x if x == picture.me else replace(x, online=False, unclean=True, expected_up=False) for x in MEMBERS
    )
    assert decide(replace(picture, state=replace(picture.state, members=members)), use).kind is OpinionKind.NO_OBJECTION


def test_only_an_objection_that_ends_by_itself_is_worth_a_wait():
    picture, use = calls("system_id", "start", kind="mount")[0]
    assert decide(replace(picture, votes=replace(picture.votes, quorate=False)), use).may_pass
    assert not decide(replace(picture, state=replace(picture.state, leaving=True)), use).may_pass
    assert not decide(started(picture, PacemakerCaller("other", "stop")), use).may_pass
