# SPDX-License-Identifier: GPL-2.0-or-later
"""Frees the leases of nodes that the cluster manager has fenced, once it confirms the fencing.

A fencing counts only if it certainly ended the boot that holds the leases:

- It began after that boot was known here: an earlier read of the manager's fencings did not show it, neither done nor
  under way, and it was done later than that read. Both are asked, because each alone can be wrong. A manager that has
  lost its history gets it back from other nodes, with the times of their clocks.
- It took the node's power, or reset the node. After a fencing that only cuts the node off its storage or its network,
  the node runs on. Its leases stay, and the log says what to type.
- Its target is the name that the boot has recorded (``model/manager_names.py``), and that name fits no other node.
  The boot has not recorded another cluster.

A freshly started manager learns its history of fencings late. So a boot that is first seen then is compared with the
history as it is ``SETTLE_S`` later. A boot that was compared with the whole history before stays so: whatever makes the
manager silent for a moment, such as the loss of a node, must not hide the fencing that follows.

On a shared store, a boot is known from its session on. A node may be fenced before a read has shown its first lease.

The start that follows a fencing has just had the manager read for its opinion. That answer can prove the fencing too,
if every boot was known before: only a boot's first read of the fencings must be later than the read of the store.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from enforcer.cluster.view import ClusterView, FencingEvent, NoCluster
from enforcer.model.lease import Denied, HeldLease, Holder
from enforcer.model.manager_names import ManagerNames, name_matches
from enforcer.model.reservations.roster import Boot, boot_of
from enforcer.stores.interface import LeaseStore, read_snapshot
from enforcer.stores.refusals import fence_command
from enforcer.util.errors import EnforcerError, StoreUnavailable

log = logging.getLogger(__name__)
EVERY_S = 5.0
SLACK_S = 10.0
SETTLE_S = 30.0


@dataclass
class _TrackedBoot:
    """A boot of another node, and what is known of the fencings of its node."""

    name: str  # that it has recorded, or ""
    since_s: float  # monotonic clock: what was done before does not count
    fencing_count: int  # so many were over by then
    history_complete: bool  # the manager knew all of them: it had answered for long enough
    alive_since_s: float | None = None  # it was fenced since, and lives
    unproven_reason: str = ""  # why it may live although it was fenced
    is_fenced: bool = False  # recorded as fenced


@dataclass(frozen=True, slots=True)
class _FencingHistory:
    """The fencings that one read of the cluster manager has shown."""

    fencings: tuple[FencingEvent, ...] = ()
    at_s: float = 0.0  # monotonic clock
    is_complete: bool = False  # the manager had answered for long enough

    def for_boot(self, node: str, name: str) -> list[FencingEvent]:
        """Select the fencings of a boot that has recorded this name."""
        return [fencing for fencing in self.fencings if name_matches(fencing.node, node, name)]

    def new_boot(self, node: str, name: str) -> _TrackedBoot | None:
        """Start counting a boot's fencings from this read on. Return None while one is under way."""
        mine = self.for_boot(node, name)
        return _TrackedBoot(name, self.at_s, len(mine), self.is_complete) if all(map(_is_over, mine)) else None


class ManagerFencings:
    """Reads the cluster manager's fencings, and records them in the store.

    ``notice(kind, message)`` writes to the log.
    """

    def __init__(
        self,
        view: ClusterView,
        store: LeaseStore,
        node: str,
        notice: Callable[[str, str], None],
        *,
        with_facts: Callable[[str, str, Mapping[str, object]], None],
        users: Callable[[], Iterable[Holder]],
        shared_store: bool,
    ) -> None:
        """Start without known boots.

        ``with_facts(kind, sentence, facts)`` takes the place of ``notice`` for notes that programs read.

        ``users()``: the other nodes that use a disk of this one without a lease. ``shared_store``: other nodes may take
        leases at any time, so the manager is asked before they have any.
        """
        self._users, self._shared_store = users, shared_store
        self._peers = set[tuple[str, str]]()  # the boots of other nodes that had a session at the last poll
        self._view, self._store, self._node, self._notice = view, store, node, notice
        self._with_facts = with_facts
        self._boots: dict[tuple[str, str], _TrackedBoot] = {}
        self.names = ManagerNames()
        self._history = _FencingHistory()
        self._answering_since_s: float | None = None  # the manager has answered each time since then
        self._refresh_lock = asyncio.Lock()
        self._last_error = ""

    async def run(self) -> None:
        """Track boots while they live, so that their fencing is recognised later. Runs until cancelled."""
        while not isinstance(self._view, NoCluster):
            await self._try_refresh(is_poll=True)
            await asyncio.sleep(EVERY_S)

    async def check_fenced(self, blocking: Iterable[HeldLease]) -> bool:
        """Return True if the manager turns out to have fenced a blocker, so that a retry may succeed."""
        keys = {_boot_of(held) for held in blocking if held.lease.holder.node != self._node}
        if not keys or isinstance(self._view, NoCluster):
            return False
        boots = [boot for key in keys if (boot := self._boots.get(key)) and not boot.is_fenced]
        if self._refresh_lock.locked() or self._recent_if_new():
            await self._try_refresh(is_poll=False, only_news=True)
            if any(boot.is_fenced for boot in boots):  # perhaps by the read that was under way
                return True
        return bool(await self.refresh() & {node for node, _ in keys})

    async def has_fenced(self, node: str) -> bool:
        """Ask the manager now. Return True if a blocking boot of ``node`` is recorded as fenced."""
        if not isinstance(self._view, NoCluster):
            await self.refresh()
        return any(boot.is_fenced for (name, _), boot in self._boots.items() if name == node)

    async def awaits_session_end(self, nodes: Collection[str]) -> bool:
        """Ask the manager now. Return True if it has fenced one of these nodes, whose session lives on."""
        if not isinstance(self._view, NoCluster):
            await self.refresh()
        boots = (boot for (node, _), boot in self._boots.items() if node in nodes)
        return any(boot.alive_since_s is not None and not boot.is_fenced for boot in boots)

    def explain(self, denied: Denied) -> Denied:
        """Add to the refusal that a blocker was fenced but may still run, if that is so."""
        for held in denied.blocking:
            boot = self._boots.get(_boot_of(held))
            if boot is not None and boot.unproven_reason:
                remedy = denied.remedy or _remedy(held.lease.holder)
                return replace(denied, reason=f"{denied.reason}; {boot.unproven_reason}", remedy=remedy)
        return denied

    async def refresh(self) -> frozenset[str]:
        """Read nodes and fencings once, and return the nodes for which a fencing fact was recorded.

        Raises nothing.
        """
        return await self._try_refresh(is_poll=False)

    async def _try_refresh(self, *, is_poll: bool, only_news: bool = False) -> frozenset[str]:
        try:
            async with self._refresh_lock:
                if only_news and not self._recent_if_new():
                    return frozenset()
                fenced, self._last_error = await self._refresh(is_poll=is_poll, takes_news=only_news), ""
                return fenced
        except EnforcerError as error:
            if str(error) != self._last_error:  # Pacemaker may be stopped for days
                log.info("fencings: %s", error)
            self._last_error = str(error)
        except Exception:
            log.exception("cannot check for fencings; retrying")
        return frozenset()

    def _recent_if_new(self) -> tuple[FencingEvent, ...]:
        """Return the view's recent fencings if one that is done is new here, and otherwise none."""
        recent = self._view.recent_fencings()
        return recent if any(each.done and each not in self._history.fencings for each in recent) else ()

    async def _refresh(self, *, is_poll: bool, takes_news: bool) -> frozenset[str]:
        snapshot = await read_snapshot(self._store)
        holders = {_boot_of(h): h.lease.holder for h in await snapshot.leases() if h.lease.holder.node != self._node}
        holders |= {(each.node, each.boot_id): each for each in self._users()}
        if is_poll and self._shared_store:  # a use that waits has no time for a second read of the store
            records = await snapshot.nodes()
            self._peers = {boot_of(each.holder) for each in records if each.live and each.holder.node != self._node}
            self.names.update(records, holders)
        known = dict.fromkeys(self._peers) | holders
        for gone in self._boots.keys() - known:
            del self._boots[gone]
        if not holders and not self._shared_store:
            return frozenset()
        news = self._recent_if_new() if takes_news and known.keys() <= self._boots.keys() else ()
        fencings = news or await self._read_fencings()  # after the boots were read, and all of them together
        before, now = self._history, _FencingHistory(fencings, time.monotonic(), self._is_settled())
        if not is_poll and self._shared_store and fencings != before.fencings:  # the last poll's names are too old
            self.names.update(await snapshot.nodes(), known)
        self._history = now
        ended = []
        for key, holder in known.items():
            boot, name = self._boots.get(key), self.names.recorded(key)
            old = [*filter(_is_over, now.for_boot(key[0], name))]
            if boot is not None and boot.name != name:
                boot = self._track_new_name(key, boot, name, before)
            if boot is None:
                if boot := now.new_boot(key[0], name):
                    self._boots[key] = boot
            elif holder is None:  # a fencing that finds no lease must not free one that is taken later
                if self._fencings_that_hit(boot, old):
                    boot.since_s, boot.fencing_count = time.monotonic(), len(old)
                boot.alive_since_s, boot.unproven_reason = None, ""
            elif not boot.is_fenced and (struck := self._fencings_that_hit(boot, old)):
                mismatch = self.names.other_cluster(key, self._node) or self.names.ambiguity(name or key[0])
                if mismatch or all(fencing.uncertain_reason for fencing in struck):
                    boot.since_s, boot.fencing_count = time.monotonic(), len(old)
                    self._report_unproven(holder, boot, struck[-1].node, mismatch or struck[-1].uncertain_reason)
                else:
                    ended.append((holder, boot))
        # last, because the store may fail: later, nobody could tell any more which of the others may run on
        return frozenset([holder.node for holder, boot in ended if await self._confirm_fenced(holder, boot)])

    def _track_new_name(self, key: Boot, boot: _TrackedBoot, name: str, before: _FencingHistory) -> _TrackedBoot | None:
        """Count a boot's fencings under the name that it has recorded since the read ``before``.

        It was running then, so no earlier fencing has ended it. But a later one may be over already.
        """
        if name == (boot.name or key[0]):  # it has gone by that name all along
            boot.name = name
            return boot
        del self._boots[key]
        if renamed := before.new_boot(key[0], name):
            self._boots[key] = renamed
            renamed.is_fenced = boot.is_fenced
        return renamed

    async def _read_fencings(self) -> tuple[FencingEvent, ...]:
        try:
            fencings = await self._view.fencings()
        except EnforcerError:
            self._answering_since_s = None
            raise
        if self._answering_since_s is None:
            self._answering_since_s = time.monotonic()
        return fencings

    def _is_settled(self) -> bool:
        return self._answering_since_s is not None and time.monotonic() - self._answering_since_s >= SETTLE_S

    def _fencings_that_hit(self, boot: _TrackedBoot, old: list[FencingEvent]) -> list[FencingEvent]:
        """Return the fencings that certainly hit this boot. All others count as old from now on.

        ``old``: all that are over. An abandoned one is counted too: if it ends after all, that is nothing new.
        """
        now_s = time.monotonic()
        if len(old) < boot.fencing_count:  # the history was cleared, or the manager has lost it and gets it back
            self._answering_since_s, boot.history_complete = now_s, False
        boot.history_complete = boot.history_complete or self._is_settled()
        since_s = time.time() - (now_s - boot.since_s)  # what the clock of today would have said then
        struck = [fencing for fencing in old if fencing.done and fencing.at_s is not None and fencing.at_s > since_s]
        if boot.history_complete and len(old) > boot.fencing_count and struck:
            return struck
        if not boot.history_complete or len(old) != boot.fencing_count:
            boot.since_s, boot.fencing_count, boot.history_complete = now_s, len(old), self._is_settled()
        return []

    def _report_unproven(self, holder: Holder, boot: _TrackedBoot, target: str, reason: str) -> None:
        boot.unproven_reason = f"{self._view.name} has fenced {target}, but {reason}"
        log.warning("%s: its leases stay; %s", boot.unproven_reason, _remedy(holder))
        self._notice("fence-unproven", f"{boot.unproven_reason}: its leases stay")

    async def _confirm_fenced(self, holder: Holder, boot: _TrackedBoot) -> bool:
        """Record in the store that the boot is fenced. Return False if the store sees it alive."""
        node, boot_id, name = holder.node, holder.boot_id, self._view.name
        try:
            await self._store.fence_confirm(node, boot_id, f"{name} on {self._node}")
        except StoreUnavailable:
            raise
        except EnforcerError as error:
            self._handle_still_alive(node, boot, str(error))
            return False
        boot.is_fenced = True
        self._with_facts("fence-confirm", f"boot {boot_id} of {node} was fenced, {name} says", {"boot_ids": [boot_id]})
        return True

    def _handle_still_alive(self, node: str, boot: _TrackedBoot, reason: str) -> None:
        """Handle a fenced boot whose session the store still sees.

        If the boot is gone, the store will soon show that. Otherwise the fencing is an old one, which this node had not
        known before: a node that joins learns the history of fencings late.
        """
        now_s = time.monotonic()
        if boot.alive_since_s is None:
            log.warning(
                "%s was fenced, %s says, and lives: if its session ends now, that counts", node, self._view.name
            )
            boot.alive_since_s = now_s
        if now_s - boot.alive_since_s > self._store.gone_after_s + SLACK_S:
            log.warning("fencings of %s are of an earlier boot: %s", node, reason)
            boot.since_s, boot.alive_since_s = now_s, None


def _is_over(fencing: FencingEvent) -> bool:
    return fencing.done or fencing.abandoned


def _boot_of(held: HeldLease) -> tuple[str, str]:
    return held.lease.holder.node, held.lease.holder.boot_id


def _remedy(holder: Holder) -> str:
    return f"when it is off for certain: {fence_command(holder)}"
