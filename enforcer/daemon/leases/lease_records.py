# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes to the audit log when the lease of a disk has ended. Its beginning is in the record of the permit."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime

from enforcer.audit.record import stamp
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.model.disks.resource import ResourceId
from enforcer.model.events import LEASE_GONE
from enforcer.model.lease import Lease
from enforcer.model.lifecycle import Phase


class LeaseRecords:
    """Writes the ends and hand-overs of leases to the audit log.

    ``notice(kind, sentence, facts)`` writes to the audit log.
    """

    def __init__(self, notice: Callable[[str, str, Mapping[str, object]], None]) -> None:
        self._notice = notice
        self._held: dict[ResourceId, Lease] = {}
        # Another node may have the lease long before the store's answer is here. So this moment counts as its end.
        self._closed: dict[ResourceId, datetime] = {}

    def on_leases_changed(self, held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
        """Record the leases that have ended or are handed over. ``changed`` names those that may be new."""
        for resource in changed:
            now = held.get(resource)
            if now is None or now.state.phase is Phase.TAKEN_OVER:
                self._record_end(resource)
            elif now.state.live:
                before = self._held.get(resource)
                if now.lease.handover and (before is None or before.token != now.lease.token):
                    heir = now.lease.handover
                    message = (
                        f"{now.lease.facts.get('volume', resource)} is handed over to {heir.node} for {heir.guest}"
                    )
                    self._notice("handover", message, {"resource": str(resource), "token": now.lease.token})
                self._held[resource] = now.lease
                self._closed.pop(resource, None)
            else:
                self._closed.setdefault(resource, datetime.now(UTC))

    def _record_end(self, resource: ResourceId) -> None:
        lease, closed = self._held.pop(resource, None), self._closed.pop(resource, None)
        if lease is not None:
            facts = {"resource": str(resource), "mode": str(lease.mode), "token": lease.token, "since": lease.since}
            message = f"{resource} was {'given back' if closed else 'lost'}"
            self._notice(LEASE_GONE, message, {**facts, "until": stamp(closed) if closed else ""})
