# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases in the Kubernetes API (1.30 or later). ``stores/interface.py`` says where this store promises less."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from enforcer.model.clean_release import Release
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import UNHEARD, Claim, Denied, Granted, HeldLease, Holder, Lease, NodeRecord, Standing
from enforcer.node.session import SessionFacts
from enforcer.stores.board import DoubleUse, HasBoard
from enforcer.stores.claims import check_fence, fence_command
from enforcer.stores.interface import (
    FindsUses,
    ForgetsGrants,
    Joins,
    KeepsCleanReleases,
    TellsAbsences,
    TellsAtOnce,
    TellsNearby,
)
from enforcer.stores.kubernetes.connection.api import LOOK, WEBHOOK, Api
from enforcer.stores.kubernetes.disk_leases import DiskLeases
from enforcer.stores.kubernetes.grants import Grants
from enforcer.stores.kubernetes.looks import Look, Looks
from enforcer.stores.kubernetes.nodes import node_label
from enforcer.stores.kubernetes.nodes.absences import Absences
from enforcer.stores.kubernetes.nodes.neighbours import Neighbours
from enforcer.stores.kubernetes.nodes.questions import Questions
from enforcer.stores.kubernetes.nodes.standing import Standing as OwnStanding
from enforcer.stores.kubernetes.nodes.standing import is_deposed
from enforcer.stores.kubernetes.nodes.stops import Stops
from enforcer.stores.kubernetes.nodes.taints import Taints
from enforcer.stores.kubernetes.own_leases import OwnLeases
from enforcer.stores.kubernetes.own_record import WRITES, OwnRecord
from enforcer.stores.kubernetes.parts import Parts
from enforcer.stores.kubernetes.rebuild import KubernetesRebuild
from enforcer.stores.kubernetes.records import NodeDisk, NodeSession, place
from enforcer.stores.kubernetes.sessions import Sessions
from enforcer.stores.rebuilding import HasRebuilder
from enforcer.stores.retiring import Retires, check_retire
from enforcer.util.errors import EnforcerError, NodeLive


class KubernetesStore(
    FindsUses,
    ForgetsGrants,
    HasBoard,
    HasRebuilder,
    Joins,
    KeepsCleanReleases,
    Retires,
    TellsAbsences,
    TellsAtOnce,
    TellsNearby,
):
    """The LeaseStore on Kubernetes. ``session()`` tells the keeper's session, and ``run_dir`` holds its mark."""

    name = "kubernetes"

    def __init__(
        self, api: Api, holder: Holder, deadlines: Deadlines, run_dir: Path, session: Callable[[], SessionFacts | None]
    ) -> None:
        self.ttl_s: float | None = deadlines.ttl_s
        self.gone_after_s = deadlines.ttl_s + deadlines.margin_s
        self.api, self.holder = api, holder
        sessions, stops, own = Sessions(api, holder), Stops(api), OwnRecord(api, holder)
        self.standing = OwnStanding(holder, sessions, stops, own, deadlines, run_dir, session)
        parts = self._parts = Parts(holder, DiskLeases(api, holder.node), sessions, own, stops, self.standing)
        self._grants, self._own_leases = Grants(parts), OwnLeases(parts)
        self._absences = Absences(api, sessions)
        self._neighbours = Neighbours(holder, own, self._absences)
        self._taints = Taints(api, holder, parts.disk_leases, deadlines.ttl_s, run_dir)
        self._looks = Looks(parts, self._own_leases, self._neighbours)
        self.questions = Questions(parts)
        self._rebuild = KubernetesRebuild(parts, deadlines.ttl_s, self._looks.sweep_soon)

    @property
    def joining(self) -> str:
        """See Joins."""
        return self.standing.joining

    def rebuilder(self) -> KubernetesRebuild:
        """See HasRebuilder."""
        return self._rebuild

    def board(self) -> KubernetesStore:
        """See HasBoard."""
        return self

    async def post(self, mine: Sequence[DoubleUse]) -> None:
        """See Board."""
        await self._neighbours.post(mine)

    async def read(self) -> tuple[DoubleUse, ...]:
        """See Board."""
        return (await self.look()).uses()

    async def open(self) -> None:
        """Nothing to prepare: on a node of the control plane, the API server starts after the daemon."""

    async def close(self) -> None:
        await self.api.close()

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(Standing.UNKNOWN, "nothing was asked for")
        try:
            async with asyncio.timeout(budget_s):
                return await self._grants.acquire(claims, facts)
        except TimeoutError:
            self._looks.sweep_soon()
            if self._grants.waits and (why := self.joining):
                remedy = "try again" if self.standing.reached_since_ns() else f"try again; {WEBHOOK}"
                return Denied(Standing.UNKNOWN, why, remedy=remedy, joining=True)
            reason = f"the lease store did not answer: no decision within {budget_s:.1f} s"
            return Denied(Standing.UNKNOWN, reason, remedy=f"{LOOK}; {WEBHOOK}")
        except EnforcerError as error:
            self._looks.sweep_soon()
            return Denied.by(error)

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        await self._grants.release([Release(resource, token) for resource in resources])

    async def release_all(self, releases: Sequence[Release]) -> None:
        """See KeepsCleanReleases."""
        await self._grants.release(releases)

    async def clear_clean(self, resources: Collection[ResourceId]) -> bool:
        """See KeepsCleanReleases."""
        disks = self._parts.disk_leases
        luns = {resource.lun for resource in resources}
        async with disks.turn(luns):
            return any([await disks.clear_clean(lun, resources) for lun in luns])

    async def note(self, resources: Collection[ResourceId], facts: Mapping[str, str]) -> None:
        """Add facts for people to leases of this node. Raises StoreUnavailable."""
        await self._grants.note(resources, facts)

    async def look(self) -> Look:
        """See TellsAtOnce. It lists one kind after the other, so it is of nearly one moment."""
        return await self._looks.everything()

    async def nearby(self) -> Look:
        """See TellsNearby. Each round calls it, so it drives the watch for taints too."""
        sweeps = self._looks.sweeps
        seen = await self._looks.nearby()
        await self._taints.watch(sweeps=self._looks.sweeps != sweeps)
        return seen

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return (await self.look()).held if lun is None else await self._looks.on(lun)

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return await (await self.look()).last_grants()

    async def fences(self) -> Mapping[tuple[str, str], str]:
        sessions = await self._parts.sessions.all(lenient=True)
        return {(x.holder.node, boot): at for x in sessions for boot, at in x.fenced.items()}

    async def is_deposed(self) -> bool:
        """See ForgetsGrants."""
        return is_deposed(self.holder, await self._parts.sessions.get(self.holder.node))

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return (await self.look()).records

    async def has_unleased_uses(self, luns: Collection[str]) -> bool:
        """See FindsUses. The API server answers from its memory."""
        for lun in luns:
            if any(x.holder.node != self.holder.node for x in await self._parts.own.others(WRITES, lun, since=0)):
                return True
        return False

    async def as_peers(self, records: Sequence[NodeRecord]) -> Sequence[NodeRecord]:
        """See TellsAbsences."""
        return await self._absences.as_peers(records)

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        await self.standing.check()
        await self._neighbours.publish(luns, policy_digest)

    async def adopt(self) -> tuple[Lease, ...]:
        return await self._own_leases.adopt()

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        return await self._own_leases.forget_old_boots()

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        sessions, seen = self._parts.sessions, await self.look()
        known = [*(held.lease.holder for held in seen.held), *(record.holder for record in seen.records)]
        known += [Holder(use.node, use.boot_id, "") for use in seen.posted]
        state = await self._parts.stops.read()
        while True:
            session = await sessions.get(node)
            unheard = [Holder(node, UNHEARD + state.stop, "")] if session is not None and state.stopped else []
            known += [session.holder] if session is not None and session.retired else []  # its marks may be left
            try:
                check_fence(sessions.known([node]), [*known, *unheard], self.holder, node, boot_id, force=force)
            except NodeLive as error:
                raise self._with_wait(error, session) from None
            if session is None:
                await sessions.ensure(node)
            elif boot_id in session.fenced or await sessions.fence(session, boot_id, by):
                return

    async def retire(self, node: str) -> str:
        """See Retires. Its session stays, because that bars a fenced boot that comes back."""
        parts = self._parts
        while True:
            await self.standing.state()  # a stopped store may lack its leases
            session, record = await parts.sessions.get(node), await parts.own.objects.get(node)
            if record is not None:
                NodeDisk.read(record)  # a malformed one may have the only copy of a lease, so this raises
            seen = await self.look()
            try:
                leases = check_retire(node, self.holder, seen.records, seen.held)
            except NodeLive as error:
                raise self._with_wait(error, session) from None
            if use := next((use for use in seen.posted if use.node == node), None):
                hint = fence_command(Holder(node, use.boot_id, ""))
                raise EnforcerError(f"{node} said that {use.says} there, and may still write", hint=hint)
            for lun in {lease.resource.lun for lease in leases}:
                async with parts.disk_leases.turn([lun]):
                    await parts.disk_leases.remove(lun, partial(_is_among, leases))
            await parts.disk_leases.inherit(node)
            if record is not None and not await parts.own.objects.delete(record):
                continue
            if session is None or await parts.sessions.change(session, retired=True):
                self._looks.sweep_soon()
                return await node_label.take_off(self.api, node)

    def _with_wait(self, error: NodeLive, session: NodeSession | None) -> NodeLive:
        """A node that is off counts as live until this one has watched it for a whole ttl."""
        left_s = self._parts.sessions.left_s(session) if session is not None else 0
        if not left_s:
            return error
        return NodeLive(str(error), hint=f"if it is off, repeat this in {math.ceil(left_s)} s; else {error.hint}")


def _is_among(leases: Collection[Lease], lease: Lease) -> bool:
    return any(place(each) == place(lease) for each in leases)
