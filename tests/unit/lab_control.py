# SPDX-License-Identifier: GPL-2.0-or-later
"""A control socket for commands, without a daemon."""

from __future__ import annotations

import json
import socket
import threading
from pathlib import Path


class Daemon:
    """A control socket in a thread; what it answers is up to the test."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.requests: list[dict[str, object]] = []
        self.replies: dict[str, object] = {}
        self.raw: bytes | None = None
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.bind(str(path))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                peer, _ = self._listener.accept()
            except OSError:
                return
            with peer, peer.makefile("rb") as lines:
                request = json.loads(lines.readline())
                self.requests.append(request)
                data = self.replies.get(request["verb"])
                reply = data if isinstance(data, dict) and "ok" in data else {"ok": True, "data": data or {}}
                peer.sendall(self.raw if self.raw is not None else json.dumps(reply).encode() + b"\n")

    def close(self) -> None:
        """End the thread first. If it waited on, it could answer for the next socket that gets this descriptor."""
        if self._listener.fileno() < 0:
            return
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
