# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings in the verbs ``status`` and ``policy-reload``, and the verb ``cluster-status``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from enforcer.daemon.control.server import Answer, Verb
from enforcer.daemon.health.report import HealthReport
from enforcer.daemon.reporting.descriptions import describe_lease
from enforcer.health import peers, standby, stranded
from enforcer.model.disks.volumes import WISHES
from enforcer.model.findings import BETWEEN_NODES, CODES, Finding, finding, rank, rank_findings, worst_severity
from enforcer.model.lease import HeldLease, Liveness, NodeRecord
from enforcer.stores.interface import EstimatesAbsences, LeaseStore, read_snapshot
from enforcer.util.errors import EnforcerError
from enforcer.util.json_fields import mapping

_Blockers = Callable[[], Awaitable[Sequence[HeldLease]]]
_Places = Callable[[Sequence[HeldLease]], Awaitable[Sequence[HeldLease]]]
_FENCES_S = 1.0
_MAX_WITH_DISKS = 50
_MAX_LEASES = 1000
_CLUSTER_CODES = (*BETWEEN_NODES, "stranded", "standby-not-ready")  # a new check of all nodes has these too
# Not peer-unguarded: the peer may have reloaded at the same moment, and not have published yet.
_BOOT_CODES = ("boot-fails", "boot-starts-stack", "boot-unmounted")
_WITHOUT_RULE = ("resource-disk-unguarded", "lun-without-rule", "group-disk-unguarded")
_POLICY_CODES = (*_WITHOUT_RULE, "rule-without-disk", "unguarded-here", *_BOOT_CODES)
_NOT_APPLIED = ("no-cluster", "cluster-changed", "files-differ", "ttl-pending", "restart-pending")


class HealthVerbs:
    """Adds findings to ``status`` and ``reload``, which it wraps, and serves ``cluster-status``."""

    def __init__(
        self,
        report: HealthReport,
        store: LeaseStore,
        accept: Callable[[], Sequence[str]],
        status: Verb,
        reload: Verb,
        blockers: _Blockers,
        places: _Places,
    ) -> None:
        self._blockers, self._places = blockers, places
        self._report = report
        self._store = store
        self._accept = accept
        self._status = status
        self._reload = reload

    async def status(self, request: Mapping[str, object]) -> Answer:
        answer, blockers = await asyncio.gather(self._status(request), self._blockers())
        if blockers or answer.get("stranded"):
            answer = stranded.with_blockers(answer, blockers, await self._fenced(answer))
        found = await self._report.findings(answer)
        return {**answer, "health": _health(found), "findings": _as_json(found)}

    async def _fenced(self, status: Answer) -> Container[tuple[str, str]]:
        """Read the fenced boots from the store, if leases are stranded.

        The last round may be older than a ``fence confirm``, which must not be advised once more.
        """
        if status.get("stranded") and mapping(status, "store").get("reachable"):
            with contextlib.suppress(EnforcerError, TimeoutError):
                async with asyncio.timeout(_FENCES_S):
                    return await self._store.fences()
        return ()

    async def reload(self, request: Mapping[str, object]) -> Answer:
        """Add the findings that a policy can cause, and those of settings that it has not applied."""
        answer = await self._reload(request)
        found = await self._report.findings(await self._status({}))
        return {**answer, "findings": [each.as_json() for each in found if each.code in _POLICY_CODES + _NOT_APPLIED]}

    async def cluster(self, _request: Mapping[str, object]) -> Answer:
        """Describe every node from a new read of the store. If that fails, only this node is shown."""
        mine = await self._report.findings(await self._status({}))
        me = await self._report.own_peer()
        records: Sequence[NodeRecord] = ()
        leases: Sequence[HeldLease] = ()
        problem = ""
        try:
            now = await read_snapshot(self._store)
            found, leases = await now.nodes(), await now.leases()
            leases = await self._places(leases)
            records = await self._store.as_peers(found) if isinstance(self._store, EstimatesAbsences) else found
            mine = [each for each in mine if each.code not in _CLUSTER_CODES]
        except EnforcerError as error:
            problem = str(error)
        silences = self._report.silences
        session_s = 0 if self._store.name == "external" else self._store.gone_after_s  # only it knows its time
        last_heard = partial(silences.last_heard, session_s=session_s)
        draw = partial(_cluster_status, blockers=() if problem else await self._blockers())
        view = await asyncio.to_thread(draw, me, mine, records, self._accept(), leases, self._store.name, last_heard)
        return {"node": me.node, **view, "listening_since": silences.listening_since, "trouble": problem}


def _cluster_status(
    me: peers.PeerNode,
    mine: Sequence[Finding],
    records: Sequence[NodeRecord],
    accept: Sequence[str],
    leases: Sequence[HeldLease] = (),
    store: str = "",
    last_heard: Callable[[str], str] = lambda _: "",
    blockers: Sequence[HeldLease] = (),
) -> Answer:
    others = peers.peers_from_records(record for record in records if record.holder.node != me.node)
    nodes = sorted([me, *others], key=lambda each: each.node)
    silent = {peer.node for peer in others if not peer.live}
    leases = [_with_known_liveness(held, silent) if store == "kubernetes" else held for held in leases]
    holders = {**stranded.sections([*leases, *blockers]), "store": {"kind": store}}
    found = {peer.node: [*_published_findings(peer)] for peer in others}
    found[me.node] = [*mine, *rank_findings(stranded.findings(holders), accept)]
    for each in rank_findings(stranded.adjust_holder_remedies(peers.findings_for_cluster(nodes), holders), accept):
        found[each.subject].append(each)
    pairs = sorted(((node, each) for node in sorted(found) for each in found[node]), key=lambda x: rank(x[1].code))
    return {
        "health": _health([each for _, each in pairs]),
        "nodes": [
            _row(peer, found[peer.node]) | ({} if peer.live else {"last_heard": last_heard(peer.node)})
            for peer in nodes
        ],
        **_leases(leases),
        "findings": [{"node": x[0], **answer} for x, answer in zip(pairs, _as_json(x[1] for x in pairs), strict=True)],
    }


def _with_known_liveness(held: HeldLease, silent: Container[str]) -> HeldLease:
    """Correct the liveness of a lease whose holder is known to be silent.

    On Kubernetes, a holder counts as live until this node has watched it. Its row shows more, and so does this.
    """
    if held.liveness is not Liveness.LIVE or held.lease.holder.node not in silent:
        return held
    return replace(held, liveness=stranded.liveness_of_silent_holder(held.lease.mode))


def _leases(leases: Iterable[HeldLease]) -> Answer:
    """List the first leases. Those whose holder is not live come first."""
    real = (held for held in leases if held.lease.resource.lun != WISHES)
    found = sorted(real, key=lambda x: (x.liveness is Liveness.LIVE, x.lease.holder.node, x.lease.resource))
    listed = [
        {
            **describe_lease(held),
            "node": held.lease.holder.node,
            "use": held.lease.facts.get("target") or held.lease.facts.get("comm", ""),
        }
        for held in found[:_MAX_LEASES]
    ]
    return {"leases": listed, "more_leases": len(found) - len(listed)}


def _as_json(found: Iterable[Finding]) -> list[Answer]:
    """Convert findings to JSON.

    Only the first few list their disks, or a thousand nodes would make an answer of megabytes.
    """
    return [
        replace(each, disks=()).as_json() | {"more_disks": len(each.disks)}
        if each.disks and at >= _MAX_WITH_DISKS
        else each.as_json()
        for at, each in enumerate(found)
    ]


def _published_findings(peer: peers.PeerNode) -> Iterator[Finding]:
    """Yield the findings that a node has published. Those of a silent node are out of date."""
    if peer.is_removed:
        yield finding("gate-off", "", "it has removed mount-enforcer", peers.remedy_for_absent(peer))
    elif peer.is_detached:
        yield finding("gate-off", "", "its gate is detached", peers.remedy_for_absent(replace(peer, live=True)))
    for each in peer.state.findings if peer.state is not None and peer.live else ():
        if each.code == "cannot-take-over" and peer.obstacles:
            yield from standby.peer_findings(peer.node, peer.obstacles)
            continue
        clause = CODES[each.code].clause if each.code in CODES else "it has a finding of a later version"
        subjects = each.subject + (f" and {each.number - 1} more" if each.subject and each.number > 1 else "")
        message = f"{clause}: {subjects}" if subjects else clause
        remedy = "for the details, on that node: enforcer status"
        yield Finding(each.code, each.severity, each.subject, message, remedy, each.accepted)


def _row(peer: peers.PeerNode, found: Sequence[Finding]) -> Answer:
    state = peer.state
    health = _health(found)
    return {
        "node": peer.node,
        "live": peer.live,
        "health": "unknown" if peers.uncertainty_reason(peer) and health != "critical" else health,
        "version": peer.version,
        "gate": state.gate.value if state else "unknown",
        **({"removed": True} if peer.is_removed else {}),
        "mode": state.mode if state else "unknown",
        "policy_digest": peer.policy_digest,
        "ttl_s": state.ttl_s if state else None,
        "guarded": peers.guard_counts(peer),
        "codes": sorted({each.code for each in found}, key=rank),
    }


def _health(found: Sequence[Finding]) -> str:
    severity = worst_severity(found)
    return severity.value if severity else "ok"
