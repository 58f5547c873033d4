# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage for a multipath map on a reserved LUN: a path is registered before a table may bring it into use."""

from __future__ import annotations

import errno

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.model.intent import Effect, Source, Verdict
from enforcer.model.request_clock import own_timeouts


class PathStage:
    """Registers the new paths of a multipath map on a reserved LUN. Any other request goes on."""

    def __init__(self, reservations: Reservations, policy: CurrentPolicy) -> None:
        self._reservations, self._policy = reservations, policy

    async def admit(self, request: Request) -> Verdict | None:
        found, table = request.resolved, request.resolved.named_table
        if table is None or found.fstype != "multipath" or found.device is None:
            return GO_ON
        paths = (found.device, *found.others)
        if any(self._reservations.may_have_key(r.lun) for r in found.device.resources):
            request.unfinished = True  # at the deadline, the kernel must not let the table pass
            with own_timeouts():  # multipathd waits for this, and handles no other path meanwhile
                reason = await self._reservations.admit_paths(table.dev, paths)
            if reason:
                generation = self._policy.now.generation
                return Verdict(
                    Effect.REFUSE, errno.EBUSY, Source.STORE, reason, generation=generation, remedy="enforcer status"
                )
            request.unfinished = False
        # The next stage permits such a table. Any other needs a lease, and its own join must not wait for it.
        if self._reservations.is_enabled and found.carrier and not found.problem:
            self._reservations.paths.loads.record_load(
                request.entry.tid, request.entry.arg, (path.dev for path in paths)
            )
        return GO_ON
