# SPDX-License-Identifier: GPL-2.0-or-later
"""An earlier look at Pacemaker serves only the same start, and permits under a lease."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from test_pacemaker_view import CONFIGURATION, USE, WHOLE, Cluster

from enforcer.cluster.pacemaker import pacemaker
from enforcer.cluster.pacemaker.pacemaker_caller import PacemakerCaller
from enforcer.cluster.view import UseQuery
from enforcer.model.disks.resource import DevNum, UseKind

START = PacemakerCaller("other", "start", pid=70)
UNMANAGED = UseQuery(DevNum(8, 99), (), tid=1)
RAW = replace(USE, kind=UseKind.WRITE_OPEN, leased=True, tid=1)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    made = Cluster(tmp_path, monkeypatch)
    made.who = START
    monkeypatch.setattr(pacemaker, "identify_caller", lambda _tid: made.who)
    view = made.view()
    with asyncio.Runner() as runner:
        made.objects = lambda use: runner.run(view.opinion(use)).objects
        yield made
        runner.run(view.close())


@pytest.mark.parametrize("change", ["agent", "votes", "time"])
def test_a_start_needs_one_read_until_something_changes(cluster, monkeypatch, change):
    assert not cluster.objects(UNMANAGED)
    cluster.says("crm_mon", "")
    assert not cluster.objects(UNMANAGED)
    if change == "agent":
        cluster.who = replace(START, pid=71)
    elif change == "votes":
        cluster.votes = replace(WHOLE, total=2)
    else:
        later_ns = pacemaker.boot_ns() + 60 * 10**9
        monkeypatch.setattr(pacemaker, "boot_ns", lambda: later_ns)
    assert cluster.objects(UNMANAGED)


@pytest.mark.parametrize(("who", "use"), [(START, replace(USE, tid=1)), (PacemakerCaller(by_hand=True), RAW)])
def test_a_refusal_ends_as_soon_as_its_resource_has_gone(cluster, who, use):
    cluster.who = who
    assert cluster.objects(use)
    cluster.says("cibadmin", CONFIGURATION.replace("sdb1", "sdz1"))
    assert not cluster.objects(use)


def test_a_silent_pacemaker_refuses_no_open_under_a_lease(cluster):
    cluster.who = PacemakerCaller(by_hand=True)
    cluster.says("crm_mon", "")
    assert not cluster.objects(RAW) and cluster.objects(replace(RAW, leased=False))


@pytest.mark.parametrize("action", ["start", "stop", "monitor"])
def test_the_opinion_reports_a_start_or_stop_also_if_pacemaker_is_silent(cluster, action):
    cluster.who = replace(START, action=action)
    cluster.says("crm_mon", "")
    assert cluster.opinion(UNMANAGED).is_for_agent is (action != "monitor")
