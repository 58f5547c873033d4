# SPDX-License-Identifier: GPL-2.0-or-later
"""No lease begins a reservation on a LUN of which another node uses a part without a lease."""

import pytest
from lab_site import TTL_S, ask, check, end, hold, leases, records, works

from tools.rig.machine import Mount
from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import SYSTEM
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step

ROOTS = {"partitions": "sda1", "volumes": "dm-0"}


def _boot_from_the_lun(site):
    """Put the root filesystem of the first node on the first part of the LUN."""
    kernel, name = site.nodes[0].boot.kernel, ROOTS[site.setup.stack]
    (root,) = (x for x in kernel.block.devices.values() if x.name == name)
    kernel.machine.show_mounts([Mount(1, root.dev, "/", f"/dev/{name}")])
    site.nodes[0].conditions.faults.append(Fault(SYSTEM, hits=1))
    assert until(lambda: "use:system" in str(site.etcd.records("seen/node-0")), 10, every_s=0.01)
    return root


def _findings(node):
    found = ask(node, "status")["findings"]
    return {x["code"]: x["message"] for x in found if x["code"] not in ("peer-silent", "alone")}


def _promised(node):
    return [x["guarantee"] for x in leases(node) if x["resource"].startswith("wwn-")]


@pytest.mark.parametrize(("stack", "known_s"), [("partitions", READY_S), ("volumes", READY_S), ("partitions", 0)])
def test_the_root_of_a_peer_stays_writable_and_a_finding_says_why_while_the_lease_lasts(stack, known_s):
    def story(site):
        two = site.nodes[1]
        root = _boot_from_the_lun(site)
        sleep(known_s)
        use = hold(site, "mount", 1, disk=1)
        assert root.writable() and _promised(two) == ["none"]
        for step in ([], [Step("restart", 1)]):
            play(site, step)
            sleep(READY_S)
            ((code, message),) = _findings(two).items()
            assert code == "reservation-missing" and "the system of node-0 lives on" in message
        assert root.writable() and any(x.get("kind") == "unreserved" for x in records(two))
        end(use)
        assert until(lambda: not _findings(two), READY_S, every_s=1)

    check(story, stack=stack, takeover="reserve")


@pytest.mark.parametrize("proof", ["fence-confirm", "node-retire", "boot"])
def test_the_use_of_a_silent_peer_counts_until_it_is_proven_over(proof):
    def story(site):
        one, two = site.nodes
        _boot_from_the_lun(site)
        one.power_off()
        sleep(TTL_S + 6)
        use = hold(site, "mount", 1, disk=1)
        assert _promised(two) == ["none"] and list(_findings(two)) == ["reservation-missing"]
        if proof == "boot":  # from another disk
            one.power_on()
        else:
            ask(two, proof, node=one.name, boot_id=one.boot.id)
        assert until(lambda: list(_findings(two)) == ["no-takeover"], 3 * READY_S, every_s=1)
        end(use)
        assert until(lambda: not _promised(two), READY_S, every_s=1)
        hold(site, "mount", 1, disk=1)
        assert _promised(two) == ["reservation"] and not _findings(two)

    check(story, stack="partitions", takeover="reserve")


def test_further_leases_on_the_lun_name_the_same_cause():
    def story(site):
        root = _boot_from_the_lun(site)
        sleep(READY_S)
        uses = [hold(site, "mount", node, disk) for node, disk in ((1, 1), (1, 2), (2, 3))]
        assert root.writable() and _promised(site.nodes[1]) == ["none"] * 3
        for node in site.nodes[1:]:
            (found,) = ask(node, "status")["findings"]
            assert "the system of node-0 lives on" in found["message"]
        for use in uses:
            end(use)
        assert until(lambda: not any(map(_findings, site.nodes[1:])), 2 * READY_S, every_s=1)

    check(story, stack="volumes", volumes=4, takeover="reserve", nodes=3)


@pytest.mark.parametrize("reservation", ["stands", "is lost"])
def test_a_holder_that_has_reserved_before_is_still_evicted(reservation):
    def story(site):
        _, two, three = site.nodes
        hold(site, "mount", 1, disk=1)
        _boot_from_the_lun(site)
        two.power_off()
        if reservation == "is lost":
            site.luns[0].array.forget()
        sleep(TTL_S + 6)
        hold(site, "mount", 2, disk=1)
        assert _promised(three) == ["reservation"]
        assert until(lambda: not _findings(three), READY_S, every_s=1)

    check(story, stack="partitions", takeover="reserve", nodes=3)


def test_a_use_on_another_lun_costs_no_reservation():
    def story(site):
        kernel = site.nodes[0].boot.kernel
        kernel.machine.show_mounts([Mount(1, kernel.block.disks()[0].dev, "/", "/dev/sda")])
        sleep(2 * READY_S)
        assert not works(site, "mount", 1)
        hold(site, "mount", 1, disk=1)
        assert _promised(site.nodes[1]) == ["reservation"]

    check(story, takeover="reserve")
