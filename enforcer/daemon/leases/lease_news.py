# SPDX-License-Identifier: GPL-2.0-or-later
"""Tells when this node takes a lease, gives it back, or loses it, be it for a disk or for a name (``enforcer lease``).

A lease is lost when the store does not know it any more, and also when this node's session was not renewed in time: the
kernel trusts no lease then. If the session goes on before another node has taken the lease, it is held again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import UTC, datetime

from enforcer.audit.record import stamp
from enforcer.daemon.base.ticks import tick
from enforcer.daemon.control.events import News
from enforcer.daemon.leases.holdings import Held
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.events import LEASE_GONE, LEASE_TAKEN
from enforcer.model.lease import Lease
from enforcer.model.lease_names import resource_of
from enforcer.model.lifecycle import Phase
from enforcer.node.named import Named
from enforcer.util.escape import for_terminal

EVERY_S = 1.0  # how often to look whether the session lives
GIVEN_BACK, LOST = "given back", "lost"  # why a lease is gone
_NAMED = {"lease-release": GIVEN_BACK, "lease-lost": LOST}  # notices of the audit log


class LeaseNews:
    """Hears of all leases of this node, and tells ``news`` what is new."""

    def __init__(self, news: News) -> None:
        self._news = news
        self._held: dict[ResourceId, dict[str, object]] = {}
        self._live = True

    async def run(self, live: Callable[[], bool]) -> None:
        """For ever. ``live()``: whether the kernel trusts this node's leases."""
        while True:
            self.session(live=live())
            await tick(EVERY_S)

    def session(self, *, live: bool) -> None:
        """The session of this node has ended, or goes on."""
        if live != self._live:
            self._live = live
            for resource, facts in self._held.items():
                if live:
                    self._news.begins(LEASE_TAKEN, str(resource), facts)
                else:
                    self._news.ends(LEASE_TAKEN, str(resource), LEASE_GONE, why=LOST)

    def hear(self, held: Mapping[ResourceId, Held], changed: Collection[ResourceId]) -> None:
        """Leases for disks. ``changed``: what of them may be new."""
        for resource in changed:
            now = held.get(resource)
            if now is None or now.life.phase is Phase.TAKEN_OVER:
                self._gone(resource, GIVEN_BACK if now is None else LOST)
            elif now.life.live and self._held.get(resource, {}).get("token") != now.lease.token:
                self._taken(resource, _facts(now.lease))

    def hear_notice(self, kind: str, _sentence: str, facts: Mapping[str, object]) -> None:
        """Leases for names, by what is written to the audit log of them."""
        name, token = str(facts.get("name")), facts.get("token")
        if kind == "lease-acquire" and isinstance(token, int):
            self._taken(resource_of(name), _named(name, token, stamp(datetime.now(UTC))))
        elif kind in _NAMED:
            self._gone(resource_of(name), _NAMED[kind])

    def restored(self, held: Iterable[Named]) -> None:
        """Leases for names that an earlier daemon has taken."""
        for named in held:
            if named.token:
                self._taken(resource_of(named.name), _named(named.name, named.token, ""))

    def _taken(self, resource: ResourceId, facts: dict[str, object]) -> None:
        self._held[resource] = {"id": str(resource), "resource": str(resource), **facts}
        if self._live:
            self._news.begins(LEASE_TAKEN, str(resource), self._held[resource])

    def _gone(self, resource: ResourceId, why: str) -> None:
        if self._held.pop(resource, None) is not None and self._live:
            self._news.ends(LEASE_TAKEN, str(resource), LEASE_GONE, why=why)


def _facts(lease: Lease) -> dict[str, object]:
    return {
        "mode": str(lease.mode),
        "token": lease.token,
        "since": for_terminal(lease.since),
        "guarantee": str(lease.guarantee),
    }


def _named(name: str, token: int, since: str) -> dict[str, object]:
    return {"name": name, "mode": str(Mode.EX), "token": token, "since": since}
