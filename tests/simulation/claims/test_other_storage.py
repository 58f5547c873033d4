# SPDX-License-Identifier: GPL-2.0-or-later
"""Mounts on storage that says "not now", or that cannot tell who has reserved it."""

import contextlib
import ctypes

import pytest
from lab_site import TTL_S, ask, check, end, hold, records, refusal, works

from tools.rig.array import ACTIVE, STANDBY, TRANSITIONING, UNAVAILABLE, WE, WERO, ScsiPath, Unknown
from tools.simulation.judges import messages
from tools.simulation.machine import disks
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S
from tools.simulation.scheduler import sleep, until, world
from tools.simulation.steps import Step
from tools.simulation.storage import MIRRORS, STRANGER

SECOND = "node-0,i,0x1"


def sense(header, key, asc, ascq):
    ctypes.memmove(header.sbp, bytes((0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq)), 14)
    header.status, header.sb_len_wr = 2, 14
    return 0


def make_guests(site):
    for node in site.nodes:
        node.boot.kernel.machine.write("proc/cpuinfo", "flags : hypervisor\n")


@pytest.mark.parametrize("takeover", ["none", "reserve"])
def test_a_guest_whose_host_forbids_reservation_commands_mounts_its_lun(takeover):
    def story(site):
        with aborted_commands(site):
            assert works(site, "mount") and works(site, "mount", 1)
            shown = ask(site.nodes[0], "layers", devices=["8:0"])
        assert "its reservation cannot be read: the storage or a hypervisor aborts" in str(shown)

    check(story, takeover=takeover)


@contextlib.contextmanager
def aborted_commands(site, node=""):
    """Let the reservation commands of one node fail, or those of all."""
    plain = ScsiPath.ioctl

    def ioctl(path, request, header):
        fails = request == 0x2285 and ctypes.string_at(header.cmdp, 1) in b"\x5e\x5f" and path.who.startswith(node)
        return sense(header, 0xB, 0, 6) if fails else plain(path, request, header)

    for each in site.nodes:
        each.conditions.note(messages.NO_PR_HELPER)
    ScsiPath.ioctl = ioctl  # a run has a process of its own
    yield
    ScsiPath.ioctl = plain


@pytest.mark.parametrize("other", ["has left its reservation", "writes to another partition"])
def test_a_node_that_cannot_read_a_reservation_does_not_write_into_one_that_the_roster_knows(other):
    def story(site):
        use = hold(site, "mount")
        with aborted_commands(site):
            if other == "has left its reservation":
                end(use)
                assert until(lambda: not site.etcd.records("res/wwn"), 10)
            assert "node-0 may have reserved it" in refusal(site, "mount", 1, disk=1)["reason"]
        assert works(site, "mount", 1, disk=1)

    check(story, stack="partitions", takeover="reserve")


def test_the_commands_in_that_refusal_end_it_although_the_node_still_cannot_read_the_reservation():
    def story(site):
        one, two = site.nodes
        use = hold(site, "mount")
        with aborted_commands(site):
            end(use)
            assert until(lambda: not site.etcd.records("res/wwn"), 10)
            one.power_off()
            assert f"fence confirm {one.name} --boot-id {one.boot.id}" in refusal(site, "mount", 1)["reason"]
            sleep(2 * TTL_S)
            ask(two, "fence-confirm", node=one.name, boot_id=one.boot.id)
            site.luns[0].array.forget()  # as by "reservation clear" on a third node
            assert works(site, "mount", 1)

    check(story, takeover="reserve")


def test_a_node_that_cannot_read_a_reservation_gets_a_disk_that_its_holder_is_releasing():
    def story(site):
        use = hold(site, "mount")
        with aborted_commands(site, "node-1"):
            waiting = Use(site, Step("mount", 1))
            sleep(0.3)
            end(use)
            assert waiting.worked()

    check(story, takeover="reserve")


@pytest.mark.parametrize("kind", [WE, WERO])
@pytest.mark.parametrize("hidden_by", ["hypervisor", "target"])
def test_another_programs_reservation_refuses_only_the_node_that_it_shuts_out(kind, hidden_by):
    def story(site):
        array, login = site.luns[0].array, "node-0,i,0x0"
        array.keys, array.type, array.holder = {login: 0x3B6F0000}, kind, login
        for node in site.nodes:
            name = node.name if hidden_by == "target" else "for-other-storage"
            node.boot.kernel.machine.write("sys/class/iscsi_session/session1/initiatorname", f"{name}\n")
        if hidden_by == "hypervisor":
            make_guests(site)
        else:
            plain = ScsiPath._read

            def read(path, action):
                if action == 3:
                    raise Unknown
                return plain(path, action)

            ScsiPath._read = read
        assert works(site, "mount")
        assert refusal(site, "mount", 1)["veto"] == "scsi-pr"

    check(story)


@pytest.mark.parametrize("stack", ["disks", "partitions", "volumes", "btrfs", "md"])
@pytest.mark.parametrize("state", [STANDBY, UNAVAILABLE, TRANSITIONING])
def test_without_a_map_one_active_path_is_enough(stack, state):
    def story(site):
        site.luns[0].array.ports[SECOND] = state
        site.nodes[0].boot.kernel.block.add_disk(site.luns[0], SECOND)
        sleep(READY_S)
        began_s = world.now
        assert works(site, "mount")
        assert world.now - began_s < (10 if stack in MIRRORS else 3)  # a search for members waits for slow disks

    check(story, stack=stack)


def test_a_mark_is_read_by_the_active_path():
    def story(site):
        site.luns[0].array.ports[SECOND] = STANDBY
        site.nodes[0].boot.kernel.block.add_disk(site.luns[0], SECOND)
        sleep(READY_S)
        with site.luns[0].marked(0, STRANGER):
            assert refusal(site, "mount")["veto"] == "ext4-mmp"

    check(story)


@pytest.mark.parametrize("for_s", [5, 60])
def test_a_busy_answer_to_inquiry_is_waited_for_until_the_deadline(for_s):
    def story(site):
        plain, end_s = disks.Disks.ioctl, world.now + for_s

        def ioctl(access, dev, request, header):
            if request == 0x2285 and world.now < end_s:
                header.status = 0x08
                return 0
            return plain(access, dev, request, header)

        disks.Disks.ioctl = ioctl
        assert works(site, "mount") is (for_s == 5)
        assert for_s == 5 or until(lambda: "the storage is busy" in str(records(site.nodes[0])), 2)

    check(story)


@pytest.mark.parametrize("takeover", ["none", "reserve"])
@pytest.mark.parametrize("moment", ["inquiry", "flush", "sectors"])
def test_a_map_that_loses_all_paths_to_a_transition_during_a_verdict_is_waited_for(takeover, moment):
    def story(site):
        node, array = site.nodes[0], site.luns[0].array
        block = node.boot.kernel.block
        block.mapper.queues = True
        use = Use(site, Step("mount", for_s=1000))
        assert node.conditions.wait_for(moment, 5)
        for state, for_s in (TRANSITIONING, 5), (ACTIVE, 2):
            array.ports = {disk.login: state for disk in block.disks()}
            for disk in block.disks():
                block.check_path(disk)
            sleep(for_s)
        assert use.began and bool(array.type) is (takeover == "reserve"), node.refusals
        use.end()

    check(story, stack="multipath", takeover=takeover)
