# SPDX-License-Identifier: GPL-2.0-or-later
"""Ways to the storage by which one node's view of a reservation is not the cluster's, and an episode for each."""

from __future__ import annotations

import random

from tools.rig.array import Array
from tools.simulation.conditions import Fault
from tools.simulation.judges import messages
from tools.simulation.judges.quiet import QUIET_S, Attempt, fail, nothing_stays, settle
from tools.simulation.machine.node import Node
from tools.simulation.play import play
from tools.simulation.scheduler import sleep, until
from tools.simulation.site import Site
from tools.simulation.steps import Step

_LONG_S = 1000.0
_NOTICE_S = 15.0  # after the ttl


def give_gateway(site: Site, node: Node) -> None:
    """Let a node reach all LUNs by a gateway that keeps its own reservations."""
    for lun in site.luns:
        lun.gateways[node.name] = Array(lio=lun.array.lio)
    for each in site.nodes:
        each.conditions.faults.append(Fault(messages.GATEWAYS, hits=1))


def make_guest(node: Node) -> None:
    """Let a hypervisor pass the disks of this node through, also after a reboot."""
    node.cpuinfo = "flags : hypervisor\n"
    node.boot.kernel.machine.write("proc/cpuinfo", node.cpuinfo)


def give_second_paths(site: Site, node: Node) -> None:
    """Put a second path behind each disk of a node."""
    for disk in node.boot.kernel.block.disks():
        if disk.lun is not None:
            disk.lun.array_of(disk.login).add_twin(disk.login)
    for each in site.nodes:
        each.conditions.faults.append(Fault(messages.HIDDEN_PATHS, hits=1))


def findings(node: Node) -> dict[str, str]:
    """Ask a node for the messages of its findings, by code."""
    return {x["code"]: x["message"] for x in node.boot.verb("status").get("data", {}).get("findings", ())}


def separate_gateways(site: Site, dice: random.Random) -> None:
    """The standby must say that it cannot evict the holder, and only a fencing may give it the disk."""
    holder, standby = site.nodes
    give_gateway(site, standby)
    Attempt(site, Step("mount", 0, _LONG_S)).must_work("stuck")
    if not until(lambda: "reservations-separate" in findings(standby), site.setup.ttl_s + _NOTICE_S, every_s=2):
        fail("unreported", "each node has its own reservations, and the standby does not say so")
    with holder.conditions.under(Fault("away", hits=1)):
        if blow := dice.choice(("", "restart", "kill-daemon", "power")):
            play(site, [Step(blow, 1)])
        sleep(site.setup.ttl_s + 2 * QUIET_S)
        attempt = Attempt(site, Step("mount", 1))
        if attempt.worked:
            fail("two-writers", "node-1 has evicted a node whose key it has never seen")
        attempt.after_remedy().must_work("bad-remedy").worked()
    settle(site)
    for lun in site.luns:
        lun.gateways.clear()


def hidden_paths(site: Site, dice: random.Random) -> None:
    """A guest whose hypervisor has a second path must write by both, promise no reservation, and say why."""
    guest = site.nodes[0]
    make_guest(guest)
    give_second_paths(site, guest)
    for _ in range(2):
        use = Attempt(site, Step(dice.choice(("mount", "open")), 0, _LONG_S)).must_work("stuck")
        if blow := dice.choice(("", "restart", "kill-daemon")):
            play(site, [Step(blow, 0)])
        sleep(QUIET_S)
        if any(lease["guarantee"] == "reservation" for lease in site.etcd.records("res/wwn").values()):
            fail("false-promise", "a guest with hidden paths promises a reservation")
        if "hypervisor" not in findings(guest).get("reservation-missing", ""):
            fail("unreported", "a guest with hidden paths does not say why it uses no reservation")
        use.end()
        nothing_stays(site, "res", "roster")
