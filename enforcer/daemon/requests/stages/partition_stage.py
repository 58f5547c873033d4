# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that judges what changes the place of a partition: BLKPG, and tables for the pieces of a multipath map.

The lease of a partition is for the sectors that the partition table on the disk gives it. Nobody can change that table
while another node uses a part of the disk, because writing it needs the lease of the whole disk. So a partition may
always be put where the table has it. To put it anywhere else is a use of the whole disk, and needs that lease.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.requests import hidden_memory
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.model.disks.resource import Device
from enforcer.model.intent import Source, Verdict
from enforcer.storage.blkpg import BlkpgOperation, read_change
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.parttable import update_command

ARGUMENT = WaitPolicy(2.0, max_threads=4)  # the caller's memory may be a file of a dead server
_MAX_PARTITIONS = 256  # DISK_MAX_PARTS, include/linux/blkdev.h


class PartitionStage:
    """Compares where a partition shall lie with the table on the disk."""

    def __init__(self, leases: Leases, disks: DiskAccess) -> None:
        self._leases, self._disks = leases, disks

    async def judge(self, request: Request) -> Verdict | None:
        """Permit what needs no lease. For all else, record why it needs that of the whole disk."""
        entry, disk = request.entry, request.resolved.device
        # No lease would do: it need not be held any more when the table is put to use.
        if request.resolved.misplaced_reason:
            table = request.resolved.named_table or request.resolved.table
            assert disk is not None and table is not None, "only the table of a piece strays"
            remedy = f"change the partition table first, then run {update_command(disk, table.name)}"
            return request.refuse(Source.POLICY, request.resolved.misplaced_reason, remedy)
        if entry.op is not abi.Op.PARTITION or disk is None:
            return GO_ON
        try:
            change = await self._disks.ask(ARGUMENT, entry.mount_ns, partial(read_change, entry.tid, entry.arg))
        except PermissionError:
            return self._judge_unreadable(request, disk)
        except (OSError, ValueError) as error:  # also TimeoutError, which says nothing
            request.lease_reason = f"cannot determine what happens to which partition: {str(error) or 'no answer'}"
            return GO_ON
        if change.change is BlkpgOperation.DELETE:
            return _unrecorded_permit(request, "the kernel takes no partition away that is open")
        if change.change is BlkpgOperation.ADD and not self._leases.holds_partition(disk, change.number):
            return _unrecorded_permit(request, "whoever opens the new partition is judged then")
        place = (change.number, change.start, change.size)
        is_not = f"partition {change.number} would not be"
        request.lease_reason = await self._leases.partitions.describe_mismatch(disk, is_not, place)
        return (
            GO_ON
            if request.lease_reason
            else _unrecorded_permit(request, "it will lie where the partition table has it")
        )

    def _judge_unreadable(self, request: Request, disk: Device) -> Verdict | None:
        """Judge a change that the daemon may not read. The lease of the whole disk permits any.

        Beside another node that lease cannot be had, but the kernel alone can tell a new partition from a new size. It
        permits the first, which is safe unless the lease of a partition here could cover the new one.
        """
        verdict = hidden_memory.left_to_kernel("the change of a partition", self._disks.root)
        held_here = any(self._leases.holds_partition(disk, number) for number in range(1, _MAX_PARTITIONS))
        if self._leases.held_by_others(disk) and not held_here:
            return verdict
        request.lease_reason = verdict.reason
        return GO_ON


def _unrecorded_permit(request: Request, reason: str) -> Verdict:
    """Return a permit without an audit record, because nothing is used yet."""
    return replace(request.permit(Source.POLICY, reason), final=False)
