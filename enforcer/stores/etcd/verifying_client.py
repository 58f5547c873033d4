# SPDX-License-Identifier: GPL-2.0-or-later
"""Verifies that etcd is still the cluster that holds the leases, also across restarts.

What is known of it is kept on this node's disk.

One process notices by itself when its endpoints come to lead to another cluster. Two that are restarted do not: an
empty etcd at a mistyped address would say of every lease that it is free, and this node would believe it. So the id
that etcd gives its cluster (``cluster_id`` of ResponseHeader, rpc.proto) is written down with the first answer, and
whatever comes from another one is no answer. The id is kept by the cluster's name, which ``settings/membership.py``
keeps from changing by mistake.

An etcd that was restored from a snapshot, or recreated, has the same id if its members have the same addresses and its
token is the same (computeMemberID() and genID() hash nothing else). But it has lost something that was seen of it: its
revision is lower, or it lacks the newest grant. The grant also shows a restore that jumps ahead (``etcdutl
--bump-revision``). So every read asks for that grant and for the epoch too, and ``epochs.py`` judges the answer.

A node that finds that stops the store for everybody, and trusts nothing of it until it is rebuilt. The keeper of such a
node renews no session, because the real store may live on elsewhere. Other keepers go on: a stop cuts nobody off.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from shlex import quote
from typing import Any

from enforcer.linux.files import atomic_file, file_lock
from enforcer.settings import membership
from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import (
    DetectsRollback,
    Etcd,
    get,
    get_written,
    if_modified_at,
    if_written_since,
    put,
    take_last_pages,
)
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.stores.etcd.epochs import (
    Epoch,
    HistoryMatch,
    KnownCluster,
    ObservedState,
    compare_history,
    read_epoch,
    updated_knowledge,
)
from enforcer.stores.etcd.records import KeyLayout
from enforcer.util.errors import REBUILD, EnforcerError, ReportDue, StoreStopped, StoreUnavailable
from enforcer.util.replace import replace

FILE = membership.ETCD_FILE  # in state_dir: name of our cluster -> its KnownCluster
LOCK = "etcd-cluster.lock"  # beside it; held from reading the file until the new one is on disk
LOCK_S = 3.0  # how long a thread waits for the lock
SAVE_WAIT_S = 0.2  # how long the keeper, or a stop of the store, waits for that thread
SAVE_S = 5.0
STOP_S = 3.0  # for the write that stops the store
LINEARIZABLE = "/kv/"  # other answers carry the revision of the member that gave them, which may lag behind
TXN = "/kv/txn"
# The old etcd would give a moved node's disks away by its own clock, while that node renews its session in the new one.
_TO_MOVE = "to move to a new etcd, replace its members one by one, or drain all nodes and stop the old etcd first"

log = logging.getLogger(__name__)


class VerifyingClient(DetectsRollback):
    """An EtcdCaller that rejects the answers of another or a restored etcd cluster.

    Daemon and keeper each have one, and share one file.
    """

    def __init__(
        self, inner: EtcdCaller, state_dir: Path, cluster: str, node: str = "", *, grants: bool = False
    ) -> None:
        """Wrap a client.

        ``cluster``: our name for it in the settings; another name is another cluster, with an id of its own.

        ``grants``: for a caller that takes leases. It gets nothing from a store that anybody has stopped, and nothing
        from a rebuilt one before :meth:`resume`.
        """
        self.inner, self._path, self._cluster = inner, state_dir / FILE, cluster
        self.grants, self._node, self._layout = grants, node, KeyLayout(cluster)
        self._key = self._layout.epoch
        self.last_epoch, self.trusted = Epoch(), False  # at the last read
        self._resumed = Epoch()
        self._known: KnownCluster | None = None
        self._saved, self._saved_s = KnownCluster(), -SAVE_S  # what stands in the file
        self._saving: asyncio.Task[None] | None = None
        self._saving_now: asyncio.Task[None] | None = None

    @property
    def known(self) -> KnownCluster:
        """The store's history, as this node knows it.

        Raises StoreUnavailable if the file cannot be read.
        """
        if self._known is None:
            self._known = self._saved = self._read_file().get(self._cluster, KnownCluster())
        return self._known

    @property
    def base(self) -> int:
        """The base of the store's epoch."""
        return self._known.epoch if self._known is not None else 0

    def record_seen_grant(self, key: str, revision: int) -> None:
        """Record a ``turn/`` record that the store must never lose."""
        if revision > self.known.grant_revision:
            self._known = replace(self.known, grant_key=key, grant_revision=revision)

    def resume(self, epoch: Epoch) -> bool:
        """Note that this node has reported for an epoch. False while that is stopped."""
        self._resumed = self._resumed if epoch.stopped else epoch
        return not epoch.stopped

    async def call(self, path: str, body: Mapping[str, object], *, budget_s: float, retry: bool = True) -> Json:
        """Call etcd as ``EtcdClient.call`` does, and verify the answer.

        It also raises StoreUnavailable if another cluster answers, or one that was rolled back, or if the file cannot
        be read.
        """
        if self.known.set_back:
            await self._raise_unless_rebuilt(self._distrust_error(HistoryMatch.ROLLED_BACK, self.known.id), budget_s)
        known = self.known  # before it is sent: answers overtake each other
        ops, compares = body.get("success"), body.get("compare")
        if path == TXN and retry and isinstance(ops, list):
            return await self._checked_read(ops, budget_s)
        if path == TXN and self.grants and isinstance(compares, list):
            same = [if_written_since(known.grant_key, known.grant_revision)] if known.grant_key else []
            body = {**body, "compare": [*compares, if_modified_at(self._key, self._resumed.revision), *same]}
        answer = await self.inner.call(path, body, budget_s=budget_s, retry=retry)
        found, revision = _header(answer)
        revision = revision if path.startswith(LINEARIZABLE) else known.revision
        match = await self._record_observation(
            known, ObservedState(found or known.id, revision, Epoch(known.epoch), known.grant_revision)
        )
        if match in (HistoryMatch.ROLLED_BACK, HistoryMatch.FOREIGN):
            await self._raise_unless_rebuilt(self._distrust_error(match, found), budget_s)
            raise StoreUnavailable("the lease store has just been rebuilt", hint="try again")
        return answer

    async def _raise_unless_rebuilt(self, error: StoreStopped, budget_s: float) -> None:
        """Read the epoch of a distrusted store. Raise ``error``, or the like, unless it was rebuilt."""
        try:
            await self._checked_read([], budget_s)
        except StoreStopped:
            raise
        except EnforcerError:
            raise error from None

    async def check(self, budget_s: float) -> None:
        """Raise StoreStopped if a node would get no lease from this store.

        It remembers nothing, and stops nothing.
        """
        known = self.known
        _, seen = await self._read_with_state(known, [], budget_s)
        match = compare_history(known, seen)
        if match in (HistoryMatch.ROLLED_BACK, HistoryMatch.FOREIGN):
            raise self._distrust_error(match, seen.id, updated_knowledge(known, seen, match))
        if seen.epoch.stopped:
            raise StoreStopped(f"the lease store is stopped: {seen.epoch.stopped}", hint=REBUILD)

    async def _read_with_state(
        self, known: KnownCluster, ops: list[Json], budget_s: float
    ) -> tuple[Json, ObservedState]:
        """Read ``ops`` together with the records that show the store's history."""
        checks = [get(self._key), *([get(known.grant_key)] if known.grant_key else [])]
        answer = await self.inner.call(TXN, {"compare": [], "success": [*ops, *checks]}, budget_s=budget_s)
        record, *grant = take_last_pages(answer, checks)
        epoch, (found, revision) = read_epoch(record.pairs), _header(answer)
        granted_at = max((pair.mod_revision for page in grant for pair in page.pairs), default=0)
        return answer, ObservedState(found or known.id, revision, epoch, granted_at)

    async def _checked_read(self, ops: list[Json], budget_s: float) -> Json:
        known = self.known
        answer, seen = await self._read_with_state(known, ops, budget_s)
        epoch = seen.epoch
        match = await self._record_observation(known, seen)
        self.last_epoch, self.trusted = epoch, match in (HistoryMatch.SAME, HistoryMatch.NEWER)
        if not self.trusted:
            error = self._distrust_error(match, seen.id)
            await self._stop(epoch, str(error), foreign=match is HistoryMatch.FOREIGN)
            raise error
        if self.grants and epoch.stopped:
            raise StoreStopped(f"the lease store is stopped: {epoch.stopped}", hint=REBUILD)
        if self.grants and epoch != self._resumed and epoch.revision:
            raise ReportDue("the lease store was rebuilt, and this node has not reported yet", hint="try again")
        return answer

    async def _record_observation(self, known: KnownCluster, seen: ObservedState) -> HistoryMatch:
        """Judge an answer by ``known``, and remember the outcome. Raises StoreUnavailable."""
        now = self.known
        if now.epoch != known.epoch and now.epoch != seen.epoch.base:
            raise StoreUnavailable("the lease store has just been rebuilt", hint="try again")
        match = compare_history(
            known if known.set_back == now.set_back else replace(known, set_back=now.set_back), seen
        )
        await self._remember(
            updated_knowledge(now, seen, match), trusted=match in (HistoryMatch.SAME, HistoryMatch.NEWER)
        )
        return match

    async def _stop(self, epoch: Epoch, why: str, *, foreign: bool) -> None:
        """Stop all grants in the store itself. If the write fails, the next call tries again."""
        with contextlib.suppress(EnforcerError):
            if not epoch.stopped and not (foreign and await self._has_only_other_nodes()):
                stop = put(self._key, epoch.stop(self._node, why).value())
                await Etcd(self.inner).write([if_modified_at(self._key, epoch.revision)], [stop], budget_s=STOP_S)
                log.critical("%s: all grants are stopped until somebody runs %s", why, REBUILD)

    async def _has_only_other_nodes(self) -> bool:
        """Return True if the store knows nodes, but not this one.

        Wrong endpoints must not stop a healthy cluster.
        """
        asked = [get(self._layout.seen(self._node)), get_written(self._layout.seen_records, 0, 1)]
        own, anybody = (await Etcd(self.inner).read(asked, budget_s=STOP_S)).ranges
        return bool(anybody) and not own

    def _distrust_error(self, match: HistoryMatch, found: str, known: KnownCluster | None = None) -> StoreStopped:
        known = known or self.known
        remedy = (
            f"{REBUILD}; on nodes of an older version also rm {quote(str(self._path))} and restart keeper and daemon"
        )
        if match is HistoryMatch.FOREIGN:
            return StoreStopped(
                f"this is another etcd cluster ({found}) than the one that holds this node's leases ({known.id})",
                hint=f"correct the endpoints in enforcer.toml; {_TO_MOVE}; if etcd was recreated or restored: {remedy}",
            )
        fell = known.set_back < known.revision
        how = f"revision {known.set_back} after {known.revision}" if fell else "it has lost a grant"
        return StoreStopped(
            f"the lease store went back in time ({how})", hint=f"etcd was restored from a copy, or recreated: {remedy}"
        )

    async def close(self) -> None:
        if self._saving is not None:
            await asyncio.wait({self._saving}, timeout=1.0)
        await self.inner.close()

    def _read_file(self) -> dict[str, KnownCluster]:
        try:
            body = json.loads(self._path.read_text())
            return {str(name): _parse_known_cluster(each) for name, each in body.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise self._unreadable(f"{type(error).__name__}: {error}") from None

    async def _remember(self, now: KnownCluster, *, trusted: bool) -> None:
        """Keep the new knowledge, and save it to the file.

        Raises StoreUnavailable if the answer is ``trusted``, and the cluster's identity cannot be saved. A revision is
        saved in the background and only now and then: nobody waits for this node's own disk.
        """
        before, self._known = self._known, now
        if not now.id or (now == self._saved and self.grants):
            return
        if self._is_unsaved(now):
            try:
                if self.grants and trusted:
                    await self._save_and_wait(now)
                else:
                    await self._save_without_delay(now, trusted=trusted)
            except OSError as error:
                if not self.known.set_back:  # what was set back stays so, written down or not
                    self._known = before
                if isinstance(error, TimeoutError):
                    hint = "try again; if it lasts, see whether enforcer-keeper is stopped or this node's disk hangs"
                    raise StoreUnavailable(f"{self._path} cannot be written: {error.strerror}", hint=hint) from None
                raise self._unreadable(error) from None
        elif self._saving is None and time.monotonic() >= self._saved_s + SAVE_S:
            self._saving = asyncio.create_task(self._save_in_background(now))

    def _is_unsaved(self, now: KnownCluster) -> bool:
        return (now.id, now.set_back, now.epoch) != (self._saved.id, self._saved.set_back, self._saved.epoch)

    async def _save_and_wait(self, now: KnownCluster) -> None:
        """Save a new cluster or epoch. Concurrent calls share one write. Raises OSError."""
        while (saving := self._saving_now) is not None and not saving.done():
            await asyncio.shield(saving)
        if self._is_unsaved(now):
            self._saving_now = asyncio.create_task(asyncio.to_thread(self._save, now))
            await asyncio.shield(self._saving_now)

    async def _save_without_delay(self, now: KnownCluster, *, trusted: bool) -> None:
        """Start the write, and wait only briefly.

        Raises OSError if it fails at once and the answer is ``trusted``.

        A slow disk, or a process that is stopped while it holds the lock, must neither cost the node its session nor
        delay the stop of a restored store. A later call writes again if this write fails.
        """
        if self._saving_now is None or self._saving_now.done():
            saving = self._saving_now = asyncio.create_task(asyncio.to_thread(self._save, now))
            await asyncio.wait({saving}, timeout=SAVE_WAIT_S)
            if trusted and saving.done() and not isinstance(saving.exception(), TimeoutError):
                saving.result()
            saving.add_done_callback(self._log_failure)

    def _log_failure(self, saving: asyncio.Task[None]) -> None:
        if not saving.cancelled() and (error := saving.exception()):
            log.error("cannot save the last seen state of etcd for a restart: %s: %s", self._path, error)

    async def _save_in_background(self, now: KnownCluster) -> None:
        try:
            if now != self._saved:
                await asyncio.to_thread(self._save, now)
            self._saved_s = time.monotonic()
            # The keeper reads no grants. It learns of them here, and so notices a restore without the daemon.
            saved = (await asyncio.to_thread(self._read_file)).get(self._cluster, now)
            if (saved.id, saved.epoch) == (self.known.id, self.known.epoch):
                self.record_seen_grant(saved.grant_key, saved.grant_revision)
        except (OSError, StoreUnavailable) as error:
            self._saved_s = time.monotonic()
            log.error("cannot save the last seen state of etcd for a restart: %s: %s", self._path, error)
        finally:
            self._saving = None

    def _save(self, now: KnownCluster) -> None:
        """Merge ``now`` into the file, which daemon and keeper both write. Raises OSError, StoreUnavailable."""
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o750)
        with file_lock.locked(self._path.with_name(LOCK), LOCK_S):
            known = self._read_file()
            before = known.get(self._cluster, KnownCluster())
            if (before.id, before.epoch) == (now.id, now.epoch):
                newest = max(now, before, key=lambda each: each.grant_revision)
                revision = max(now.revision, before.revision)
                now = replace(newest, revision=revision, set_back=now.set_back or before.set_back)
            if before.epoch <= now.epoch:
                body = {name: asdict(each) for name, each in {**known, self._cluster: now}.items()}
                atomic_file.write(self._path, json.dumps(body) + "\n", durable=True)
            self._saved, self._saved_s = now, time.monotonic()

    def _unreadable(self, why: object) -> StoreUnavailable:
        return StoreUnavailable(
            f"cannot determine which etcd cluster holds this node's leases: {self._path}: {why}",
            hint=f"if the endpoints are right: rm {quote(str(self._path))}, then restart enforcer-keeper and enforcerd",
        )


def _parse_known_cluster(entry: Mapping[str, Any]) -> KnownCluster:
    """Parse one entry of the file. Older versions wrote only the first three keys."""
    later = int(entry.get("epoch", 0)), str(entry.get("grant_key", "")), int(entry.get("grant_revision", 0))
    return KnownCluster(str(entry["id"]), int(entry["revision"]), int(entry["set_back"]), *later)


def _header(answer: Json) -> tuple[str, int]:
    """Return the cluster id and revision of an answer; "" and 0 if it has none.

    A keep-alive has its header below ``result``.
    """
    result = answer.get("result")
    header = (result if isinstance(result, dict) else answer).get("header")
    if not isinstance(header, dict):
        return "", 0
    found, revision = header.get("cluster_id"), header.get("revision", "0")
    is_number = isinstance(revision, str) and revision.isascii() and revision.isdigit()
    return found if isinstance(found, str) else "", int(revision) if is_number else 0
