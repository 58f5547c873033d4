# SPDX-License-Identifier: GPL-2.0-or-later
"""The client's end of the daemon's control socket: one JSON object a line, one reply to one request.

Whoever may connect may read; what has an effect is decided by the daemon, which knows the peer's credentials.
The client only turns failures into one sentence and one thing to type.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator, Mapping

from enforcer.linux.switch import start_advice
from enforcer.model.default_paths import CONTROL_SOCKET
from enforcer.util.errors import EnforcerError, Exit, NotListening, NotRunning, PermissionRefused
from enforcer.util.escape import to_json
from enforcer.util.json_fields import mapping, number, text

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from pathlib import Path
    from typing import Final

SCHEMA: Final = 1
_STATUS_HINT: Final = "systemctl status enforcerd; journalctl -u enforcerd -n 50"
#: The least limits of verbs that read all disks first. A failover must not fail because a busy node is slow at that.
_MIN_TIMEOUTS_S: Final = {"hold-layers": 60.0}
_MAX_REPLY_BYTES = 64 * 1024 * 1024


class Refused(EnforcerError):
    """The daemon has refused a request.

    The error carries the daemon's exit code.
    """

    def __init__(self, message: str, hint: str, code: int) -> None:
        super().__init__(message, hint=hint)
        self.exit_code = Exit(code) if code in {int(known) for known in Exit} else Exit.FAILURE


class ControlClient:
    """Client of the daemon's control socket.

    Every call opens its own connection.
    """

    def __init__(self, path: Path | str = CONTROL_SOCKET, *, timeout: float = 10.0) -> None:
        self._path = path
        self._timeout = timeout

    def ask(self, verb: str, fields: Mapping[str, object] | None = None) -> Mapping[str, object]:
        """Send a request, and return the ``data`` of the reply.

        Raises NotRunning, PermissionRefused or Refused.
        """
        for reply in self._exchange(verb, fields or {}, max(self._timeout, _MIN_TIMEOUTS_S.get(verb, 0.0))):
            return mapping(_raise_if_refused(reply), "data")
        raise NotRunning("enforcerd closed the connection without an answer", hint=_STATUS_HINT)

    def follow(self, fields: Mapping[str, object] | None = None) -> Iterator[Mapping[str, object]]:
        """Yield records as they are written, until the daemon stops."""
        return self.stream("follow", fields or {})

    def stream(self, verb: str, fields: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
        """Yield the objects that the daemon sends for a streaming verb, until it stops.

        Raises as :meth:`ask` does.
        """
        for reply in self._exchange(verb, fields, None):
            if "ok" not in reply:
                yield reply
            elif "data" in _raise_if_refused(reply):
                yield mapping(reply, "data")

    def _exchange(
        self, verb: str, fields: Mapping[str, object], timeout: float | None
    ) -> Iterator[Mapping[str, object]]:
        request = to_json({"schema": SCHEMA, "verb": verb, **fields}) + "\n"
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as connection:
                connection.settimeout(self._timeout)
                connection.connect(str(self._path))
                connection.sendall(request.encode("ascii"))
                connection.settimeout(timeout)
                with connection.makefile("rb") as replies:
                    while line := replies.readline(_MAX_REPLY_BYTES):
                        yield _parse_reply(line)
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise NotListening(
                f"enforcerd is not running: nobody listens at {self._path}", hint=start_advice()
            ) from error
        except PermissionError as error:
            raise PermissionRefused(
                f"you may not ask the daemon at {self._path}",
                hint="become root, or join the group that may read (enforcer)",
            ) from error
        except TimeoutError as error:
            raise NotRunning(
                f"enforcerd did not answer within {timeout or self._timeout:g} s",
                hint=_STATUS_HINT,
            ) from error
        except ConnectionError as error:
            raise NotRunning("enforcerd closed the connection", hint=_STATUS_HINT) from error
        except OSError as error:
            raise EnforcerError(f"{self._path}: {error.strerror or error}") from error


def _parse_reply(line: bytes) -> Mapping[str, object]:
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        value = None
    if not isinstance(value, dict):
        raise EnforcerError(
            "the daemon's answer is not understood", hint="are enforcer and enforcerd of the same version?"
        )
    return value


def _raise_if_refused(reply: Mapping[str, object]) -> Mapping[str, object]:
    if reply.get("ok") is True:
        return reply
    from enforcer.frontend.advice import read_hint  # a command that succeeds does not pay for its patterns

    message = text(reply, "error", 1024) or "the daemon refused, and did not say why"
    raise Refused(message, read_hint(reply), number(reply, "exit") or int(Exit.FAILURE))
