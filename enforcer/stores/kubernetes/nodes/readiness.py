# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks that this node may use the store.

It must have its session, the store must not be stopped, and the others must have had the chance to stop it.

A node that was away cannot distinguish a restored copy from the real store, because it has seen nothing that the copy
lacks. So it waits with its first grant until every running keeper has renewed once, and every daemon has had a round.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from enforcer.model.deadlines import ROUND_S, Deadlines
from enforcer.model.lease import Holder
from enforcer.node.session import NO_SESSION, SessionFacts
from enforcer.stores.kubernetes.connection.api import WEBHOOK
from enforcer.stores.kubernetes.nodes.stops import StoreStops
from enforcer.stores.kubernetes.own_record import OwnRecord
from enforcer.stores.kubernetes.records import NodeSession, StoreState
from enforcer.stores.kubernetes.renewal_mark import RenewalMark, read_mark
from enforcer.stores.kubernetes.sessions import SessionTracker
from enforcer.util.clock import boot_ns
from enforcer.util.errors import (
    REBUILD,
    LeaseLost,
    ReportDue,
    SessionEnded,
    SessionMissing,
    StoreStopped,
    StoreUnavailable,
)

KEEPER_HINT = "systemctl status enforcer-keeper"


class StoreReadiness:
    """The checks that this node may use the store.

    ``facts()``: the keeper's session, None while there is none. Every request raises StoreUnavailable.
    """

    def __init__(
        self,
        me: Holder,
        sessions: SessionTracker,
        stops: StoreStops,
        own: OwnRecord,
        deadlines: Deadlines,
        run_dir: Path,
        facts: Callable[[], SessionFacts | None],
    ) -> None:
        self._me, self._sessions, self._stops, self._own = me, sessions, stops, own
        self._deadlines, self._run_dir, self._facts = deadlines, run_dir, facts
        self.join_s = deadlines.renew_s + 2 * ROUND_S
        self.base = 0  # of the last state under which this node could use the store

    def reached_since_ns(self) -> int:
        """Return the boot time since which the keeper reaches the store without a gap; 0 if it does not."""
        try:
            mark = read_mark(self._run_dir)
        except StoreUnavailable:
            mark = RenewalMark()
        return mark.since_ns if boot_ns() - mark.reached_ns <= self._deadlines.ttl_s / 2 * 1e9 else 0

    @property
    def join_wait_reason(self) -> str:
        """The reason why grants wait; "" if they do not."""
        since_ns = self.reached_since_ns()
        if not self.join_s or (since_ns and boot_ns() >= since_ns + self.join_s * 1e9):
            return ""
        if not since_ns:
            return "enforcer-keeper has not renewed this node's session lately"
        return (
            f"this node has just reached the lease store, and waits {self.join_s:g} s for the other nodes "
            "to confirm that it is not a restored copy"
        )

    async def own_session(self) -> NodeSession | None:
        """Read this node's session. Raises StoreStopped if it is older than the keeper's last renewal."""
        beat = read_mark(self._run_dir).beat  # before the request: the keeper may renew meanwhile
        found = await self._sessions.get(self._me.node)
        if (found.beat if found else 0) < beat:
            raise StoreStopped("the lease store went back in time", hint=f"if its etcd was restored: {REBUILD}")
        return found

    async def state(self) -> StoreState:
        """Read the store's state. Raises StoreStopped if it is stopped, or waits for this node's report."""
        state = await self._stops.read()
        if state.stopped:
            raise StoreStopped(f"the lease store is stopped: {state.stopped}", hint=REBUILD)
        if state.stop not in ("", (await self._own.read()).report.stop):
            raise ReportDue("the lease store was rebuilt, and this node has not reported yet", hint="try again")
        self.base = state.base
        return state

    async def check(self) -> StoreState:
        """Check all that a write needs. Raises StoreStopped, LeaseLost."""
        found, state = await self.own_session(), await self.state()
        if found is not None and self._me.boot_id in found.fenced:
            raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
        if self._facts() is None:
            raise SessionMissing(NO_SESSION, hint=f"{KEEPER_HINT}; {WEBHOOK}")
        if found is None or found.holder != self._me:
            raise SessionEnded(NO_SESSION, hint=KEEPER_HINT)
        return state


def is_deposed(me: Holder, session: NodeSession | None) -> bool:
    """Return True if others may take a boot's leases: it is fenced, or a copy has replaced it.

    ``session`` is that of its node.
    """
    return session is not None and (me.boot_id in session.fenced or me.boot_id in (session.holder.after or ()))
