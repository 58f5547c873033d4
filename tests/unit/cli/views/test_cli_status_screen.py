# SPDX-License-Identifier: GPL-2.0-or-later
"""The screen of ``enforcer status`` on the stores and with the faults that the simulation lacks."""

from unittest.mock import MagicMock

import pytest
from cli_samples import STATUS, WHO, printed

from enforcer.cli.main import main
from enforcer.cli.views import if_lost
from enforcer.daemon.status.sections import takeover_section
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.findings import finding
from enforcer.model.lease import Holder, Lease

PAUSES = {"guarantee": "none", "reason": "this machine may be paused", "worst_takeover_s": 35.6}


def status(store, view="none", **more):
    known = {"lost": PAUSES, "takeover": {"guarantees": []}}
    return STATUS | {"store": {"kind": store, "reachable": True}, "cluster": {"view": view}, **known, **more}


@pytest.fixture
def screen(daemon, capsys):
    def of(answer, who=WHO):
        daemon.replies = {"status": answer, "who": who}
        assert main(["status", "--socket", str(daemon.path)]) == 0
        return printed(capsys)

    return of


@pytest.mark.parametrize(
    ("store", "view", "said"),
    [
        ("sqlite", "pacemaker", "when Pacemaker has fenced it"),
        ("sanlock", "pacemaker", "when Pacemaker has switched it off, or else when you confirm"),
        ("sanlock", "none", "when it has booted again, or when you confirm"),
        ("kubernetes", "none", "the taint out-of-service"),
        ("external", "none", "when the external lease store says so"),
    ],
)
def test_each_store_has_its_way_to_free_a_dead_nodes_disks(store, view, said):
    (sentence,) = if_lost.sentences(status(store, view))
    assert said in sentence


def test_a_node_whose_leases_no_other_knows_promises_no_takeover():
    assert not if_lost.sentences(status("sqlite"))


@pytest.mark.parametrize("wanted", [False, True])
def test_the_reason_against_self_fencing_is_given_only_where_the_settings_ask_for_it(wanted):
    said = " ".join(if_lost.sentences(status("etcd", takeover={"wants_self_fencing": wanted})))
    assert ("may be paused" in said) == wanted and "35.6" not in said


def test_the_verdict_is_shown_although_the_holders_cannot_be_read(screen):
    shown = screen(status("etcd", findings=[]), {"ok": False, "error": "it is busy"})
    assert "enforcing" in shown and "Who holds what is not known" in shown and "No disk" not in shown


def test_on_kubernetes_only_the_neighbours_are_read_and_a_finding_tells_that_one_is_silent(screen, daemon):
    who = WHO | {"nodes": [{"node": name, "live": True} for name in ("node-1", "node-2", "node-3")]}
    shown = screen(status("kubernetes", findings=[finding("peer-silent", "node-1").as_json()]), who)
    assert "live: node-2 (this node), node-3" in shown and "silent: node-1" in shown
    assert daemon.requests[-1] == {"schema": 1, "verb": "who", "nearby": True}


def test_a_detail_is_shown_without_being_asked_for_when_it_reports_a_fault(screen):
    well = status("etcd", kernel={"programs": 12, "misses": 0, "drops": 0}, keeper={"alive": True})
    assert "programs" not in screen(well) and "keeper" not in screen(well)
    assert "3 drops" in screen(well | {"kernel": {"programs": 12, "misses": 0, "drops": 3}})
    assert "NOT ALIVE: it was killed" in screen(well | {"keeper": {"alive": False, "detail": "it was killed"}})


def test_this_node_is_not_called_live_when_its_session_has_ended(screen):
    who = WHO | {"nodes": [{"node": "node-1", "live": True}, {"node": "node-2", "live": False}]}
    shown = screen(status("etcd", findings=[]), who)
    assert "live: node-1" in shown and "silent: node-2 (this node)" in shown


def test_on_kubernetes_the_disk_of_a_silent_node_is_not_shown_as_held(screen):
    who = WHO | {"leases": [each | {"liveness": "live"} for each in WHO["leases"]]}
    shown = screen(status("kubernetes", findings=[finding("peer-silent", "node-1").as_json()]), who)
    assert shown.splitlines()[-1].split()[1:3] == ["node-1", "stranded"] and "  held" not in shown


@pytest.mark.parametrize("store", ["sqlite", "kubernetes"])
def test_a_node_that_reads_only_some_leases_does_not_say_that_there_is_none(screen, store):
    last = screen(status(store), WHO | {"leases": []}).lower()
    assert "no disk is leased" not in last and ("this node has leased no" in last or "no disk of this node" in last)


CUTS = {"guarantee": "cut", "worst_takeover_s": 35.6}


def test_no_way_is_promised_for_an_older_daemon_whose_leases_may_lack_it():
    (sentence,) = if_lost.sentences(STATUS | {"lost": CUTS})
    assert sentence.startswith("enforcer policy simulate --down node-2 ")


def test_an_eviction_is_promised_only_for_reserved_disks():
    reserved, others = if_lost.sentences(status("etcd", takeover={"reserves": True}))
    assert "reserved disks" in reserved and "evicts" in reserved and "when you confirm" in others


@pytest.mark.parametrize(("mode", "by_itself"), [(Mode.CW, False), (Mode.PR, True)])
def test_a_shared_lease_without_a_guarantee_is_not_said_to_become_free_by_itself(mode, by_itself):
    leases, promises = MagicMock(), MagicMock(**{"missing_guarantees.return_value": {}})
    leases.held.return_value = [(Lease(ResourceId("wwn-a"), mode, Holder("node-2", "b", "s"), 1, ""), None)]
    section = takeover_section(MagicMock(), leases, promises, MagicMock(is_enabled=False))
    (sentence,) = if_lost.sentences(status("etcd", lost=CUTS, **section))
    assert ("fences itself" in sentence) == by_itself


def test_a_long_finding_and_its_remedy_go_on_indented(daemon, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    message = "node-1 has no session, and may write unasked to wwn-0x5000c50015ea71ac"
    remedy = "start enforcerd there; or, if it has left these disks for good, here: enforcer node retire node-1"
    found = finding("peer-silent", "node-1").as_json() | {"message": message, "remedy": remedy}
    daemon.replies = {"status": status("etcd", findings=[found]), "who": WHO}
    assert main(["status", "--socket", str(daemon.path)]) == 0
    assert capsys.readouterr().out.splitlines()[1:5] == [
        f"! {message}",
        "  [peer-silent]",
        "  remedy: start enforcerd there; or, if it has left these disks for good, here:",
        "  enforcer node retire node-1",
    ]
