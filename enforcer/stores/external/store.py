# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store at an external program that speaks the protocol of docs/external-protocol.md.

The peer decides who holds what, in one step for a whole set. This side trusts as little of it as it can: the records
of a grant must be exactly those that were asked for, ours, under one token; the token of a new grant must be higher
than any ever seen on its LUNs, and that is on disk before the grant is reported; any holder it replaces must be proven
silent. Whatever does not fit, comes late or does not come is UNKNOWN, with a sentence that names the peer.

**Compare and set.** A request may be carried out long after its sender gave up. So ``authorise`` says which tokens we
hold on the set's resources, and a peer that finds others changes nothing and names them; ``gone`` and ``refused`` name
a token. A grant that comes late, or is not trusted, is released by ``refused``, unless a use may stand on it. What
was released without an answer, or found without having been granted to or adopted by this process, is never simply
kept: it is asked for under a new token.

**Liveness** is the peer's own: nothing is renewed here, ``ttl_s`` is None and the kernel gets no deadline. In return
nobody may be taken over whom the peer does not call fenced or rebooted.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from enforcer.model.disks.concurrent_calls import all_answers
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Denied, Granted, HeldLease, Holder, Lease, LeaseStatus, Liveness, NodeRecord
from enforcer.model.request_clock import wait_s
from enforcer.stores import state_space, terms
from enforcer.stores.confirmed_tokens import ConfirmedTokens
from enforcer.stores.exclusion import NodeLiveness, check_fence, judge, merge_by_resource
from enforcer.stores.external import protocol
from enforcer.stores.external.answer_checks import (
    WantedClaims,
    describe_rollback,
    grant_mismatch,
    is_own_lease,
    rollback_reason,
    verify_liveness,
)
from enforcer.stores.external.peer import ExternalPeer
from enforcer.stores.external.protocol import PeerGrant, PeerState, ProtocolViolation
from enforcer.stores.external.retired import RetiredNodes, without_retired
from enforcer.stores.highest_tokens import HighestTokens
from enforcer.stores.interface import ObservesUses
from enforcer.stores.refusals import make_refusal, merge_answers
from enforcer.stores.retiring import RetiresNodes, check_retire
from enforcer.util.clock import boot_ns
from enforcer.util.errors import EnforcerError, LeaseLost, StoreUnavailable

log = logging.getLogger(__name__)
GONE_AFTER_S = 150.0  # the peer does not say; the slowest of ours, sanlock, takes 140 s

CALL_S = 3.0  # budget of calls that bring none of their own
GREET_S = 1.0  # that a start waits for the peer
MAX_CHANGES = 5  # of what we hold, between an answer and the next request
_FIRST_PAUSE_S = 10.0  # after a peer has not taken this node's state; it doubles with each further refusal
_MAX_PAUSE_S = 3600.0

Body = Mapping[str, Any]


class ExternalStore(ObservesUses, RetiresNodes):
    """The LeaseStore at an external peer.

    ``command`` is started, or ``path`` is the socket of a peer that runs.
    """

    name = "external"

    def __init__(
        self,
        holder: Holder,
        cluster: str,
        state_dir: Path,
        *,
        command: Sequence[str] = (),
        path: str = "",
        schema: int = protocol.SCHEMA,
        former_names: tuple[str, ...],
    ) -> None:
        self._former_names = former_names
        self.ttl_s: float | None = None
        self.gone_after_s = GONE_AFTER_S
        self.holder = holder
        self._tokens = HighestTokens(state_dir / "external-tokens.json", cluster)
        hello = {"cluster": cluster, "holder": protocol.holder_body(holder)}
        self._peer = ExternalPeer(hello, command=command, path=path, schema=schema)
        self._known_tokens: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._confirmed = ConfirmedTokens()
        self._mounted: dict[ResourceId, int] = {}  # what was reported to the peer as in use
        self._tasks: set[asyncio.Task[None]] = set()
        self._retired = RetiredNodes(state_dir / "external-retired.json")
        self._published: tuple[frozenset[str], str] | None = None
        self._state = ""  # its entry among those that were published
        self._has_state = False  # the peer has taken it
        self._state_pause_s = _FIRST_PAUSE_S
        self._state_due_ns = 0
        self._node_count = 0
        self._namesakes = holder.after is not None  # the peer may have leases of this name that are not proven ours

    async def open(self) -> None:
        """Load the saved state, and greet the peer.

        Raises StoreUnavailable for a damaged file of tokens. A peer that is not there yet does not matter.
        """
        self._tokens.load()
        self._retired.load()
        try:
            await self._peer.supports("prepare", budget_s=GREET_S)
        except StoreUnavailable as error:
            log.warning("%s; guarded devices are refused until it answers", error)

    async def close(self) -> None:
        if self._tasks:  # what is to be released
            await asyncio.wait(self._tasks, timeout=GREET_S)
        await self._peer.close()

    # -- acquiring and releasing ---------------------------------------------------------------------------------

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(LeaseStatus.UNKNOWN, "nothing was asked for")
        uses: dict[tuple[tuple[str, str], ...], set[Claim]] = {}
        for claim in claims:
            uses.setdefault(tuple((claim.facts or facts).items()), set()).add(claim)
        try:
            async with asyncio.timeout(budget_s):
                asks = (self._acquire(frozenset(some), dict(use_facts), budget_s) for use_facts, some in uses.items())
                return merge_answers(await all_answers(asks))
        except TimeoutError:
            late = self._peer.timeout_error(budget_s)
            return Denied(LeaseStatus.UNKNOWN, str(late), remedy=late.hint)
        except EnforcerError as error:
            return Denied(LeaseStatus.UNKNOWN, str(error), remedy=error.hint)

    async def _acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], budget_s: float) -> Granted | Denied:
        self._raise_if_rolled_back()
        await self._check_former_names()
        by_name_only = self._peer.schema < protocol.WITH_TERMS
        wanted = merge_by_resource(
            replace(claim, extents=(), handover=None) if by_name_only else claim for claim in claims
        )
        end = asyncio.get_running_loop().time() + budget_s
        if self._namesakes:  # the peer goes by the name, and would take them over
            unproven = (held for held in (await self._read_state()).leases if held.namesake)
            if blocking := judge(wanted.values(), self.holder, unproven).blocking:
                return make_refusal(blocking)
        if await self._peer.supports("prepare", budget_s=budget_s):
            body = {"resources": protocol.resource_names(wanted), "facts": dict(facts)}
            self._parse_answer(await self._call("prepare", body, end), done=protocol.read_done)
        holding = {r: self._confirmed.tokens[r] for r in wanted if r in self._confirmed.tokens}
        keep = holding.keys() == wanted.keys() and len(set(holding.values())) == 1
        keep = keep and not any(claim.extents for claim in wanted.values())  # a late request could take sectors away
        for _ in range(MAX_CHANGES):
            answer = await self._authorise(wanted, holding, keep, facts, end)
            if isinstance(answer, Denied) and await self._vouch_for_earlier_boots(answer.blocking, end):
                answer = await self._authorise(wanted, holding, keep, facts, end)
            if not isinstance(answer, dict):
                return answer
            holding, keep = answer, False
        raise self._peer.make_error("says again and again that this node holds something else")

    async def _authorise(
        self, wanted: WantedClaims, holding: Mapping[ResourceId, int], keep: bool, facts: Body, end: float
    ) -> Granted | Denied | dict[ResourceId, int]:
        """Send one ``authorise`` request.

        If the peer says that this node holds other tokens, return those.
        """
        body = {
            "claims": [{"resource": str(r), "mode": c.mode.value, **terms.encode_terms(c)} for r, c in wanted.items()],
            "holding": {str(r): token for r, token in sorted(holding.items())},
            "keep": keep,
            "facts": dict(facts),
        }
        new = {resource for resource, claim in wanted.items() if resource not in holding and not claim.in_use}
        floor = self._tokens.known

        def release_if_granted(late: Body) -> None:
            if late.get("answer") == "granted" and late.get("kept") is not True:
                self._release_unused_grant(new, late.get("token"))

        raw: Body = {}
        try:
            raw = await self._call("authorise", body, end, release_if_granted)
            kind, answer = self._parse_answer(
                raw, granted=protocol.read_grant, blocked=protocol.read_leases, changed=protocol.read_leases
            )
            if kind == "blocked":
                return self._make_refusal(wanted, answer)
            if kind == "changed":
                return {
                    h.lease.resource: h.lease.token
                    for h in answer
                    if h.lease.resource in wanted and is_own_lease(self.holder, h)
                }
            if fault := grant_mismatch(answer, wanted, keep, self.holder, self._confirmed):
                raise self._protocol_error(fault)
            if rollback := rollback_reason(answer, floor):
                await self._record_rollback(rollback)
            await self._tokens.raise_to({lun: token for lun, (_, token) in answer.last.items()})
        except BaseException:  # also if the caller's time ended meanwhile
            for resource, token in holding.items():
                if wanted[resource].extents or wanted[resource].handover:  # only these terms can weaken a lease
                    self._confirmed.mark_uncertain(resource, token)
            release_if_granted(raw)
            raise
        return self._record_grant(answer)

    def _record_grant(self, grant: PeerGrant) -> Granted:
        leases = tuple(held.lease for held in grant.leases)
        fresh = not grant.kept or any(self._known_tokens.get(lease.resource) != grant.token for lease in leases)
        self._known_tokens.update((lease.resource, grant.token) for lease in leases)
        self._confirmed.confirm(leases)
        return Granted(grant.token, leases, fresh)

    def _make_refusal(self, wanted: WantedClaims, blocking: Sequence[HeldLease]) -> Denied:
        """Build the refusal for the blockers that the peer names. Our own rules must confirm them."""
        ruling = judge(wanted.values(), self.holder, blocking)
        if not ruling.blocking:
            raise self._protocol_error("it refuses, and names nobody who is in the way")
        return make_refusal(tuple(verify_liveness(self.holder, held, {}) for held in ruling.blocking))

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        for resource in resources:
            for known in (self._known_tokens, self._mounted):
                if known.get(resource) == token:
                    del known[resource]
            self._confirmed.mark_uncertain(resource, token)
        answer = await self._call("gone", {"resources": protocol.resource_names(resources), "token": token})
        _, released = self._parse_answer(answer, released=protocol.read_released)
        self._confirmed.forget(resources, token)
        if lost := sorted(resources - released):
            raise LeaseLost(f"not held under token {token} any more: {', '.join(map(str, lost))}")

    def _release_unused_grant(self, resources: frozenset[ResourceId] | set[ResourceId], token: object) -> None:
        """Notify the peer, without waiting, that a late or distrusted grant is not used."""
        if type(token) is not int or not 0 < token <= protocol.MAX_TOKEN:
            return
        # An adoption may have handed the lease out before this answer came.
        if unused := {resource for resource in resources if not self._confirmed.knows(resource, token)}:
            for resource in unused:
                self._confirmed.mark_uncertain(resource, token)
            body = {"resources": protocol.resource_names(unused), "token": token}
            task = asyncio.get_running_loop().create_task(self._notify("refused", body))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _notify(self, call: str, body: Body) -> None:
        try:
            await self._call(call, body)
        except StoreUnavailable as error:
            log.warning("%s of %s was not reported: %s", call, body, error)

    async def notify_in_use(self, resources: frozenset[ResourceId]) -> None:
        """Send ``mounted`` for resources of which the kernel counts a use.

        It is sent once for each token, and only to a peer that wants it.
        """
        confirmed = self._confirmed.tokens
        news = {r: confirmed[r] for r in resources if r in confirmed and self._mounted.get(r) != confirmed[r]}
        if news and await self._peer.supports("mounted", budget_s=CALL_S):
            for token in sorted(set(news.values())):
                of_token = {r: t for r, t in news.items() if t == token}
                answer = await self._call("mounted", {"resources": protocol.resource_names(of_token), "token": token})
                self._parse_answer(answer, done=protocol.read_done)
                self._mounted.update(of_token)

    # -- reading -------------------------------------------------------------------------------------------------

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return tuple(
            held for held in (await self._read_state()).leases if lun is None or held.lease.resource.lun == lun
        )

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return (await self._read_state()).last

    async def fences(self) -> Mapping[tuple[str, str], str]:
        state = await self._read_state()
        live = {(node.holder.node, node.holder.boot_id) for node in state.nodes if node.live}
        return {boot: since for boot, since in state.fenced.items() if boot not in live}

    async def nodes(self) -> tuple[NodeRecord, ...]:
        nodes = (await self._read_state()).nodes
        if self._retired.live_entries(nodes):
            await asyncio.to_thread(self._retired.drop_live, nodes)
            if self._published is not None:
                await self.publish(*self._published)
        await self._adjust_published_state()
        return tuple(sorted(without_retired(nodes), key=lambda node: (node.holder.node, node.holder.boot_id)))

    async def _read_state(self) -> PeerState:
        self._raise_if_rolled_back()
        floor = self._tokens.known
        try:
            state: PeerState = self._parse_answer(await self._call("who", {}), state=protocol.read_state)[1]
        except StoreUnavailable:
            if self._peer.state_bytes >= protocol.LINE_BYTES:  # the answer may fit without the states
                await self._adjust_published_state()
            raise
        self._node_count = len(state.nodes)
        seen = {lun: token for lun, (_, token) in state.last.items()}
        for lun, known in sorted(floor.items()):
            if seen.get(lun, 0) < known:
                await self._record_rollback(describe_rollback(lun, seen.get(lun, 0), known))
        for held in state.leases:
            if held.lease.token > seen.get(held.lease.resource.lun, 0):
                raise self._protocol_error(f"a lease on {held.lease.resource} under a token that was never granted")
        await self._tokens.raise_to(seen)
        present = {node.holder.node: node.holder.boot_id for node in state.nodes if node.live}
        leases = tuple(verify_liveness(self.holder, held, present) for held in state.leases)
        self._namesakes = any(held.namesake for held in leases)
        return replace(state, leases=leases)

    async def _vouch_for_earlier_boots(self, leases: Iterable[HeldLease], end: float | None = None) -> bool:
        """Report to the peer the stranded boots that this machine has proven to be over.

        False if it has accepted none.
        """
        me = self.holder
        stranded = (held.lease.holder for held in leases if held.liveness is Liveness.STRANDED)
        boots = sorted({old.boot_id for old in stranded if old.node == me.node and me.follows(old.boot_id)})
        taken = False
        for boot_id in boots:
            body = {"node": me.node, "boot_id": boot_id, "by": f"{me.node}, which has booted again", "force": False}
            try:
                self._parse_answer(await self._call("fenced", body, end), done=protocol.read_done)
                taken = True
            except StoreUnavailable as error:  # its leases stay, and must not keep this boot from adopting its own
                log.warning("an earlier boot of this node keeps its leases: %s", error)
        return taken

    # -- what befalls nodes --------------------------------------------------------------------------------------

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        offer = luns, policy_digest
        self._published = offer  # first, because a refresh may repeat it meanwhile
        entries, self._state = state_space.split_state(luns)
        taken = self._state_fits() and await self._publish_with_state(entries, policy_digest)
        if self._published != offer:
            return  # a newer one has been sent
        if not taken:
            await self._publish(entries, policy_digest)
        self._has_state = taken

    async def _adjust_published_state(self) -> None:
        """Withdraw this node's state, or publish it again, according to the free space."""
        if self._published is not None and self._has_state != self._state_fits():
            with contextlib.suppress(StoreUnavailable, LeaseLost):  # the next round tries again
                await self.publish(*self._published)

    def _state_fits(self) -> bool:
        """Return True if all records, with this node's state, fit into the answer to ``who``.

        Every node may add its state at the same moment.
        """
        if not self._state or boot_ns() < self._state_due_ns:
            return False
        more_bytes = 0 if self._has_state else len(json.dumps(self._state)) * self._node_count
        return state_space.has_space(self._peer.state_bytes + more_bytes, protocol.LINE_BYTES, stored=self._has_state)

    async def _publish_with_state(self, entries: frozenset[str], policy_digest: str) -> bool:
        """Publish the entries with the state. Return False if the peer does not accept that.

        A peer that was written before there were states may refuse so long an entry, or exit.
        """
        try:
            await self._publish(entries | {self._state}, policy_digest)
        except (StoreUnavailable, LeaseLost) as error:
            log.warning("this node's state is left out for %.0f s: %s", self._state_pause_s, error)
            self._state_due_ns = boot_ns() + int(self._state_pause_s * 1e9)
            self._state_pause_s = min(2 * self._state_pause_s, _MAX_PAUSE_S)
            return False
        self._state_pause_s = _FIRST_PAUSE_S
        return True

    async def _publish(self, entries: frozenset[str], policy_digest: str) -> None:
        answer = await self._call("publish", {"luns": sorted(entries | self._retired.entries), "policy": policy_digest})
        self._parse_answer(answer, done=protocol.read_done)

    async def retire(self, node: str) -> None:
        """Publish that a node is retired.

        Leases of a node that was fenced stay with the peer until somebody takes them over.
        """
        state = await self._read_state()
        check_retire(node, self.holder, without_retired(state.nodes), state.leases)
        await asyncio.to_thread(self._retired.add, [record for record in state.nodes if record.holder.node == node])
        if self._published is not None:
            await self.publish(*self._published)

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        state = await self._read_state()
        liveness = NodeLiveness({n.holder.node: n.holder for n in state.nodes if n.live}, frozenset(state.fenced))
        known = [*(held.lease.holder for held in state.leases), *(n.holder for n in state.nodes)]
        check_fence(liveness, known, self.holder, node, boot_id, force=force)
        body = {"node": node, "boot_id": boot_id, "by": by, "force": force}
        self._parse_answer(await self._call("fenced", body), done=protocol.read_done)

    async def _check_former_names(self) -> None:
        """Raise LeaseLost if this boot was fenced under a former name.

        The peer knows only the present name.
        """
        if self._former_names:
            fenced = (await self._read_state()).fenced
            if any((name, self.holder.boot_id) in fenced for name in self._former_names):
                raise LeaseLost("this boot of this node was confirmed fenced", hint="reboot this node")
            self._former_names = ()

    async def adopt(self) -> tuple[Lease, ...]:
        await self._check_former_names()
        _, found = self._parse_answer(await self._call("adopt", {}), leases=protocol.read_leases)
        if any(held.lease.holder != self.holder for held in found):
            raise self._protocol_error("it adopts for somebody else")
        self._confirmed.confirm(held.lease for held in found)
        return tuple(held.lease for held in found)

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        if self.holder.after is not None:
            leases = (await self._read_state()).leases
            named = (h.lease.holder for h in leases if h.lease.holder.node == self.holder.node)
            if any(old.boot_id != self.holder.boot_id and not self.holder.follows(old.boot_id) for old in named):
                await self._vouch_for_earlier_boots(leases)
                return ()  # the peer forgets all or none; whoever wants a proven one takes it over
        _, found = self._parse_answer(await self._call("forget", {}), leases=protocol.read_leases)
        if any(held.lease.holder.node != self.holder.node or is_own_lease(self.holder, held) for held in found):
            raise self._protocol_error("it forgets what is no earlier boot of this node")
        return tuple(held.lease for held in found)

    # -- answers -------------------------------------------------------------------------------------------------

    async def _call(self, call: str, body: Body, end: float | None = None, on_late: Any = None) -> Body:
        budget_s = wait_s(CALL_S) if end is None else max(0.0, end - asyncio.get_running_loop().time())
        return await self._peer.call(call, body, budget_s=budget_s, on_late=on_late)

    def _parse_answer(self, body: Body, **readers: Any) -> tuple[str, Any]:
        """Return the answer's kind and content. Raises StoreUnavailable, LeaseLost."""
        try:
            kind = protocol.answer_kind(body)
            if kind not in ("unknown", "lost"):
                if kind not in readers:
                    raise ProtocolViolation("an answer to another question")
                return kind, readers[kind](body)
            reason, remedy = protocol.read_reason(body)
        except ProtocolViolation as error:
            raise self._protocol_error(str(error)) from None
        if kind == "lost":
            raise LeaseLost(reason, hint=remedy or "reboot this node")
        raise StoreUnavailable(f"{self._peer.description} cannot tell: {reason}", hint=remedy or self._peer.hint)

    def _protocol_error(self, problem: str) -> StoreUnavailable:
        return self._peer.make_error(f"talks nonsense: {problem}")

    def _raise_if_rolled_back(self) -> None:
        if problem := self._tokens.rollback_reason:
            raise StoreUnavailable(f"{self._peer.description} {problem}", hint=self._tokens.remedy)

    async def _record_rollback(self, problem: str) -> None:
        await self._tokens.record_rollback(problem)
        self._raise_if_rolled_back()
