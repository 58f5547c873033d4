# SPDX-License-Identifier: GPL-2.0-or-later
"""A fencing ends the claim on a disk that moves, if its node's next boot asks first. Only then a refusal offers it."""

import json

import lab_claims
import pytest
from lab_claims import RULE, fence, forgive, last_refusal
from lab_contents import SETTLE_S, attach, mount, refusal
from lab_site import TTL_S, ask, check, restart

from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.fencing import manager_fencings
from enforcer.daemon.reconcile.fenced_peers import FencedPeers
from tests.simulation.fencing.test_manager_names import FULL, Pacemaker
from tools.simulation.scheduler import sleep
from tools.simulation.storage import Lun, TemplateLun


@pytest.fixture
def pacemaker_moves_it(monkeypatch):
    make = MobilityScanner.__init__

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return [x.own for x in devices.known.values() if x.own.name in ("vdb", "sdc")]

        make(self, devices, disks, managed, cib)

    monkeypatch.setattr(MobilityScanner, "__init__", with_resource)


def test_a_fencing_ends_no_claim_on_a_nameless_disk_of_a_node_that_only_records(pacemaker_moves_it):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        one.audit_only = True
        restart(site)
        assert mount(site, 0, attach(one, lun)).began
        sleep(SETTLE_S)
        fence(site, one)
        remedy = refusal(site, 1, there := attach(two, lun))["remedy"]
        assert "node retire node-0" in remedy and "fence confirm" not in remedy
        ask(two, "node-retire", node=one.name)
        assert mount(site, 1, there).began

    check(story)


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("moves", [False, True])
def test_the_refusal_for_a_silent_nodes_claim_offers_a_fencing_if_that_ends_it(request, moves, is_named):
    if moves:
        request.getfixturevalue("pacemaker_moves_it")

    def story(site):
        lab_claims.set_up(site, "refuse")
        one, two = site.nodes
        add, lun = (lab_claims.attach, Lun(7)) if is_named else (attach, TemplateLun())
        assert mount(site, 0, add(one, lun)).began
        sleep(SETTLE_S)
        one.power_off()
        sleep(2 * TTL_S)
        remedy = refusal(site, 1, there := add(two, lun))["remedy"]
        assert "node retire node-0" in remedy
        assert (f"enforcer fence confirm node-0 --boot-id {one.boot.id}" in remedy) is moves
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        sleep(SETTLE_S)
        assert mount(site, 1, there).began is moves

    check(story)


def claimed_for_the_boot(site, default):
    """Have node-0 mount a LUN that only it sees, and only it has a rule for."""
    one, lun = site.nodes[0], Lun(7)
    lab_claims.set_up(site, default)
    (one.place / "policy.d/60-new.toml").write_text(RULE.replace("san", "new").format(json.dumps(lun.name)))
    ask(one, "policy-reload")
    assert lab_claims.mount(site, 0, lab_claims.attach(one, lun)).began
    sleep(SETTLE_S)
    return lun


@pytest.mark.parametrize("default", ["lease", "refuse"])
def test_a_fencing_ends_a_claim_on_a_disk_that_two_survivors_list_and_then_the_default_decides(default):
    def story(site):
        lun = claimed_for_the_boot(site, default)
        one, two, three = site.nodes
        one.power_off()
        sleep(2 * TTL_S)
        here, there = (lab_claims.attach(node, lun) for node in (two, three))
        sleep(SETTLE_S)
        assert lab_claims.mount(site, 1, here).error
        assert ("fence confirm node-0" in last_refusal(two)["remedy"]) is (default == "lease")
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert lab_claims.mount(site, 1, here).began is (default == "lease"), two.refusals
        assert lab_claims.mount(site, 2, there).error

    check(story, nodes=3)


def test_a_disk_is_leased_as_soon_as_the_second_survivor_is_retired():
    def story(site):
        lun = claimed_for_the_boot(site, "refuse")
        one, two, three = site.nodes
        fence(site, one)
        lab_claims.attach(three, lun)
        sleep(SETTLE_S)
        here = lab_claims.attach(two, lun)
        sleep(SETTLE_S)
        three.power_off()
        sleep(2 * TTL_S)
        ask(two, "node-retire", node=three.name)
        assert lab_claims.mount(site, 1, here).began, two.refusals

    check(story, nodes=3)


def test_a_caller_does_not_wait_for_the_pause_between_two_checks_for_fencings(monkeypatch):
    make = FencedPeers.__init__
    monkeypatch.setattr(FencedPeers, "__init__", lambda self, *parts: make(self, *parts[:-1], 1000))  # as on Kubernetes

    def story(site):
        lun = claimed_for_the_boot(site, "refuse")
        one, two = site.nodes
        one.power_off()
        sleep(2 * TTL_S)
        there = lab_claims.attach(two, lun)
        assert lab_claims.mount(site, 1, there).error
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        assert lab_claims.mount(site, 1, there).began

    check(story)


@pytest.mark.parametrize("later_s", [0, 2 * TTL_S])
def test_the_start_after_a_fencing_by_pacemaker_gets_a_disk_that_has_only_now_come(
    monkeypatch, pacemaker_moves_it, later_s
):
    pacemaker = Pacemaker(monkeypatch, FULL)

    def story(site):
        forgive("warning")  # of a fenced node whose session has not ended yet
        lab_claims.set_up(site, "refuse")
        assert lab_claims.mount(site, 0, lab_claims.attach(site.nodes[0], lun := Lun(7))).began
        sleep(manager_fencings.SETTLE_S + SETTLE_S)
        site.nodes[0].power_off()
        pacemaker.fence(FULL["node-0"])
        sleep(later_s)
        assert lab_claims.mount(site, 1, lab_claims.attach(site.nodes[1], lun)).began, site.nodes[1].refusals

    check(story)
