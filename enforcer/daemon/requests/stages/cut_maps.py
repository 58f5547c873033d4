# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages that keep a map from its disks: one that the revoker has cut, and one whose disks were deleted.

A lease does not help here. The map's users have seen writes fail, or have missed what another node wrote.
"""

from __future__ import annotations

import errno
from pathlib import Path

from enforcer.daemon.leases.grant.acquirer import PERMIT_NS
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.usage.idle_check import GoneDisks
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.node.removals import Kind, read_removals
from enforcer.storage import dmtable, sysfs
from enforcer.storage.identity import names


class CutMapStage:
    """Reads the revoker's notes for each table of a multipath map."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir

    async def refuse(self, request: Request) -> Verdict | None:
        """Refuse every table for a map that is cut. The gate does not ask about the revoker's own."""
        table = request.resolved.named_table or request.resolved.table
        if table is None or not names.is_multipath(table.uuid):
            return GO_ON
        for removal in read_removals(self._run_dir):
            if removal.kind is Kind.TABLE and sysfs.escape(removal.address.encode()) == table.uuid:
                cause = "this node was evicted" if removal.evicted else "this node's session was not renewed"
                reason = f"{table.name or removal.name} is cut off, because {cause}"
                return Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, reason, remedy="enforcer status")
        return GO_ON


async def refuse_dead_map(gone: GoneDisks, request: Request) -> Verdict | None:
    """Refuse a table that would lead the users of a dead map to a disk."""
    table = request.resolved.named_table or request.resolved.table
    if table is None or not dmtable.lower_devices(table):
        return GO_ON
    if table.dev is None:  # there is no such map, or the question for it has failed
        reason = f"the map {table.name or table.uuid} could not be found, and may be one whose lease was released"
        return Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, reason) if gone.has_dead_maps() else GO_ON
    if gone.admit_table(table.dev, request.deadline_ns + PERMIT_NS):
        return GO_ON
    reason = f"{table.name or table.dev} is still in use, and its lease was released when its disks were deleted"
    remedy = f"end that use, or remove the map; enforcer uses /dev/dm-{table.dev.minor}"
    return Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, reason, remedy=remedy)
