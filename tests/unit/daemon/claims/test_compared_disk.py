# SPDX-License-Identifier: GPL-2.0-or-later
"""What a node concludes when its idle disk and another node's disk both keep changing."""

import itertools

from enforcer.daemon.contents.compared_disk import ComparedDisk, DiskRecord, PeerDisk, PeerDisks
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


def test_a_busy_copy_stays_a_copy_and_blocks_nothing_while_the_shared_disk_is_written():
    disk = compared(PRIVATE, SHARED, copies=(PRIVATE.disk,))
    assert disk.record.copies == (PRIVATE.disk,) and not disk.blockers
