# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node concludes when its idle disk and another node's disk both keep changing."""

import itertools

import pytest

from enforcer.daemon.contents.compared_disk import ComparedDisk, DiskRecord, PeerDisk, PeerDisks
from enforcer.daemon.contents.readings import ComparisonOutcome, Readings
from enforcer.model.disks.disk_content import DiskContent

NAME = "content-1"
SHARED = DiskContent("uuids", "shared", "run-of-shared", name=NAME)
PRIVATE = DiskContent("uuids", "private", "run-of-private", claimed=True)


def compared(busy, *beside, copies=()):
    """Compare with ``busy``, while no two readings are equal."""
    words = map("word-{}".format, itertools.count())
    record = DiskRecord("id", "node-node-1:vda", uuids="uuids", name=NAME, copies=copies)
    disk = ComparedDisk("node-1", record, words.__next__, hardware="", world_wide=False)
    for _ in range(8):
        answer = busy._replace(digest=next(words), answers=(disk.content().question,))
        disk.on_snapshot(PeerDisks([PeerDisk("node-0", True, each) for each in (answer, *beside)]), (), is_used=False)
        disk.add_reading("uuids", next(words), disk.peers, untouched=True)
        if not disk.is_asking:
            break
    return disk


def test_the_disk_of_the_only_node_that_can_be_the_writer_is_the_same():
    disk = compared(SHARED)
    assert not disk.is_asking and not disk.record.copies


@pytest.mark.parametrize("name", ["", NAME])
def test_a_busy_copy_stays_a_copy_and_blocks_nothing_while_the_shared_disk_is_written(name):
    disk = compared(PRIVATE._replace(name=name), SHARED, copies=(PRIVATE.disk,))
    assert disk.record.copies == (PRIVATE.disk,) and not disk.blockers


def test_a_disk_that_changes_on_after_this_one_has_come_to_rest_is_a_copy():
    readings, outcomes = Readings(is_written_elsewhere=True), []
    for before, theirs, after in ("a1b", "b2c", "c3c", "c4c"):
        readings.add(before, theirs, after, only_peer=True)
        outcomes.append(readings.outcome)
    assert outcomes == [ComparisonOutcome.UNDECIDED] * 3 + [ComparisonOutcome.COPIES]
