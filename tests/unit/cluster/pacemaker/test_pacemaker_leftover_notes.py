# SPDX-License-Identifier: GPL-2.0-or-later
"""A start waits for a node that Pacemaker has left with a leftover filesystem, and only for a while."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from test_pacemaker_node_uses import calls, with_peer

from enforcer.cluster.pacemaker import leftover_notes, leftovers
from enforcer.cluster.pacemaker.leftovers import ResourceStatus
from enforcer.cluster.pacemaker.pacemaker_configuration import STORED, ManagedResource
from enforcer.cluster.pacemaker.pacemaker_state import ResourceInstance
from enforcer.cluster.view import Opinion, OpinionKind, ResolvedDevice
from enforcer.model.disks.resource import ResourceId

CIB = """<cib><configuration><crm_config>{cluster}</crm_config>
<nodes><node uname="ha1">{own_node}</node><node uname="ha2">{other_node}</node></nodes>
<resources><group id="db"><meta_attributes>{group}</meta_attributes>
<primitive id="fs"><meta_attributes>{own}</meta_attributes></primitive></group>
<primitive id="ip"><meta_attributes>{other}</meta_attributes></primitive></resources></configuration></cib>"""
PLACES = dict.fromkeys(("cluster", "own_node", "other_node", "group", "own", "other"), "")


class Notes:
    """Stands for the attribute, and for the clock."""

    def __init__(self, monkeypatch, picture, resources):
        self.now_s, self._notes = 1000, {picture.me.name: frozenset(resources)}
        self._wait = leftover_notes.LeftoverWait(self)
        monkeypatch.setattr(leftover_notes, "boot_ns", lambda: self.now_s * 10**9)

    async def uses(self, _limit_s):
        return self._notes

    async def update(self, value, _limit_s):
        assert not value
        self._notes = {}

    def holds_up(self, picture, use, after_s=0):
        self.now_s += after_s
        opinion = asyncio.run(self._wait.amend(Opinion(OpinionKind.VOUCHES, ""), picture, use))
        return opinion.objects and opinion.may_pass


def test_a_start_outwaits_the_sync_of_a_node_that_has_left_and_the_next_one_does_not_wait(monkeypatch):
    picture, use = calls("system_id", "start")[-1]
    left, notes = with_peer(picture, online=False), Notes(monkeypatch, picture, use.resources)
    assert notes.holds_up(left, use) and notes.holds_up(left, use, after_s=leftover_notes.SYNC_S + 2)
    assert not notes.holds_up(left, use, after_s=3) and not notes.holds_up(left, use)


def test_a_note_holds_up_no_other_disk_and_nothing_while_all_nodes_stay(monkeypatch):
    picture, use = calls("system_id", "start")[-1]
    assert not Notes(monkeypatch, picture, use.resources).holds_up(picture, use)
    assert not Notes(monkeypatch, picture, [ResourceId("wwn-other")]).holds_up(with_peer(picture, online=False), use)


@pytest.mark.parametrize(
    ("place", "name", "value", "is_left_alone"),
    [
        ("cluster", "maintenance-mode", "true", True),
        ("cluster", "maintenance-mode", "false", False),
        ("own_node", "maintenance", "on", True),
        ("other_node", "maintenance", "on", False),
        ("group", "is-managed", "false", True),
        ("own", "maintenance", "true", True),
        ("own", "is-managed", "true", False),
        ("other", "is-managed", "false", False),
    ],
)
def test_the_stored_cib_shows_whether_a_resource_was_left_alone(tmp_path, place, name, value, is_left_alone):
    (tmp_path / STORED).parent.mkdir(parents=True)
    (tmp_path / STORED).write_text(CIB.format(**PLACES | {place: f'<nvpair name="{name}" value="{value}"/>'}))
    assert leftovers.unmanaged(tmp_path, ["fs"], "ha1") == ({"fs"} if is_left_alone else set())


@pytest.mark.parametrize(
    ("agent", "role", "is_managed", "standing"),
    [
        ("iSCSILogicalUnit", "Started", True, ResourceStatus.ACTIVE),
        ("iSCSILogicalUnit", "Started", False, ResourceStatus.LEFT_ALONE),
        ("Filesystem", "Started", False, ResourceStatus.LEFT_ALONE),
        ("iSCSILogicalUnit", "Stopped", False, ResourceStatus.STOPPED),
        ("crypt", "Started", False, ResourceStatus.STOPPED),
    ],
)
def test_a_stopped_filesystem_leaves_its_device_to_another_resource_that_uses_it(agent, role, is_managed, standing):
    picture, use = calls("system_id", "start")[-1]
    nodes = (picture.me.name,) if role == "Started" else ()
    running = (
        ResourceInstance("fs", "Stopped", True, False, False, ()),
        ResourceInstance("other", role, is_managed, False, False, nodes),
    )
    managed = (
        ManagedResource("other", ("/dev/x",), shareable=True, agent=agent),
        ManagedResource("fs", ("/dev/x",), agent="Filesystem"),
    )

    def found(*resources):
        state, configuration = (
            replace(picture.state, running=running),
            replace(picture.configuration, managed=resources),
        )
        site = ResolvedDevice(use.dev, use.resources)
        return leftovers.filesystems(replace(picture, state=state, configuration=configuration, locate=lambda _: site))

    assert found(*managed).by_device == {use.dev: (standing, "fs" if standing is ResourceStatus.STOPPED else "other")}
    assert not found(managed[0]).by_device
