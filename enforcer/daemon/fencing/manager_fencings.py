# SPDX-License-Identifier: GPL-2.0-or-later
"""Fencings that the cluster manager has done and confirmed free the leases of the nodes that they struck.

A fencing counts only if it certainly ended the boot that holds the leases:

- It began after that boot was known here: an earlier look at the manager's fencings did not show it, neither done nor
  under way, and it was done later than that look. Both are asked, because each alone can be wrong. A manager that has
  lost its history gets it back from other nodes, with the times of their clocks.
- It took the node's power, or reset the node. After a fencing that only cuts the node off its storage or its network,
  the node runs on. Its leases stay, and the log says what to type.
- Its target is the name that the boot has recorded (``model/manager_names.py``), and that name fits no other node.
  The boot has not recorded another cluster.

A freshly started manager learns its history of fencings late. So a boot that is first seen then is compared with the
history as it is ``SETTLE_S`` later. A boot that was compared with the whole history before stays so: whatever makes the
manager silent for a moment, such as the loss of a node, must not hide the fencing that follows.

On a shared store, a boot is known from its session on. A node may be fenced before a look has shown its first lease.

The start that follows a fencing has just had the manager read for its opinion. That answer can prove the fencing too,
if every boot was known before: only a boot's first look must be later than the read of the store.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from enforcer.cluster.view import ClusterView, Fencing, NoCluster
from enforcer.model.lease import Denied, HeldLease, Holder
from enforcer.model.manager_names import ManagerNames, fits
from enforcer.model.reservations.roster import Boot, boot_of
from enforcer.stores.claims import fence_command
from enforcer.stores.interface import LeaseStore, look
from enforcer.util.errors import EnforcerError, StoreUnavailable

log = logging.getLogger(__name__)
EVERY_S = 5.0
SLACK_S = 10.0
SETTLE_S = 30.0


@dataclass
class _Boot:
    """A boot of another node, and what is known of the fencings of its node."""

    name: str  # that it has recorded, or ""
    since_s: float  # monotonic clock: what was done before does not count
    fencings: int  # so many were over by then
    whole: bool  # the manager knew all of them: it had answered for long enough
    alive_since_s: float | None = None  # it was fenced since, and lives
    doubt: str = ""  # why it may live although it was fenced
    over: bool = False  # recorded as fenced


@dataclass(frozen=True, slots=True)
class _History:
    """The fencings that one look has shown."""

    fencings: tuple[Fencing, ...] = ()
    at_s: float = 0.0  # monotonic clock
    whole: bool = False  # the manager had answered for long enough

    def of(self, node: str, name: str) -> list[Fencing]:
        """Select those of a boot that has recorded this name."""
        return [fencing for fencing in self.fencings if fits(fencing.node, node, name)]

    def new_boot(self, node: str, name: str) -> _Boot | None:
        """Begin to count a boot's fencings from this look on. None while one is under way."""
        mine = self.of(node, name)
        return _Boot(name, self.at_s, len(mine), self.whole) if all(map(_is_over, mine)) else None


class ManagerFencings:
    """Asks the view, and tells the store. ``notice(kind, sentence)`` writes to the log."""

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
        """``with_facts(kind, sentence, facts)`` takes the place of ``notice`` for notes that programs read.

        ``users()``: the other nodes that use a disk of this one without a lease.
        ``shared_store``: other nodes may take leases at any time, so the manager is asked before they have any.
        """
        self._users, self._shared_store = users, shared_store
        self._peers = set[tuple[str, str]]()  # the boots of other nodes that had a session at the last poll
        self._view, self._store, self._node, self._notice = view, store, node, notice
        self._with_facts = with_facts
        self._boots: dict[tuple[str, str], _Boot] = {}
        self.names = ManagerNames()
        self._history = _History()
        self._heard_since_s: float | None = None  # the manager has answered each time since then
        self._looking = asyncio.Lock()
        self._trouble = ""

    async def run(self) -> None:
        """For ever: learn of boots while they live, so that their fencing can be told later."""
        while not isinstance(self._view, NoCluster):
            await self._guarded_look(is_poll=True)
            await asyncio.sleep(EVERY_S)

    async def freed(self, blocking: Iterable[HeldLease]) -> bool:
        """True if somebody in the way turns out to have been fenced by the manager: it is worth to ask again."""
        keys = {_boot_of(held) for held in blocking if held.lease.holder.node != self._node}
        if not keys or isinstance(self._view, NoCluster):
            return False
        boots = [boot for key in keys if (boot := self._boots.get(key)) and not boot.over]
        if self._looking.locked() or self._news():
            await self._guarded_look(is_poll=False, only_news=True)
            if any(boot.over for boot in boots):  # perhaps by the look that was under way
                return True
        return bool(await self.look() & {node for node, _ in keys})

    async def has_fenced(self, node: str) -> bool:
        """Ask the manager now, and tell whether a boot of this node that is still in the way is recorded as fenced."""
        if not isinstance(self._view, NoCluster):
            await self.look()
        return any(boot.over for (name, _), boot in self._boots.items() if name == node)

    async def awaits_end_of(self, nodes: Collection[str]) -> bool:
        """Ask the manager now, and tell whether it has fenced one of these nodes, whose session has yet to end."""
        if not isinstance(self._view, NoCluster):
            await self.look()
        boots = (boot for (node, _), boot in self._boots.items() if node in nodes)
        return any(boot.alive_since_s is not None and not boot.over for boot in boots)

    def explain(self, denied: Denied) -> Denied:
        """Say so if somebody in the way was fenced and may run on all the same."""
        for held in denied.blocking:
            boot = self._boots.get(_boot_of(held))
            if boot is not None and boot.doubt:
                remedy = denied.remedy or _remedy(held.lease.holder)
                return replace(denied, reason=f"{denied.reason}; {boot.doubt}", remedy=remedy)
        return denied

    async def look(self) -> frozenset[str]:
        """One look at nodes and fencings; the nodes about which a fencing fact was recorded. Raises nothing."""
        return await self._guarded_look(is_poll=False)

    async def _guarded_look(self, *, is_poll: bool, only_news: bool = False) -> frozenset[str]:
        try:
            async with self._looking:
                if only_news and not self._news():
                    return frozenset()
                fenced, self._trouble = await self._look(is_poll=is_poll, takes_news=only_news), ""
                return fenced
        except EnforcerError as error:
            if str(error) != self._trouble:  # Pacemaker may be stopped for days
                log.info("fencings: %s", error)
            self._trouble = str(error)
        except Exception:
            log.exception("cannot check for fencings; retrying")
        return frozenset()

    def _news(self) -> tuple[Fencing, ...]:
        """Return the view's recent fencings if one that is done is new here, and otherwise none."""
        recent = self._view.recent_fencings()
        return recent if any(each.done and each not in self._history.fencings for each in recent) else ()

    async def _look(self, *, is_poll: bool, takes_news: bool) -> frozenset[str]:
        seen = await look(self._store)
        holders = {_boot_of(h): h.lease.holder for h in await seen.leases() if h.lease.holder.node != self._node}
        holders |= {(each.node, each.boot_id): each for each in self._users()}
        if is_poll and self._shared_store:  # a use that waits has no time for a second read of the store
            records = await seen.nodes()
            self._peers = {boot_of(each.holder) for each in records if each.live and each.holder.node != self._node}
            self.names.learn(records, holders)
        known = dict.fromkeys(self._peers) | holders
        for gone in self._boots.keys() - known:
            del self._boots[gone]
        if not holders and not self._shared_store:
            return frozenset()
        news = self._news() if takes_news and known.keys() <= self._boots.keys() else ()
        told = news or await self._fencings()  # after the boots were read, and all of them together
        before, now = self._history, _History(told, time.monotonic(), self._settled())
        if not is_poll and self._shared_store and told != before.fencings:  # the last poll's names are too old
            self.names.learn(await seen.nodes(), known)
        self._history = now
        ended = []
        for key, holder in known.items():
            boot, name = self._boots.get(key), self.names.recorded(key)
            old = [*filter(_is_over, now.of(key[0], name))]
            if boot is not None and boot.name != name:
                boot = self._renamed(key, boot, name, before)
            if boot is None:
                if boot := now.new_boot(key[0], name):
                    self._boots[key] = boot
            elif holder is None:  # a fencing that finds no lease must not free one that is taken later
                if self._struck(boot, old):
                    boot.since_s, boot.fencings = time.monotonic(), len(old)
                boot.alive_since_s, boot.doubt = None, ""
            elif not boot.over and (struck := self._struck(boot, old)):
                mismatch = self.names.other_cluster(key, self._node) or self.names.ambiguity(name or key[0])
                if mismatch or all(fencing.doubt for fencing in struck):
                    boot.since_s, boot.fencings = time.monotonic(), len(old)
                    self._doubtful(holder, boot, struck[-1].node, mismatch or struck[-1].doubt)
                else:
                    ended.append((holder, boot))
        # last, because the store may fail: later, nobody could tell any more which of the others may run on
        return frozenset([holder.node for holder, boot in ended if await self._ended(holder, boot)])

    def _renamed(self, key: Boot, boot: _Boot, name: str, before: _History) -> _Boot | None:
        """Count a boot's fencings under the name that it has recorded since the look ``before``.

        It was running then, so no earlier fencing has ended it. But a later one may be over already.
        """
        if name == (boot.name or key[0]):  # it has gone by that name all along
            boot.name = name
            return boot
        del self._boots[key]
        if renamed := before.new_boot(key[0], name):
            self._boots[key] = renamed
            renamed.over = boot.over
        return renamed

    async def _fencings(self) -> tuple[Fencing, ...]:
        try:
            told = await self._view.fencings()
        except EnforcerError:
            self._heard_since_s = None
            raise
        if self._heard_since_s is None:
            self._heard_since_s = time.monotonic()
        return told

    def _settled(self) -> bool:
        return self._heard_since_s is not None and time.monotonic() - self._heard_since_s >= SETTLE_S

    def _struck(self, boot: _Boot, old: list[Fencing]) -> list[Fencing]:
        """The fencings that certainly struck this boot. What did not is old from now on.

        ``old``: all that are over. One that was abandoned is counted, too: if it ends after all, that is nothing new.
        """
        now_s = time.monotonic()
        if len(old) < boot.fencings:  # the history was cleared, or the manager has lost it and gets it back
            self._heard_since_s, boot.whole = now_s, False
        boot.whole = boot.whole or self._settled()
        since_s = time.time() - (now_s - boot.since_s)  # what the clock of today would have said then
        struck = [fencing for fencing in old if fencing.done and fencing.at_s is not None and fencing.at_s > since_s]
        if boot.whole and len(old) > boot.fencings and struck:
            return struck
        if not boot.whole or len(old) != boot.fencings:
            boot.since_s, boot.fencings, boot.whole = now_s, len(old), self._settled()
        return []

    def _doubtful(self, holder: Holder, boot: _Boot, target: str, doubt: str) -> None:
        boot.doubt = f"{self._view.name} has fenced {target}, but {doubt}"
        log.warning("%s: its leases stay; %s", boot.doubt, _remedy(holder))
        self._notice("fence-unproven", f"{boot.doubt}: its leases stay")

    async def _ended(self, holder: Holder, boot: _Boot) -> bool:
        """Record that the boot is over. False if the store sees it alive."""
        node, boot_id, name = holder.node, holder.boot_id, self._view.name
        try:
            await self._store.fence_confirm(node, boot_id, f"{name} on {self._node}")
        except StoreUnavailable:
            raise
        except EnforcerError as error:
            self._alive(node, boot, str(error))
            return False
        boot.over = True
        self._with_facts("fence-confirm", f"boot {boot_id} of {node} was fenced, {name} says", {"boot_ids": [boot_id]})
        return True

    def _alive(self, node: str, boot: _Boot, why: str) -> None:
        """The store sees a session of who was fenced. Of one that is gone it will say so soon; else the fencing is an
        old one, which this node had not heard of before (the history of fencings comes late to a node that joins)."""
        now_s = time.monotonic()
        if boot.alive_since_s is None:
            log.warning(
                "%s was fenced, %s says, and lives: if its session ends now, that counts", node, self._view.name
            )
            boot.alive_since_s = now_s
        if now_s - boot.alive_since_s > self._store.gone_after_s + SLACK_S:
            log.warning("fencings of %s are of an earlier boot: %s", node, why)
            boot.since_s, boot.alive_since_s = now_s, None


def _is_over(fencing: Fencing) -> bool:
    return fencing.done or fencing.abandoned


def _boot_of(held: HeldLease) -> tuple[str, str]:
    return held.lease.holder.node, held.lease.holder.boot_id


def _remedy(holder: Holder) -> str:
    return f"when it is off for certain: {fence_command(holder)}"
