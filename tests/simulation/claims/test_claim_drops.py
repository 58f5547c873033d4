# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk that another node has written loses its cached blocks before it becomes private."""

import errno
import os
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
from tools.simulation.scheduler import sleep
from tools.simulation.storage import SECTORS, Lun, TemplateLun


def read(node, device):
    """Keep a device open for reading, which keeps its cache."""
    node.boot.kernel.block.files.append(reader := File(device, reads=True))
    return reader


def left_by_node_0(site, kind):
    """Return node-1's disk. node-0 has written it under a claim and is off, so only its retirement frees it."""
    (one, two), lun = site.nodes, Lun(7) if kind == "wwn" else TemplateLun()
    lab_claims.set_up(site, "lease")
    with away(two):
        if kind == "wwn":
            here, there = (lab_claims.attach(node, lun) for node in site.nodes)
        else:
            here, there = attach(one, lun), attach(two, lun, serial="seen-here" if kind == "serial" else "")
        first = mount(site, 0, here)
        sleep(SETTLE_S)
        end(first)
        one.power_off()
        assert there.outdated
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
        assert refused["remedy"].startswith("close what reads it")
        restart(site, 1)
        sleep(SETTLE_S)
        assert mount(site, 1, there).error
        with away(two):
            sleep(SETTLE_S)
            assert "only the lease store can tell" in refusal(site, 1, there)["reason"]
        sleep(SETTLE_S)
        two.boot.kernel.block.files.remove(reader)
        there.outdated = False  # the last close frees the cache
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


@pytest.mark.parametrize("is_other_dead", [False, True])
def test_a_dead_path_that_a_reader_has_open_holds_up_the_disk_only_without_a_live_path(monkeypatch, is_other_dead):
    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, "wwn")
        read(two, dead := lab_claims.attach(two, there.lun))
        for path in (dead, there)[: 1 + is_other_dead]:
            trouble_drops(monkeypatch, path, repeat(errno.ENXIO))
        retire_node_0(site)
        assert bool(mount(site, 1, there).error) is there.outdated is is_other_dead, two.refusals

    check(story)


def test_a_disk_gets_the_partition_table_that_the_other_node_has_written_also_after_a_failed_read(monkeypatch):
    read_table, failures = caches.read_table_digest, []

    def fail_once(disks, dev, start):
        if dev in failures:
            raise OSError(errno.EIO, str(failures.pop()))
        return read_table(disks, dev, start)

    monkeypatch.setattr(caches, "read_table_digest", fail_once)

    def story(site):
        two, there = site.nodes[1], left_by_node_0(site, "wwn")
        block, parts = two.boot.kernel.block, []
        there.lun.partition(SECTORS // 2)
        for number, (start, size) in enumerate(there.lun.partitions, 1):
            dev = DevNum(8, there.dev.minor + number)
            block.machine.part(there.name, number, str(dev), start=start, size=size)
            part = Device(f"{there.name}{number}", dev, there.lun, start, size, f"p{number}", below=[there])
            parts.append(block.add(part))
        block.announce("change", there)
        sleep(SETTLE_S)
        there.lun.partition(border := SECTORS // 2 + labels.EXTENT)
        failures.append(there.dev)
        retire_node_0(site)
        sleep(SETTLE_S)
        assert not failures and parts[1].start == border and mount(site, 1, parts[1]).began, two.refusals

    check(story)
