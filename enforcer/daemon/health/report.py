# SPDX-License-Identifier: GPL-2.0-or-later
"""Gathers this node's findings, and makes the state that it publishes.

A round only compares a few numbers here. The findings about other nodes are made when somebody asks, because with a
thousand nodes that takes a while.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import groupby

from enforcer import __version__
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.control.server import Answer
from enforcer.daemon.health.coverage import CoverageResult, PolicyCoverage
from enforcer.health import own, peers, standby, stranded
from enforcer.model import node_state
from enforcer.model.disks import disk_facts
from enforcer.model.disks.resource import ResourceId
from enforcer.model.findings import CODES, Finding, finding, format_names, rank_findings
from enforcer.model.lease import Holder, NodeRecord
from enforcer.model.node_state import FindingSummary, GateState, NodeState
from enforcer.model.obstacles import Obstacle
from enforcer.util.clock import boot_ns
from enforcer.util.json_fields import mapping, text

log = logging.getLogger(__name__)
_REFRESH_NS = 8_000_000_000  # between two refreshes of this node's own status, unless somebody asks
_Standbys = Sequence[tuple[str, Sequence[Obstacle]]]

_TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"


class SilenceTracker:
    """Remembers when each other node fell silent, because no store keeps that."""

    def __init__(self) -> None:
        self.listening_since = datetime.now(UTC).strftime(_TIME_FORMAT)
        self._records: Sequence[NodeRecord] = ()
        self._live: set[str] = set()
        self._noticed: dict[str, datetime | None] = {}

    def on_records(self, records: Sequence[NodeRecord]) -> None:
        """Note which other nodes are live in one read of the store."""
        if records != self._records:
            live = {record.holder.node for record in records if record.live}
            silent = {record.holder.node for record in records} - live
            self._noticed = {node: self._noticed_at(node) for node in silent}
            self._records, self._live = records, live

    def last_heard(self, node: str, session_s: float) -> str:
        """Return the latest time at which a silent node can have renewed, or "" if it was never seen live."""
        noticed = self._noticed_at(node)
        return (noticed - timedelta(seconds=session_s)).strftime(_TIME_FORMAT) if noticed else ""

    def _noticed_at(self, node: str) -> datetime | None:
        return datetime.now(UTC) if node in self._live else self._noticed.get(node)


class HealthReport:
    """This node's findings, and the state that it publishes.

    ``sections()`` returns the answer to ``status``, as far as it needs no wait, and ``accept()`` that key of the
    settings. ``cluster`` is the cluster's name, or "" if this node cannot know that it is alone there. ``warnings()``
    returns the findings about later failures. ``agents`` are the nodes that have a fence agent here.
    """

    def __init__(
        self,
        me: Holder,
        policy: CurrentPolicy,
        coverage: PolicyCoverage,
        sections: Callable[[], Answer],
        accept: Callable[[], Sequence[str]],
        cluster: str,
        warnings: Callable[[], list[Finding]],
        agents: Collection[str],
    ) -> None:
        self._agents = agents
        self.silences = SilenceTracker()
        self._warnings = warnings
        self._me = me
        self._policy = policy
        self._coverage = coverage
        self._sections = sections
        self._accept = accept
        self._cluster = cluster
        self._state = NodeState(me.boot_id)  # without the guards, at the last refresh
        self._covered: CoverageResult | None = None  # at the last refresh
        self._next_ns = 0
        self._written: tuple[object, str] = (None, "")
        self._others: Sequence[NodeRecord] | None = None
        self._mine: Sequence[NodeRecord] = ()
        self._listed: tuple[Sequence[NodeRecord], frozenset[ResourceId]] = ((), frozenset())
        self._compared: tuple[object, list[Finding]] = (None, [])
        self._standbys: _Standbys = ()  # of that comparison: those to this node's disks
        self._is_timed = False  # that comparison changes with the time
        self._shutdown_s = 0
        self._received = asyncio.Event()

    async def state(self, names: disk_facts.PublishedFacts) -> str:
        """Return the state to publish beside these names, or "". A fault here must not stop the round."""
        try:
            return await self._encode_state(names)
        except Exception:
            if self._written[1] or not self._next_ns:
                log.exception("cannot report this node's state, so the other nodes will call it unknown")
            self._written = None, ""
            self._next_ns = 1  # long ago: the next round tries again
            return ""

    async def _encode_state(self, names: disk_facts.PublishedFacts) -> str:
        covered = await self._current_coverage()
        if covered is not self._covered or boot_ns() >= self._next_ns:
            self._own_findings(self._sections(), covered)
        cache_key = (self._state, covered, names)
        if cache_key != self._written[0]:
            state = replace(self._state, guards=covered.guards)
            self._written = cache_key, node_state.write(state, names.luns | names.former)
        return self._written[1]

    def on_records(self, mine: Sequence[NodeRecord], others: Sequence[NodeRecord]) -> None:
        """Store the records from a read of the store after this node has published."""
        self._mine = mine
        self._others = others
        self.silences.on_records(others)
        self._received.set()

    async def publish_shutdown(self, hurry: Callable[[], None]) -> None:
        """Publish that this node shuts down, and return when the store has that. ``hurry()`` begins a round."""
        self._shutdown_s, self._next_ns = int(time.time()), 1
        hurry()
        while not any(each.state and each.state.shutdown_s for each in peers.peers_from_records(self._mine)):
            self._received.clear()
            await self._received.wait()

    async def findings(self, status: Mapping[str, object]) -> list[Finding]:
        """Return all findings of this node, the most urgent first."""
        covered = await self._current_coverage()
        found = [*self._own_findings(status, covered), *await self._peer_findings(covered)]
        found += [*standby.holder_findings(self._standbys, status, found)]
        return rank_findings(stranded.adjust_holder_remedies(found, status), self._accept())

    async def own_peer(self) -> peers.PeerNode:
        """Describe this node as it is now, which the store may not know yet."""
        return self._as_peer(await self._current_coverage())

    async def unguarded_writers(self) -> list[tuple[str, str]]:
        """Name each disk that a node can write to unasked although another one guards it, for ``who``."""
        writers: dict[str, list[str]] = {}
        for each in await self._peer_findings(await self._current_coverage()):
            for disk in each.disks if each.code in ("peer-unguarded", "unguarded-here") else ():
                writers.setdefault(disk, []).append(each.subject)
        messages = (
            (disk, f"{disk}: {format_names(nodes)} can write to it unasked") for disk, nodes in sorted(writers.items())
        )
        return [(disk.partition("/")[0], message) for disk, message in messages]

    async def _current_coverage(self) -> CoverageResult:
        others = self._others or ()
        if others is not self._listed[0]:
            is_same = others == self._listed[0]
            self._listed = (
                others,
                self._listed[1] if is_same else await asyncio.to_thread(peers.listed_resources, others),
            )
        return await self._coverage.current(self._listed[1])

    def _own_findings(self, status: Mapping[str, object], covered: CoverageResult) -> list[Finding]:
        """Find what needs no other node, and keep it for the next round to publish."""
        found = [*own.node_findings(status), *covered.findings, *self._warnings()]
        pinned = mapping(status, "kernel").get("pinned") is not False
        gate = GateState.OFF if status.get("enforcing") is not True else GateState.ON if pinned else GateState.UNPINNED
        ttl_s = mapping(status, "store").get("ttl_s")
        self._state = NodeState(
            self._me.boot_id,
            gate,
            text(status, "mode"),
            float(ttl_s) if isinstance(ttl_s, int | float) else None,
            findings=_summaries(rank_findings((each for each in found if CODES[each.code].published), self._accept())),
            obstacles=standby.obstacles_to_publish(status, self._accept()),
            shutdown_s=self._shutdown_s,
        )
        self._covered = covered
        self._next_ns = boot_ns() + _REFRESH_NS
        return found

    def _as_peer(self, covered: CoverageResult) -> peers.PeerNode:
        state = replace(self._state, guards=covered.guards)
        uses = disk_facts.uses_in(entry for record in self._mine if record.live for entry in record.luns)
        system = frozenset(use.resource for use in uses if use.system)
        digest = self._policy.now.digest
        return peers.PeerNode(self._me.node, True, __version__, digest, frozenset(covered.guards), state, system)

    async def _peer_findings(self, covered: CoverageResult) -> list[Finding]:
        others = self._others
        if others is None:
            return []
        me = self._as_peer(covered)
        cache_key = (others, covered, self._state.gate, me.system)
        found = self._compared[1]
        if cache_key != self._compared[0] or self._is_timed:
            found, self._standbys, self._is_timed = await asyncio.to_thread(self._compare, me, others)
            self._compared = cache_key, found
        published = [record for record in self._mine if record.live and record.policy_digest]
        if any(each.state is None for each in peers.peers_from_records(published)):
            message = "the store has no room for the state of this node, so its peers are not known for sure"
            return [*found, finding("peers-unknown", "", message)]
        if self._cluster and not others and covered.for_a_cluster:
            message = f"this node guards disks, but it is alone in the cluster {self._cluster}"
            return [finding("alone", self._cluster, message)]
        return found

    def _compare(self, me: peers.PeerNode, records: Sequence[NodeRecord]) -> tuple[list[Finding], _Standbys, bool]:
        others = peers.peers_from_records(records)
        standbys = [(x.node, mine) for x in others if (mine := [y for y in x.obstacles if y.holder == me.node])]
        found = [*peers.findings_for_node(me, others), *peers.missing_agent_findings(others, self._agents)]
        return found, standbys, any(each.has_just_shut_down for each in others)


def _summaries(found: Iterable[Finding]) -> tuple[FindingSummary, ...]:
    groups = ([*group] for _, group in groupby(found, key=lambda each: each.code))
    return tuple(FindingSummary(x[0].code, x[0].severity, len(x), x[0].accepted, x[0].subject) for x in groups)
