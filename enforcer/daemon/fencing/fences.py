# SPDX-License-Identifier: GPL-2.0-or-later
"""Switches nodes off so that their leases may be taken over: by command, or for a waiting caller.

The recorded fact is about boots, and these are read from the lease records *before* the agent runs. Whichever boot of
the machine the agent then finds, those that were read have ended when it is off. A boot that starts while the agent
runs is not among them, so no fact covers the leases that it takes.

A fact is never forced upon the store. A node that was switched off stops renewing. So a session that does not end in
time shows that another machine was switched off (a wrong plug), and nothing is recorded. For a node that was gone from
the start there is no such evidence, and the settings are trusted.

A node that is off before its agent did anything may only be suspended, so an administrator must take responsibility
(``was_off``), as for a confirmed fencing. That is not needed if this process itself saw the node go off: a run whose
fact could not be recorded is repeated without the agent, because by then another boot may be up.

The agent may take minutes before it switches the power. So the store and the quorum are checked again just then. A
store that does not answer is retried for ``SLACK_S``, because it may have lost its leader together with that node.

Fencing on demand does the same without an administrator, and is more careful. It runs only if every blocker is gone and
has an agent, not for a use that a rule in mode audit lets pass, and not without quorum where there is a cluster
manager. It runs once at a time for each node. After a failure it waits ``FIRST_PAUSE_S``, then twice that, and so on.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from enforcer.cluster.fence_agent import WasOff
from enforcer.cluster.view import ClusterView, Quorum
from enforcer.daemon.fencing.fence_agents import FenceAgents
from enforcer.daemon.leases.grant.peer_uses import PeerUses
from enforcer.model.lease import SELF_FENCING, Denied, Guarantee, HeldLease, Liveness
from enforcer.settings import FenceAgent
from enforcer.stores.contact import TracksContact
from enforcer.stores.interface import LeaseStore, ShowsStartingBoots
from enforcer.stores.refusals import fence_command, why_unproven
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, StoreUnavailable

log = logging.getLogger(__name__)
GONE = (Liveness.STRANDED, Liveness.PREEMPTIBLE)  # what a fencing fact would free
FIRST_PAUSE_S, MAX_PAUSE_S = 30.0, 600.0  # after a failure on demand
RETRY_S = 1.0  # between two questions to a store that does not answer
SEEN_OFF_NS = 600_000_000_000  # so long it counts that a boot was seen going off; a wrong plug may show only later
SLACK_S = 10.0
CLOSE_S = 2.0
_START_S = 5.0  # for the session of a node that has booted again

Notice = Callable[[str, str, Mapping[str, object]], None]


@dataclass(frozen=True, slots=True)
class FenceResult:
    """A node that is off, its boots that are recorded as fenced, and the resources that they held."""

    node: str
    agent: str
    boot_ids: tuple[str, ...]
    resources: tuple[str, ...]
    was_off: bool = False  # nobody saw it go off: it was, and somebody answers for it


@dataclass(frozen=True, slots=True)
class _FenceBackoff:
    """Pause after a fencing on demand.

    ``reason``: why it failed; empty if it did not. ``flag``: the option of the command that may do it.
    """

    until_ns: int
    pause_s: float
    reason: str
    flag: str


class _NothingToFreeError(EnforcerError):
    """A fencing is not needed, which is no failure of the agent."""


class Fencer:
    """Runs the fence agents, and records the fencings.

    ``notice(kind, message, facts)`` writes to the audit log.
    """

    def __init__(
        self,
        agents: FenceAgents,
        store: LeaseStore,
        view: ClusterView,
        notice: Notice,
        *,
        now_ns: Callable[[], int] = boot_ns,
        peer_uses: PeerUses,
    ) -> None:
        self._peer_uses = peer_uses
        self._agents, self._store, self._view, self._notice, self._now_ns = agents, store, view, notice, now_ns
        self._running: dict[str, tuple[frozenset[str], asyncio.Task[FenceResult]]] = {}
        self._demanded: dict[str, asyncio.Task[None]] = {}
        self._backoffs: dict[str, _FenceBackoff] = {}
        # (node, boot id) -> until when it counts, ns: seen going off, and the store was not there to record it
        self._went_off: dict[tuple[str, str], int] = {}

    async def close(self) -> None:
        """Cancel all fencings, within ``CLOSE_S``.

        A node may then be off without a recorded fact, and an administrator has to confirm it.
        """
        tasks = [*self._demanded.values(), *(task for _, task in self._running.values())]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=CLOSE_S)

    async def run(
        self, node: str, *, alive: bool = False, was_off: bool = False, asked_by: str, demanded: bool = False
    ) -> FenceResult:
        """Switch ``node`` off, and record as fenced those of its boots that hold leases now.

        ``alive``: do so even if it renews its session. ``was_off``: the caller takes responsibility that the node is
        without power, if its agent reports that it was off already. ``demanded``: no administrator was asked, so the
        cluster must have quorum.

        A call during a running fencing gets the same outcome. Raises EnforcerError for this node itself, and if there
        is no agent, nothing to free or no quorum, or if the node is alive, not proven off or not recorded.
        """
        agent = self._agents.agent_for(node)
        wanted = await self._leases_to_free(node, alive=alive, demanded=demanded)
        boots = frozenset(h.lease.holder.boot_id for h in wanted)
        if node in self._running:
            known, task = self._running[node]
            if not boots <= known:
                raise EnforcerError(f"an earlier boot of {node} is being fenced", hint="try again when that is over")
        else:
            resources = tuple(sorted(str(h.lease.resource) for h in wanted))
            fenced = FenceResult(node, agent.name, tuple(sorted(boots)), resources)
            gone = all(h.liveness in GONE for h in wanted)
            recheck = partial(self._leases_to_free, node, alive=alive, demanded=demanded)
            task = asyncio.create_task(self._fence(agent, fenced, asked_by, recheck, was_off=was_off, gone=gone))
            self._running[node] = boots, task
            task.add_done_callback(lambda done: self._on_done(node, done))
        return await asyncio.shield(task)

    def fence_blockers(self, denied: Denied) -> Denied:
        """Start fencing all blockers, if that is enabled and can help, and add its progress to the refusal.

        If it is disabled and would help, the refusal names the command that does it.
        """
        nodes = sorted({h.lease.holder.node for h in denied.blocking})
        if not nodes or not all(self._would_free(h) for h in denied.blocking):
            return denied
        if not self._agents.on_demand:
            commands = "; ".join(f"enforcer fence run {node}" for node in nodes)
            return replace(denied, remedy=f"{commands}; or, if it is off for certain, {denied.remedy}")
        if (
            isinstance(self._store, TracksContact)
            and not self._store.has_steady_contact()
            and set(nodes) - self._demanded.keys()
        ):
            watches = "it is switched off once this node has reached the lease store for a whole ttl"
            return replace(denied, reason=f"{denied.reason}; {watches}")
        messages, remedies = [], []
        for node in nodes:
            pause = self._backoffs.get(node)
            name = self._agents.agent_for(node).name
            if node not in self._demanded and (pause is None or self._now_ns() >= pause.until_ns):
                self._demanded[node] = asyncio.create_task(self._fence_on_demand(node))
            if node in self._demanded:
                messages.append(f"{name} is switching {node} off")
                remedies.append("try again when that is over: enforcer who")
            elif pause is not None and pause.reason:
                messages.append(f"it was to be switched off, but {pause.reason}")
                remedies.append(f"enforcer fence run {node}{pause.flag}; or, if it is off for certain, {denied.remedy}")
        if not messages:
            return denied
        return replace(
            denied, reason=f"{denied.reason}; {', '.join(messages)}", remedy="; ".join(dict.fromkeys(remedies))
        )

    def is_fencing_on_demand(self, node: str) -> bool:
        """Return True if a node is being switched off because it blocks a caller."""
        return node in self._demanded

    # -- what is done ----------------------------------------------------------------------------------------------

    async def _leases_to_free(self, node: str, *, alive: bool, demanded: bool) -> list[HeldLease]:
        """Return the leases that a fencing of ``node`` would free.

        Raises EnforcerError if it may not be fenced now.
        """
        if demanded:
            await self._await_new_boot(node)
        held = [h for h in await self._leases(demanded=demanded) if h.lease.holder.node == node]
        if not demanded and not any(h.liveness in GONE for h in held):
            held += await self._peer_uses.as_leases(node)
        live = {h.lease.holder.boot_id for h in held if h.liveness is Liveness.LIVE}
        for boot_id in live:
            self._went_off.pop((node, boot_id), None)  # what was seen going off was another machine
        wanted = [h for h in held if h.liveness in GONE or h.liveness is Liveness.LIVE]
        if not wanted:
            raise _NothingToFreeError(f"{node} holds no lease that waits for its fencing", hint="enforcer who")
        if ambiguous := next((h for h in wanted if h.namesake), None):  # nobody knows which machine its agent reaches
            raise EnforcerError(why_unproven(ambiguous), hint=fence_command(ambiguous.lease.holder))
        if live and not alive:
            raise EnforcerError(
                f"{node} is live: it renews its session",
                hint=f"unmount there; or enforcer fence run {node} --alive, which powers it off",
            )
        return wanted

    async def _await_new_boot(self, node: str) -> None:
        """Give a node that has booted again the time to open its session, which frees its old leases.

        It cannot do that before its old session has expired, and that very moment makes its fencing due.
        """
        if not isinstance(self._store, ShowsStartingBoots):
            return
        with contextlib.suppress(TimeoutError, StoreUnavailable):
            async with asyncio.timeout(_START_S):
                while boot_id := await self._store.starting_boot(node):
                    if any(held.lease.holder.boot_id == boot_id for held in await self._store.leases()):
                        return
                    await asyncio.sleep(RETRY_S / 4)

    async def _leases(self, *, demanded: bool) -> tuple[HeldLease, ...]:
        """Read all leases; if ``demanded``, only while the cluster has quorum. Raises EnforcerError."""
        clock = asyncio.get_running_loop().time
        end = clock() + SLACK_S
        while True:
            if demanded and (quorum := await self._view.quorum()) not in (Quorum.HELD, Quorum.NONE):
                raise EnforcerError(f"the cluster's quorum is {quorum}")
            try:
                return await self._store.leases()
            except StoreUnavailable:
                if clock() >= end:
                    raise
            await asyncio.sleep(RETRY_S)

    def _would_free(self, held: HeldLease) -> bool:
        """Return True if fencing the holder would free this lease, and nothing else soon will.

        A holder that is only stranded will be preempted soon. One that the storage could have preempted, and has not,
        blocks for good.
        """
        node, guarantee = held.lease.holder.node, held.lease.guarantee
        soon = guarantee is Guarantee.RESERVATION and held.liveness is Liveness.STRANDED
        by_time = soon or (guarantee in SELF_FENCING and self._store.ttl_s is not None)
        return held.liveness in GONE and not by_time and not held.namesake and self._agents.can_fence(node)

    async def _fence(
        self,
        agent: FenceAgent,
        fenced: FenceResult,
        asked_by: str,
        recheck: Callable[[], Awaitable[object]],
        *,
        was_off: bool,
        gone: bool,
    ) -> FenceResult:
        node, facts = fenced.node, {"boot_ids": list(fenced.boot_ids), "resources": list(fenced.resources)}
        requester = f"{asked_by}, who takes responsibility if it was off already" if was_off else asked_by
        self._notice("fence-run", f"{agent.name} is to switch {node} off, {requester}", facts)
        boots = {(node, boot_id) for boot_id in fenced.boot_ids}
        try:
            seen = all(self._went_off.get(boot, 0) > self._now_ns() for boot in boots)
            went_off = seen or await self._agents.switch_off(agent, node, was_off, recheck)
            how = "" if went_off else ", off already: an administrator takes responsibility"
            try:
                for boot_id in fenced.boot_ids:
                    await self._record(node, boot_id, f"{agent.name} on {self._agents.local_node}{how}")
            except StoreUnavailable:
                if went_off and gone and not seen:  # who was alive may have another plug
                    self._went_off |= dict.fromkeys(boots, self._now_ns() + SEEN_OFF_NS)
                raise
        except EnforcerError as error:
            self._notice("fence-failed", f"{node} is not fenced: {error}", facts)
            raise
        except BaseException as error:
            reason = (
                "it was cut short" if isinstance(error, asyncio.CancelledError) else f"{type(error).__name__}: {error}"
            )
            self._notice("fence-failed", f"{node} is not fenced, and may be off: {reason}", facts)
            raise
        done = f"has switched {node} off" if went_off else f"says that {node} was off, and {asked_by} that it is"
        self._notice("fence-confirm", f"{agent.name} {done}: boot {' and '.join(fenced.boot_ids)} is fenced", facts)
        return replace(fenced, was_off=not went_off)

    async def _record(self, node: str, boot_id: str, by: str) -> None:
        clock = asyncio.get_running_loop().time
        end = clock() + self._store.gone_after_s + SLACK_S
        while True:
            try:
                await self._store.fence_confirm(node, boot_id, by)
                return
            except EnforcerError as error:
                if clock() >= end:
                    message = f"its agent says that {node} is off, but that is not recorded: {error}"
                    if isinstance(error, StoreUnavailable):
                        raise StoreUnavailable(message, hint=error.hint) from None
                    hint = "was it another machine? check the plug in enforcer.toml"
                    raise EnforcerError(message, hint=hint) from None
            await asyncio.sleep(RETRY_S)

    async def _fence_on_demand(self, node: str) -> None:
        pause, reason, flag = FIRST_PAUSE_S, "", ""
        try:
            await self.run(node, asked_by="because its lease is wanted here", demanded=True)
        except _NothingToFreeError:
            pause = 0.0
        except EnforcerError as error:
            reason, flag = str(error), " --was-off" if isinstance(error, WasOff) else ""
        except Exception as error:
            log.exception("fencing %s failed", node)
            reason = f"fencing failed: {error}"
        finally:
            before = self._backoffs.get(node)
            if reason and before is not None and before.reason:
                pause = min(2 * before.pause_s, MAX_PAUSE_S)
            if reason:
                log.warning("%s is not fenced, and not tried again for %g s: %s", node, pause, reason)
            self._backoffs[node] = _FenceBackoff(self._now_ns() + int(pause * 1e9), pause, reason, flag)
            del self._demanded[node]

    def _on_done(self, node: str, task: asyncio.Task[FenceResult]) -> None:
        del self._running[node]
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, EnforcerError):
            log.error("fencing %s failed", node, exc_info=error)
