# SPDX-License-Identifier: GPL-2.0-or-later
"""The episode in which the storage array moves its LUNs between two controllers."""

from __future__ import annotations

import random

from tools.rig.array import ACTIVE, STANDBY, TRANSITIONING, UNAVAILABLE
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail
from tools.simulation.machine.uses import Use
from tools.simulation.play import play
from tools.simulation.scheduler import Thread, sleep, until, world
from tools.simulation.site import Site
from tools.simulation.steps import Step

_LONG_S = 1000.0
_BACK_S = 2.5  # for a path without a key to get one, and to enter the map
_MOMENTS = ("inquiry", "keys", "reserve", "sectors", "flush")


class Controllers:
    """Each node's first login goes to one controller, and its second to the other. A single login stays active."""

    def __init__(self, site: Site, passive: str) -> None:
        self._site = site
        self._passive = passive
        self._active = 0

    def show(self, *states: str) -> None:
        """Give the ports of the two controllers these states."""
        world.say("array", f"its ports are {' and '.join(states)}")
        for node in self._site.nodes:
            for lun in self._site.luns:
                lun.array.ports |= {f"{node.name},i,0x{port}": state for port, state in enumerate(states)}
            node.boot.kernel.block.mapper.queues = True  # as multipathd has it for most storage arrays
            for disk in node.boot.kernel.block.disks():
                node.boot.kernel.block.check_path(disk)
        self._site.judges.check()

    def rest(self) -> None:
        self.show(*(ACTIVE if port == self._active else self._passive for port in range(2)))

    def switch(self, for_s: float) -> None:
        """Move the LUNs through a transition of this length."""
        if for_s:
            self.show(TRANSITIONING, TRANSITIONING)
            sleep(for_s)
        self._active ^= self._site.setup.stack == "multipath"
        self.rest()

    def switch_at(self, node: int, moment: str, count: int, for_s: float) -> Thread:
        """Begin a switch when a node sends its nth command of a kind, if it does so soon."""

        def switch() -> None:
            if all(self._site.nodes[node].conditions.wait_for(moment, QUIET_S) for _ in range(count)):
                self.switch(for_s)

        return self._site.nodes[1].boot.users.spawn(switch)


def controller_switch(site: Site, dice: random.Random) -> None:
    """A mount, a move and a takeover wait for the end of a switch. A writer goes on after each."""
    controllers = Controllers(site, dice.choice((STANDBY, UNAVAILABLE)))

    def mount_during_switch(node: int) -> Use:
        switch = controllers.switch_at(node, dice.choice(_MOMENTS), dice.randint(1, 9), dice.choice((0, 1, 5)))
        use = Attempt(site, Step("mount", node, _LONG_S)).must_work("stuck", 2 * QUIET_S)
        switch.join()
        _must_write(site, node)
        return use

    if dice.random() < 0.7:  # otherwise both ports get their keys first
        controllers.rest()
    holder = mount_during_switch(0)
    for _ in range(3):
        if dice.random() < 0.3:
            play(site, [Step("restart")])
            sleep(QUIET_S)
        if dice.random() < 0.5:
            site.nodes[0].boot.multipathd.forget_deleted()
        sleep(dice.choice((2, QUIET_S)))
        controllers.switch(dice.choice((0, 1, 5)))
        _must_write(site, 0)
    if site.setup.takeover == "reserve" and dice.random() < 0.5:
        site.nodes[0].power_off()
        sleep(site.setup.ttl_s + QUIET_S)
    else:
        switch = controllers.switch_at(0, "keys", dice.randint(1, 6), dice.choice((0, 1)))
        holder.end()
        switch.join()
    mount_during_switch(1).end()
    controllers.show(ACTIVE, ACTIVE)


def _must_write(site: Site, node: int) -> None:
    boot = site.nodes[node].boot
    files = [file for file in boot.kernel.block.files if file.writes]
    if not until(lambda: all(file.device.writable() for file in files), _BACK_S):
        fail("stuck", f"{boot.id} cannot write {_BACK_S:g} s after a switch of the controllers")
    if site.setup.takeover == "reserve" and not site.luns[0].array.type:
        fail("no-promise", f"{boot.id} has mounted a disk without its reservation")
