# SPDX-License-Identifier: GPL-2.0-or-later
"""A fencing ends the claim on a disk that moves, if its node's next boot asks first. Only then a refusal offers it."""

import lab_claims
import pytest
from lab_claims import fence
from lab_contents import SETTLE_S, attach, mount, refusal
from lab_site import TTL_S, ask, check, restart

from enforcer.daemon.claims.signs import Signs
from tools.simulation.scheduler import sleep
from tools.simulation.storage import Lun, TemplateLun


@pytest.fixture
def pacemaker_moves_it(monkeypatch):
    make = Signs.__init__

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return [x.own for x in devices.known.values() if x.own.name in ("vdb", "sdc")]

        make(self, devices, disks, managed, cib)

    monkeypatch.setattr(Signs, "__init__", with_resource)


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
