# SPDX-License-Identifier: GPL-2.0-or-later
"""A power switch for guests, which the real agent ``fence_eps`` operates over HTTP."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

from tools.lab.machines.vm import Node


class PowerSwitch:
    """It listens on loopback. A machine that gets its power back boots only when the test starts it."""

    def __init__(self) -> None:
        self.machines: Sequence[Node] = ()
        self.fenced: list[str] = []
        self.fenced_s = 0.0  # wall clock at which the agent has seen the end of the last power cycle
        self._off: set[str] = set()
        self._is_cycling = False
        answer = self._answer

        class Page(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = answer(dict(parse_qsl(urlsplit(self.path).query))).encode()
                self.send_response_only(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        self._server = HTTPServer(("127.0.0.1", 0), Page)
        self.port = self._server.server_port
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def _answer(self, orders: dict[str, str]) -> str:
        plugs = {f"P{number:02}": machine for number, machine in enumerate(self.machines, 1)}
        if self._is_cycling and not self._off:
            self.fenced_s, self._is_cycling = time.time(), False
        for plug, state in orders.items():
            if state == "0":
                plugs[plug].kill()
                self.fenced.append(plugs[plug].name)
                self._off.add(plug)
                self._is_cycling = True
            else:
                self._off.discard(plug)
        return "".join(f"{plug}={int(plug not in self._off)}<br>" for plug in plugs)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
