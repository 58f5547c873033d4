# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs ``node-list`` and ``node-retire``, and the stranded leases in ``status``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.control.server import Answer
from enforcer.health import stranded
from enforcer.model.disks.disk_facts import read, uses_in
from enforcer.model.disks.volumes import WISHES
from enforcer.model.findings import format_names
from enforcer.model.lease import HeldLease, Holder, Liveness
from enforcer.model.reservations.roster import RosterRole
from enforcer.stores.interface import LeaseStore, read_snapshot
from enforcer.stores.refusals import fence_command
from enforcer.stores.retiring import RetiresNodes
from enforcer.stores.rosters import HasRosters
from enforcer.util.errors import EnforcerError, UsageError


class NodeVerbs:
    """Handlers of ``node-list`` and ``node-retire``.

    Remembers when each holder of leases stopped counting as live, because no store keeps that.
    """

    def __init__(
        self,
        me: Holder,
        store: LeaseStore,
        notice: Callable[[str, str], None],
        clock: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._me, self._store, self._notice = me, store, notice
        self._clock = clock
        self._leases: tuple[HeldLease, ...] = ()
        self._live: set[tuple[str, str]] = set()  # (node, boot id), at the last read
        self._last_heard_at: dict[tuple[str, str], str] = {}
        self._began = self._ago(0)

    async def on_leases(self, leases: tuple[HeldLease, ...]) -> None:
        """Note which holders are live in one read of all leases."""
        if leases is not self._leases:
            boots = {(h.lease.holder.node, h.lease.holder.boot_id): h.liveness for h in leases}
            self._last_heard_at = {boot: self._last_heard(boot) for boot in boots}
            self._leases, self._live = leases, {boot for boot, state in boots.items() if state is Liveness.LIVE}

    def _last_heard(self, boot: tuple[str, str]) -> str:
        """Return the latest time at which a boot that is not live can have renewed.

        It is "" if the boot was never seen live.

        A store calls a dead node live until its session has run out. Only an external one knows how long it waits.
        """
        if boot not in self._live:
            return self._last_heard_at.get(boot, "")
        return self._ago(0 if self._store.name == "external" else self._store.gone_after_s)

    def _ago(self, seconds: float) -> str:
        return (self._clock() - timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%SZ")

    def status(self) -> Answer:
        """List the stranded leases of the last read, by the boot that holds them."""
        return stranded.sections(self._leases)

    async def list(self, _request: Mapping[str, object]) -> Answer:
        """List each boot that the store knows of each node."""
        reader = await read_snapshot(self._store)
        holders = (h.lease.holder for h in await reader.leases() if h.lease.resource.lun != WISHES)
        leases = Counter((holder.node, holder.boot_id) for holder in holders)
        records = {(r.holder.node, r.holder.boot_id): r for r in sorted(await reader.nodes(), key=lambda r: r.live)}
        found = []
        async for boot in in_batches(sorted(records.keys() | leases.keys())):
            record = records.get(boot)
            published, live = read(record.luns if record else ()), record is not None and record.live
            found.append(
                {
                    "node": boot[0],
                    "boot_id": boot[1],
                    "live": live,
                    "version": published.version,
                    "luns": len(published.luns),
                    "leases": leases[boot],
                    "last_heard": self._ago(0) if live else self._last_heard(boot),
                }
            )
        return {"node": self._me.node, "listening_since": self._began, "nodes": found}

    async def retire(self, request: Mapping[str, object]) -> Answer:
        """Have the store forget a node that is gone for good."""
        node = request.get("node")
        if not isinstance(node, str) or not node:
            raise UsageError("a node is needed", hint="enforcer node retire NAME")
        if not isinstance(self._store, RetiresNodes):
            raise EnforcerError(f"the store {self._store.name} cannot forget a node")
        entries = [entry for x in await self._store.nodes() if x.holder.node == node for entry in x.luns]
        rosters = await self._store.rosters().read_all() if isinstance(self._store, HasRosters) else {}
        writers = {
            x.boot for members in rosters.values() for x in members if x.node == node and x.role is not RosterRole.IDLE
        }
        left = await self._store.retire(node)
        if writers:
            commands = "; ".join(fence_command(Holder(*boot, "")) for boot in sorted(writers))
            left = f"LUNs stay reserved against {node}, and refuse its initiator name. Once it is off: {commands}"
        if used := sorted(str(use.resource) for use in uses_in(entries)):
            freed = f"{node} used {format_names(used)} without a lease. Other nodes are no longer refused that."
            left = f"{freed} {left}" if left else freed
        ends = f"; that ends its use of {format_names(used)}" if used else ""
        self._notice("node-retire", f"{node} is retired, root on {self._me.node} says{ends}")
        return {"node": node, **({"note": left} if left else {})}
