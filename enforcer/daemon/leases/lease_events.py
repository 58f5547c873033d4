# SPDX-License-Identifier: GPL-2.0-or-later
"""Emit events when this node acquires, releases or loses a lease.

The lease may be for a disk or for a name (``enforcer lease``).

A lease is lost when the store does not know it any more, and also when this node's session was not renewed in time: the
kernel trusts no lease then. If the session goes on before another node has taken the lease, it is held again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, datetime

from enforcer.audit.record import stamp
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.control.events import EventPublisher
from enforcer.daemon.leases.holdings import OwnLease
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.events import LEASE_GONE, LEASE_TAKEN
from enforcer.model.lease import Lease
from enforcer.model.lease_names import resource_of
from enforcer.model.lifecycle import Phase
from enforcer.node.named_lease_file import NamedLeaseEntry
from enforcer.util.escape import for_terminal

EVERY_S = 1.0  # how often to check whether the session lives
RELEASED, LOST = "given back", "lost"  # why a lease is gone
_NAMED = {"lease-release": RELEASED, "lease-lost": LOST}  # notices of the audit log


class LeaseEvents:
    """Follows all leases of this node, and emits their changes as events."""

    def __init__(self, event_publisher: EventPublisher) -> None:
        self._event_publisher = event_publisher
        self._held: dict[ResourceId, dict[str, object]] = {}
        self._live = True

    async def run(self, live: Callable[[], bool]) -> None:
        """Poll the session. ``live()`` is True while the kernel trusts this node's leases."""
        while True:
            self.on_session_state(live=live())
            await tick(EVERY_S)

    def on_session_state(self, *, live: bool) -> None:
        """Emit events for all leases when the session ends or resumes."""
        if live != self._live:
            self._live = live
            for resource, facts in self._held.items():
                if live:
                    self._event_publisher.emit_begin(LEASE_TAKEN, str(resource), facts)
                else:
                    self._event_publisher.emit_end(LEASE_TAKEN, str(resource), LEASE_GONE, why=LOST)

    def on_leases_changed(self, held: Mapping[ResourceId, OwnLease], changed: Collection[ResourceId]) -> None:
        """Emit events for the leases of disks. ``changed`` names those that may be new."""
        for resource in changed:
            now = held.get(resource)
            if now is None or now.state.phase is Phase.TAKEN_OVER:
                self._emit_gone(resource, RELEASED if now is None else LOST)
            elif now.state.live and self._held.get(resource, {}).get("token") != now.lease.token:
                self._emit_acquired(resource, _facts(now.lease))

    def on_notice(self, kind: str, _message: str, facts: Mapping[str, object]) -> None:
        """Emit events for named leases, from their notices in the audit log."""
        name, token = str(facts.get("name")), facts.get("token")
        if kind == "lease-acquire" and isinstance(token, int):
            self._emit_acquired(resource_of(name), _named_lease_facts(name, token, stamp(datetime.now(UTC))))
        elif kind in _NAMED:
            self._emit_gone(resource_of(name), _NAMED[kind])

    def on_restored(self, held: Iterable[NamedLeaseEntry]) -> None:
        """Emit events for the named leases that an earlier daemon has acquired."""
        for named in held:
            if named.token:
                self._emit_acquired(resource_of(named.name), _named_lease_facts(named.name, named.token, ""))

    def _emit_acquired(self, resource: ResourceId, facts: dict[str, object]) -> None:
        self._held[resource] = {"id": str(resource), "resource": str(resource), **facts}
        if self._live:
            self._event_publisher.emit_begin(LEASE_TAKEN, str(resource), self._held[resource])

    def _emit_gone(self, resource: ResourceId, why: str) -> None:
        if self._held.pop(resource, None) is not None and self._live:
            self._event_publisher.emit_end(LEASE_TAKEN, str(resource), LEASE_GONE, why=why)


def _facts(lease: Lease) -> dict[str, object]:
    return {
        "mode": str(lease.mode),
        "token": lease.token,
        "since": for_terminal(lease.since),
        "guarantee": str(lease.guarantee),
    }


def _named_lease_facts(name: str, token: int, since: str) -> dict[str, object]:
    return {"name": name, "mode": str(Mode.EX), "token": token, "since": since}
