# SPDX-License-Identifier: GPL-2.0-or-later
"""Pacemaker is not read for its own agent, if all its nodes are present and enforce on the disk."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab_court import mount, refuses
from lab_left_marks import Site, peer
from lab_marks import PV
from lab_node import OTHER, SAN, SECOND, A, B, run

from enforcer.cluster.pacemaker import pacemaker
from enforcer.cluster.pacemaker.corosync import Votes
from enforcer.cluster.pacemaker.pacemaker_caller import PacemakerCaller
from enforcer.cluster.view import ResolvedDevice, UseQuery
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.requests.stages import lease_mode
from enforcer.model.disks.resource import Mode
from enforcer.model.intent import Effect
from enforcer.model.node_state import GuardLevel, LunGuard
from enforcer.util.errors import StoreUnavailable
from tools.rig.pacemaker import pacemaker_view

THIRD = replace(OTHER, node="node-3", boot_id="boot-3")
WHOLE = Votes(1, quorate=True, two_node=False, total=2, expected=2)
CIB = """<configuration><resources><primitive id="fs"><instance_attributes id="a">
<nvpair id="b" name="device" value="/dev/sdb"/></instance_attributes></primitive></resources></configuration>"""
NODE = """<node name="{}" id="{}" online="{}" standby="false" standby_onfail="false" maintenance="false" pending="false"
unclean="false" shutdown="false" expected_up="{}" type="member"/>"""
STATE = """<pacemaker-result api-version="2.25"><pacemakerd state="running"/><summary>
<current_dc present="true" with_quorum="true"/>
<cluster_options stonith-enabled="true" no-quorum-policy="stop" maintenance-mode="false"/></summary>
<nodes>{}</nodes><resources/><status code="0" message="OK"/></pacemaker-result>"""


class Cluster:
    """The real view, on made-up answers of the programs. The daemon has polled it once before the agent asks."""

    def __init__(self, court, monkeypatch):
        self.court, self.disk, self.store = court, Site(court.node, monkeypatch), court.node.store
        self.disk.content, self.store.name = lambda _: bytes(len(PV)), "etcd"
        self.members = [("here", 1, "true"), (OTHER.node, 2, "true")]
        self.votes, self.caller, self.reads = WHOLE, PacemakerCaller("fs", "start", pid=7), 0
        self.view = court.view = pacemaker_view(lambda _: ResolvedDevice(SECOND, (B,)), lease_store=True)
        monkeypatch.setattr(self.view._corosync, "votes", self._votes)
        monkeypatch.setattr(pacemaker, "identify_caller", lambda _tid: self.caller)
        monkeypatch.setattr(pacemaker, "_output", self._output)
        court.rules(replace(SAN, never_waits=True))

    async def _votes(self):
        if self.votes is None:
            raise StoreUnavailable("corosync is not running")
        return self.votes

    async def _output(self, _limit_s, program, *_arguments):
        self.reads += program == "crm_mon"
        nodes = "".join(NODE.format(*each, each[-1]) for each in self.members)
        return (STATE.format(nodes) if program == "crm_mon" else CIB).encode()

    def mount(self, then=lambda: None):
        run(self.view.fencings())
        then()
        self.reads = 0
        return self.court.judge(mount())[1]


@pytest.fixture
def cluster(court, monkeypatch):
    return Cluster(court, monkeypatch)


@pytest.mark.parametrize("store", ["etcd", "sanlock"])
def test_the_agent_gets_a_free_disk_without_a_read(cluster, store):
    cluster.store.name = store
    verdict = cluster.mount()
    assert (verdict.effect, verdict.reason, cluster.reads) == (Effect.PERMIT, "the lease is held here", 0)


def test_a_peer_counts_by_the_name_that_it_has_recorded(cluster):
    cluster.members[1], cluster.store.seen = ("ring-2", 2, "true"), (peer(called="ring-2"),)
    assert cluster.mount().effect is Effect.PERMIT and cluster.reads == 0


def test_the_lease_of_another_node_refuses_it(cluster):
    cluster.store.hold(B)
    verdict = cluster.mount()
    assert refuses(verdict) and OTHER.node in verdict.reason


DOUBTS = {
    "a peer only records": lambda c: setattr(c.store, "seen", (peer(guard=LunGuard(GuardLevel.AUDIT)),)),
    "a peer has no session": lambda c: setattr(c.store, "seen", (peer(live=False),)),
    "a peer does not see the disk": lambda c: setattr(c.store, "seen", (peer(luns=(A.lun,)),)),
    "a peer uses it without a lease": lambda c: setattr(c.store, "seen", (peer(unleased=(B.lun,)),)),
    "the peer is another node of Pacemaker": lambda c: setattr(c.store, "seen", (peer(called="ring-3"),)),
    "the name fits two peers": lambda c: setattr(c.store, "seen", (peer(), peer(THIRD, called=OTHER.node))),
    "a remote node has no gate": lambda c: c.members.append(("far", "far", "true")),
    "a node is offline": lambda c: c.members.__setitem__(1, (OTHER.node, 2, "false")),
    "a vote is missing": lambda c: setattr(c, "votes", replace(WHOLE, expected=3)),
    "the store is external": lambda c: setattr(c.store, "name", "external"),
}


@pytest.mark.parametrize("doubt", DOUBTS)
def test_when_uncertain_pacemaker_is_read_and_vouches(cluster, doubt):
    DOUBTS[doubt](cluster)
    assert cluster.mount().reason.endswith("fs is starting here by the cluster") and cluster.reads == 1


@pytest.mark.parametrize("votes", [replace(WHOLE, quorate=False, total=1), None], ids=["lost", "unknown"])
def test_the_quorum_counts_as_it_is_now(cluster, votes):
    assert refuses(cluster.mount(lambda: setattr(cluster, "votes", votes))) and not cluster.store.ours()


@pytest.mark.parametrize(
    "caller", [PacemakerCaller(by_hand=True), PacemakerCaller(), PacemakerCaller("other", "monitor", pid=7)], ids=str
)
def test_no_other_caller_gets_past_pacemaker(cluster, caller):
    cluster.caller = caller
    assert "only the cluster's own agent may use it" in cluster.mount().reason


def test_a_use_that_other_nodes_may_share_is_judged_by_pacemaker(cluster, monkeypatch):
    async def shared(_self, request):
        request.terms = LeaseTerms(Mode.CW)

    monkeypatch.setattr(lease_mode.LeaseModeStage, "choose", shared)
    assert cluster.mount().effect is Effect.PERMIT and cluster.reads == 1


def test_a_mark_that_needs_pacemakers_opinion_gets_it(cluster):
    cluster.disk.content, cluster.store.seen = lambda _: PV, (peer(names=("", "")),)
    assert cluster.mount().reason.endswith("fs is starting here by the cluster") and cluster.reads == 1


def test_a_start_that_has_read_pacemaker_keeps_its_opinion(cluster):
    verdict = cluster.mount(lambda: run(cluster.view.opinion(UseQuery(SECOND, (B,), tid=7))))
    assert verdict.reason.endswith("fs is starting here by the cluster") and not cluster.reads
