# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the tests of disks without an identity have in common."""

import errno
import os

import pytest
from lab_site import ask, end, records

from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step

RULE = '[[rule]]\nid = "own"\nmode = "off"\non = ["mount", "write-open"]\nmatch = { device = ["/dev/vdb"] }\n'
SETTLE_S = 15
SEEDS = [0, *(pytest.param(x, marks=pytest.mark.soak) for x in range(1, int(os.environ.get("CONTENT_SEEDS", 2))))]


def attach(node, lun, slot=1, serial=""):
    return node.boot.kernel.block.add_virtio(lun, node.name, slot, serial=serial)


def attach_by_wwn(node, lun):
    return node.boot.kernel.block.add_disk(lun, node.name)


def only_defaults(site, default="refuse"):
    """Remove the rule for all disks with a WWN."""
    for node in site.nodes:
        (node.place / "policy.d/50-san.toml").write_text(f'[defaults]\nmulti_attached = "{default}"\n')
        ask(node, "policy-reload")


def shared(site, lun):
    disks = [attach(node, lun) for node in site.nodes]
    sleep(SETTLE_S)
    return disks


def boot(node, lun, slot=1):
    """Switch a node on whose disk is there before its daemon, and return that disk."""
    node.power_off()
    node.power_on(install=False)
    disk = attach(node, lun, slot)
    node.boot.install()
    sleep(READY_S)
    return disk


def mount(site, number, disk):
    use = Use(site, Step("mount", number, for_s=1000), disk)
    assert until(lambda: use.began or use.error, 30, every_s=0.01)
    return use


def refusal(site, number, disk):
    assert mount(site, number, disk).error
    sleep(0.5)
    return [each for each in records(site.nodes[number]) if each.get("effect") == "refuse"][-1]


def moves(site, one, two):
    """Mount the disk on the first node and then on the second, and never on both."""
    first = mount(site, 0, one)
    assert first.began and mount(site, 1, two).error == errno.EBUSY
    sleep(SETTLE_S)
    assert mount(site, 1, two).error == errno.EBUSY
    end(first)
    second = mount(site, 1, two)
    assert second.began and mount(site, 0, one).error == errno.EBUSY
    end(second)


def watch_reads(*luns):
    """Return a list that gets each reading from now on."""
    reads = []
    for lun in luns:
        lun.read = lambda *place, read=lun.read: reads.append(place) or read(*place)
    return reads


def findings(node):
    return {each["code"]: each for each in ask(node, "status")["findings"]}


def set_policy(node, text):
    (node.place / "policy.d/40-own.toml").write_text(text)
    ask(node, "policy-reload")
