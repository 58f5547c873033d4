# SPDX-License-Identifier: GPL-2.0-or-later
"""A new writer of a shared disk asks the other holders whether their pods still exist. Only a pod's node can read it.

The asker writes a random id into its NodeDisk, with a label for each holder. A holder searches for that label in each
round, and answers in its own NodeDisk. So an answer is younger than its question, and no clocks are compared.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Denied, HeldLease, Lease, Liveness
from enforcer.stores.exclusion import may_take_over
from enforcer.stores.kubernetes.connection.api import Json
from enforcer.stores.kubernetes.objects import decoding, label, text, texts
from enforcer.stores.kubernetes.own_record import ASKS
from enforcer.stores.kubernetes.parts import StoreParts
from enforcer.stores.kubernetes.records import NodeDisk, lease_identity, oldest_leases
from enforcer.stores.kubernetes.sessions import TAINT
from enforcer.stores.refusals import make_refusal
from enforcer.util.clock import boot_ns
from enforcer.util.errors import StoreUnavailable
from enforcer.util.escape import for_terminal

log = logging.getLogger(__name__)
_POLL_S = 0.3
_MAX_CHARACTERS = 200  # of an answer


class PodQuestions:
    """Asks and answers the questions about pods.

    An answer is "" if there is no objection, and otherwise a clause for people. Every method raises StoreUnavailable.
    """

    def __init__(self, parts: StoreParts) -> None:
        self._parts = parts
        self._own = parts.own
        self._waiting: dict[str, Sequence[HeldLease]] = {}  # by question, the holders that a caller waits for

    async def holders(self, resources: Collection[ResourceId]) -> list[HeldLease]:
        """Read the leases of other nodes on these resources, without those that are proven silent."""
        parts = self._parts
        since = (await self._own.read()).stored.version
        state = await parts.readiness.state()  # a stopped store may lack a holder
        leases: list[Lease] = []
        for lun in sorted({resource.lun for resource in resources}):
            async with parts.disk_leases.locked([lun]):
                stored = disk.leases if (disk := await parts.disk_leases.get(lun)) else ()
            leases += [*stored, *await parts.leases_only_in_copies(lun, stored, state, since)]
        theirs = [
            x for x in oldest_leases(leases) if not self._own.is_mine(x) and any(map(x.resource.overlaps, resources))
        ]
        liveness = await parts.read_liveness({lease.holder.node for lease in theirs})
        return [held for held in map(liveness.with_liveness, theirs) if not may_take_over(held)]

    async def ask(self, holders: Sequence[HeldLease], until_ns: int) -> Denied | None:
        """Ask these holders, and wait until that time of the boot clock.

        It returns a refusal, unless none of them objects.
        """
        if stranded := _refusal_if_stranded(holders):
            return stranded
        question = os.urandom(8).hex()
        self._waiting[question] = holders
        try:
            await self._own.change(lambda _: {"asks": self._asks()})
            return await self._await_answers(question, holders, until_ns)
        finally:
            del self._waiting[question]

    def _asks(self) -> Json:
        asks: Json = {}
        for question, holders in self._waiting.items():
            for lease in (held.lease for held in holders):
                asks.setdefault(lease.holder.node, {}).setdefault(question, []).append(str(lease.resource))
        return asks

    async def _await_answers(self, question: str, silent: Sequence[HeldLease], until_ns: int) -> Denied | None:
        while True:
            late = boot_ns() >= until_ns
            uncertain = late
            for held in silent:
                stored = await self._own.objects.get(held.lease.holder.node)
                record = NodeDisk.read(stored) if stored else None
                copies = record.copies.get(held.lease.resource.lun, ()) if record else ()
                if record is None or lease_identity(held.lease) not in map(lease_identity, copies):
                    uncertain = True  # it may be releasing its lease, and will not answer then
                elif answer := _answer_in(record, question):
                    return _objection(held, answer, "its kubelet must end that use")
                elif answer is not None:
                    silent = [other for other in silent if other is not held]
            if silent and uncertain:
                asked = {lease_identity(held.lease) for held in silent}
                now = await self.holders({held.lease.resource for held in silent})
                silent = [held for held in now if lease_identity(held.lease) in asked]
            if not silent:
                return None
            if late:
                why = "has not confirmed that its pod still exists"
                return _refusal_if_stranded(silent) or _objection(
                    silent[0], why, "it must run enforcerd and reach the API server"
                )
            await asyncio.sleep(_POLL_S)

    async def withdraw(self) -> None:
        """Remove the questions that nobody waits for any more. Without one, this costs no request."""
        if (await self._own.read()).stored.spec.get("asks", {}) != self._asks():
            await self._own.change(lambda _: {"asks": self._asks()})

    async def unanswered(self) -> dict[str, frozenset[ResourceId]]:
        """List the questions to this node that have no answer yet, with the resources that they are about."""
        me = self._parts.me.node
        asked: dict[str, frozenset[ResourceId]] = {}
        for stored in await self._own.objects.all(label(ASKS, me), since=0):
            try:
                with decoding(stored.kind, stored.of):
                    for question, resources in stored.spec["asks"][me].items():
                        asked[question] = frozenset(map(ResourceId.parse, texts(resources)))
            except StoreUnavailable as error:  # one record must not keep the others waiting
                log.warning("a question gets no answer: %s", error)
        given = _answers(await self._own.read())
        if given.keys() - asked.keys():
            await self._own.change(lambda now: {"answers": {k: v for k, v in _answers(now).items() if k in asked}})
        return {question: resources for question, resources in asked.items() if question not in given}

    async def answer(self, answers: Mapping[str, str]) -> None:
        """Write answers.

        Their facts must have been read after :meth:`unanswered` has returned their questions.
        """
        await self._own.change(lambda now: {"answers": {**_answers(now), **answers}})


def _answer_in(record: NodeDisk, question: str) -> str | None:
    """Read a holder's answer; None if it has given none yet."""
    with decoding(record.stored.kind, record.holder.node):
        answer = record.stored.spec.get("answers", {}).get(question)
        return None if answer is None else text(answer)


def _answers(record: NodeDisk) -> Json:
    found = record.stored.spec.get("answers")
    return found if isinstance(found, dict) else {}


def _refusal_if_stranded(holders: Sequence[HeldLease]) -> Denied | None:
    stranded = tuple(held for held in holders if held.liveness is not Liveness.LIVE)
    return make_refusal(stranded) if stranded else None


def _objection(held: HeldLease, why: str, remedy: str) -> Denied:
    denied = make_refusal((held,))
    node = held.lease.holder.node
    taint = f"kubectl taint node {node} {TAINT}=nodeshutdown:NoExecute"
    return replace(
        denied,
        reason=f"{denied.reason}, and {node} {for_terminal(why, _MAX_CHARACTERS)}",
        remedy=f"look at {node}: {remedy}; or once {node} is switched off: {taint}",
    )
