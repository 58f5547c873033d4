# SPDX-License-Identifier: GPL-2.0-or-later
"""A fencing ends the claim on a disk that moves, if its node's next boot asks first. Only then a refusal offers it."""

import pytest
from lab_claims import fence
from lab_contents import SETTLE_S, attach, mount, refusal
from lab_site import ask, check, restart

from enforcer.daemon.claims.signs import Signs
from tools.simulation.scheduler import sleep
from tools.simulation.storage import TemplateLun


@pytest.fixture
def pacemaker_moves_vdb(monkeypatch):
    make = Signs.__init__

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return [x.own for x in devices.known.values() if x.own.name == "vdb"]

        make(self, devices, disks, managed, cib)

    monkeypatch.setattr(Signs, "__init__", with_resource)


def test_a_fencing_ends_no_claim_on_a_nameless_disk_of_a_node_that_only_records(pacemaker_moves_vdb):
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
