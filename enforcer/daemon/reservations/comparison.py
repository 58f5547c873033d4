# SPDX-License-Identifier: GPL-2.0-or-later
"""Detect that the storage keeps separate reservations for this node and another.

Two gateways to one disk may do that.

An eviction would then find no key, reset the LUN, and shut nobody out. At that moment it looks just like a storage that
has forgotten its reservations. So the difference is found while both nodes live: this node reads the keys once for each
new writer of a roster. A writer whose key has really vanished leaves the roster within a round. One that stays, and
renews its session, has its key somewhere else. ``joining.py`` does not evict such a node.

A key that was seen is never searched for again in this boot. So a holder whose daemon hangs while the storage forgets
is not suspected.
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
from enforcer.daemon.reservations.configured import is_configured
from enforcer.daemon.reservations.lease_reservations import Reservations
from enforcer.daemon.reservations.lun_ports import ANSWER_S
from enforcer.linux.files import atomic_file
from enforcer.linux.files.late_writes import LateWrites
from enforcer.model.deadlines import Deadlines
from enforcer.model.disks.resource import Mode
from enforcer.model.lease import Guarantee, Liveness
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.model.reservations.roster import Boot, RosterMember, RosterRole, boot_of
from enforcer.stores.contact import TracksContact
from enforcer.stores.interface import LeaseStore
from enforcer.util.errors import EnforcerError

log = logging.getLogger(__name__)
_SEEN_FILE = "seen-keys.json"  # in the run directory
_MAX_RETRY_S = 30.0  # at most, between two reads for one key
_MAX_PARALLEL_READS = 8  # reads, each of which takes a thread
_EXPIRY_S = 1.0  # a store ends a session so much later than its ttl


class _RosterWriter(NamedTuple):
    lun: str
    node: str
    boot_id: str
    key: int


@dataclass(slots=True)
class _KeySearch:
    """The search for one writer's key. Times are of the loop's clock."""

    began_s: float
    next_read_s: float = 0.0
    missed_s: float | None = None  # since when the key is missing, and its node has been live without a break
    outlasted: bool = False  # that node has had the time to withdraw its promise, and has not


class KeyComparison:
    """Compares this node's view of the keys with the rosters.

    ``notice(kind, message)`` writes to the audit log.
    """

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
        self._saved = frozenset(self._seen)
        self._late = LateWrites()
        self._searches: dict[_RosterWriter, _KeySearch] = {}
        self._reads: dict[str, asyncio.Task[None]] = {}
        self._semaphore = asyncio.Semaphore(_MAX_PARALLEL_READS)
        self._suspect_check: asyncio.Task[None] | None = None

    def on_rosters(self, rosters: Mapping[str, tuple[RosterMember, ...]] | None) -> None:
        """Start the reads that the rosters of one round call for. None means that the store did not answer."""
        self._missed.save_soon()
        if rosters is None:
            self._restart_timers()
            return
        now_s, me, here = _now_s(), self._reservations.me.node, self._devices.publication.luns() if rosters else ()
        writers = {
            _RosterWriter(lun, *member.boot, member.key)
            for lun, members in rosters.items()
            for member in members
            if member.role is RosterRole.WRITER and member.node != me
        }
        self._seen &= writers
        self._save_seen()
        unseen = (writer for writer in writers - self._seen if writer.lun in here)
        self._searches = {writer: self._searches.get(writer) or _KeySearch(now_s) for writer in sorted(unseen)}
        self._start_reads()
        if self._suspects() and (self._suspect_check is None or self._suspect_check.done()):
            self._suspect_check = asyncio.create_task(self._check_suspects())

    def status(self) -> dict[str, object]:
        """List the missed keys by node. A retired node, or a LUN that is not reserved here, needs no attention."""
        neighbours = self._devices.other_nodes.names.neighbours
        found: dict[str, list[str]] = {}
        for lun, node in sorted(self._missed.pairs):
            known = neighbours is None or any(each.node == node for each in neighbours)
            if known and lun in self._devices.publication.luns() and is_configured(self._devices, self._luns, lun):
                found.setdefault(node, []).append(lun)
        return {"missed_keys": [{"node": node, "luns": luns} for node, luns in sorted(found.items())]} if found else {}

    def _start_reads(self) -> None:
        self._reads = {lun: read for lun, read in self._reads.items() if not read.done()}
        due: dict[str, dict[_RosterWriter, _KeySearch]] = {}
        for writer, search in self._searches.items():
            if writer.lun not in self._reads and search.next_read_s <= _now_s():
                due.setdefault(writer.lun, {})[writer] = search
        self._reads |= {lun: asyncio.create_task(self._read(lun, searches)) for lun, searches in due.items()}

    async def _read(self, lun: str, searches: Mapping[_RosterWriter, _KeySearch]) -> None:
        """Read the LUN's keys, and search them for these writers. A read without an answer is no miss."""
        report = await self._report_of(lun) if is_configured(self._devices, self._luns, lun) else None
        now_s = _now_s()
        for writer, search in searches.items():
            search.next_read_s = now_s + min(_MAX_RETRY_S, now_s - search.began_s)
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

    async def _report_of(self, lun: str) -> ReservationReport | None:
        """Read the keys, unless that would only wait behind the commands of a join or an eviction."""
        member = self._reservations.member(lun)
        async with self._semaphore:
            with contextlib.suppress(OSError):
                return None if member.lock.locked() else await member.ports.report()
        return None

    def _suspects(self) -> dict[_RosterWriter, _KeySearch]:
        """Pick the writers whose keys are missing, and of whom that is not known yet."""
        missing = ((writer, search) for writer, search in self._searches.items() if search.missed_s is not None)
        return {writer: search for writer, search in missing if (writer.lun, writer.node) not in self._missed.pairs}

    async def _check_suspects(self) -> None:
        """Find the suspects that have renewed their session after the time in which they would notice a lost key."""
        asked_s = _now_s()
        try:
            live = await self._live_writers()
        except EnforcerError:
            self._restart_timers()
            return
        watched = not isinstance(self._store, TracksContact) or self._store.has_steady_contact()
        for writer, search in self._suspects().items():
            promises = live.get((writer.lun, (writer.node, writer.boot_id)))
            if promises is None:
                search.missed_s, search.outlasted = _now_s(), False
            elif watched and not search.outlasted and asked_s >= (search.missed_s or 0) + self._grace_s(promises):
                search.next_read_s, search.outlasted = 0.0, True
        self._start_reads()

    async def _live_writers(self) -> dict[tuple[str, Boot], set[Guarantee]]:
        """List what each live boot promises on each LUN. Raises StoreUnavailable."""
        found: dict[tuple[str, Boot], set[Guarantee]] = {}
        for held in await self._store.leases():
            lease = held.lease
            if held.liveness is Liveness.LIVE and lease.mode is not Mode.PR:
                found.setdefault((lease.resource.lun, boot_of(lease.holder)), set()).add(lease.guarantee)
        return found

    def _grace_s(self, promises: Collection[Guarantee]) -> float:
        """Add up how long a dead node may count as live, and how long a live one takes to notice a lost key.

        On sanlock, a lease that promises nothing, as that of a cluster filesystem, counts as live for much longer.
        """
        live_s = self._deadlines.ttl_s if Guarantee.RESERVATION in promises else self._store.gone_after_s
        return live_s + _EXPIRY_S + self._deadlines.renew_s + ANSWER_S

    def _restart_timers(self) -> None:
        """Discard the time so far. A store that was away may have prolonged the session of a dead node."""
        for search in self._suspects().values():
            search.missed_s, search.outlasted = _now_s(), False

    def _raise_alarm(self, writer: _RosterWriter) -> None:
        message = f"{writer.lun}: the storage does not show the key of {writer.node} here, so it will not be evicted"
        log.critical("%s", message)
        self._notice("alarm", message)

    def _save_seen(self) -> None:
        """Save the seen keys for the next daemon of this boot. Without the file, it reads them again."""
        if self._seen != self._saved:
            self._saved = frozenset(self._seen)
            file, text = self._luns.directory / _SEEN_FILE, json.dumps([self._reservations.me.boot_id, *self._seen])
            with contextlib.suppress(OSError):
                self._late.attempt(file, lambda: atomic_file.write(file, text))

    def _load(self) -> set[_RosterWriter]:
        with contextlib.suppress(OSError, ValueError, TypeError):
            boot_id, *seen = json.loads((self._luns.directory / _SEEN_FILE).read_bytes())
            if boot_id == self._reservations.me.boot_id:
                return {_RosterWriter(*each) for each in seen}
        return set()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
