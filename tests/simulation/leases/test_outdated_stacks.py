# SPDX-License-Identifier: GPL-2.0-or-later
"""node-1 starts a stack before its gate. It is outdated only if node-0 may have written meanwhile."""

import json

import pytest
from lab_site import TTL_S, ask, away, check, end, hold, leases, records, refusal, restart, works

from enforcer.keeper.watchdog_feeding import has_guarded_use
from enforcer.model.disks.resource import DevNum
from tools.simulation.conditions import Fault
from tools.simulation.machine.block import Device
from tools.simulation.machine.tasks import running
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, play
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import MIRROR_UUID

DOWN_S = 1.0


def as_user(node, work, *arguments):
    done = []

    def run():
        with running("mount") as task:
            done.append(work(task, *arguments))

    node.boot.users.spawn(run).join()
    return done[0]


def without_gate(node, work, *arguments):
    """Do something that no gate sees, and let the daemon start a moment later. Nothing is written."""
    wrong = world.wrong
    world.wrong = lambda judge, text: judge == "warning" or wrong(judge, text)  # of the conflict, and of the stack
    node.boot.kill("daemon", DOWN_S)
    node.boot.kernel.gate.enforces = node.boot.kernel.gate.attached = False
    return as_user(node, work, *arguments)


def mount_early(site, name="sda"):
    kernel = site.nodes[1].boot.kernel
    (device,) = (each for each in kernel.block.devices.values() if each.name == name)
    return without_gate(site.nodes[1], kernel.mount, [device], "ext4")


def outdated(node):
    return {x["subject"]: x for x in ask(node, "status")["findings"] if x["code"] == "outdated-stack"}


def adopted(site):
    assert until(lambda: {x["holder"]["node"] for x in leases(site.nodes[0])} == {"node-1"}, 30, every_s=1)
    sleep(READY_S)


def outdate(site, name="sda"):
    """Let node-1 adopt the lease for a mount that has missed the writes of node-0."""
    theirs = hold(site, "mount")
    early = mount_early(site, name)
    sleep(DOWN_S + READY_S)
    end(theirs)
    adopted(site)
    return early


@pytest.mark.parametrize(
    ("stack", "name"), [("disks", "sda"), ("partitions", "sda1"), ("volumes", "dm-0"), ("multipath", "dm-0")]
)
def test_an_outdated_mount_admits_nothing_until_it_is_unmounted_and_keeps_others_out(stack, name):
    def story(site):
        one, two = site.nodes
        early = outdate(site, name)
        for use in ("mount", "fsconfig", "open", "table"):
            assert "is outdated: it ran here without a lease while node-0" in refusal(site, use, 1)["reason"], use
        assert "in use on node-1" in refusal(site, "mount")["reason"]
        assert len(outdated(two)) == 1 and not outdated(one)
        assert not ask(two, "status")["counters"]["alarms"]
        assert stack == "multipath" or works(site, "mount", 1, disk=1)
        two.boot.kernel.umount(early)
        assert works(site, "mount", 1) and not outdated(two)
        assert [x["kind"] for x in records(two) if x["kind"].startswith("outdated")] == ["outdated", "outdated-over"]

    check(story, stack=stack)


def test_the_who_command_calls_no_mounted_disk_free_and_the_log_has_the_mount_that_no_gate_saw():
    def state(node):
        return next(each["state"] for each in ask(node, "who")["devices"] if each["name"] == "sda")

    def story(site):
        one, two = site.nodes
        theirs = hold(site, "mount")
        mount_early(site)
        sleep(DOWN_S + 2 * READY_S)
        assert state(one) == "conflict"
        assert [x["source_path"] for x in records(two) if x["kind"] == "mounted" and x["target"]] == ["/dev/sda"]
        end(theirs)
        adopted(site)
        assert state(two) == "mounted"

    check(story)


def test_an_outdated_array_admits_no_mount_until_it_is_assembled_again():
    def story(site):
        two = site.nodes[1]
        kernel = two.boot.kernel
        array = Device("md0", DevNum(9, 0), None)

        def assemble(task):
            members = [kernel.add_to_array(task, disk) for disk in kernel.block.disks()]
            array.below += kernel.block.disks()
            kernel.machine.md(0, MIRROR_UUID, *(each.name for each in array.below))
            kernel.block.add(array)
            return members

        def mounts(task):
            with pytest.raises(OSError, match="EBUSY"):
                kernel.mount(task, [array], "ext4")
            return True

        theirs = hold(site, "mount")
        members = without_gate(two, assemble)
        sleep(DOWN_S + READY_S)
        end(theirs)
        adopted(site)
        assert as_user(two, mounts) and "the md array /dev/md0 is outdated" in two.refusals[-1]
        assert "stop it before its next use: mdadm --stop /dev/md0; " in outdated(two)["/dev/md0"]["remedy"]
        for file in members:
            kernel.close(file)
        kernel.block.remove(array)
        assert works(site, "fsconfig", 1) and not outdated(two)

    check(story, stack="md")


@pytest.mark.parametrize("blow", ["restart", "kill-daemon"])
def test_it_outlasts_the_daemon_but_not_the_boot(blow):
    def story(site):
        two = site.nodes[1]
        outdate(site)
        play(site, [Step(blow, 1)])
        sleep(READY_S)
        assert "is outdated" in refusal(site, "open", 1)["reason"]
        saved = (two.boot.host.root / "run/outdated.json").read_bytes()
        two.power_off()
        two.power_on()
        (two.boot.host.root / "run/outdated.json").write_bytes(saved)
        assert until(lambda: works(site, "mount", 1), 3 * TTL_S, every_s=1) and not outdated(two)

    check(story)


def test_a_mount_that_is_made_again_without_a_gate_is_not_outdated():
    def story(site):
        two = site.nodes[1]
        two_kernel = two.boot.kernel
        early = outdate(site)
        without_gate(two, lambda _: two_kernel.umount(early))
        as_user(two, two_kernel.mount, [early.files[0].device], "ext4")
        sleep(DOWN_S + READY_S)
        assert not outdated(two) and works(site, "mount", 1)

    check(story)


def test_the_other_node_may_release_before_the_first_scan_has_ended():
    def story(site):
        two = site.nodes[1]
        theirs = hold(site, "mount")
        with two.conditions.under(Fault("slow-look", 25)):
            mount_early(site)
            sleep(DOWN_S + 8)
            end(theirs)
            sleep(30)
        adopted(site)
        assert "is outdated" in refusal(site, "mount", 1)["reason"]

    check(story)


def test_a_caller_that_has_waited_for_the_lease_is_refused():
    """Only its own refusals tell the daemon of the lease, because the first round still waits for its scan."""

    def story(site):
        two = site.nodes[1]
        theirs = hold(site, "mount")
        with two.conditions.under(Fault("slow-look", 25)):
            mount_early(site)
            assert until(lambda: two.boot.kernel.gate.enforces, 10, every_s=0.05)
            waiting = Use(site, Step("open", 1))
            sleep(2)
            end(theirs)
            assert not waiting.worked() and "is outdated" in two.refusals[-1]

    check(story, wait_s=15)


def test_the_keeper_counts_an_outdated_use_that_the_kernel_does_not():
    def story(site):
        outdate(site)
        assert has_guarded_use(site.nodes[1].boot.kernel.gate.tables), "else the watchdog would be fed beside a writer"

    check(story)


def test_mode_audit_reports_it_and_refuses_nothing():
    def story(site):
        two = site.nodes[1]
        two.audit_only = True
        outdate(site)
        two.boot.kernel._void_permit = lambda *_: None  # this gate ignores the audit flag
        Use(site, Step("open", 1)).worked()
        sleep(1)
        (record,) = (each for each in records(two) if each.get("kind") == "write-open")
        assert outdated(two) and record["effect"] == "would-refuse" and "is outdated" in record["reason"]

    check(story)


def test_the_lease_of_a_node_that_is_only_gone_counts():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        one.power_off()
        sleep(TTL_S + 6)
        early = mount_early(site)
        sleep(DOWN_S + READY_S)
        ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        sleep(2 * READY_S)
        assert "is outdated" in refusal(site, "mount", 1)["reason"]
        two.boot.kernel.umount(early)
        assert works(site, "mount", 1)

    check(story)


@pytest.mark.parametrize("history", ["first installation", "fenced holder", "other partition", "own earlier boot"])
def test_a_mount_from_before_the_gate_is_current_if_nobody_else_could_write(history):
    def story(site):
        one, two = site.nodes
        if history == "fenced holder":
            hold(site, "mount")
            one.power_off()
            sleep(TTL_S + 6)
            ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
        elif history == "other partition":
            hold(site, "mount", disk=1)
        elif history == "own earlier boot":
            hold(site, "mount", 1)
            two.power_off()
            two.power_on()
        mount_early(site, "sda1")
        sleep(2 * TTL_S)
        assert not outdated(two) and works(site, "mount", 1)

    check(story, stack="partitions")


def test_the_holder_stays_current_through_a_conflict_an_outage_and_a_restart():
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        early = mount_early(site)
        sleep(DOWN_S + READY_S)
        with away(one):
            restart(site)
            sleep(TTL_S + 6)
        sleep(TTL_S)
        assert outdated(two) and not outdated(one)
        for use in ("open", "fsconfig"):
            for node in (0, 1):
                assert refusal(site, use, node)["reason"].startswith("in use on two nodes: "), (use, node)
        assert not [x for x in records(one) if x["reason"].startswith("joins a superblock")]
        two.boot.kernel.umount(early)
        sleep(2 * READY_S)
        assert works(site, "mount")

    check(story)


def test_the_conflict_report_of_a_dead_node_is_stranded_and_its_command_frees_the_repair(monkeypatch):
    def story(site):
        one, two = site.nodes
        use = hold(site, "mount")
        mount_early(site)
        sleep(DOWN_S + 3 * READY_S)
        assert ask(one, "status")["stranded"] == []
        two.power_off()
        end(use)
        sleep(TTL_S + 6)
        assert not works(site, "fsck")
        (boot,) = ask(one, "status")["stranded"]
        ask(one, "fence-confirm", node=boot["node"], boot_id=boot["boot_id"])
        assert ask(one, "status")["stranded"] == []
        sleep(READY_S)
        assert works(site, "fsck")

    monkeypatch.setattr("enforcer.daemon.wiring.reconcile.RESERVED_USES_BYTES", 1)  # the report is its only record
    check(story, takeover="none")


def test_a_restart_without_the_store_keeps_the_superblock_of_an_outdated_btrfs_barred():
    """No other node lists its disk any more, so only the claims tell that it is guarded."""
    superblock = DevNum(0, 77)

    def story(site):
        one, two = site.nodes
        outdate(site)
        one.boot.kernel.block.remove(one.boot.kernel.block.disks()[0])
        sleep(3 * READY_S)
        (file,) = two.boot.host.root.rglob("outdated.json")
        saved = json.loads(file.read_text())
        saved["layers"][0]["running"]["superblock"] = [0, 77]  # the simulation has no btrfs
        with away(two):
            two.boot.kill("daemon", DOWN_S)
            file.write_text(json.dumps(saved))
            sleep(DOWN_S + READY_S)
            assert two.boot.kernel.gate.tables.guard.get(superblock.to_kernel()) is not None

    check(story, ruled=False)
