# SPDX-License-Identifier: GPL-2.0-or-later
"""A private disk without an identity mounts at a boot, when the store is away, whatever has happened to it before."""

import pytest
from lab_site import away, check, restart
from test_contents import SETTLE_S, Disk, attach, boot, mount

from enforcer.model.resource import DevNum
from enforcer.storage import system
from tools.simulation.scheduler import sleep, world


def forgive(name):
    wrong = world.wrong
    world.wrong = lambda judge, text: judge == name or wrong(judge, text)


@pytest.mark.parametrize("upgrade", [False, True])
def test_a_private_disk_that_had_swap_mounts_at_boot(monkeypatch, upgrade):
    find = system._Search._node  # the simulation has no block nodes
    vdb = DevNum(254, 16)
    monkeypatch.setattr(system._Search, "_node", lambda self, x: [vdb] if x == b"/dev/vdb" else find(self, x))

    def story(site):
        forgive("warning")  # nor has it a root
        one, lun = site.nodes[0], Disk(kind="lvm")
        attach(one, lun)
        sleep(SETTLE_S)
        one.boot.kernel.machine.write("proc/swaps", "Filename Type Size Used Priority\n/dev/vdb partition 1 0 -2\n")
        sleep(SETTLE_S)
        if upgrade:
            (one.place / "state/contents.json").unlink()
            restart(site)
            sleep(SETTLE_S)
        with away(one):
            assert mount(site, 0, boot(one, lun)).began

    check(story)
