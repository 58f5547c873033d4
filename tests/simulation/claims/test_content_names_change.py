# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk without an identity loses its content name or its rule. That opens no shared disk, and refuses no copy."""

import asyncio

import pytest
from lab_claims import fence
from lab_contents import SETTLE_S, attach, boot, mount, set_policy
from lab_site import away, check, end

from enforcer.daemon.claims.mobility import MobilityScanner
from enforcer.daemon.contents.compared_disk import ComparedDisk
from enforcer.daemon.contents.comparer import DiskComparer
from enforcer.daemon.contents.lifetimes import ClaimLifetimes
from enforcer.daemon.contents.readings import ComparisonOutcome
from enforcer.daemon.contents.tracked_disks import TrackedDisks
from enforcer.daemon.leases.grant.acquirer import LeaseAcquirer
from enforcer.daemon.requests.stages.policy_stage import PolicyStage
from enforcer.model.disks.resource import DevNum
from tools.rig import labels
from tools.simulation.conditions import Fault
from tools.simulation.machine.block import Device
from tools.simulation.machine.uses import Use
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import TemplateLun

NAME = "content-0123456789abcdef"
RULE = '[[rule]]\nid = "part"\nmode = "enforce"\non = ["mount", "write-open"]\nmatch = { device = ["/dev/vdb1"] }\n'


def test_a_mounted_copy_can_be_mounted_again_at_each_moment_while_it_loses_its_name():
    def story(site):
        here, there = (attach(node, TemplateLun(7 + number)) for number, node in enumerate(site.nodes))
        sleep(SETTLE_S)
        assert mount(site, 0, here).began
        copy = Use(site, Step("mount", 1, for_s=1000), there)
        for _ in range(5 * SETTLE_S):
            assert Use(site, Step("fsconfig"), here).worked()
            sleep(0.1)
        assert copy.began

    check(story)


@pytest.mark.parametrize("caller_after_s", [0, SETTLE_S])
def test_a_copy_that_only_one_node_takes_for_the_same_disk_is_mounted(monkeypatch, caller_after_s):
    record_outcome, content, mistakes = ComparedDisk._record_outcome, ComparedDisk.content, []

    def err_once(disk, peer):
        readings = disk._readings[peer.content.run]
        if not mistakes and disk.record.lun == "node-node-1:vdb" and readings.outcome is ComparisonOutcome.COPIES:
            readings.outcome = ComparisonOutcome.SAME
            mistakes.append(disk)
        record_outcome(disk, peer)

    monkeypatch.setattr(ComparedDisk, "_record_outcome", err_once)
    monkeypatch.setattr(ComparedDisk, "content", lambda disk: content(disk)._replace(same=()))  # each node decides

    def story(site):
        one, two = site.nodes
        assert mount(site, 0, attach(one, TemplateLun(7))).began
        sleep(4)
        copy = attach(two, TemplateLun(8))
        sleep(caller_after_s)
        assert not caller_after_s or mistakes[0].blockers
        assert mount(site, 1, copy).began and mistakes, two.refusals

    check(story)


def test_a_caller_that_waits_while_two_nodes_agree_on_a_name_costs_them_no_verdict(monkeypatch):
    doubts = []
    monkeypatch.setattr(ComparedDisk, "doubt_blockers", lambda disk: doubts.append(disk.record))

    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        assert mount(site, 0, attach(one, lun)).began
        sleep(4)
        assert mount(site, 1, attach(two, lun)).error and "in use on node-0" in two.refusals[0]
        assert not doubts

    check(story)


def test_a_shared_disk_stays_closed_when_the_rule_for_its_partition_goes():
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        lun.partitions = [(labels.FIRST, 4096)]
        set_policy(two, RULE)
        block, disk = two.boot.kernel.block, attach(two, lun)
        block.machine.part("vdb", 1, "254:17", start=labels.FIRST, size=4096)
        part = block.add(Device("vdb1", DevNum(254, 17), lun, labels.FIRST, 4096, "p1", below=[disk]))
        sleep(SETTLE_S)
        assert mount(site, 0, attach(one, lun)).began and mount(site, 1, part).error
        set_policy(two, "")
        assert mount(site, 1, part).error

    check(story, ruled=False)


def test_a_copy_that_loses_its_name_while_its_lease_is_granted_is_mounted(monkeypatch):
    def story(site):
        two = site.nodes[1]
        _, there = (attach(node, TemplateLun(7 + number)) for number, node in enumerate(site.nodes))
        sleep(SETTLE_S)
        with two.conditions.under(Fault("late-answers", 2, "grant")):
            copy = Use(site, Step("mount", 1), there)
            assert two.conditions.wait_for("grant", 5)
            monkeypatch.setattr(TrackedDisks, "names", lambda _: {})
            new = attach(two, TemplateLun(9, uuid=b"new"), slot=2)
            Use(site, Step("mount", 1), new)  # this applies the names at once
            assert copy.worked(), two.refusals

    check(story)


def test_a_copy_that_loses_its_name_just_before_the_permit_is_mounted(monkeypatch):
    """It is claimed only in the next round, so the guard refuses it until then."""

    def story(site):
        two, take = site.nodes[1], LeaseAcquirer.acquire
        _, there = (attach(node, TemplateLun(7 + number)) for number, node in enumerate(site.nodes))
        sleep(SETTLE_S)

        async def take_and_lose_name(taking, *args):
            outcome, devices = await take(taking, *args), taking._ledger.devices
            monkeypatch.setattr(TrackedDisks, "names", lambda _: {})
            while devices.content_names:  # noqa: ASYNC110, a round applies the names
                await asyncio.sleep(0.001)
            return outcome

        monkeypatch.setattr(LeaseAcquirer, "acquire", take_and_lose_name)
        assert Use(site, Step("mount", 1), there).worked(), two.refusals

    check(story, ruled=False)


@pytest.mark.parametrize("comes_after_s", [0, 0.0002, 0.001])
def test_a_private_disk_that_gets_a_name_just_after_its_permit_is_mounted(monkeypatch, comes_after_s):
    decide, choose, comparers, tasks = PolicyStage.decide, DiskComparer.choose, {}, []

    async def give_name(comparer):
        await asyncio.sleep(comes_after_s)
        comparer._tracked.names = lambda: dict.fromkeys(comparer._tracked.all, NAME)
        await comparer._apply()

    def decide_and_give_name(stage, request):
        tasks.append(asyncio.create_task(give_name(comparers["node-0"])))
        return decide(stage, request)

    monkeypatch.setattr(DiskComparer, "choose", lambda self, look: choose(comparers.setdefault(self._here, self), look))
    monkeypatch.setattr(PolicyStage, "decide", decide_and_give_name)

    def story(site):
        one = site.nodes[0]
        assert Use(site, Step("fsconfig"), attach(one, TemplateLun())).worked()
        sleep(0.2)
        assert comparers[one.name]._devices.content_names

    check(story, ruled=False)


def mounted_copy(site, lun):
    """Mount a disk on node-0 under a content name, which it then loses."""
    here, there = attach(site.nodes[0], lun), attach(site.nodes[1], TemplateLun(8))
    sleep(SETTLE_S)
    first = mount(site, 0, here)
    assert first.began and mount(site, 1, there).began
    sleep(SETTLE_S)
    return first


def test_a_mounted_copy_that_has_lost_its_name_is_refused_to_a_node_that_gets_this_very_disk():
    def story(site):
        first = mounted_copy(site, lun := TemplateLun(7))
        third = attach(site.nodes[2], lun)
        assert mount(site, 2, third).error
        sleep(SETTLE_S)
        assert mount(site, 2, third).error
        end(first)
        assert mount(site, 2, third).began

    check(story, nodes=3)


def test_beside_pods_the_mounted_copy_of_a_line_needs_no_store_after_a_power_loss(monkeypatch):
    make = ClaimLifetimes.__init__
    monkeypatch.setattr(ClaimLifetimes, "__init__", lambda *words, has_pods: make(*words, has_pods=True))

    def story(site):
        one, lun = site.nodes[0], TemplateLun(7)
        one.boot.kernel.machine.write("etc/fstab", "/dev/vdb /data ext4 x-enforcer\n")
        mounted_copy(site, lun)
        with away(one):
            assert mount(site, 0, boot(one, lun)).began

    check(story)


def test_a_fencing_frees_a_mounted_copy_that_pacemaker_moves(monkeypatch):
    make = MobilityScanner.__init__

    def with_resource(self, devices, disks, _, cib):
        async def managed():
            return [x.own for x in devices.known.values() if x.own.name == "vdb"]

        make(self, devices, disks, managed, cib)

    monkeypatch.setattr(MobilityScanner, "__init__", with_resource)

    def story(site):
        mounted_copy(site, lun := TemplateLun(7))
        fence(site, site.nodes[0])
        assert mount(site, 1, attach(site.nodes[1], lun, slot=2)).began

    check(story)
