# SPDX-License-Identifier: GPL-2.0-or-later
"""Parses the answers of etcd's JSON gateway, and has the errors that they become. No I/O."""

from __future__ import annotations

import contextlib
import json

from enforcer.stores.etcd.connection.member_errors import MemberProblem, member_problem
from enforcer.stores.http.http1 import Endpoint
from enforcer.util.errors import EnforcerError, StoreFull, StoreUnavailable

# HTTP statuses that no repetition cures, unless the member speaks of itself.
PERMANENT = frozenset({400, 401, 403, 404, 405, 409, 412, 501})

Json = dict[str, object]


class EtcdRefused(EnforcerError):
    """etcd understood the request and will never fulfil it.

    ``code`` is the gRPC code, or -1 if there is none.
    """

    def __init__(self, message: str, *, status: int, code: int, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.status = status
        self.code = code


class EtcdUnusable(StoreUnavailable):
    """No member will serve us until somebody follows the hint, so a retry is useless."""


class EtcdFull(EtcdUnusable, StoreFull):
    """A member has no space left. Its alarm holds for all members."""


class NoAnswer(Exception):
    """One member gave no usable answer.

    ``perhaps_done``: the request may have been carried out all the same. ``late``: it timed out. ``is_permanent``: the
    problem lasts until somebody fixes it, and ``remedy`` says how.
    """

    def __init__(
        self,
        message: str,
        remedy: str = "",
        *,
        perhaps_done: bool = True,
        late: bool = False,
        is_permanent: bool = False,
    ) -> None:
        super().__init__(message)
        self.remedy, self.perhaps_done, self.late, self.is_permanent = remedy, perhaps_done, late, is_permanent
        self.is_full = False

    @classmethod
    def from_unavailable(cls, member: MemberProblem) -> NoAnswer:
        """Build the error for a member that has not processed the request."""
        made = cls(member.reason, member.remedy, perhaps_done=False, is_permanent=bool(member.remedy))
        made.is_full = member.is_full
        return made

    def with_endpoint(self, endpoint: Endpoint) -> NoAnswer:
        """Prefix the message with the member's address, and return this error."""
        self.args = (f"{endpoint}: {self}",)
        return self


def knows_leader(status: Json) -> bool:
    """Return True if a member's status names a leader (StatusResponse, rpc.proto)."""
    return status.get("leader") not in ("0", 0)


def status_from_health(raw: bytes) -> Json:
    """Derive a partial status from the answer of ``/health`` (etcdhttp/health.go).

    An alarm hides whether there is a leader.
    """
    if b"RAFT NO LEADER" in raw:
        return {"leader": "0"}
    return {"leader": "unnamed"} if b'"health":"true"' in raw else {}


def number_field(container: object, name: str) -> int:
    """Read an int64, which the gateway writes as a string; 0 if it is missing or damaged."""
    text = container.get(name) if isinstance(container, dict) else None
    return int(text) if isinstance(text, str) and text.isdecimal() and len(text) <= 20 else 0


def parse_answer(raw: bytes, status: int) -> Json:
    """Parse an answer.

    Raises EtcdRefused for a permanent error, NoAnswer for one that may pass, ValueError.
    """
    if status == 200:
        answer = json.loads(raw)
        if not isinstance(answer, dict):
            raise ValueError("the answer is not a JSON object")
        if "error" not in answer:
            return answer
        inner = answer["error"]
        http_code = inner.get("http_code") if isinstance(inner, dict) else None  # the form of errors in streams
        status = http_code if isinstance(http_code, int) else 500
    code, text = _parse_error(raw)
    if (member := member_problem(status, code, text)) is not None:
        raise NoAnswer.from_unavailable(member)
    if status in PERMANENT:
        raise EtcdRefused(f"etcd refused: {text or status}", status=status, code=code)
    raise NoAnswer(text or f"HTTP status {status}")


def _parse_error(raw: bytes) -> tuple[int, str]:
    """Return the gRPC code and text of an error answer: JSON of two shapes, or plain text."""
    code: object = -1
    text: object = raw[:300].decode("utf-8", "replace")
    with contextlib.suppress(ValueError, RecursionError):
        body = json.loads(raw)
        inner = body.get("error") if isinstance(body, dict) else None
        if isinstance(inner, dict):
            code, text = inner.get("grpc_code", inner.get("code", -1)), inner.get("message", text)  # etcd 3.6: code
        elif isinstance(body, dict):
            code, text = body.get("code", -1), inner or body.get("message", text)
    printable = "".join(c if c.isprintable() else " " for c in str(text)[:300]).strip()
    return (code if isinstance(code, int) else -1), printable
