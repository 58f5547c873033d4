# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's report to a store that went back in time, and the verb ``store-rebuild``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace

from enforcer.daemon.base.batches import in_batches
from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.guard.guard_leases import GuardLeaseState
from enforcer.daemon.leases.lease_client import LeaseClient
from enforcer.daemon.leases.leases import Leases
from enforcer.daemon.named_leases.leases import NamedLeases
from enforcer.model.disks.pools import Pool
from enforcer.model.disks.resource import Device, DevNum, Mode, ResourceId
from enforcer.model.lease import Guarantee, Lease
from enforcer.model.lease_facts import existing_use_facts
from enforcer.model.lease_names import resource_of
from enforcer.stores.rebuilding import HasRebuilder, RebuildReport
from enforcer.util import plural
from enforcer.util.errors import EnforcerError, StoreStopped


class StoreRebuild:
    """Reports this node's uses to a restored store, and serves ``store-rebuild``.

    ``notice(kind, sentence)`` writes to the audit log. ``pools(devices)`` names the pool of each member.
    """

    def __init__(
        self,
        client: LeaseClient,
        devices: Devices,
        leases: Leases,
        names: NamedLeases,
        notice: Callable[[str, str], None],
        pools: Callable[[Collection[Device]], Awaitable[Mapping[DevNum, Pool]]],
    ) -> None:
        self._me, self._store, self._notice = client.me, client.store, notice
        self._devices, self._leases, self._names = devices, leases, names
        self._pools = pools
        self._awaits_rebuild = False
        self._rebuilder = client.store.rebuilder() if isinstance(client.store, HasRebuilder) else None

    async def report(self) -> bool:
        """Report this node's uses to the store's rebuilder. True if the node may use the store again."""
        may_go_on = self._rebuilder is not None and await self._rebuilder.report(self._gather)
        if may_go_on and self._awaits_rebuild:  # ``enforcer explain`` then advises no second one
            self._notice("store-rebuild", "another node has rebuilt the lease store")
        self._awaits_rebuild = not may_go_on
        return may_go_on

    async def rebuild(self, request: Mapping[str, object]) -> dict[str, object]:
        """Rebuild a stopped store. It takes up to one ttl, and goes on if the client disconnects."""
        if self._rebuilder is None:
            hint = "end all guarded uses, and follow the hint that enforcer status gives"
            raise EnforcerError(f"the lease store {self._store.name} cannot be rebuilt", hint=hint)
        done = await self._rebuilder.rebuild(force=request.get("force") is True)
        self._awaits_rebuild = False
        unreported: dict[tuple[str, str], list[str]] = {}
        for lease in done.stranded:
            unreported.setdefault((lease.holder.node, lease.holder.boot_id), []).append(lease.resource.lun)
        missing = f"; not heard: {', '.join(node for node, _ in unreported)}" if unreported else ""
        self._notice(
            "store-rebuild", f"the lease store is rebuilt from the reports of {', '.join(done.reported)}{missing}"
        )
        return {
            "epoch": done.epoch,
            "reported": [{"node": node, "leases": count} for node, count in done.reported.items()],
            "unheard": [{"node": node, "boot_id": boot, "luns": luns} for (node, boot), luns in unreported.items()],
        }

    async def _gather(self) -> RebuildReport:
        """Gather all that this node holds or uses.

        Raises StoreStopped if that is uncertain: then the node stays unreported.
        """
        if reason := self._leases.uncertainty() or self._names.uncertainty():
            raise StoreStopped(f"this node cannot report its uses to the lease store: {reason}", hint="enforcer who")
        uses = {use.resource: use for use in await self._unleased()}
        for lease, hold in self._leases.held():
            if lease.mode is not Mode.PR:
                uses[lease.resource] = lease
            elif hold is GuardLeaseState.LIVE:
                uses.setdefault(lease.resource, lease)  # a use that it does not cover may write
        for dev in self._leases.readers.all():
            self._leases.readers.mark_outdated(dev)  # the store may have forgotten a writer
        for named in (named for named in self._names.held() if named.token):
            resource, guarantee = resource_of(named.name), Guarantee.CUT if named.promised else Guarantee.NONE
            uses[resource] = Lease(resource, Mode.EX, self._me, named.token, "", guarantee)
        sees = {self._me.node: set((await asyncio.to_thread(self._devices.publication.published)).luns)}
        for lun, nodes in self._devices.other_nodes.nodes_by_lun().items():
            for node in nodes:
                sees.setdefault(node, set()).add(lun)
        leases = plural.counted(len(uses), "lease")
        self._notice("store-report", f"this node reports {leases} to a lease store that was once restored")
        return RebuildReport(tuple(uses.values()), {node: frozenset(luns) for node, luns in sees.items()})

    async def _unleased(self) -> list[Lease]:
        """List the uses of which this daemon knows no lease, as when it has started after the restore."""
        found = []
        used = []
        async for known in in_batches(list(self._devices.known.values())):
            device = known.device
            if not known.guarding.guarded or self._leases.is_covered(device) or device.dev in self._leases.readers:
                continue
            counted = self._leases.uses.seems_used(device.dev) and not self._devices.table.metadata_leases(device)
            if device.in_use or counted:
                used.append(device)
                mode, extents = (await self._leases.terms_for_existing_use(device)).mode, dict(device.extents)
                facts = existing_use_facts(device)
                found += [
                    Lease(r, mode, self._me, 0, "", facts=facts, extents=extents.get(r, ())) for r in device.resources
                ]
        named = await self._pool_facts(used)
        disks = [replace(use, facts={**named.get(use.resource, {}), **use.facts}) for use in found]
        pools = named.keys() - {use.resource for use in found}
        return disks + [Lease(pool, Mode.EX, self._me, 0, "", facts=named[pool]) for pool in sorted(pools)]

    async def _pool_facts(self, used: list[Device]) -> dict[ResourceId, dict[str, str]]:
        """Find the facts that name a pool, for its own lease and for those of its members. Raises StoreStopped."""
        try:
            pools = await self._pools(used) if used else {}
        except (OSError, ValueError, EnforcerError) as error:
            why = str(error) or "no answer"
            raise StoreStopped(f"this node cannot report its pools to the lease store: {why}") from error
        named: dict[ResourceId, dict[str, str]] = {}
        for device in used:
            if pool := pools.get(device.dev):
                for resource in (*device.resources, pool.resource):
                    named.setdefault(resource, {})[str(pool.resource)] = pool.name
        return named
