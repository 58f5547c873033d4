# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk loses its rule while it is in use. Its lease goes only if the disk is local and no other node reports it."""

import pytest

from enforcer.cli.commands import drain
from enforcer.model.disks.resource import DevNum
from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.machine.block import Device
from tools.simulation.machine.tasks import running
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import SECTORS, Lun, Setup, label_btrfs

OWN = Lun(7).name


def ask(node, verb):
    told = {}
    node.boot.users.spawn(lambda: told.update(node.boot.verb(verb)["data"])).join()
    return told


def mount_own(node, wire="host0"):
    """Mount a disk that only this node has. It is none of the site's LUNs, so no judge demands its lease."""
    kernel = node.boot.kernel
    disk = Device("sdx", DevNum(65, 112), None, login="own")
    kernel.machine.lun(disk.name, disk.dev, OWN, wire=wire, size=SECTORS)
    kernel.block.add(disk)
    sleep(READY_S)

    def mount():
        with running("mount") as task:
            kernel.mount(task, [disk], "ext4").files[0].writes = True

    node.boot.users.spawn(mount).join()
    sleep(READY_S)
    return disk


def exempt(node, mask):
    on = '["mount", "swap", "write-open", "dm-load", "loop"]'
    rule = f'[[rule]]\nid = "own"\nmode = "off"\non = {on}\nmatch.device = "{mask}"\n'
    (node.place / "policy.d/05-own.toml").write_text(rule)
    reload(node)


def reload(node):
    ask(node, "policy-reload")
    sleep(2 * READY_S)


def held(node):
    return drain.held_resources(ask(node, "who"))


def told(story, setup):
    result = runs.run(story, setup)
    assert not result.complaints
    return result.told


def test_a_local_disk_releases_its_lease_and_gets_one_again_with_its_rule():
    def story(site):
        node = site.nodes[0]
        sleep(2 * READY_S)
        mount_own(node)
        states = [held(node)]
        exempt(node, OWN)
        states += [held(node), site.judges.left_over("res", "clean")]
        (node.place / "policy.d/05-own.toml").unlink()
        reload(node)
        return [*states, held(node)]

    assert told(story, Setup()) == [[OWN, "sdx"], [], [], [OWN, "sdx"]]


@pytest.mark.parametrize("has_rule", [True, False])
def test_a_store_outage_cuts_a_local_disk_only_while_it_has_its_rule(has_rule):
    def story(site):
        node = site.nodes[0]
        sleep(2 * READY_S)
        disk = mount_own(node)
        if not has_rule:
            exempt(node, OWN)
        with node.conditions.under(Fault("away")):
            sleep(site.setup.ttl_s)
            return disk.cut

    assert told(story, Setup(takeover="cut")) is has_rule


@pytest.mark.parametrize(("wire", "nodes"), [("rport-3:0-1", 2), ("host0", 1)], ids=["by FC", "no second node"])
def test_a_disk_that_may_be_shared_keeps_its_lease_although_nobody_reports_it(wire, nodes):
    def story(site):
        sleep(2 * READY_S)
        mount_own(site.nodes[0], wire)
        exempt(site.nodes[0], OWN)
        return held(site.nodes[0])

    assert told(story, Setup(nodes=nodes)) == [OWN]


def test_a_rule_that_is_off_on_one_node_lets_no_peer_in_even_after_it_no_longer_sees_the_disk():
    def story(site):
        one, two = site.nodes
        sleep(2 * READY_S)
        Use(site, Step("mount", for_s=1000))
        sleep(READY_S)
        exempt(one, "wwn-*")
        refused = [not Use(site, Step("mount", 1)).worked()]
        block = two.boot.kernel.block
        disk = block.disks()[0]
        block.remove(disk)
        sleep(3 * READY_S)
        block.add_disk(disk.lun, disk.login)
        sleep(READY_S)
        return [*refused, not Use(site, Step("mount", 1)).worked()]

    assert told(story, Setup()) == [True, True]


def test_a_release_that_gets_no_answer_is_sent_again():
    def story(site):
        node = site.nodes[0]
        sleep(2 * READY_S)
        mount_own(node)
        with node.conditions.under(Fault("lost-answers", aim="release")) as fault:
            exempt(node, OWN)
        sleep(site.setup.ttl_s)
        return [bool(fault.hits), held(node)]

    assert told(story, Setup()) == [True, []]


def test_a_local_mirror_releases_the_lease_of_its_pool_too():
    def story(site):
        one, two = site.nodes
        label_btrfs(site.luns)
        for disk in two.boot.kernel.block.disks():
            two.boot.kernel.block.remove(disk)
        two.boot.kernel.block.add_disk(Lun(7), "own")
        sleep(2 * READY_S)
        Use(site, Step("mount", for_s=1000))
        sleep(READY_S)
        before = site.judges.left_over("res")
        for file in one.boot.kernel.block.files:
            file.writes = False  # the judges demand a lease for each writer of these LUNs
        exempt(one, "wwn-*")
        return [len(before), site.judges.left_over("res")]

    assert told(story, Setup("btrfs")) == [3, []]


def test_a_peer_that_is_switched_off_proves_nothing_until_it_has_listed_its_disks_again():
    def story(site):
        one, two = site.nodes
        sleep(2 * READY_S)
        two.power_off()
        sleep(2 * site.setup.ttl_s)
        mount_own(one)
        exempt(one, OWN)
        before = held(one)
        two.power_on()
        sleep(site.setup.ttl_s)
        return [before, held(one)]

    assert told(story, Setup()) == [[OWN], []]


def test_a_restart_does_not_make_a_disk_local_that_a_peer_no_longer_sees():
    def story(site):
        one, two = site.nodes
        sleep(2 * READY_S)
        Use(site, Step("mount", for_s=1000))
        sleep(READY_S)
        exempt(one, "wwn-*")
        block = two.boot.kernel.block
        disk = block.disks()[0]
        block.remove(disk)
        sleep(3 * READY_S)
        one.boot.terminate()
        sleep(5 * READY_S)
        block.add_disk(disk.lun, disk.login)
        sleep(READY_S)
        return Use(site, Step("mount", 1)).worked()

    assert not told(story, Setup())


def test_a_mirror_keeps_the_lease_of_its_pool_after_its_shared_half_has_gone():
    def story(site):
        one, two = site.nodes
        label_btrfs(site.luns)
        two.boot.kernel.block.remove(two.boot.kernel.block.disks()[0])
        sleep(2 * READY_S)
        Use(site, Step("mount", for_s=1000))
        sleep(READY_S)
        exempt(one, "wwn-*")
        block = one.boot.kernel.block
        shared = block.disks()[1]
        for file in [file for file in block.files if file.device is shared]:
            one.boot.kernel.close(file)
        block.remove(shared)
        sleep(site.setup.ttl_s)
        return site.judges.left_over("res")

    left = told(story, Setup("btrfs"))
    assert len(left) == 2 and any("pool" in each for each in left), left


def test_a_rule_that_comes_back_during_an_unanswered_release_gets_a_live_lease():
    def story(site):
        node = site.nodes[0]
        sleep(2 * READY_S)
        mount_own(node)
        with node.conditions.under(Fault("lost-answers", aim="release")):
            exempt(node, OWN)
            (node.place / "policy.d/05-own.toml").unlink()
            reload(node)
        sleep(site.setup.ttl_s)
        return [held(node), [each["state"] for each in ask(node, "who")["devices"] if each["name"] == "sdx"]]

    assert told(story, Setup()) == [[OWN, "sdx"], ["live"]]
