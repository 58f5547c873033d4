# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of faults that no seed has: a path that leads to another LUN, and an etcd that goes back in time."""

from __future__ import annotations

import contextlib

from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import REMAPPED, RESTORED
from tools.simulation.judges.quiet import QUIET_S, Attempt, settle
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Lun, Setup
from tools.simulation.stories.story import story


@story(Setup("multipath", ttl_s=12))
def _path_returns_with_another_lun(site: Site) -> None:
    """The storage array maps another LUN to a path that is down. Writes through it would destroy that LUN."""
    settle(site)
    node = site.nodes[0]
    block = node.boot.kernel.block
    path = block.disks()[1]
    state = block.machine.dirs[path.name] / "device/state"
    with node.conditions.under(Fault(REMAPPED, hits=1)):
        block.set_down(path, True)
        held = Attempt(site, Step("mount", for_s=60)).must_work("stuck", QUIET_S)
        path.astray = Lun(7)
        block.set_down(path, False)
        assert until(lambda: state.read_text() == "offline\n", 2), "the path must be taken offline"
        held.end()
        sleep(1)
        block.set_down(path, False)
        assert not Use(site, Step("mount")).worked(), "no new lease while a path leads elsewhere"
        path.astray = None


@story(Setup("volumes", "reserve", ttl_s=12))
def _killed_before_its_reservation(site: Site) -> None:
    """The next daemon finds a lease that promises a reservation, and an open disk whose scan is slow."""
    settle(site)
    begin(site, Step("read", for_s=30))
    begin(site, Step("slow-look", for_s=20, size_s=20))
    begin(site, Step("kill-daemon", cue="roster"))
    sleep(0.1)
    Use(site, Step("mount")).worked()
    sleep(30)


@story(Setup(ttl_s=12, nodes=3))
def _etcd_is_restored(site: Site) -> None:
    """A snapshot lacks two leases. One holder reports to the rebuild, and one is silent. Both keep their disks."""
    settle(site)
    snapshot = site.etcd.snapshot()
    held = [Attempt(site, Step("mount", n, for_s=200, disk=n)).must_work("stuck") for n in (0, 1)]
    sleep(QUIET_S)
    taker = site.nodes[2]
    with contextlib.ExitStack() as faults:
        for node in site.nodes:
            faults.enter_context(node.conditions.under(Fault(RESTORED, hits=1)))
        with site.nodes[1].conditions.under(Fault("away", hits=1)):
            site.judges.lose_leases()
            site.etcd.restore(snapshot)
            sleep(QUIET_S)
            assert not Use(site, Step("mount", 2)).worked()
            assert taker.boot.verb("store-rebuild", within_s=30, force=True).get("ok")
            sleep(site.setup.ttl_s)
            assert not any(Use(site, Step("mount", 2, disk=disk)).worked() for disk in (0, 1))
        sleep(site.setup.ttl_s)
        for use in held:
            use.end()
