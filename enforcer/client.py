# SPDX-License-Identifier: GPL-2.0-or-later
"""Client library for enforcerd: query the daemon, and hold leases for what only one node may do.

from enforcer.client import Client

with Client().lease("nightly-backup", wait=60) as lease:
        back_up(token=lease.token)

This module needs nothing but Python's standard library, and may be copied into your program. It speaks the protocol of
the control socket, which docs/events.md describes. Whoever may connect may read; only root gets leases.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from types import TracebackType
from typing import Any, TypeVar

SOCKET = "/run/enforcer/control.sock"
ANSWER_S = 30.0  # for an answer, beyond the time that the daemon itself was asked to wait
_LONGEST = 64 * 1024 * 1024  # bytes of one answer
_LOOK = "systemctl status enforcerd"

_T = TypeVar("_T")


class ClientError(Exception):
    """The daemon refused, or did not answer.

    ``str()`` is one sentence, and ``hint`` is what to type, if that is known.

    ``code`` is the exit status that the command ``enforcer`` would have: 7 if no daemon answers.
    """

    def __init__(self, message: str, hint: str = "", code: int = 1) -> None:
        Exception.__init__(self, message)  # the other bases of subclasses want other arguments
        self.hint, self.code = hint, code

    def __str__(self) -> str:
        return str(self.args[0])


class BadAnswer(ClientError, json.JSONDecodeError, KeyError, TypeError):
    """The answer is cut short, no JSON, or of the wrong shape. Earlier versions raised the other bases for that."""

    msg, doc, pos, lineno, colno = "", "", 0, 1, 1

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.hint, self.code)


class BadRequest(ClientError, ValueError, TypeError, OverflowError):
    """An argument cannot be sent, as a time that is none. Earlier versions raised the other bases for that."""


class Lease:
    """A lease that this node holds.

    It is released at the end of ``with``, by :meth:`release`, or when this process ends, in whatever way.

    ``token`` grows with each lease. What you write to may refuse a writer with a lower token than it has seen.
    """

    def __init__(self, client: Client, name: str, token: int) -> None:
        self.name, self.token, self._client = name, token, client

    def release(self) -> None:
        """Release the lease.

        Raises ClientError; enforcerd then keeps trying.
        """
        self._client.ask("lease-release", name=self.name, token=self.token)

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self.release()


class Client:
    """Client of enforcerd.

    Each request opens its own connection, so threads may share one client.
    """

    def __init__(self, path: str = SOCKET) -> None:
        self.path = path

    def protocol(self) -> int:
        """Return the daemon's protocol version: 1 or more with leases, 0 for an older daemon."""
        try:
            return _field(self.ask("hello"), "protocol", int)
        except ClientError as error:
            if error.code == 2 and not isinstance(error, BadRequest):  # it does not know the word
                return 0
            raise

    def lease(self, name: str, *, wait: float = 0.0, stay: bool = False) -> Lease:
        """Take the lease, waiting up to ``wait`` seconds for its holder.

        With ``stay``, the lease is kept when this process ends, until somebody releases it. Raises ClientError, which
        names the holder.
        """
        if not isinstance(wait, int | float):
            raise BadRequest(f"wait must be a number of seconds, not {wait!r}", code=2)
        granted = self.ask("lease-acquire", timeout=wait + ANSWER_S, name=name, wait=wait, stay=stay)
        return Lease(self, name, _field(granted, "token", int))

    def leases(self) -> list[dict[str, Any]]:
        """List the named leases of all nodes, as ``enforcer lease list --json`` shows them.

        Raises ClientError.
        """
        answer = self.ask("lease-list")
        if trouble := _field(answer, "trouble", str):
            raise ClientError(trouble, "enforcer status")
        leases = _field(answer, "leases", list)
        if not all(isinstance(each, dict) for each in leases):
            raise _misshapen("leases")
        return leases

    def ask(self, verb: str, *, timeout: float = ANSWER_S, **fields: object) -> dict[str, Any]:
        """Send any verb to the daemon, and return the ``data`` of its answer.

        Raises ClientError.
        """
        try:
            with self._asked({"verb": verb, **fields}, timeout) as connection, connection.makefile("rb") as answers:
                line = answers.readline(_LONGEST)
        except OSError as error:
            raise _silent(error) from error
        if not line:
            raise ClientError("enforcerd has closed the connection", _LOOK, 7)
        answer = self._parsed(line)
        if answer.get("ok") is not True:
            raise _refused(answer)
        return _field(answer, "data", dict)

    def events(self, *, now: bool = False) -> Iterator[dict[str, Any]]:
        """Yield what is mounted and leased on this node, then each event until the daemon ends.

        docs/events.md lists them. With ``now``, it yields only what is in use now. Raises ClientError. If it ends, call
        it again: it begins with all that is in use by then.
        """
        try:
            with self._asked({"verb": "events", "now": now}, ANSWER_S) as connection:
                connection.settimeout(None)  # hours may pass without an event
                with connection.makefile("rb") as answers:
                    while line := answers.readline(_LONGEST):
                        event = self._parsed(line)
                        if "ok" in event:
                            raise _refused(event)
                        yield event
        except OSError as error:
            raise _silent(error) from error

    def _parsed(self, line: bytes) -> dict[str, Any]:
        """Parse the object on one line.

        Raises BadAnswer.
        """
        try:
            answer = json.loads(line)
        except (ValueError, RecursionError):
            answer = None
        if isinstance(answer, dict):
            return answer
        if line.startswith(b"{") and not line.endswith(b"\n"):
            raise BadAnswer("the answer of enforcerd is cut short", _LOOK, 7)
        raise BadAnswer("the answer is not enforcerd's", f"who listens at {self.path}?")

    def _asked(self, request: dict[str, object], timeout: float) -> socket.socket:
        """Send a request, and return the connection on which the answer will come.

        Raises OSError and BadRequest.
        """
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(timeout)
            connection.connect(os.fspath(self.path))
            connection.sendall(json.dumps(request).encode() + b"\n")
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            connection.close()
            raise BadRequest(f"this cannot be asked: {error}", code=2) from error
        except BaseException:
            connection.close()
            raise
        return connection


def _field(answer: dict[str, Any], key: str, kind: type[_T]) -> _T:
    """Return one value of an answer.

    Raises BadAnswer if it is missing or of another type.
    """
    value = answer.get(key)
    if not isinstance(value, kind):
        raise _misshapen(key)
    return value


def _misshapen(key: str) -> BadAnswer:
    return BadAnswer(f'the answer has no proper "{key}"', "are this module and enforcerd of the same version?")


def _silent(error: OSError) -> ClientError:
    hint = "become root, or join the group enforcer" if isinstance(error, PermissionError) else _LOOK
    return ClientError(f"enforcerd does not answer: {error}", hint, 7)


def _refused(answer: dict[str, Any]) -> ClientError:
    code = answer["exit"] if isinstance(answer.get("exit"), int) else 1
    return ClientError(str(answer.get("error", "refused")), str(answer.get("hint", "")), code)
