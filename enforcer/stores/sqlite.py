# SPDX-License-Identifier: GPL-2.0-or-later
"""The embedded lease store: one node, one file, nothing to install.

It keeps the uses of one node apart and survives the daemon. It knows nothing of other nodes, so it refuses
every LUN that another node sees too: a permit from here would be a guess. A record can then only be stale in
one way, by a reboot of this very machine, and a lease never expires (``ttl_s`` is None).

SQLite's own guarantees do the work: WAL, ``synchronous=FULL``, one ``BEGIN IMMEDIATE`` transaction for each
decision (https://sqlite.org/lang_transaction.html). All calls run in one thread, so that a slow disk holds up
nobody else; a job whose time is over before it commits rolls back.

The token counter starts at the time of day in seconds instead of 1: if an administrator has to remove a
damaged file, tokens go on growing.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import (
    Claim,
    Denied,
    Granted,
    Guarantee,
    HeldLease,
    Holder,
    Lease,
    LeaseStatus,
    NodeRecord,
)
from enforcer.model.request_clock import wait_s
from enforcer.stores import terms
from enforcer.stores.exclusion import NodeLiveness, check_fence, judge
from enforcer.stores.interface import CanBeFull
from enforcer.stores.refusals import make_refusal
from enforcer.stores.retiring import RetiresNodes, check_retire
from enforcer.util.errors import EnforcerError, Hint, LeaseLost, StoreFull, StoreUnavailable

T = TypeVar("T")

CALL_S = 3.0  # seconds for calls that bring no budget
OPEN_S = 25.0  # no caller waits for it, and the disk of a node that boots is busy
VERSION = 1  # of the schema, in PRAGMA user_version
APPLICATION = 0x656E6663  # "enfc", in PRAGMA application_id

SCHEMA = f"""
begin immediate;
create table if not exists counter (token integer not null);
insert into counter select unixepoch() where not exists (select 1 from counter);
create table if not exists lease (
    lun text not null, path text not null, node text not null, boot_id text not null, session text not null,
    mode text not null, token integer not null, since text not null, guarantee text not null,
    facts text not null,
    primary key (lun, path, node)) without rowid;
create table if not exists node (
    node text primary key, boot_id text not null, session text not null, policy text not null,
    luns text not null) without rowid;
create table if not exists fenced (
    node text not null, boot_id text not null, by text not null, at text not null, primary key (node, boot_id)
    ) without rowid;
pragma user_version = {VERSION};
pragma application_id = {APPLICATION};
commit;
"""

# What a primary result code (https://sqlite.org/rescode.html) means to an administrator: sentence, remedy.
ERROR_MESSAGES = {
    sqlite3.SQLITE_BUSY: ("is locked by another process", "only one enforcerd may use it"),
    sqlite3.SQLITE_READONLY: (
        "cannot be written",
        "check its owner, and whether its filesystem is read-only",
    ),
    sqlite3.SQLITE_FULL: ("cannot grow: the disk is full", "free space on its filesystem"),
    sqlite3.SQLITE_CANTOPEN: (
        "cannot be opened",
        "check that its directory exists and that root may write there",
    ),
    sqlite3.SQLITE_CORRUPT: (
        "is damaged",
        "end all guarded uses of this node, move it away, restart enforcerd",
    ),
    sqlite3.SQLITE_NOTADB: (
        "is not a database",
        "end all guarded uses of this node, move it away, restart enforcerd",
    ),
    sqlite3.SQLITE_IOERR: ("cannot be read or written: I/O error", "look for disk errors in the kernel log"),
}


class SqliteStore(RetiresNodes, CanBeFull):
    """The LeaseStore in a file. It cannot know whether another node sees a LUN too, so its caller checks that."""

    name = "sqlite"

    def __init__(self, holder: Holder, path: Path) -> None:
        self.ttl_s: float | None = None
        self.gone_after_s = 0.0  # nobody renews here
        # Another machine never writes to this file, so every earlier boot in it is over here.
        self.holder = replace(holder, after=None)
        self.path = path
        self._known_tokens: dict[ResourceId, int] = {}  # tokens that this process handed out
        self._db: sqlite3.Connection | None = None
        self._closed = False
        self._was_full = False
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="lease-db")

    async def open(self) -> None:
        """Open the database, and register this node.

        Raises StoreUnavailable, with message and remedy, for a file that cannot be used.
        """
        await self._in_thread(self._open, OPEN_S)
        try:
            await self._write(self._register, OPEN_S)
        except StoreUnavailable:
            await self._in_thread(self._close, CALL_S)  # it must grant nothing before it is opened again
            raise

    async def close(self) -> None:
        """Close the store for good. To close it twice does no harm."""
        if not self._closed:
            self._closed = True
            await asyncio.get_running_loop().run_in_executor(self._thread, self._close)
            self._thread.shutdown(wait=False)

    async def check_space(self) -> None:
        """Raise StoreFull if the database is still full.

        Only a write can show that, so it is tried only after another one has failed.
        """
        if self._was_full:
            await self._write(_probe_space)
            self._was_full = False

    async def acquire(self, claims: frozenset[Claim], facts: Mapping[str, str], *, budget_s: float) -> Granted | Denied:
        if not claims:
            return Denied(LeaseStatus.UNKNOWN, "nothing was asked for")
        try:
            answer = await self._write(lambda db: self._acquire(db, claims, facts), budget_s)
        except EnforcerError as error:
            return Denied(LeaseStatus.UNKNOWN, str(error), remedy=error.hint)
        if isinstance(answer, Granted):  # reported only now that it is committed
            self._known_tokens.update((lease.resource, answer.token) for lease in answer.leases)
        return answer

    def _acquire(self, db: sqlite3.Connection, claims: frozenset[Claim], facts: Mapping[str, str]) -> Granted | Denied:
        wanted = {claim.resource for claim in claims}
        me = self.holder
        liveness = self._liveness(db)
        found = self._own_leases(db, wanted)  # the other leases of this boot block nobody
        for lun in {resource.lun for resource in wanted}:
            found += _select(db, "where lun = ? and not (node = ? and boot_id = ?)", lun, me.node, me.boot_id)
        ruling = judge(claims, me, (replace(liveness.with_liveness(lease), namesake="") for lease in found))
        if ruling.blocking:
            return make_refusal(ruling.blocking)
        token = ruling.held_token
        if token is not None:
            leases = tuple(ruling.mine[resource] for resource in ruling.wanted)
        else:
            db.execute("update counter set token = token + 1")
            (token,) = db.execute("select token from counter").fetchone()
            since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            leases = ruling.leases(token, since, Guarantee.NONE, dict(facts))
            for gone in ruling.taken_over:
                _delete(db, gone.lease)
            for lease in leases:
                _insert(db, lease)
        return Granted(token, leases, ruling.is_fresh(self._known_tokens))

    async def release(self, resources: frozenset[ResourceId], token: int) -> None:
        def work(db: sqlite3.Connection) -> list[str]:
            mine = {lease.resource: lease for lease in self._own_leases(db, resources) if lease.token == token}
            for lease in mine.values():
                _delete(db, lease)
            return [str(resource) for resource in sorted(resources - mine.keys())]

        lost = await self._write(work, wait_s(CALL_S))
        for resource in resources:
            if self._known_tokens.get(resource) == token:
                del self._known_tokens[resource]
        if lost:
            raise LeaseLost(f"not held under token {token} any more: {', '.join(lost)}")

    async def leases(self, lun: str | None = None) -> tuple[HeldLease, ...]:
        return await self._read(lambda db: tuple(self._held(db, lun)))

    async def last_grants(self) -> Mapping[str, tuple[str, int]]:
        return {}  # one node: nobody else was granted anything

    async def fences(self) -> Mapping[tuple[str, str], str]:
        def work(db: sqlite3.Connection) -> Mapping[tuple[str, str], str]:
            present = self._liveness(db).present.values()
            rows = db.execute("select node, boot_id, at from fenced").fetchall()
            renewing = {(holder.node, holder.boot_id) for holder in present}
            return {(n, b): at.replace(" ", "T") + "Z" for n, b, at in rows if (n, b) not in renewing}

        return await self._read(work)

    async def nodes(self) -> tuple[NodeRecord, ...]:
        return await self._read(self._nodes)

    def _nodes(self, db: sqlite3.Connection) -> tuple[NodeRecord, ...]:
        rows = db.execute("select node, boot_id, session, policy, luns from node order by node").fetchall()
        return tuple(
            NodeRecord(Holder(node, boot, session), policy, tuple(json.loads(luns)), boot == self.holder.boot_id)
            for node, boot, session, policy, luns in rows
        )

    async def publish(self, luns: frozenset[str], policy_digest: str) -> None:
        values = (policy_digest, json.dumps(sorted(luns)), self.holder.node)
        await self._write(lambda db: db.execute("update node set policy = ?, luns = ? where node = ?", values))

    async def fence_confirm(self, node: str, boot_id: str, by: str, *, force: bool = False) -> None:
        def work(db: sqlite3.Connection) -> None:
            holders = [held.lease.holder for held in self._held(db)]
            check_fence(self._liveness(db), holders, self.holder, node, boot_id, force=force)
            db.execute("insert or ignore into fenced values (?, ?, ?, datetime())", (node, boot_id, by))
            db.execute("delete from node where node = ? and boot_id = ?", (node, boot_id))

        await self._write(work)

    async def retire(self, node: str) -> None:
        """Delete the entry and the leases of a node."""

        def work(db: sqlite3.Connection) -> None:
            for lease in check_retire(node, self.holder, self._nodes(db), self._held(db)):
                _delete(db, lease)
            db.execute("delete from node where node = ?", (node,))

        await self._write(work)

    async def adopt(self) -> tuple[Lease, ...]:
        def work(db: sqlite3.Connection) -> tuple[Lease, ...]:
            me = self.holder
            db.execute(
                "update lease set session = ? where node = ? and boot_id = ?",
                (me.session, me.node, me.boot_id),
            )
            return tuple(h.lease for h in self._held(db) if h.lease.holder == me)

        return await self._write(work)

    async def forget_old_boots(self) -> tuple[Lease, ...]:
        def work(db: sqlite3.Connection) -> tuple[Lease, ...]:
            me = self.holder
            mine = [h.lease for h in self._held(db) if h.lease.holder.node == me.node]
            old = tuple(lease for lease in mine if not self._is_own_boot(lease.holder))
            for lease in old:
                _delete(db, lease)
            db.execute("delete from fenced where node = ? and boot_id <> ?", (me.node, me.boot_id))
            return old

        return await self._write(work)

    def _held(self, db: sqlite3.Connection, lun: str | None = None) -> list[HeldLease]:
        liveness = self._liveness(db)
        leases = _select(db) if lun is None else _select(db, "where lun = ?", lun)
        return [replace(liveness.with_liveness(lease), namesake="") for lease in leases]

    def _own_leases(self, db: sqlite3.Connection, resources: Iterable[ResourceId]) -> list[Lease]:
        """Return this boot's leases of these resources."""
        where = "where lun = ? and path = ? and node = ? and boot_id = ?"
        me = self.holder
        return [lease for r in resources for lease in _select(db, where, r.lun, "/".join(r.path), me.node, me.boot_id)]

    def _liveness(self, db: sqlite3.Connection) -> NodeLiveness:
        """Return the liveness: only what runs in this machine's present boot is live.

        Nothing can be known of anybody else.
        """
        rows = db.execute("select node, boot_id, session from node").fetchall()
        present = {row[0]: Holder(*row) for row in rows if row[1] == self.holder.boot_id}
        fenced = {(row[0], row[1]) for row in db.execute("select node, boot_id from fenced").fetchall()}
        return NodeLiveness({**present, self.holder.node: self.holder}, fenced)

    def _register(self, db: sqlite3.Connection) -> None:
        me = self.holder
        db.execute("insert or replace into node values (?, ?, ?, '', '[]')", (me.node, me.boot_id, me.session))

    def _is_own_boot(self, other: Holder) -> bool:
        return other.node == self.holder.node and other.boot_id == self.holder.boot_id

    async def _write(self, work: Callable[[sqlite3.Connection], T], budget_s: float = CALL_S) -> T:
        return await self._transaction("begin immediate", work, budget_s)

    async def _read(self, work: Callable[[sqlite3.Connection], T], budget_s: float = CALL_S) -> T:
        return await self._transaction("begin", work, wait_s(budget_s))

    async def _transaction(self, begin: str, work: Callable[[sqlite3.Connection], T], budget_s: float) -> T:
        end = time.monotonic() + budget_s

        def job() -> T:
            db, left = self._db, end - time.monotonic()
            if db is None:
                raise StoreUnavailable(f"the lease database {self.path} is not open", hint=Hint.DOCTOR)
            if left <= 0:
                raise self._timeout_error(budget_s)
            try:
                db.execute(f"pragma busy_timeout = {int(left * 900)}")
                db.execute(begin)
                result = work(db)
                if time.monotonic() >= end:
                    raise self._timeout_error(budget_s)
                db.execute("commit")
                return result
            finally:
                if db.in_transaction:
                    db.rollback()

        return await self._in_thread(job, budget_s)

    async def _in_thread(self, job: Callable[[], T], budget_s: float) -> T:
        try:
            running = asyncio.get_running_loop().run_in_executor(self._thread, job)
            async with asyncio.timeout(budget_s):
                return await running
        except TimeoutError:
            raise self._timeout_error(budget_s) from None
        except (sqlite3.Error, OSError, ValueError, TypeError, RuntimeError) as error:
            raise self._unavailable(error) from error

    def _timeout_error(self, budget_s: float) -> StoreUnavailable:
        return StoreUnavailable(
            f"the lease store did not answer: {self.path} took longer than {budget_s:.1f} s",
            hint="look for disk errors in the kernel log",
        )

    def _unavailable(self, error: Exception) -> StoreUnavailable:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        sentence, hint = ERROR_MESSAGES.get(code, (f"cannot be used: {error}", Hint.DOCTOR))
        if isinstance(error, OSError):
            sentence, hint = f"cannot be opened: {error.strerror}", ERROR_MESSAGES[sqlite3.SQLITE_CANTOPEN][1]
        self._was_full |= code == sqlite3.SQLITE_FULL
        kind = StoreFull if code == sqlite3.SQLITE_FULL else StoreUnavailable
        return kind(f"the lease database {self.path} {sentence}", hint=hint)

    def _open(self) -> None:
        flags = os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
        os.close(os.open(self.path, flags, 0o600))  # never through a symlink, never readable by others
        db = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False, timeout=CALL_S * 0.9)
        try:
            (version,) = db.execute("pragma user_version").fetchone()
            (application,) = db.execute("pragma application_id").fetchone()
            if version > VERSION or application not in (0, APPLICATION):
                raise StoreUnavailable(
                    f"the lease database {self.path} is not of this version (schema {version})",
                    hint="install the version of enforcer that wrote it, or configure another [store] path",
                )
            db.execute("pragma journal_mode = wal")
            db.execute("pragma synchronous = full")
            if db.execute("pragma quick_check(1)").fetchone() != ("ok",):
                sentence, hint = ERROR_MESSAGES[sqlite3.SQLITE_CORRUPT]
                raise StoreUnavailable(f"the lease database {self.path} {sentence}", hint=hint)
            db.executescript(SCHEMA)
        except BaseException:
            db.close()
            raise
        self._db = db

    def _close(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None


def _probe_space(db: sqlite3.Connection) -> None:
    """Write more pages than a lease needs, and leave them free."""
    row = db.execute("insert into counter values (randomblob(32768))").lastrowid
    db.execute("delete from counter where rowid = ?", (row,))


def _select(db: sqlite3.Connection, where: str = "", *values: str) -> list[Lease]:
    columns = "lun, path, node, boot_id, session, mode, token, since, guarantee, facts"
    return [
        _lease_from_row(row)
        for row in db.execute(f"select {columns} from lease {where} order by lun, path, node", values)
    ]


def _lease_from_row(row: tuple[str, str, str, str, str, str, int, str, str, str]) -> Lease:
    """Decode a row. Raises ValueError, TypeError for one that this version did not write."""
    lun, path, node, boot_id, session, mode, token, since, guarantee, facts = row
    lease = Lease(
        ResourceId(lun, tuple(path.split("/")) if path else ()),
        Mode(mode),
        Holder(node, boot_id, session),
        int(token),
        since,
        Guarantee(guarantee),
        dict(json.loads(facts)),
    )
    return terms.terms_from_facts(lease)


def _insert(db: sqlite3.Connection, lease: Lease) -> None:
    holder, resource = lease.holder, lease.resource
    values = (
        resource.lun,
        "/".join(resource.path),
        holder.node,
        holder.boot_id,
        holder.session,
        lease.mode.value,
        lease.token,
    )
    facts = json.dumps(terms.facts_with_terms(lease))
    db.execute(
        "insert or replace into lease values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (*values, lease.since, lease.guarantee.value, facts),
    )


def _delete(db: sqlite3.Connection, lease: Lease) -> None:
    key = (lease.resource.lun, "/".join(lease.resource.path), lease.holder.node)
    db.execute("delete from lease where lun = ? and path = ? and node = ?", key)
