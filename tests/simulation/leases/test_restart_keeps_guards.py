# SPDX-License-Identifier: GPL-2.0-or-later
"""A daemon that starts opens no disk that the last one has guarded, and closes no private one."""

import pytest
from lab_site import away, check

from enforcer.kernel.abi import GuardState
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import Lun, TemplateLun


def states_during_a_restart(site, disk, blow):
    gate, states = site.nodes[0].boot.kernel.gate, set()
    on_entry = gate.on_entry
    gate.on_entry = lambda dev: (states.add(gate.entry(disk).state), on_entry(dev))
    play(site, [Step(blow)])
    sleep(READY_S)
    return states


def attach(node, is_nameless):
    block = node.boot.kernel.block
    return block.add_virtio(TemplateLun(), node.name) if is_nameless else block.add_disk(Lun(7), node.name)


@pytest.mark.parametrize("blow", ["restart", "kill-daemon"])
@pytest.mark.parametrize("is_nameless", [False, True])
def test_a_disk_that_is_not_proven_private_stays_guarded(is_nameless, blow):
    def story(site):
        with away(site.nodes[0]):
            sleep(2 * READY_S)
            disk = attach(site.nodes[0], is_nameless)
            sleep(READY_S)
            assert states_during_a_restart(site, disk, blow) == {GuardState.FREE}

    check(story, ruled=False)


@pytest.mark.parametrize("is_nameless", [False, True])
def test_a_private_disk_stays_open(is_nameless):
    def story(site):
        disk = attach(site.nodes[0], is_nameless)
        sleep(3 * READY_S)
        with away(site.nodes[0]):
            assert states_during_a_restart(site, disk, "restart") == {GuardState.UNGUARDED}

    check(story, ruled=False)
