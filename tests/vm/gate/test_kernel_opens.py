# SPDX-License-Identifier: GPL-2.0-or-later
"""Devices that the kernel opens by itself, because a program wrote to a file of configfs or sysfs: whichever task does
the write, the guard judges the open, and counts it as a use."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.uses import ways

HOW = ("call", "worker", "poller", "between")  # who carries out a request to io_uring: tools/lab/uses/uring.c
TASK_WORK = ("linked", "between")  # the ring's own work interrupts these
TARGETS = "/sys/kernel/config/target"
STORE = f"{TARGETS}/core/iblock_0/lab"
FILE_STORE = f"{TARGETS}/core/fileio_0/lab"
LOOP = f"{TARGETS}/loopback/naa.6001405000000065"
EXPORT = f"""set -e
T={LOOP}/tpgt_1; mkdir -p $T; echo naa.6001405000000b65 > $T/nexus
mkdir $T/lun/lun_0; ln -s {STORE} $T/lun/lun_0/lab
until grep -ls LIO /sys/block/sd*/device/vendor; do sleep 0.1; done | cut -d/ -f4"""
NO_EXPORT = f"""T={LOOP}/tpgt_1; rm -f $T/lun/lun_0/lab; rmdir $T/lun/lun_0; echo NULL > $T/nexus
rmdir $T {LOOP} {STORE} {STORE}/.."""
ARRAY = "/sys/block/md77/md"
# By its ioctl, for on Linux 6.18.15 a write of "clear" to array_state can hang.
STOP_ARRAY = "import fcntl\nwith open('/dev/md77', 'rb') as array:\n    fcntl.ioctl(array, 0x932)"


@pytest.fixture(scope="module")
def program(cluster: Cluster) -> Path:
    """Makes requests of io_uring."""
    return ways.build(cluster.lab.workdir, "uring")


@pytest.fixture
def uring(program: Path, two: Node) -> None:
    """node-2 has the program as ``/run/uring``, also if it has just booted."""
    ways.bring(two, program)


@pytest.fixture
def lio(story: Story, two: Node) -> None:
    """The kernel's SCSI target is there on node-2."""
    story.works(
        two,
        "modprobe -a target_core_mod target_core_iblock target_core_file tcm_loop &&"
        "{ mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config; }",
    )


@pytest.fixture
def exported(uring: None, lio: None, story: Story, two: Node, cluster: Cluster) -> Iterator[str]:
    """A store of LIO that is to export the xfs LUN; the file that makes it open the device."""
    story.works(two, f"mkdir -p {STORE} && echo udev_path={two.device(cluster.xfs)} > {STORE}/control")
    yield f"{STORE}/enable"
    two.run(NO_EXPORT)


@pytest.fixture
def file_store(lio: None, story: Story, two: Node, cluster: Cluster) -> Iterator[str]:
    """The same, but LIO takes the LUN for a file."""
    words = f"fd_dev_name={two.device(cluster.xfs)},fd_dev_size={cluster.xfs.size_bytes}"
    story.works(two, f"mkdir -p {FILE_STORE} && echo {words} > {FILE_STORE}/control")
    yield f"{FILE_STORE}/enable"
    two.run(f"rmdir {FILE_STORE} {FILE_STORE}/..")


@pytest.fixture
def array(uring: None, story: Story, two: Node) -> Iterator[str]:
    """An empty array of md; the file that adds a disk to it."""
    story.works(two, f"modprobe md_mod && echo md77 > /sys/module/md_mod/parameters/new_array && test -e {ARRAY}")
    yield f"{ARRAY}/new_dev"
    two.py(STOP_ARRAY)
    story.works(two, f"while test -e {ARRAY}; do sleep 0.1; done")


@pytest.mark.parametrize("how", HOW)
def test_lio_cannot_export_a_disk_that_another_node_has_mounted(
    held: str, exported: str, two: Node, cluster: Cluster, how: str
) -> None:
    cluster.wait_free(two, held, states=("elsewhere",))  # it has heard who holds it, and can say so
    mark, before = cluster.xfs.mark(), cluster.now_ns(two)
    said = two.run(f"/run/uring write {how} {exported} 1")
    disk = two.run(EXPORT, 20).out.strip() if said.ok else ""
    if disk:  # whoever writes to the export writes to the mounted disk
        two.run(f"dd if=/dev/urandom of=/dev/{disk} bs=4k count=16 oflag=direct")
    assert cluster.xfs.writes_of(two, since=mark) == []
    assert "errno 16 " in said.out, said
    record = cluster.only_record(two, before)
    assert (record["effect"], record["source"]) == ("refuse", "guard"), record
    assert record["holder"]["node"] == "node-1", record


@pytest.mark.parametrize("how", HOW)
def test_md_cannot_take_a_disk_that_another_node_has_mounted(
    held: str, array: str, two: Node, cluster: Cluster, how: str
) -> None:
    mark, before = cluster.xfs.mark(), cluster.now_ns(two)
    number = two.run(f"cat /sys/class/block/{held.removeprefix('/dev/')}/dev").out.strip()
    said = two.run(f"/run/uring write {how} {array} {number}")
    assert "errno 16 " in said.out, said
    assert cluster.xfs.writes_of(two, since=mark) == []
    assert cluster.only_record(two, before)["source"] == "guard"


@pytest.mark.parametrize("how", HOW)
def test_under_a_lease_the_export_works_and_keeps_the_lease(
    exported: str, story: Story, two: Node, cluster: Cluster, how: str
) -> None:
    dev = two.device(cluster.xfs)
    story.works(two, f"exec 9<>{dev}; /run/uring write {how} {exported} 1")
    time.sleep(4)  # as long as it takes to give back what nobody uses
    state = cluster.state_of(two, dev)
    assert state["state"] == "live" and state["uses"] >= 1, state
    two.run(f"rmdir {STORE}", check=True)
    cluster.wait_free(two, dev)


def test_a_file_that_the_kernel_opens_by_its_path_is_judged_like_a_programs(
    file_store: str, story: Story, two: Node, cluster: Cluster
) -> None:
    """So a free device is taken at the first try, which the guard alone could not do."""
    dev, before = two.device(cluster.xfs), cluster.now_ns(two)
    story.works(two, f"echo 1 > {file_store}")
    record = cluster.only_record(two, before)
    assert (record["effect"], record["source"]) == ("permit", "store"), record
    two.run(f"rmdir {FILE_STORE}", check=True)
    cluster.wait_free(two, dev)


def test_a_file_that_the_kernel_opens_by_its_path_cannot_be_a_disk_that_another_node_has_mounted(
    held: str, file_store: str, two: Node, cluster: Cluster
) -> None:
    mark = cluster.xfs.mark()
    assert "busy" in two.run(f"echo 1 > {file_store}").err
    assert cluster.xfs.writes_of(two, since=mark) == []


def test_a_32_bit_program_loads_a_table_only_under_a_lease_that_is_live(
    story: Story, two: Node, cluster: Cluster
) -> None:
    """The record says so, and names what to type."""
    dev, load = two.device(cluster.xfs), f"/run/attempt table32 lab32 {two.device(cluster.xfs)}"
    story.works(two, "dmsetup create --noudevsync --notable lab32")
    cluster.wait_free(two, dev, states=("free",))  # and not known as somebody else's any more
    before = cluster.now_ns(two)
    assert two.run(load).rc == 1
    record = cluster.only_record(two, before)
    assert "32-bit program" in record["reason"] and f"exec 9<>{dev}" in record["remedy"], record
    story.works(two, f"exec 9<>{dev}; {load}; rc=$?; exec 9>&-; exit $rc")
    story.works(two, "dmsetup remove --noudevsync lab32")
    cluster.wait_free(two, dev)


@pytest.mark.parametrize("how", [*HOW, "linked"])
def test_a_free_device_is_opened_through_io_uring_at_the_first_try(
    uring: None, story: Story, two: Node, cluster: Cluster, how: str
) -> None:
    dev, before = two.device(cluster.xfs), cluster.now_ns(two)
    story.works(two, f"/run/uring open {how} {dev}")
    assert cluster.only_record(two, before)["effect"] == "permit"
    cluster.wait_free(two, dev)


@pytest.mark.parametrize("how", TASK_WORK)
def test_an_open_through_io_uring_waits_for_its_verdict(
    uring: None, held: str, two: Node, cluster: Cluster, how: str
) -> None:
    before = cluster.now_ns(two)
    outcome = two.run(f"/run/uring open {how} {held}", 60)
    assert outcome.rc == 1, outcome.out
    record = cluster.only_record(two, before)
    assert record["source"] == "store" and "node-1" in record["reason"], record


@pytest.mark.parametrize("how", ["worker", "poller"])
def test_an_open_through_io_uring_outlasts_a_stop(uring: None, held: str, two: Node, how: str) -> None:
    waiting = two.spawn(f"exec /run/uring open {how} {held}")
    assert waiting.runs_after(2)
    two.run(f"kill -STOP {waiting.pid}; sleep 1; kill -CONT {waiting.pid}")
    assert waiting.wait(30) == 1, waiting.output()


@pytest.mark.parametrize(("how", "name"), [("between", "TERM"), ("linked", "ABRT")])
def test_an_open_through_io_uring_is_ended_by_a_fatal_signal(
    uring: None, held: str, two: Node, cluster: Cluster, how: str, name: str
) -> None:
    before = cluster.now_ns(two)
    waiting = two.spawn(f"exec /run/uring open {how} {held}")
    assert waiting.runs_after(3)
    two.run(f"kill -{name} {waiting.pid}")
    waiting.wait(20)
    assert cluster.only_record(two, before, timeout_s=20)["source"] == "caller-gone"


@pytest.mark.parametrize("major", [7, 9], ids=["loop", "md"])
def test_a_loop_or_md_device_that_its_first_open_makes_can_be_opened(story: Story, two: Node, major: int) -> None:
    """Its node was made by hand, as mdadm does, and no such device is there yet."""
    story.works(two, f"modprobe -a loop md_mod && test ! -e /sys/dev/block/{major}:201")
    node = f"/run/first-{major}"
    story.works(two, f"mknod {node} b {major} 201 && /run/attempt open {node}; rc=$?; rm {node}; exit $rc")


def test_a_device_that_is_not_there_is_refused(two: Node) -> None:
    """A driver that is loaded by the open may find a LUN."""
    assert two.run("mknod /run/none b 8 4000 && /run/attempt open /run/none; rc=$?; rm /run/none; exit $rc").rc == 1
