# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the tests on a simulated site have in common."""

import contextlib
import json

from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import Setup

TTL_S = 12  # each virtual second costs CPU


def check(story, **setup):
    """Play a story on a site that is ready. A failed assertion in it is a complaint too."""

    def whole(site):
        sleep(2 * READY_S)
        story(site)
        for node in site.nodes:
            is_stopped = any(each.stopped_until_s > world.now for each in node.boot.running.values())
            node.boot.judge_tasks(midway=is_stopped)

    result = runs.run(whole, Setup(**{"ttl_s": TTL_S, **setup}))
    print(result.trace)
    assert not result.complaints, "\n".join(result.complaints.values())


def ask(node, verb, /, **request):
    answer = node.boot.verb(verb, **request)
    assert answer.get("ok"), answer
    return answer["data"]


def hold(site, what, node=0, disk=0, twist=""):
    """Begin a use that lasts until :func:`end`."""
    use = Use(site, Step(what, node, for_s=1000, disk=disk, twist=twist))
    assert until(lambda: use.began or use.error, 30) and not use.error, site.nodes[node].refusals
    return use


def end(use):
    use.thread.wake()
    assert use.worked()


def works(site, what, node=0, disk=0):
    return Use(site, Step(what, node, disk=disk)).worked()


def refusal(site, what, node=0, disk=0):
    """Try a use that the daemon must refuse, and return its record in the audit log."""
    before = len(_refusals(site.nodes[node]))
    assert not works(site, what, node, disk)
    assert until(lambda: _refusals(site.nodes[node])[before:], 2)
    return _refusals(site.nodes[node])[before]


def _refusals(node):
    return [record for record in records(node) if record.get("effect") == "refuse"]


def records(node):
    return [json.loads(line) for line in (node.place / "log/audit.jsonl").read_text().splitlines()]


def leases(node):
    """List the leases of all nodes, as this one sees them."""
    return ask(node, "who")["leases"]


def writable(node):
    """Name the devices on which a write of one of this node's uses would land now."""
    return sorted(file.device.name for file in node.boot.kernel.block.files if file.writes and file.device.writable())


def away(node):
    """Keep a node from etcd, within a ``with``."""
    return node.conditions.under(Fault("away"))


def edit_settings(node, old, new):
    file = node.place / "enforcer.toml"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))
    node.boot.read_settings()


def restart(site, node=0):
    """Start keeper and daemon anew."""
    play(site, [Step("kill-keeper", node), Step("restart", node)])
    sleep(READY_S)


@contextlib.contextmanager
def paused(node):
    """Let a node learn nothing from etcd or its disks. Its uses could write all the while."""
    with away(node), node.conditions.under(Fault("hung-disks")):
        yield
