# SPDX-License-Identifier: GPL-2.0-or-later
"""Notices that the storage keeps separate reservations for this node and another, as two gateways to one disk may.

An eviction would then find no key, reset the LUN, and shut nobody out. At that moment it looks just like a storage
that has forgotten its reservations. So the difference is found while both nodes live: this node reads the keys once
for each new writer of a roster. A writer whose key has really vanished leaves the roster within a round. One that
stays, and renews its session, has its key somewhere else. ``joining.py`` does not evict such a node.

A key that was seen is never looked for again in this boot. So a holder whose daemon hangs while the storage forgets is
not suspected.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from enforcer.daemon.devices.devices import Devices
from enforcer.daemon.devices.reserved_luns import ReservedLuns
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import LOOK_S
from enforcer.daemon.reservations.named import is_named
from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Guarantee, Liveness
from enforcer.model.reservations.reservation import Report
from enforcer.model.reservations.roster import Boot, Member, Role, boot_of
from enforcer.stores.attendance import Attended
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SEEN = "seen-keys.json"  # in the run directory
_AGAIN_S = 30.0  # at most, between two reads for one key
_AT_ONCE = 8  # reads, each of which takes a thread
_EXPIRY_S = 1.0  # a store ends a session so much later than its ttl


class _Writer(NamedTuple):
    lun: str
    node: str
    boot_id: str
    key: int


@dataclass(slots=True)
class _Search:
    """The search for one writer's key. Times are of the loop's clock."""

    began_s: float
    again_s: float = 0.0
    missed_s: float | None = None  # since when the key is missing, and its node has been live without a break
    outlasted: bool = False  # that node has had the time to withdraw its promise, and has not


class Comparison:
    """Compares this node's view of the keys with the rosters. ``notice(kind, sentence)`` writes to the audit log."""

    def __init__(
        self,
        reservations: Reservations,
        devices: Devices,
        store: LeaseStore,
        luns: ReservedLuns,
        deadlines: Deadlines,
        notice: Callable[[str, str], None],
    ) -> None:
        self._reservations, self._devices, self._store = reservations, devices, store
        self._luns, self._deadlines, self._notice = luns, deadlines, notice
        self._missed = luns.missed
        self._seen = self._load()
        self._noted = frozenset(self._seen)
        self._late = LateWrites()
        self._searches: dict[_Writer, _Search] = {}
        self._reads: dict[str, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(_AT_ONCE)
        self._following: asyncio.Task[None] | None = None

    def hear(self, rosters: Mapping[str, tuple[Member, ...]] | None) -> None:
        """Begin what the rosters of one round call for. None: the store has not answered."""
        self._missed.save_soon()
        if rosters is None:
            self._wait_anew()
            return
        now_s, me, here = _now_s(), self._reservations.me.node, self._devices.publication.luns() if rosters else ()
        writers = {
            _Writer(lun, *member.boot, member.key)
            for lun, members in rosters.items()
            for member in members
            if member.role is Role.WRITER and member.node != me
        }
        self._seen &= writers
        self._note_seen()
        unseen = (writer for writer in writers - self._seen if writer.lun in here)
        self._searches = {writer: self._searches.get(writer) or _Search(now_s) for writer in sorted(unseen)}
        self._begin_reads()
        if self._suspects() and (self._following is None or self._following.done()):
            self._following = asyncio.create_task(self._follow())

    def status(self) -> dict[str, object]:
        """List the missed keys by node. A retired node, or a LUN that is not reserved here, needs no attention."""
        neighbours = self._devices.other_nodes.names.neighbours
        found: dict[str, list[str]] = {}
        for lun, node in sorted(self._missed.pairs):
            known = neighbours is None or any(each.node == node for each in neighbours)
            if known and lun in self._devices.publication.luns() and is_named(self._devices, self._luns, lun):
                found.setdefault(node, []).append(lun)
        return {"missed_keys": [{"node": node, "luns": luns} for node, luns in sorted(found.items())]} if found else {}

    def _begin_reads(self) -> None:
        self._reads = {lun: read for lun, read in self._reads.items() if not read.done()}
        due: dict[str, dict[_Writer, _Search]] = {}
        for writer, search in self._searches.items():
            if writer.lun not in self._reads and search.again_s <= _now_s():
                due.setdefault(writer.lun, {})[writer] = search
        self._reads |= {lun: asyncio.create_task(self._read(lun, searches)) for lun, searches in due.items()}

    async def _read(self, lun: str, searches: Mapping[_Writer, _Search]) -> None:
        """Look for these keys. A read without an answer is no miss."""
        report = await self._report_of(lun) if is_named(self._devices, self._luns, lun) else None
        now_s = _now_s()
        for writer, search in searches.items():
            search.again_s = now_s + min(_AGAIN_S, now_s - search.began_s)
            if report is None:
                continue
            if report.held_by(writer.key):
                self._seen.add(writer)
                self._searches.pop(writer, None)
                self._missed.pairs.discard((lun, writer.node))
            elif search.missed_s is None:
                search.missed_s = now_s
            elif search.outlasted and (lun, writer.node) not in self._missed.pairs:
                self._missed.pairs.add((lun, writer.node))
                self._raise_alarm(writer)
        self._missed.save_soon()

    async def _report_of(self, lun: str) -> Report | None:
        """Read the keys, unless that would only wait behind the commands of a join or an eviction."""
        member = self._reservations.member(lun)
        async with self._turns:
            with contextlib.suppress(OSError):
                return None if member.lock.locked() else await member.ports.report()
        return None

    def _suspects(self) -> dict[_Writer, _Search]:
        """Pick the writers whose keys are missing, and of whom that is not known yet."""
        missing = ((writer, search) for writer, search in self._searches.items() if search.missed_s is not None)
        return {writer: search for writer, search in missing if (writer.lun, writer.node) not in self._missed.pairs}

    async def _follow(self) -> None:
        """Find the suspects that have renewed their session after the time in which they would notice a lost key."""
        asked_s = _now_s()
        try:
            live = await self._live_writers()
        except EnforcerError:
            self._wait_anew()
            return
        watched = not isinstance(self._store, Attended) or self._store.has_watched()
        for writer, search in self._suspects().items():
            promises = live.get((writer.lun, (writer.node, writer.boot_id)))
            if promises is None:
                search.missed_s, search.outlasted = _now_s(), False
            elif watched and not search.outlasted and asked_s >= (search.missed_s or 0) + self._patience_s(promises):
                search.again_s, search.outlasted = 0.0, True
        self._begin_reads()

    async def _live_writers(self) -> dict[tuple[str, Boot], set[Guarantee]]:
        """List what each live boot promises on each LUN. Raises StoreUnavailable."""
        found: dict[tuple[str, Boot], set[Guarantee]] = {}
        for held in await self._store.leases():
            lease = held.lease
            if held.liveness is Liveness.LIVE and lease.mode is not Mode.PR:
                found.setdefault((lease.resource.lun, boot_of(lease.holder)), set()).add(lease.guarantee)
        return found

    def _patience_s(self, promises: Collection[Guarantee]) -> float:
        """Add up how long a dead node may count as live, and how long a live one takes to notice a lost key.

        On sanlock, a lease that promises nothing, as that of a cluster filesystem, counts as live for much longer.
        """
        live_s = self._deadlines.ttl_s if Guarantee.RESERVATION in promises else self._store.gone_after_s
        return live_s + _EXPIRY_S + self._deadlines.renew_s + LOOK_S

    def _wait_anew(self) -> None:
        """Discard the time so far. A store that was away may have prolonged the session of a dead node."""
        for search in self._suspects().values():
            search.missed_s, search.outlasted = _now_s(), False

    def _raise_alarm(self, writer: _Writer) -> None:
        sentence = f"{writer.lun}: the storage does not show the key of {writer.node} here, so it will not be evicted"
        log.critical("%s", sentence)
        self._notice("alarm", sentence)

    def _note_seen(self) -> None:
        """Let the next daemon of this boot know the keys that were seen. Without the note, it reads them again."""
        if self._seen != self._noted:
            self._noted = frozenset(self._seen)
            file, text = self._luns.place / _SEEN, json.dumps([self._reservations.me.boot_id, *self._seen])
            with contextlib.suppress(OSError):
                self._late.attempt(file, lambda: atomic_file.write(file, text))

    def _load(self) -> set[_Writer]:
        with contextlib.suppress(OSError, ValueError, TypeError):
            boot_id, *seen = json.loads((self._luns.place / _SEEN).read_bytes())
            if boot_id == self._reservations.me.boot_id:
                return {_Writer(*each) for each in seen}
        return set()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
