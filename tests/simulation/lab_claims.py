# SPDX-License-Identifier: GPL-2.0-or-later
"""Steps that the tests of claims have in common."""

import json

import pytest
from lab_site import TTL_S, ask, records

from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step

RULE = '[[rule]]\nid = "san"\non = ["mount", "swap", "write-open", "dm-load"]\nmatch = {{ device = {} }}\n'
LINE = "/dev/sdc /srv ext4 x-enforcer\n"
each_default = pytest.mark.parametrize("default", ["refuse", "lease"])


def set_up(site, default, *ruled):
    for node in site.nodes:
        names = json.dumps([lun.name for lun in (*site.luns, *ruled)])
        text = f'[defaults]\nmulti_attached = "{default}"\n{RULE.format(names)}'
        (node.place / "policy.d/50-san.toml").write_text(text)
        ask(node, "policy-reload")


def attach(node, lun, *, by_fc=False):
    return node.boot.kernel.block.add_disk(lun, node.name, "host3/rport-3:0-1" if by_fc else "host0")


def reboot(node, lun, *, by_fc=False, files=None):
    """Switch a node on whose LUN is there before its daemon, and return that disk."""
    node.power_off()
    node.power_on(install=False)
    for path, text in (files or {}).items():
        node.boot.kernel.machine.write(path, text)
    disk = attach(node, lun, by_fc=by_fc)
    node.boot.install()
    sleep(READY_S)
    return disk


def fence(site, node):
    node.power_off()
    sleep(2 * TTL_S)
    ask(site.nodes[1], "fence-confirm", node=node.name, boot_id=node.boot.id)


def mount(site, number, disk, twist=""):
    use = Use(site, Step("mount", number, for_s=1000, twist=twist), disk)
    assert until(lambda: use.began or use.error, 30, every_s=0.01)
    return use


def forgive(name):
    wrong = world.wrong
    world.wrong = lambda judge, text: judge == name or wrong(judge, text)


def forgive_unpublished_claims():
    """The judge looks for a claim in the store, which these nodes cannot reach."""
    forgive("no-lease")


def last_refusal(node):
    sleep(0.5)
    return [each for each in records(node) if each.get("effect") == "refuse"][-1]
