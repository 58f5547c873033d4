# SPDX-License-Identifier: GPL-2.0-or-later
"""Pacemaker's fencing frees a node's first lease, however soon after that lease the node dies."""

import time

import pytest
from lab_site import TTL_S, check, hold, works
from lab_view import View

from enforcer.cluster.view import FencingEvent
from enforcer.daemon import assembly
from enforcer.daemon.fencing.manager_fencings import EVERY_S, SETTLE_S
from tools.simulation.scheduler import sleep


@pytest.mark.parametrize("lives_s", [0, 2 * EVERY_S])
def test_the_survivor_gets_the_disk_after_the_fencing_and_not_before(monkeypatch, lives_s):
    view = View()
    monkeypatch.setattr(assembly, "make_view", lambda *_: view)

    def story(site):
        victim = site.nodes[1]
        sleep(SETTLE_S + 2 * EVERY_S)
        hold(site, "mount", 1)
        sleep(lives_s)
        victim.power_off()
        view.told = (FencingEvent(victim.name, "key", done=False),)
        sleep(TTL_S + EVERY_S)
        assert not works(site, "mount")
        view.told = (FencingEvent(victim.name, "key", done=True, at_s=time.time()),)
        assert works(site, "mount"), site.nodes[0].refusals

    check(story)
