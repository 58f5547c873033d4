# SPDX-License-Identifier: GPL-2.0-or-later
"""No mistake in a file, and no command on the way to enforcing, opens a disk."""

import pytest
from lab_site import ask, check, end, hold, works

from tests.simulation.claims.test_promote import typed
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import Lun

RULE = '[[rule]]\nid = "{}"\non = [{}]\nmatch = {{ device = "wwn-*" }}\nmode = "{}"\n'
WRITING = '"mount", "swap", "write-open", "dm-load"'


def expect(*warnings):
    wrong = world.wrong
    world.wrong = lambda judge, text: any(each in text for each in warnings) or wrong(judge, text)


def findings(node):
    return {each["code"]: each["message"] for each in ask(node, "status")["findings"]}


def test_a_standby_that_reboots_after_a_typo_is_still_refused_and_can_take_over():
    def story(site):
        expect("60-more.toml:2")
        standby, mounted = site.nodes[1], hold(site, "mount")
        (typo := standby.place / "policy.d/60-more.toml").write_text('[defaults]\ndeadlien = "10s"\n')
        assert not standby.boot.verb("policy-reload")["ok"]
        standby.power_off()
        sleep(20)
        standby.power_on()
        sleep(4 * READY_S)
        assert not works(site, "mount", 1)
        assert "60-more.toml:2" in findings(standby)["files-differ"]
        end(mounted)
        assert works(site, "mount", 1)
        typo.unlink()
        assert "files-differ" not in findings(standby)

    check(story)


@pytest.mark.parametrize("later", ["", RULE.format("all", f'{WRITING}, "loop"', "enforce")], ids=["default", "rule"])
def test_an_audit_rule_without_loop_refuses_nothing(later):
    def story(site):
        for node in site.nodes:
            (node.place / "policy.d/50-san.toml").write_text(RULE.format("san", WRITING, "audit") + later)
            ask(node, "policy-reload")
        assert works(site, "open", 0) and works(site, "open", 1)
        assert all(each["audit"] for each in ask(site.nodes[1], "who")["devices"] if each["rule"] != "implicit")

    check(story)


def test_a_refused_lun_with_a_swap_line_stays_closed_to_a_second_node_and_moves():
    def mount(site, number, disk):
        use = Use(site, Step("mount", number, for_s=1000), disk)
        assert until(lambda: use.began or use.error, 30)
        return use

    def story(site):
        for node in site.nodes:
            rule = RULE.format("san", WRITING, "enforce").replace("wwn-*", site.luns[0].name)
            (node.place / "policy.d/50-san.toml").write_text(rule)
            ask(node, "policy-reload")
        expect("/etc/fstab:1 cannot wait")
        lun = Lun(7)
        disks = [node.boot.kernel.block.add_disk(lun, node.name) for node in site.nodes]
        sleep(3 * READY_S)
        assert mount(site, 0, disks[0]).error
        for node in site.nodes:
            node.boot.kernel.machine.write("etc/fstab", f"/dev/disk/by-id/{lun.name} none swap defaults\n")
            (node.place / "policy.d/80-new.toml").write_text(typed(node, "generate", "--new")[1])
            typed(node, "promote", "--all")
        sleep(2 * READY_S)
        first = mount(site, 0, disks[0])
        assert first.began and mount(site, 1, disks[1]).error
        end(first)
        assert mount(site, 1, disks[1]).began

    check(story)
