# SPDX-License-Identifier: GPL-2.0-or-later
"""This node's session in Kubernetes: a counter that the keeper raises.

The deadlines are those of etcd's session.

A renewal is one write that names the version of the last one. It fails if anything else has happened to the object: a
fencing, another machine with this name, a restore. Only then does the keeper read.

A lower counter than this node remembers means that the store went back in time. The keeper then stops the store for all
nodes, and renews on, because a stop cuts nobody off.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from pathlib import Path

from enforcer.model.deadlines import ROUND_S
from enforcer.model.lease import Holder
from enforcer.node.former_names import former_names
from enforcer.node.session import SessionFacts
from enforcer.settings import StoreSettings
from enforcer.stores.etcd.records import MAX_EARLIER_BOOTS, utc_now
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.nodes import ring
from enforcer.stores.kubernetes.nodes.node_info import node_info
from enforcer.stores.kubernetes.nodes.stops import StoreStops
from enforcer.stores.kubernetes.records import NodeSession, system_uuid
from enforcer.stores.kubernetes.renewal_mark import RenewalMark, read_mark, write_mark
from enforcer.stores.kubernetes.sessions import SessionTracker, has_taint, node_path
from enforcer.util.clock import boot_ns
from enforcer.util.errors import BadConfiguration, Hint, LeaseLost, StoreUnavailable

log = logging.getLogger(__name__)
REBOOT_RENEWALS = 1.5  # in this time, a twin with the same hardware identity would have renewed
POLL_S = 1.0  # while the session of another boot runs out


class KubernetesSession:
    """The session of one holder. Not safe for concurrent use: one task renews."""

    last_pet_ns = 0  # no watchdog is fed with this store
    least_ttl_s = 0  # each renewal names its own ttl

    def __init__(
        self, api: KubernetesApi, store: StoreSettings, holder: Holder, run_dir: Path, state_dir: Path
    ) -> None:
        self.holder = holder
        self.facts: SessionFacts | None = None  # None: there is no session, or it was lost
        self._sessions, self._stops, self._ca = SessionTracker(api, holder), StoreStops(api), Path(store.ca)
        self._deadlines, self._run_dir, self._state_dir = store.deadlines(), run_dir, state_dir
        self._mark, self._renewed_ns = RenewalMark(), 0
        self._began_ns = boot_ns()
        self._last: NodeSession | None = None
        self._saving: asyncio.Task[None] | None = None
        self._api = api
        self._system_uuid = ""  # as the Node has shown it beside our boot id
        self._claim_ends_ns = 0  # a ttl after the Node may last have had our boot id

    @property
    def deadline_ns(self) -> int:
        """The time (CLOCK_BOOTTIME, ns) until which this node may begin to write; 0 without a session."""
        return self._deadlines.stop_ns(self._renewed_ns) if self.facts is not None else 0

    async def open(self) -> SessionFacts:
        """Start to renew. The session of another boot must have stopped renewing first.

        Raises BadConfiguration if somebody renews that and the Node is not this machine's, LeaseLost if this boot is
        fenced, and StoreUnavailable.
        """
        self._mark = self._mark if self._mark.owner else await asyncio.to_thread(self._load_mark)
        for name in former_names(self._run_dir):
            if former := await self._sessions.get(name, lenient=True):
                self._check_unfenced(former)
        first, node_timeout_s = 0, self._deadlines.ttl_s / 4
        while True:
            found = await self._read()
            if found.holder.boot_id != self.holder.boot_id and self._sessions.left_s(found) > self._skipped_wait_s(
                found
            ):
                first = first or found.beat
                if found.beat > first:
                    await self._check_node(node_timeout_s)
                if found.beat > first + 1:  # one renewal may have been on its way
                    raise self._name_taken_error(found)
                await asyncio.sleep(POLL_S)
            elif done := await self._write_renewal(found, await self._check_node(node_timeout_s)):
                self.facts = SessionFacts(0, done.beat, done.ttl_s)
                return self.facts

    async def renew(self, *, budget_s: float) -> None:
        """Renew once. Raises LeaseLost if only :meth:`open` can help, and StoreUnavailable."""
        try:
            async with asyncio.timeout(budget_s):
                found = self._last or await self._read()
                saw_taint = await self._check_node(budget_s / 2)
                while self.facts is not None and found.holder == self.holder:
                    if await self._write_renewal(found, saw_taint):
                        return
                    found = await self._read()
            raise LeaseLost("the node's record in the lease store is gone or not ours any more")
        except TimeoutError:
            raise StoreUnavailable(f"the session was not renewed within {budget_s:.1f} s") from None
        except LeaseLost:
            self.facts = None
            raise

    def _name_taken_error(self, found: NodeSession) -> BadConfiguration | StoreUnavailable:
        """Build the error for a name that another boot keeps alive; a replacement gets one that it retries.

        Two kubelets alternate at their Node, so one read does not end its claim.
        """
        message = f"two nodes use the name {self.holder.node!r}: boot id {found.holder.boot_id} keeps it alive"
        if boot_ns() < self._claim_ends_ns:
            return StoreUnavailable(f"{message}; this one joins when that machine has stopped")
        return BadConfiguration(message, hint="give every node a name of its own, or stop the other one")

    def _skipped_wait_s(self, found: NodeSession) -> float:
        """Return the part of the ttl that need not be waited for after a reboot.

        Pods need not wait for a whole ttl if the last renewal is proven to be this machine's.
        """
        ours = self.holder.follows(found.holder.boot_id) and found.beat == self._mark.beat
        return max(0.0, found.ttl_s - REBOOT_RENEWALS * self._deadlines.renew_s) if ours else 0.0

    async def _read(self) -> NodeSession:
        asked_ns = boot_ns()
        found, mark = await self._sessions.ensure(self.holder.node), self._mark
        if found.beat < mark.beat:
            if found.unheard in ("", mark.excused):  # else a rebuild has already counted this node as ``unheard``
                why = f"it shows renewal {found.beat} of {self.holder.node}, after {mark.beat}"
                await self._stops.stop(f"the lease store went back in time ({why})")
            mark = mark._replace(beat=found.beat, excused=found.unheard or mark.excused)
        await self._update_mark(mark, asked_ns)
        self._check_unfenced(found)
        return found

    def _check_unfenced(self, found: NodeSession) -> None:
        if self.holder.boot_id in found.fenced:
            raise LeaseLost(
                f"this boot of {self.holder.node} was confirmed fenced, others may have taken over what it held",
                hint="reboot this node",
            )

    async def _check_node(self, limit_s: float) -> bool:
        """Read the Node, note whose machine it is, and return True if it has the taint.

        It is also True if that is uncertain, so that no taint fences this boot.
        """
        me, saw_taint, may_be_ours = self.holder, True, True
        with contextlib.suppress(StoreUnavailable, TimeoutError):
            async with asyncio.timeout(limit_s):
                found = await self._api.get(node_path(me.node))
            info, saw_taint = node_info(me.node, found), has_taint(me.node, found)
            if may_be_ours := info.boot_id == me.boot_id:
                self._system_uuid = info.system_uuid or self._system_uuid
        if may_be_ours:
            self._claim_ends_ns = boot_ns() + int(self._deadlines.ttl_s * 1e9)
        return saw_taint

    async def _write_renewal(self, found: NodeSession, saw_taint: bool) -> NodeSession | None:
        me = self.holder
        uuid = self._system_uuid or (system_uuid(found) if found.holder.boot_id == me.boot_id else "")
        after = me.after if me.after is not None else (found.holder.boot_id, *(found.holder.after or ()))
        sent_ns = boot_ns()
        done = self._last = await self._sessions.change(
            found,
            labels=[ring.WATCHING, ring.RETIRING] * self._is_watching(),
            boot=me.boot_id,
            session=me.session,
            after=[boot for boot in after if boot and boot != me.boot_id][:MAX_EARLIER_BOOTS],
            ttl=int(self._deadlines.ttl_s),
            beat=found.beat + 1,
            renewed=utc_now(),
            sawTaint=saw_taint,
            machine=uuid and {me.boot_id: uuid},
            **dict.fromkeys(("untainted", "unheard", "retired", "names")),
        )
        if done is not None:
            self._renewed_ns = self._deadlines.renewed_ns(self._renewed_ns, sent_ns, boot_ns())
            await self._update_mark(self._mark._replace(beat=done.beat), sent_ns)
        return done

    def _is_watching(self) -> bool:
        """True if the daemon watches taints, or may be about to. Otherwise another node takes over its wards."""
        last_ns = max(self._began_ns, ring.last_watch_ns(self._run_dir))
        return boot_ns() - last_ns <= (self._deadlines.ttl_s / 2 + 2 * ROUND_S) * 1e9

    def _load_mark(self) -> RenewalMark:
        """Load the mark of this boot, or else of an earlier one.

        A node that has joined another cluster has none.
        """
        try:
            owner = f"{self.holder.node} {hashlib.sha256(self._ca.read_bytes().strip()).hexdigest()[:16]}"
        except OSError as error:
            raise StoreUnavailable(f"{self._ca} cannot be read: {error.strerror}", hint=Hint.DOCTOR) from None
        if (mark := read_mark(self._run_dir)).owner != owner:
            mark = read_mark(self._state_dir)._replace(since_ns=0, reached_ns=0)
        return mark if mark.owner == owner else RenewalMark(owner)

    async def _update_mark(self, mark: RenewalMark, asked_ns: int) -> None:
        """Remember the answer to a request of that time. A disk that hangs must not delay the next renewal."""
        now_ns, before = boot_ns(), self._mark
        away = not mark.reached_ns or now_ns - mark.reached_ns > self._deadlines.ttl_s / 2 * 1e9
        self._mark = mark._replace(since_ns=now_ns if away else mark.since_ns, reached_ns=asked_ns)
        try:
            write_mark(self._run_dir, self._mark)
        except OSError as error:
            log.error("cannot notify enforcerd of the renewal: %s", error)
        if mark.beat != before.beat and (self._saving is None or self._saving.done()):
            self._saving = asyncio.create_task(self._save())
            await asyncio.wait({self._saving}, timeout=0.2)

    async def _save(self) -> None:
        saved = None
        while saved is None or saved.beat != self._mark.beat:
            saved = self._mark
            try:
                await asyncio.to_thread(write_mark, self._state_dir, saved, durable=True)
            except OSError as error:
                log.error("after a reboot, this node may not notice a restore of the lease store: %s", error)
