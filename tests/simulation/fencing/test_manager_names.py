# SPDX-License-Identifier: GPL-2.0-or-later
"""A fencing frees the leases of the boot that has recorded its target's name, if that name fits no other node."""

import time

import pytest
from lab_claims import forgive
from lab_site import TTL_S, ask, check, hold, refusal, restart, works
from lab_view import View

from enforcer.cluster.view import FencingEvent
from enforcer.daemon import assembly
from enforcer.daemon.fencing.manager_fencings import EVERY_S, SETTLE_S
from enforcer.util.errors import StoreUnavailable
from tools.simulation.scheduler import sleep, until

FULL = {"node-0": "node-0.example.com", "node-1": "node-1.example.com"}


class Pacemaker:
    """``names`` has its name for each node; for "" that node records none. It is down on a node without a key."""

    def __init__(self, monkeypatch, names):
        self.names, self.told, self.answered = {**names}, (), set()
        monkeypatch.setattr(assembly, "make_view", self._view)

    def _view(self, settings, *more):
        node, named, view = settings.node.name, more[-1], View(name="pacemaker")

        async def fencings():
            if node not in self.names:
                raise StoreUnavailable("corosync is not running")
            named(self.names[node])
            self.answered.add(node)
            return self.told

        view.fencings = fencings
        return view

    def fence(self, name):
        self.told += (FencingEvent(name, "key", done=True, at_s=time.time()),)


def holds_and_dies(site):
    hold(site, "mount", 1)
    site.nodes[1].power_off()
    sleep(TTL_S + EVERY_S)


def ambiguous(node):
    return [each for each in ask(node, "status")["findings"] if each["code"] == "peer-name-ambiguous"]


@pytest.mark.parametrize(
    ("names", "other", "target"),
    [
        (FULL, "node-1", "NODE-1.example.com"),
        ({"node-0": "node-1", "node-1": "node-0"}, "node-1", "node-0"),
        ({**FULL, "node-1": ""}, FULL["node-1"], "node-1"),
    ],
    ids=["full names", "crossed names", "no record"],
)
def test_only_a_fencing_of_the_holders_own_name_frees_its_lease(monkeypatch, names, other, target):
    pacemaker = Pacemaker(monkeypatch, names)

    def story(site):
        sleep(SETTLE_S + EVERY_S)
        assert not ambiguous(site.nodes[0])
        holds_and_dies(site)
        pacemaker.fence(other)
        assert not works(site, "mount")
        pacemaker.fence(target)
        assert works(site, "mount"), site.nodes[0].refusals

    check(story)


@pytest.mark.parametrize("later_s", [0, 2])
def test_a_node_that_is_fenced_right_after_its_pacemaker_has_started_loses_its_lease(monkeypatch, later_s):
    pacemaker = Pacemaker(monkeypatch, {"node-0": FULL["node-0"]})

    def story(site):
        sleep(SETTLE_S + later_s)
        hold(site, "mount", 1)
        pacemaker.names = FULL
        assert until(lambda: "node-1" in pacemaker.answered, 2 * EVERY_S, every_s=0.05)
        sleep(0.2)
        site.nodes[1].power_off()
        forgive("warning")  # of a fenced node whose session has not ended yet
        pacemaker.fence(FULL["node-1"])
        sleep(TTL_S + EVERY_S)
        assert works(site, "mount"), site.nodes[0].refusals

    check(story)


def test_a_fencing_from_before_the_name_was_recorded_frees_nothing(monkeypatch):
    pacemaker = Pacemaker(monkeypatch, {"node-0": FULL["node-0"]})

    def story(site):
        sleep(SETTLE_S + EVERY_S)
        hold(site, "mount", 1)
        pacemaker.fence(FULL["node-1"])  # somebody confirms it for a node whose Pacemaker is stopped
        sleep(2 * EVERY_S)
        pacemaker.names = FULL
        sleep(EVERY_S + 1)
        site.nodes[1].power_off()
        sleep(TTL_S + EVERY_S)
        assert not works(site, "mount")

    check(story)


def test_the_name_outlasts_restarts_of_the_daemons_while_pacemaker_is_down(monkeypatch):
    pacemaker = Pacemaker(monkeypatch, FULL)

    def story(site):
        hold(site, "mount", 1)
        del pacemaker.names["node-1"]
        restart(site, 1)
        restart(site, 0)
        site.nodes[1].power_off()
        sleep(SETTLE_S + EVERY_S)
        pacemaker.fence(FULL["node-1"])
        assert works(site, "mount"), site.nodes[0].refusals

    check(story)


@pytest.mark.parametrize("names", [("a", "db", "DB"), ("a", "node-2", ""), ("db", "db", "c")], ids=str)
def test_a_name_that_fits_two_nodes_frees_nothing_and_is_a_finding(monkeypatch, names):
    pacemaker = Pacemaker(monkeypatch, {f"node-{number}": name for number, name in enumerate(names)})

    def story(site):
        forgive("warning")  # that its leases stay
        sleep(SETTLE_S + EVERY_S)
        (found,) = ambiguous(site.nodes[0])
        assert found["subject"] == names[1] and "enforcer node retire node-1" in found["remedy"]
        holds_and_dies(site)
        pacemaker.fence(names[1])
        refused = refusal(site, "mount")
        assert f"the name {names[1]} fits" in refused["reason"] and "fence confirm node-1" in refused["remedy"]
        pacemaker.names |= {"node-0": "a", "node-2": "c"}
        sleep(2 * EVERY_S + 1)
        assert not ambiguous(site.nodes[0]) and not works(site, "mount"), "nobody knows which node that fencing struck"
        pacemaker.fence(names[1])
        assert works(site, "mount"), site.nodes[0].refusals

    check(story, nodes=3)
