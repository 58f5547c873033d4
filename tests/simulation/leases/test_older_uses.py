# SPDX-License-Identifier: GPL-2.0-or-later
"""A use from before the installation ends while its disk is down. Only pages that may be dirty keep the lease."""

from lab_site import TTL_S, ask, end, hold, leases, works

from tools.simulation import runs
from tools.simulation.conditions import Fault
from tools.simulation.machine.block import File
from tools.simulation.machine.uses import Use
from tools.simulation.play import begin
from tools.simulation.scheduler import sleep, until
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import hit


def check_older(story, stack):
    result = runs.run(story, Setup(stack, ttl_s=TTL_S, install_s=1))
    print(result.trace)
    assert not result.complaints, "\n".join(result.complaints.values())


def leased(site):
    assert until(lambda: site.judges.left_over("res"), 30)
    sleep(5)


def lose_beside_reader(site, number):
    """Let a disk of the first node fail while a program has it open for reading."""
    block = site.nodes[0].boot.kernel.block
    reader = File(block.disks()[number])
    block.files.append(reader)
    begin(site, Step("disk-down", for_s=1000, disk=number))
    sleep(1)
    return reader


def test_an_older_mirror_moves_although_a_program_reads_its_dead_half():
    def story(site):
        mirror = hold(site, "mount", twist="whole")
        leased(site)
        lose_beside_reader(site, 1)
        end(mirror)
        assert until(lambda: not site.judges.left_over("res"), 30)
        assert works(site, "mount", 1), site.nodes[1].refusals

    check_older(story, "md")


def test_an_older_writer_keeps_the_lease_of_a_dead_disk_only_while_its_pages_can_exist():
    def story(site):
        writer = hold(site, "open")
        leased(site)
        reader = lose_beside_reader(site, 0)
        end(writer)
        assert until(lambda: ask(site.nodes[0], "status")["kept"], 30, every_s=1)
        assert not works(site, "mount", 1)
        assert [each["cause"] for each in ask(site.nodes[0], "status")["kept"]] == ["unwritten"]
        site.nodes[0].boot.kernel.close(reader)
        assert until(lambda: not site.judges.left_over("res"), 30)
        assert works(site, "mount", 1)

    check_older(story, "disks")


def test_an_ended_older_use_that_a_scan_reports_lets_no_writer_in_before_the_reservation():
    def story(site):
        one = site.nodes[0]
        Use(site, Step("fsck", for_s=1.4))
        hit(site, Fault("slow-look", 25))
        sleep(7)
        Use(site, Step("open"))
        with one.conditions.under(Fault("stuck-writes", aim="roster")):
            assert until(lambda: site.etcd.records("res/"), 10)
            for _ in range(16):  # a judge fails the first of these that can write
                Use(site, Step("guest"))
                sleep(1)

    result = runs.run(story, Setup("multipath", "reserve", install_s=1))
    assert not result.complaints, result.trace


def test_the_lease_of_an_older_use_tells_other_nodes_the_name_of_its_volume():
    def story(site):
        hold(site, "mount")
        leased(site)
        assert [(x["facts"]["volume"], "use" in x["facts"]) for x in leases(site.nodes[1])] == [("vg/lv0", True)]

    check_older(story, "volumes")
