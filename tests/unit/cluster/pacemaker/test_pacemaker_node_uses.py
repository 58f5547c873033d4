# SPDX-License-Identifier: GPL-2.0-or-later
"""On the store sqlite, a use that another node has published refuses a start, and nothing else."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lab_waiting import LONG_S
from test_pacemaker_guides import HAND, calls, in_maintenance, with_all
from test_pacemaker_view import HEALTHY, USE, WHOLE, Cluster

from enforcer.cluster.pacemaker import pacemaker, published_uses
from enforcer.cluster.pacemaker.node_uses import decode, encode
from enforcer.cluster.pacemaker.pacemaker_caller import UNKNOWN_CALLER, PacemakerCaller
from enforcer.cluster.pacemaker.pacemaker_rules import decide
from enforcer.cluster.pacemaker.pacemaker_state import read_state
from enforcer.cluster.pacemaker.published_uses import PublishedUses, TransientObjection
from enforcer.cluster.pacemaker.uses_elsewhere import needs_store, with_manual_advice
from enforcer.cluster.view import Opinion, OpinionKind
from enforcer.model.disks.resource import ResourceId

WORD = st.text(st.characters(codec="utf-8", exclude_characters="/"), min_size=1)
RESOURCES = st.frozensets(st.builds(ResourceId, WORD, st.lists(WORD, max_size=2).map(tuple)), max_size=5)


def peer(picture):
    return next(each for each in picture.state.members if each != picture.me)


def with_peer(picture, **change):
    members = tuple(replace(x, **change) if x == peer(picture) else x for x in picture.state.members)
    return replace(picture, state=replace(picture.state, members=members))


class Told:
    """Stands for the attribute."""

    def __init__(self, uses):
        self.now, self.limits, self._published = uses, [], PublishedUses(self)

    async def uses(self, limit_s):
        self.limits.append(limit_s)
        return self.now

    def objection(self, picture, use):
        opinion = asyncio.run(self._published.amend(Opinion(OpinionKind.VOUCHES, ""), picture, use))
        return opinion if opinion.objects else None


def objection(picture, use, uses):
    return Told(uses).objection(picture, use)


@given(RESOURCES)
def test_a_value_decodes_to_its_resources_and_needs_no_quoting(resources):
    value = encode("0a", resources)
    assert decode(value) == resources and not set(value) & set(" \"'<>&\\=\n")


@given(st.text())
def test_a_value_of_another_format_says_nothing(text):
    assert decode(f"2:0a:{text}") is None and decode("") is None and decode("(null)") is None
    decode(f"1:0a:{text}")


@pytest.mark.parametrize("name", ["system_id", "tagging", "nfs", "iscsi", "drbd"])
def test_each_request_of_an_exclusive_start_is_refused_while_the_other_node_has_its_disk(name):
    for picture, use in calls(name, "start"):
        found = objection(picture, use, {peer(picture).name.upper(): frozenset(use.resources)})
        assert found.objects and found.holder == peer(picture).name and found.may_pass and found.is_for_agent


@pytest.mark.parametrize(("name", "action"), [("gfs2", "start"), ("gfs2-luks", "start"), ("tagging", "stop")])
def test_neither_a_stop_nor_a_resource_that_nodes_share_is_refused(name, action):
    for picture, use in calls(name, action):
        assert objection(picture, use, {peer(picture).name: frozenset(use.resources)}) is None


@pytest.mark.parametrize("action", ["migrate_from", "migrate_to", "monitor", "demote"])
def test_no_other_action_of_the_agent_is_refused(action):
    picture, use = calls("system_id", "start", kind="mount")[0]
    picture = replace(picture, caller=replace(picture.caller, action=action))
    assert objection(picture, use, {peer(picture).name: frozenset(use.resources)}) is None


def test_an_exclusive_volume_of_lvmlockd_is_activated_beside_the_other_nodes_volumes():
    picture, use = calls("system_id", "start", kind="dm-load")[0]
    use = replace(use, resources=(ResourceId(use.resources[0].lun),))  # a table whose volume is not known yet
    locked = tuple(replace(each, locked=bool(each.volume_groups)) for each in picture.configuration.managed)
    uses = {peer(picture).name: frozenset({ResourceId(use.resources[0].lun, ("other",))})}
    assert objection(picture, use, uses)
    assert not objection(replace(picture, configuration=replace(picture.configuration, managed=locked)), use, uses)


@pytest.mark.parametrize(("role", "is_refused"), [("Starting", True), ("Migrating", False), ("Started", False)])
def test_a_start_by_systemd_is_known_by_the_role(role, is_refused):
    picture, use = calls("system_id", "start", kind="mount")[0]
    picture = replace(with_all(picture, role=role, nodes=(picture.me.name,)), caller=UNKNOWN_CALLER)
    assert bool(objection(picture, use, {peer(picture).name: frozenset(use.resources)})) is is_refused


def test_a_value_counts_only_for_another_node_that_is_online_and_for_the_same_part_of_the_disk():
    picture, use = calls("system_id", "start", kind="mount")[0]
    name, same = peer(picture).name, frozenset(use.resources)
    assert objection(picture, use, {name: frozenset({ResourceId(use.resources[0].lun)})})
    assert not objection(with_peer(picture, online=False), use, {name: same})
    assert not objection(picture, use, {picture.me.name: same, "departed": same})
    assert not objection(picture, use, {name: frozenset({ResourceId(use.resources[0].lun, ("other",))})})
    assert not objection(picture, replace(use, running=True), {name: same})


@pytest.mark.parametrize("end", ["new value", "offline"])
def test_a_value_that_vanishes_under_a_waiting_start_still_counts_until_its_node_says_more_or_is_offline(end):
    picture, use = calls("system_id", "start", kind="mount")[0]
    told = Told({peer(picture).name: frozenset(use.resources)})
    assert told.objection(picture, use)
    told.now = {}
    assert told.objection(picture, use)
    assert not told.objection(replace(picture, caller=replace(picture.caller, pid=99)), use), "the next start is free"
    told.now = {peer(picture).name: frozenset()} if end == "new value" else {}
    assert not told.objection(with_peer(picture, online=end != "offline"), use)


def test_only_the_first_seconds_of_a_start_wait_for_updates_and_no_read_takes_all_of_the_callers_time(monkeypatch):
    picture, use = calls("system_id", "start", kind="mount")[0]
    told = Told({peer(picture).name: frozenset(use.resources)})
    assert isinstance(told.objection(picture, use), TransientObjection)
    later_ns = published_uses.boot_ns() + 10 * 10**9
    monkeypatch.setattr(published_uses, "boot_ns", lambda: later_ns)
    assert type(told.objection(picture, replace(use, budget_s=2))) is Opinion and told.limits[-1] < 2


@pytest.mark.parametrize("maintenance", [False, True])
def test_the_manual_remedy_is_named_only_if_the_other_node_says_that_it_does_not_use_the_disk(maintenance):
    picture, use = calls("system_id", "start", kind="mount")[0]
    picture = replace(with_all(picture, role="Stopped", nodes=()), caller=HAND)
    picture = in_maintenance(picture) if maintenance else picture
    refusal, name = decide(picture, use), peer(picture).name
    assert refusal.objects and needs_store(picture, use, refusal)
    assert "enforcer off" in with_manual_advice(picture, use, refusal, {name: frozenset()}).remedy
    assert with_manual_advice(picture, use, refusal, {}) == refusal
    assert (
        f"make sure that {name} is off" in with_manual_advice(with_peer(picture, online=False), use, refusal, {}).remedy
    )
    remedy = with_manual_advice(picture, use, refusal, {name: frozenset(use.resources)}).remedy
    assert remedy.startswith(f"{name} uses") and "enforcer off" not in remedy


class OnSqlite(Cluster):
    """The agent of "fs" starts it here."""

    def __init__(self, place, monkeypatch):
        super().__init__(place, monkeypatch)
        monkeypatch.setattr(published_uses, "_TIMEOUT_S", LONG_S)
        monkeypatch.setattr(pacemaker, "identify_caller", lambda _tid: PacemakerCaller("fs", "start", pid=70))
        self.says(
            "crm_mon", HEALTHY.replace('role="Started"', 'role="Starting"').replace('"ha1" id="1"/>', '"ha2" id="2"/>')
        )
        members = read_state(HEALTHY.encode()).members
        self.peer = next(each.name for each in members if each.online and each.id != str(WHOLE.node_id))

    def publishes(self, value, **more):
        self.says("attrd_updater", f'name="enforcer-uses" host="{self.peer}" value="{value}"\n', **more)

    def stances(self, count=1, **more):
        async def scenario():
            view = self.view()
            view._lease_store = False
            try:
                return [(await view.opinion(replace(USE, tid=1, **more))).kind for _ in range(count)]
            finally:
                await view.close()

        return asyncio.run(scenario())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return OnSqlite(tmp_path, monkeypatch)


def test_only_a_readable_value_refuses(cluster):
    assert cluster.stances() == [OpinionKind.VOUCHES]  # the program is missing
    for value, stance in (
        ("", OpinionKind.VOUCHES),
        ("9:0a:wwn-b", OpinionKind.VOUCHES),
        ("1:0a:wwn-b", OpinionKind.OBJECTS),
    ):
        cluster.publishes(value)
        assert cluster.stances() == [stance]


def test_a_start_waits_for_the_update_that_the_use_has_ended_without_reading_pacemaker_again(cluster):
    cluster.publishes(
        "1:0a:wwn-b", last=f"/bin/sed -i s/wwn-b// {cluster.place}/attrd_updater.xml; : > {cluster.place}/crm_mon.xml"
    )
    assert cluster.stances(budget_s=60) == [OpinionKind.VOUCHES]


def test_a_start_goes_on_at_once_if_the_old_node_leaves_cleanly_before_it_reports_its_stop(cluster, monkeypatch):
    monkeypatch.setattr(published_uses, "_PUBLISH_DELAY_S", 10 * LONG_S)
    place, state = cluster.place, (cluster.place / "crm_mon.xml").read_text()
    left = state.replace('online="true"', 'online="false"', 1).replace('expected_up="true"', 'expected_up="false"', 1)
    (place / "left.xml").write_text(left)
    cluster.publishes("1:0a:wwn-b", last=f": > {place}/attrd_updater.xml; /bin/cp {place}/left.xml {place}/crm_mon.xml")
    assert cluster.stances(budget_s=14) == [OpinionKind.VOUCHES]  # less than the time for which a look is kept


@pytest.mark.parametrize("leased", [False, True])
def test_one_read_serves_all_requests_of_a_start(cluster, leased):
    cluster.publishes("1:0a:", first=f"echo >> {cluster.place}/reads")
    assert OpinionKind.OBJECTS not in cluster.stances(3, leased=leased)
    assert (cluster.place / "reads").read_text() == "\n"
