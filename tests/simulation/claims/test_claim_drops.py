# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that another node has written loses its cached blocks and its old partitions before it becomes private."""

import errno
import os
from contextlib import nullcontext
from itertools import repeat

import lab_claims
import pytest
from lab_contents import SETTLE_S, attach, mount, refusal
from lab_site import ask, away, check, end, restart

from enforcer.model.deadlines import ROUND_S
from enforcer.model.disks.resource import DevNum
from enforcer.storage import caches
from tools.rig import labels
from tools.simulation.machine.block import Device, File
from tools.simulation.scheduler import sleep, until
from tools.simulation.storage import SECTORS, Lun, TemplateLun

PART = SECTORS // 4
TABLE = [(PART, PART), (2 * PART, PART), (3 * PART, PART)]  # starts and sizes
NEW_TABLE = [(PART, PART), (2 * PART, PART + labels.EXTENT), (3 * PART + labels.EXTENT, PART - labels.EXTENT)]


def read(node, device):
    """Keep a device open for reading, which keeps its cache."""
    node.boot.kernel.block.files.append(reader := File(device, reads=True))
    return reader


def left_by_node_0(site, kind):
    """Return node-1's disk. node-0 has written it and is off, and only its retirement lets the disk become private.

    A disk of the kind "named" was shared and has a content name. node-0 has a claim on the others.
    """
    (one, two, *_), lun = site.nodes, Lun(7) if kind == "wwn" else TemplateLun()
    lab_claims.set_up(site, "lease")
    with nullcontext() if kind == "named" else away(two):
        if kind == "wwn":
            here, there = (lab_claims.attach(node, lun) for node in site.nodes)
        else:
            here, there = attach(one, lun), attach(two, lun, serial="seen-here" if kind == "serial" else "")
        sleep(SETTLE_S if kind == "named" else 0)
        first = mount(site, 0, here)
        sleep(SETTLE_S)
        end(first)
        sleep(SETTLE_S if kind == "named" else 0)
        one.power_off()
        assert there.outdated or kind == "named"
    sleep(SETTLE_S)
    return there


def retire_node_0(site):
    ask(site.nodes[1], "node-retire", node="node-0")
    sleep(ROUND_S)


def trouble_drops(monkeypatch, device, errors, takes_s=0):
    """Let each drop of a device take some time, and fail with the next of these errors."""
    drop, errors = caches.flush_and_drop, iter(errors)

    def troubled_drop(disks, dev):
        if dev == device.dev:
            sleep(takes_s)
            if error := next(errors, 0):
                raise OSError(error, os.strerror(error))
        drop(disks, dev)

    monkeypatch.setattr(caches, "flush_and_drop", troubled_drop)
    lab_claims.forgive("warning")


@pytest.mark.parametrize(
    ("kind", "takes_s", "errors"),
    [
        ("nameless", 4, []),
        ("nameless", 0, [errno.ENXIO]),
        ("serial", 0, []),
        ("wwn", 4, []),
        ("wwn", 0, [errno.ENXIO]),
    ],
)
def test_a_disk_that_becomes_private_loses_its_old_blocks(monkeypatch, kind, takes_s, errors):
    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, kind)
        read(two, there)
        trouble_drops(monkeypatch, there, errors, takes_s)
        retire_node_0(site)
        assert mount(site, 1, there).began and not there.outdated, two.refusals

    check(story)


@pytest.mark.parametrize("kind", ["nameless", "wwn"])
def test_a_drop_that_keeps_failing_refuses_the_disk_by_its_error_until_the_reader_ends(monkeypatch, kind):
    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, kind)
        reader = read(two, there)
        trouble_drops(monkeypatch, there, repeat(errno.EIO))
        retire_node_0(site)
        refused = refusal(site, 1, there)
        assert f"cached blocks of {there.name} could not be dropped: [Errno 5]" in refused["reason"]
        assert refused["remedy"].startswith("end what has the device open" if kind == "wwn" else "close what reads it")
        restart(site, 1)
        sleep(SETTLE_S)
        assert mount(site, 1, there).error
        with away(two):
            sleep(SETTLE_S)
            assert "store" in refusal(site, 1, there)["reason"]
        sleep(SETTLE_S)
        two.boot.kernel.block.files.remove(reader)
        there.outdated = False  # the last close frees the cache
        sleep(SETTLE_S if kind == "wwn" else 0)  # a grant excuses no failed drop
        assert mount(site, 1, there).began, two.refusals

    check(story)


@pytest.mark.parametrize("serial", ["", "seen-here"])
def test_a_shared_disk_loses_its_old_blocks_when_the_only_other_node_is_retired(serial):
    def story(site):
        (one, two), lun = site.nodes, TemplateLun()
        here, there = attach(one, lun), attach(two, lun, serial=serial)
        sleep(SETTLE_S)
        end(mount(site, 0, here))
        sleep(SETTLE_S)
        one.power_off()
        sleep(SETTLE_S)
        there.outdated = True  # a reader has filled the cache before the last write
        retire_node_0(site)
        sleep(SETTLE_S)
        assert mount(site, 1, there).began, two.refusals

    check(story)


def test_a_disk_that_is_mounted_here_is_not_flushed_when_it_becomes_private(monkeypatch):
    def story(site):
        two, lun = site.nodes[1], Lun(7)
        _, there = (lab_claims.attach(node, lun) for node in site.nodes)
        lab_claims.set_up(site, "lease")
        sleep(SETTLE_S)
        assert mount(site, 1, there).began
        site.nodes[0].power_off()
        sleep(SETTLE_S)
        trouble_drops(monkeypatch, there, errors := iter([errno.EIO]))
        retire_node_0(site)
        sleep(SETTLE_S)
        assert site.judges.has_claimed(two.boot.kernel, there.lun) and [*errors] == [errno.EIO]

    check(story, ruled=False)


def test_an_open_map_loses_its_old_blocks_too_and_a_failing_path_does_not_hold_it_up(monkeypatch):
    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, "wwn")
        block, upper = two.boot.kernel.block, Device("dm-0", DevNum(253, 0), there.lun, outdated=True)
        block.mapper.multipath[upper.dev] = [there.dev]
        block._add_map(upper, ("mpatha", f"mpath-3{there.lun.name.removeprefix('wwn-0x')}"), [there])
        read(two, upper)
        sleep(SETTLE_S)
        assert upper.outdated
        trouble_drops(monkeypatch, there, repeat(errno.EIO))
        retire_node_0(site)
        assert mount(site, 1, upper).began and not upper.outdated, two.refusals

    check(story)


def is_private(site, disk):
    return site.nodes[1].boot.kernel.gate.needs_no_lease(disk)


def test_a_dead_path_that_a_reader_has_open_keeps_the_disk_leased_until_it_is_back():
    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, "wwn")
        block, dead = two.boot.kernel.block, lab_claims.attach(two, there.lun)
        read(two, dead)
        sleep(SETTLE_S)
        dead.outdated = True
        block.set_down(dead, True)
        lab_claims.forgive("warning")
        retire_node_0(site)
        use = mount(site, 1, there)
        assert use.began and not is_private(site, dead), two.refusals
        end(use)
        block.set_down(dead, False)
        sleep(SETTLE_S)
        assert is_private(site, dead) and not dead.outdated

    check(story, ruled=False)


def test_a_disk_loses_the_old_blocks_of_a_node_that_came_and_was_retired_during_an_outage():
    def story(site):
        two = site.nodes[1]
        lab_claims.set_up(site, "lease")
        with away(two):
            read(two, there := lab_claims.attach(two, Lun(7)))
            sleep(SETTLE_S)
            there.outdated = True
        sleep(SETTLE_S)
        assert is_private(site, there) and not there.outdated

    check(story, ruled=False)


def write_table(lun, table):
    lun.partitions, lun.labels[labels.MBR_AT] = table, labels.mbr(*table)


def partition(node, disk):
    """Give a disk three partitions."""
    block, parts = node.boot.kernel.block, []
    write_table(disk.lun, TABLE)
    for number, (start, size) in enumerate(TABLE, 1):
        dev = DevNum(disk.dev.major, disk.dev.minor + number)
        block.machine.part(disk.name, number, str(dev), start=start, size=size)
        parts.append(block.add(Device(f"{disk.name}{number}", dev, disk.lun, start, size, f"p{number}", below=[disk])))
    block.announce("change", disk)
    sleep(SETTLE_S)
    return parts


def repartitioned_by_node_0(site, kind):
    """Return a partition of node-1 that is where the table has it, and one that node-0 has moved."""
    there = left_by_node_0(site, kind)
    sound, _, moved = partition(site.nodes[1], there)
    write_table(there.lun, NEW_TABLE)
    return sound, moved


@pytest.mark.parametrize(("kind", "trouble"), [("wwn", "reads"), ("wwn", "restart"), ("nameless", "restart")])
def test_a_disk_gets_the_partition_table_that_the_other_node_has_written(monkeypatch, kind, trouble):
    read_table, failures = caches.read_table_digest, []

    def fail(disks, dev, start):
        if dev in failures:
            raise OSError(errno.EIO, str(failures.pop()))
        return read_table(disks, dev, start)

    monkeypatch.setattr(caches, "read_table_digest", fail)

    def story(site):
        _, moved = repartitioned_by_node_0(site, kind)
        if trouble == "restart":
            restart(site, 1)
            sleep(SETTLE_S)
        else:
            failures.extend([moved.whole.dev] * 3)
            lab_claims.forgive("warning")
        retire_node_0(site)
        assert until(lambda: is_private(site, moved), 2 * SETTLE_S)
        assert not failures and moved.start == NEW_TABLE[2][0]
        assert mount(site, 1, moved).began, site.nodes[1].refusals

    check(story, ruled=False)


@pytest.mark.parametrize("kind", ["wwn", "named", "nameless"])
def test_a_partition_that_a_reader_keeps_in_its_old_place_is_refused_until_the_reader_ends(kind):
    def story(site):
        two, (sound, moved) = site.nodes[1], repartitioned_by_node_0(site, kind)
        reader = read(two, sound)
        lab_claims.forgive("warning")
        retire_node_0(site)
        sleep(SETTLE_S)
        restart(site, 1)
        sleep(SETTLE_S)
        assert f"{moved.name} is not where the partition table" in refusal(site, 1, moved)["reason"]
        if kind != "nameless":  # that one has no name for a lease
            use = mount(site, 1, sound)
            assert use.began, two.refusals
            sleep(SETTLE_S)
            assert mount(site, 1, moved).error
            end(use)
        two.boot.kernel.block.files.remove(reader)
        assert until(lambda: is_private(site, moved), 2 * SETTLE_S) and moved.start == NEW_TABLE[2][0]
        assert mount(site, 1, moved).began, two.refusals

    check(story, ruled=False)


def test_a_disk_that_no_other_node_has_had_keeps_the_partitions_that_were_made_by_hand():
    def story(site):
        two = site.nodes[1]
        lab_claims.set_up(site, "lease")
        with away(two):
            *_, by_hand = partition(two, there := lab_claims.attach(two, Lun(7)))
            write_table(there.lun, NEW_TABLE)
            restart(site, 1)
        sleep(SETTLE_S)
        assert by_hand.start == TABLE[2][0] and is_private(site, by_hand)

    check(story, ruled=False)


@pytest.mark.parametrize("has_reader", [False, True])
def test_the_disk_of_a_clone_keeps_the_partitions_that_were_made_by_hand(has_reader):
    def story(site):
        one, two = site.nodes
        lab_claims.set_up(site, "refuse")
        with away(two):
            here, there = attach(one, TemplateLun()), attach(two, TemplateLun())
            sound, _, by_hand = partition(two, there)
            write_table(there.lun, NEW_TABLE)
            if has_reader:
                read(two, sound)
            restart(site, 1)
            assert mount(site, 0, here).began
            sleep(SETTLE_S)
        sleep(2 * SETTLE_S)
        assert by_hand.start == TABLE[2][0] and mount(site, 1, sound).began, two.refusals

    check(story, ruled=False)


def test_a_disk_that_waits_for_its_partitions_is_retried_seldom_and_dropped_again_after_an_outage(monkeypatch):
    reread, attempts = caches.reread_partitions, []
    monkeypatch.setattr(caches, "reread_partitions", lambda *call: attempts.append(call) or reread(*call))

    def story(site):
        two, (sound, moved) = site.nodes[1], repartitioned_by_node_0(site, "wwn")
        reader, there = read(two, sound), sound.whole
        read(two, there)
        lab_claims.forgive("warning")
        retire_node_0(site)
        sleep(2 * SETTLE_S)
        attempts.clear()
        sleep(60)
        assert 0 < len(attempts) <= 6
        with away(two):
            sleep(2 * SETTLE_S)
            there.outdated = True  # by a node that has come and gone
        two.boot.kernel.block.files.remove(reader)
        sleep(2 * SETTLE_S)
        assert is_private(site, moved) and not there.outdated

    check(story, ruled=False)


def test_a_table_that_has_changed_during_an_outage_keeps_the_disk_leased_through_the_next_one():
    def story(site):
        two = site.nodes[1]
        lab_claims.set_up(site, "refuse")
        lab_claims.forgive("warning")
        with away(two):
            sound, _, moved = partition(two, there := lab_claims.attach(two, Lun(7)))
            read(two, sound)
            write_table(there.lun, NEW_TABLE)
            sleep(SETTLE_S)
        sleep(SETTLE_S)
        with away(two):
            sleep(2 * SETTLE_S)
        sleep(2 * SETTLE_S)
        assert f"{moved.name} is not where the partition table" in refusal(site, 1, moved)["reason"]

    check(story, ruled=False)


def test_a_disk_gets_the_table_of_the_other_node_although_a_third_one_has_a_copy():
    def story(site):
        _, moved = repartitioned_by_node_0(site, "nameless")
        attach(site.nodes[2], TemplateLun(8))
        sleep(2 * SETTLE_S)
        restart(site, 1)
        sleep(2 * SETTLE_S)
        retire_node_0(site)
        assert until(lambda: is_private(site, moved), 2 * SETTLE_S) and moved.start == NEW_TABLE[2][0]

    check(story, ruled=False, nodes=3)
