# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that keeps the revoker's error table on a multipath map, until the way back has ended the cut.

A lease does not help here. The node may still hold it, but the map's users have already been told that writes failed.
"""

from __future__ import annotations

import errno
from pathlib import Path

from enforcer.lost.removals import Kind, read_removals
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.storage import names, sysfs
from enforcer.workflow.requests.request import GO_ON, Request


class CutMaps:
    """Reads the revoker's notes for each table of a multipath map."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir

    async def refuse(self, request: Request) -> Verdict | None:
        """Refuse every table for a map that is cut. The gate does not ask about the revoker's own."""
        table = request.found.named or request.found.table
        if table is None or not names.is_multipath(table.uuid):
            return GO_ON
        for removal in read_removals(self._run_dir):
            if removal.kind is Kind.TABLE and sysfs.escape(removal.address.encode()) == table.uuid:
                cause = "this node was evicted" if removal.evicted else "this node's session was not renewed"
                why = f"{table.name or removal.name} is cut off, because {cause}"
                return Verdict(Effect.REFUSE, errno.EBUSY, Source.STORE, why, remedy="enforcer status")
        return GO_ON
