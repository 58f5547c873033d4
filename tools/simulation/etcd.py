# SPDX-License-Identifier: GPL-2.0-or-later
"""An etcd in memory, as its JSON gateway shows it. It is always linearizable."""

from __future__ import annotations

import json
import operator
from base64 import b64decode
from collections.abc import Callable
from functools import cache
from typing import Any

from tools.simulation.scheduler import world

Json = dict[str, Any]
ROOT = "/enforcer/sim/"
_Pairs = dict[str, Json]
_Snapshot = tuple[list[_Pairs], dict[str, str]]
_MOST_OPS = 128
_HOLDS = {"EQUAL": operator.eq, "LESS": operator.lt, "GREATER": operator.gt}


class _Refused(Exception):
    """Has the HTTP status, the gRPC code and the message."""


class Etcd:
    """``changed(deleted, who)`` hears of each revision. ``calls`` has each path, request, status and answer."""

    def __init__(self, changed: Callable[[list[str], str], None]) -> None:
        self.calls: list[tuple[str, Json, int, Json]] = []
        self._changed = changed
        self._history: list[_Pairs] = [{}, {}]  # by revision
        self._ttls: dict[str, str] = {}
        self._ends_s: dict[str, float] = {}

    def records(self, below: str) -> dict[str, Json]:
        """Read the cluster's records whose keys begin so, by the rest of their keys."""
        prefix = ROOT + below
        pairs = self._history[-1]
        return {key.removeprefix(prefix): _value(pairs[key]["value"]) for key in pairs if key.startswith(prefix)}

    def session_end_s(self, boot_id: str) -> float | None:
        """Tell when the session of this boot ends, unless it is renewed. None if it has none."""
        sessions = (pair for key, pair in self._history[-1].items() if key.startswith(f"{ROOT}node/"))
        own = (pair for pair in sessions if _value(pair["value"])["boot_id"] == boot_id)
        return max((self._ends_s[pair["lease"]] for pair in own), default=None)

    def end_session(self, node: str) -> None:
        """End a session before its time, as a former leader of etcd can."""
        if pair := self._history[-1].get(f"{ROOT}node/{node}"):
            self.call("/v3/lease/revoke", {"ID": pair["lease"]}, "a fault")

    def snapshot(self) -> _Snapshot:
        return list(self._history), dict(self._ttls)

    def restore(self, snapshot: _Snapshot) -> None:
        """Go back in time. Each session gets its full ttl again."""
        self._history = list(snapshot[0])
        self._ttls = dict(snapshot[1])
        world.say("etcd", f"is restored to revision {len(self._history) - 1}")
        for lease in self._ttls:
            self._keepalive({"ID": lease}, {})

    def call(self, path: str, body: Json, who: str) -> tuple[int, Json]:
        """Carry a request out. Returns the HTTP status and the answer."""
        pairs = dict(self._history[-1])
        status = 200
        try:
            answer = getattr(self, "_" + path.rpartition("/")[2])(body, pairs)
        except _Refused as refused:
            status, code, message = refused.args
            answer = {"error": message, "message": message, "code": code}
        else:
            self._commit(pairs, who)
            answer["header"] = {"cluster_id": "7", "revision": str(len(self._history) - 1), "raft_term": "2"}
            answer = {"result": answer} if path.endswith("keepalive") else answer
        self.calls.append((path, body, status, answer))
        return status, answer

    def _commit(self, pairs: _Pairs, who: str) -> None:
        before = self._history[-1]
        if pairs != before:
            self._history.append(pairs)
            put = [key.removeprefix(ROOT) for key in pairs if pairs[key] != before.get(key)]
            deleted = [key.removeprefix(ROOT) for key in before if key not in pairs]
            told = " ".join([*(f"+{key}" for key in put), *(f"-{key}" for key in deleted)])
            world.say("etcd", f"revision {len(self._history) - 1} by {who}: {told}")
            self._changed(deleted, who)

    def _txn(self, body: Json, pairs: _Pairs) -> Json:
        _check(body)
        for each in body.get("compare", ()):
            field = each["target"].lower() + "_revision"
            found = [int(pairs[key][field]) for key in _keys(each, pairs)] or [0]
            if not all(_HOLDS[each["result"]](revision, int(each[field])) for revision in found):
                return {}
        ops = [(name.removeprefix("request"), op) for each in body["success"] for name, op in each.items()]
        return {"succeeded": True, "responses": [{f"response{x}": getattr(self, x)(op, pairs)} for x, op in ops]}

    def _range(self, op: Json, pairs: _Pairs) -> Json:
        revision = int(op.get("revision", 0))
        if revision >= len(self._history):
            raise _Refused(400, 11, "etcdserver: mvcc: required revision is a future revision")
        pairs = self._history[revision] if revision else pairs
        keys = _keys(op, pairs)
        since = int(op.get("min_mod_revision", 0))
        found = [pairs[key] for key in keys if int(pairs[key]["mod_revision"]) >= since and not op.get("count_only")]
        found = [{**pair, "value": ""} for pair in found] if op.get("keys_only") else found
        limit = int(op.get("limit", 0)) or len(found)
        return {"kvs": found[:limit], "count": str(len(keys)), "more": len(found) > limit}

    def _put(self, op: Json, pairs: _Pairs) -> Json:
        if op["lease"] != "0":
            self._require(op["lease"])
        key = text(op["key"])
        revision = str(len(self._history))
        pairs[key] = {"create_revision": revision, **pairs.get(key, {}), **op, "mod_revision": revision}
        return {}

    def _delete_range(self, op: Json, pairs: _Pairs) -> Json:
        return {"deleted": str(len([pairs.pop(key) for key in _keys(op, pairs)]))}

    def _grant(self, body: Json, pairs: _Pairs) -> Json:
        lease = str(next(world.numbers))
        self._ttls[lease] = body["TTL"]
        return self._keepalive({"ID": lease}, pairs)

    def _keepalive(self, body: Json, _pairs: _Pairs) -> Json:
        if (ttl := self._ttls.get(body["ID"])) is None:
            return dict(body)
        self._ends_s[body["ID"]] = world.now + int(ttl)
        world.after(int(ttl) + 0.01, self._expire, body["ID"])
        return {**body, "TTL": ttl}

    def _expire(self, lease: str) -> None:
        if lease in self._ttls and self._ends_s[lease] <= world.now:
            self.call("/v3/lease/revoke", {"ID": lease}, "expiry")

    def _timetolive(self, body: Json, _pairs: _Pairs) -> Json:
        if (ttl := self._ttls.get(body["ID"])) is None:
            return {**body, "TTL": "-1"}
        return {**body, "TTL": str(int(self._ends_s[body["ID"]] - world.now)), "grantedTTL": ttl}

    def _revoke(self, body: Json, pairs: _Pairs) -> Json:
        self._require(body["ID"])
        del self._ttls[body["ID"]]
        for key in [key for key, pair in pairs.items() if pair["lease"] == body["ID"]]:
            del pairs[key]
        return {}

    def _require(self, lease: str) -> None:
        if lease not in self._ttls:
            raise _Refused(404, 5, "etcdserver: requested lease not found")

    def _status(self, _body: Json, _pairs: _Pairs) -> Json:
        return {"leader": "1", "raftTerm": "2"}

    _version = _status


@cache
def text(encoded: str) -> str:
    """Decode a key or a value."""
    return b64decode(encoded).decode()


@cache
def _value(encoded: str) -> Json:
    return dict(json.loads(text(encoded)))


def _check(txn: Json, most: int = _MOST_OPS) -> list[Json]:
    """Refuse a transaction that is too large, or changes a key that it puts (v3rpc/key.go). Returns all operations."""
    size = max(len(txn.get("compare", ())), len(txn["success"]))
    if size > most:
        raise _Refused(400, 3, "etcdserver: too many operations in txn request")
    ops: list[Json] = []
    for op in txn["success"]:
        ops += _check(op["request_txn"], most - size) if "request_txn" in op else [op]
    puts = [op["request_put"] for op in ops if "request_put" in op]
    pairs = {text(put["key"]): put for put in puts}
    deletes = (op["request_delete_range"] for op in ops if "request_delete_range" in op)
    if len(pairs) < len(puts) or any(_keys(delete, pairs) for delete in deletes):
        raise _Refused(400, 3, "etcdserver: duplicate key given in txn request")
    return ops


def _keys(op: Json, pairs: _Pairs) -> list[str]:
    first = text(op["key"])
    if "range_end" not in op:
        return [first] if first in pairs else []
    end = text(op["range_end"])
    return sorted([key for key in pairs if first <= key < end])
