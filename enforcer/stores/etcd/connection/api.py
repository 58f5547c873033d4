# SPDX-License-Identifier: GPL-2.0-or-later
"""Typed calls for the part of etcd's v3 API that we use: transactions, ranges and TTL leases.

Message and field names are those of etcd's ``rpc.proto`` (api/etcdserverpb, 3.4 and later) in their JSON mapping. All
reads are linearizable: this module cannot ask for a serializable one, because that answers from a member that was cut
off long ago and shows leases that are over. (A transaction without any operation would be one: isTxnSerializable,
v3_server.go.)

Revisions never go back within one etcd cluster. If they do, somebody restored a backup or the endpoints belong to
different clusters; tokens would fall, so that is no answer (StoreUnavailable).
"""

from __future__ import annotations

import asyncio
import binascii
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from enforcer.stores.etcd.connection.answers import EtcdRefused, Json
from enforcer.stores.etcd.connection.client import EtcdCaller
from enforcer.util.errors import Hint, LeaseLost, StoreUnavailable
from enforcer.util.replace import replace

GRPC_NOT_FOUND = 5
GRPC_OUT_OF_RANGE = 11  # here: the revision that was asked for has been compacted
GROUP_SIZE = 50  # operations in each of the transactions that make up a large one
_MAX_PLAIN_OPS = 100  # so many operations go without that; etcd takes 128
_TOO_MANY = "too many operations in txn request"


@dataclass(frozen=True, slots=True)
class KeyValue:
    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    lease: int  # id of the TTL lease it hangs on, 0 for none


@dataclass(frozen=True, slots=True)
class Page:
    """The answer to one range request."""

    pairs: tuple[KeyValue, ...]  # in the order of their keys
    count: int  # of all keys in the range, returned or not
    more: bool  # there are pairs beyond the limit


@dataclass(frozen=True, slots=True)
class TxnAnswer:
    """The answer to a transaction.

    ``pages`` holds one page for each operation that was a read, in order.
    """

    succeeded: bool
    revision: int  # grows with every write, deletions and sessions that expire included, and with nothing else
    pages: tuple[Page, ...]

    @property
    def ranges(self) -> tuple[tuple[KeyValue, ...], ...]:
        """The key-value pairs of each page."""
        return tuple(page.pairs for page in self.pages)


def get(key: str) -> Json:
    return {"request_range": {"key": _b64(key)}}


def get_as_of(key: str, revision: int) -> Json:
    """Build a read of the key as it was at that revision, without its value."""
    return {"request_range": {"key": _b64(key), "keys_only": True, "revision": str(revision)}}


def get_prefix(prefix: str) -> Json:
    return {"request_range": {"key": _b64(prefix), "range_end": _b64(_prefix_end(prefix))}}


def get_written(prefix: str, since: int, limit: int, *, after: str = "", revision: int = 0) -> Json:
    """Build a read of the pairs below ``prefix`` that were written after the revision ``since``.

    It returns the first ``limit`` pairs, or all for a limit of 0.

    ``after``: only keys behind this one. ``revision``: as everything stood then; 0 for now. The answer counts all keys
    of the range, whenever they were written: etcd filters after it has counted (executeRange, txn/range.go; in 3.4
    applierV3backend.Range, apply.go).
    """
    begin = after + "\0" if after else prefix
    asked: Json = {"key": _b64(begin), "range_end": _b64(_prefix_end(prefix)), "limit": str(limit)}
    if since:
        asked["min_mod_revision"] = str(since + 1)
    return {"request_range": asked | ({"revision": str(revision)} if revision else {})}


def count(first: str, last: str, revision: int) -> Json:
    """Build a count of the keys from ``first`` to ``last`` at that revision."""
    asked = {"key": _b64(first), "range_end": _b64(last + "\0"), "count_only": True, "revision": str(revision)}
    return {"request_range": asked}


def put(key: str, value: bytes, *, lease: int = 0) -> Json:
    return {"request_put": {"key": _b64(key), "value": _b64(value), "lease": str(lease)}}


def delete(key: str) -> Json:
    return {"request_delete_range": {"key": _b64(key)}}


def delete_prefix(prefix: str) -> Json:
    return {"request_delete_range": {"key": _b64(prefix), "range_end": _b64(_prefix_end(prefix))}}


def deleted_keys(ops: Sequence[Json]) -> list[str]:
    """Return the keys that these operations delete; of a range, only the first."""
    deletions = (_object(op, "request_delete_range") for op in ops if "request_delete_range" in op)
    return [_bytes(each, "key").decode("utf-8", "surrogateescape") for each in deletions]


def if_created_at(key: str, revision: int) -> Json:
    """Compare that the key was created at this revision; 0 means that it does not exist."""
    return {"key": _b64(key), "target": "CREATE", "result": "EQUAL", "create_revision": str(revision)}


def if_modified_at(key: str, revision: int) -> Json:
    """Compare that the key was last written at this revision; 0 means that it does not exist."""
    return {"key": _b64(key), "target": "MOD", "result": "EQUAL", "mod_revision": str(revision)}


def if_written_since(key: str, revision: int) -> Json:
    """Compare that the key was last written at this revision or later."""
    return {"key": _b64(key), "target": "MOD", "result": "GREATER", "mod_revision": str(revision - 1)}


def if_unwritten_since(prefix: str, revision: int) -> Json:
    """Compare that nothing was put below ``prefix`` after ``revision``.

    This is true of an empty range; deletions go unnoticed.
    """
    return if_range_unwritten_since(prefix, _prefix_end(prefix), revision)


def if_range_unwritten_since(first: str, end: str, revision: int) -> Json:
    """Compare that nothing was put from ``first`` up to ``end`` after ``revision``.

    ``end`` is excluded. An empty ``end`` means one key.
    """
    keys = {"key": _b64(first), "range_end": _b64(end)} if end else {"key": _b64(first)}
    return {**keys, "target": "MOD", "result": "LESS", "mod_revision": str(revision + 1)}


def take_last_pages(answer: Json, ops: Sequence[Json]) -> list[Page]:
    """Take the answers to the last reads of a transaction out of its answer. Raises StoreUnavailable."""
    responses = answer.get("responses")
    if not isinstance(responses, list) or len(responses) < len(ops):
        raise _malformed("txn.responses")
    answer["responses"] = responses[: -len(ops)]
    return [_parse_page(response, op) for response, op in zip(responses[-len(ops) :], ops, strict=True)]


@runtime_checkable
class DetectsRollback(Protocol):
    """A client that checks by itself that the store has not gone back in time."""

    @property
    def base(self) -> int:
        """The base of the store's epoch."""

    def record_seen_grant(self, key: str, revision: int) -> None:
        """Note a ``turn/`` record that the store must never lose."""


class Etcd:
    """Typed calls to etcd.

    All raise StoreUnavailable for a missing or malformed answer, and may raise EtcdRefused.
    """

    def __init__(self, client: EtcdCaller) -> None:
        self.client = client
        self._highest = 0
        self._cluster_id: object = None
        self.rollback_detector = client if isinstance(client, DetectsRollback) else None

    @property
    def base(self) -> int:
        """The number that is added to a revision to make a token. It changes when the store is rebuilt."""
        return self.rollback_detector.base if self.rollback_detector is not None else 0

    async def read(self, ops: Sequence[Json], *, budget_s: float) -> TxnAnswer:
        """Read all ranges at one revision, as one linearizable snapshot.

        If there are more than etcd takes at once, the others are asked for as they stood at the first one's revision.
        """
        end = asyncio.get_running_loop().time() + budget_s
        while True:
            first = await self._read(ops[:_MAX_PLAIN_OPS], budget_s)
            pages = list(first.pages)
            try:
                for at in range(_MAX_PLAIN_OPS, len(ops), _MAX_PLAIN_OPS):
                    left_s = max(0.0, end - asyncio.get_running_loop().time())
                    then = [_as_of(op, first.revision) for op in ops[at : at + _MAX_PLAIN_OPS]]
                    pages += (await self._read(then, left_s)).pages
            except EtcdRefused as refused:
                if refused.code != GRPC_OUT_OF_RANGE:
                    raise
                budget_s = max(0.0, end - asyncio.get_running_loop().time())  # compacted meanwhile: once more
                continue
            return replace(first, pages=tuple(pages))

    async def _read(self, ops: Sequence[Json], budget_s: float) -> TxnAnswer:
        answer = await self._txn([], ops, budget_s=budget_s, retry=True)
        if not answer.succeeded:
            raise _malformed("txn")  # it compared nothing
        return answer

    async def write(self, compares: Sequence[Json], ops: Sequence[Json], *, budget_s: float) -> TxnAnswer:
        """Compare and write atomically.

        The request is sent at most once: after StoreUnavailable it may have been carried out.
        """
        try:
            return await self._txn(compares, _grouped(ops), budget_s=budget_s, retry=False)
        except EtcdRefused as refused:
            raise (_too_large(refused, len(compares), len(ops)) if _TOO_MANY in str(refused) else refused) from None

    async def _txn(self, compares: Sequence[Json], ops: Sequence[Json], *, budget_s: float, retry: bool) -> TxnAnswer:
        floor = self._highest  # as known when the request is sent: answers may overtake each other
        body: Json = {"compare": list(compares), "success": list(ops)}
        answer = await self.client.call("/kv/txn", body, budget_s=budget_s, retry=retry)
        revision = self._revision(_object(answer, "header"), floor)
        succeeded = answer.get("succeeded", False)
        responses = answer.get("responses", [])
        if not isinstance(succeeded, bool) or not isinstance(responses, list):
            raise _malformed("txn")
        if len(responses) != (len(ops) if succeeded else 0):
            raise _malformed("txn.responses")
        pages = [
            _parse_page(response, op) for op, response in zip(ops, responses, strict=False) if "request_range" in op
        ]
        return TxnAnswer(succeeded, revision, tuple(pages))

    def _revision(self, header: Mapping[str, object], floor: int) -> int:
        """Return the revision of a header, and check that it has not fallen.

        ``floor``: the highest revision that was known when the request was sent.
        """
        self._check_cluster(header)
        revision = _int(header, "revision")
        if revision < max(1, floor):
            raise StoreUnavailable(
                f"the lease store went back in time (revision {revision} after {floor})",
                hint="a restored backup; restart enforcerd once settled",
            )
        if self.rollback_detector is None:
            self._cluster_id = header.get("cluster_id")
            self._highest = max(self._highest, revision)
        return revision

    def _check_cluster(self, header: Mapping[str, object]) -> None:
        """Reject an answer of another etcd cluster, which would know none of our leases."""
        if self._cluster_id is not None and header.get("cluster_id") != self._cluster_id:
            raise StoreUnavailable(
                "the lease store is not the same as before",
                hint="endpoints of enforcer.toml must lead to the etcd cluster that holds the leases",
            )

    async def revision(self, key: str, *, budget_s: float) -> int:
        """Return the newest revision, by a plain read of any key.

        A full etcd of 3.4.16 refuses every transaction.
        """
        answer = await self.client.call("/kv/range", {"key": _b64(key)}, budget_s=budget_s)
        return _int(_object(answer, "header"), "revision")

    async def lease_grant(self, ttl_s: int, *, budget_s: float) -> tuple[int, int]:
        """Create a TTL lease. Return its id and the seconds really granted (etcd has a minimum)."""
        answer = await self.client.call("/lease/grant", {"TTL": str(ttl_s)}, budget_s=budget_s)
        lease, ttl = _int(answer, "ID"), _int(answer, "TTL")
        if lease == 0 or ttl <= 0:
            raise _malformed("lease.grant")
        return lease, ttl

    async def lease_keepalive(self, lease: int, *, budget_s: float) -> int:
        """Renew a TTL lease, and return the seconds that it now lives.

        Raises LeaseLost if it has expired (etcd then leaves TTL out).
        """
        answer = await self.client.call("/lease/keepalive", {"ID": str(lease)}, budget_s=budget_s)
        result = _object(answer, "result")
        self._check_cluster(_object(result, "header"))
        if _int(result, "ID") != lease:
            raise _malformed("lease.keepalive")
        ttl = _int(result, "TTL")
        if ttl <= 0:
            raise LeaseLost("the node's session in the lease store has expired")
        return ttl

    async def lease_granted_ttl(self, lease: int, *, budget_s: float) -> int:
        """Return the seconds for which the lease is granted each time; 0 if it has expired."""
        answer = await self.client.call("/lease/timetolive", {"ID": str(lease)}, budget_s=budget_s)
        return _int(answer, "grantedTTL")  # not reported for a lease that is over; TTL is 0 in its last second

    async def lease_revoke(self, lease: int, *, budget_s: float) -> None:
        """End the lease and all keys on it. No error if it is over already."""
        try:
            await self.client.call("/lease/revoke", {"ID": str(lease)}, budget_s=budget_s)
        except EtcdRefused as error:
            if error.code != GRPC_NOT_FOUND:
                raise


def _b64(text: str | bytes) -> str:
    raw = text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text
    return binascii.b2a_base64(raw, newline=False).decode("ascii")


def _prefix_end(prefix: str) -> str:
    """Return the first key after all that begin with ``prefix``, which must end in ASCII."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def _grouped(ops: Sequence[Json]) -> Sequence[Json]:
    """Nest the writes so that etcd takes about 1400 at once, despite its default limit of 128.

    An operation may itself be a transaction. All of them are carried out with the outer one, at its revision, and etcd
    holds each against its limit less the size of the outer one (checkTxnRequest, v3rpc/key.go, 3.4 to 3.7). The first
    ones stay outside, because etcd 3.4 and 3.5 check a user's permissions only there (checkTxnAuth, apply_auth.go).
    """
    if len(ops) <= _MAX_PLAIN_OPS:
        return ops
    groups = [list(ops[at : at + GROUP_SIZE]) for at in range(GROUP_SIZE, len(ops), GROUP_SIZE)]
    inner: list[Json] = [{"request_txn": {"success": group}} for group in groups]
    return [*ops[:GROUP_SIZE], *inner]


def _too_large(refused: EtcdRefused, *counts: int) -> EtcdRefused:
    """Build the error for a transaction with too many operations.

    Either etcd has a lower limit than by default, or the set is beyond what ``_grouped`` can do.

    The remedy leaves room, so that nobody has to follow it twice: a takeover deletes records too.
    """
    needed = max(counts)
    return EtcdRefused(
        f"so many LUNs at once need {needed} operations in one transaction, and etcd takes fewer (128 by default)",
        status=refused.status,
        code=refused.code,
        hint=f"start every member of etcd with --max-txn-ops={1 << (2 * needed - 1).bit_length()}",
    )


def _malformed(what: str) -> StoreUnavailable:
    return StoreUnavailable(f"the lease store did not answer: malformed {what}", hint=Hint.DOCTOR)


def _object(container: Mapping[str, object], name: str) -> Mapping[str, object]:
    value = container.get(name)
    if not isinstance(value, dict):
        raise _malformed(name)
    return value


def _int(container: Mapping[str, object], name: str) -> int:
    """Parse an int64 field: a string of digits, sometimes a number, left out if zero."""
    value = container.get(name, "0")
    if isinstance(value, str) and len(value) <= 18 and value.isdecimal():  # the usual case, which is always in range
        return int(value)
    if isinstance(value, str) and len(value) <= 20 and value.removeprefix("-").isdecimal():
        value = int(value)
    if not isinstance(value, int) or isinstance(value, bool) or not -(1 << 63) <= value < 1 << 63:
        raise _malformed(name)
    return value


def _bytes(container: Mapping[str, object], name: str) -> bytes:
    value = container.get(name, "")
    try:
        if isinstance(value, str):
            return binascii.a2b_base64(value, strict_mode=True)
    except (binascii.Error, ValueError):
        pass
    raise _malformed(name)


def _as_of(op: Json, revision: int) -> Json:
    """Pin a read to that revision, unless it names another one."""
    return {"request_range": {"revision": str(revision), **_object(op, "request_range")}}


def _parse_page(response: object, op: Json) -> Page:
    """Parse the answer to ``op``, which must be complete unless only a part was requested."""
    if not isinstance(response, dict):
        raise _malformed("response")
    found, asked = _object(response, "response_range"), _object(op, "request_range")
    kvs, total, more = found.get("kvs", []), _int(found, "count"), found.get("more", False)
    if not isinstance(kvs, list) or not isinstance(more, bool) or total < len(kvs):
        raise _malformed("response_range")
    if total != len(kvs) and not asked.keys() & {"limit", "count_only"}:
        raise _malformed("response_range")
    return Page(tuple(map(_parse_pair, kvs)), total, more)


def _parse_pair(kv: object) -> KeyValue:
    if not isinstance(kv, dict):
        raise _malformed("kvs")
    pair = KeyValue(
        key=_bytes(kv, "key").decode("utf-8", "surrogateescape"),
        value=_bytes(kv, "value"),
        create_revision=_int(kv, "create_revision"),
        mod_revision=_int(kv, "mod_revision"),
        lease=_int(kv, "lease"),
    )
    if not pair.key or not 0 < pair.create_revision <= pair.mod_revision:
        raise _malformed("kvs")
    return pair
