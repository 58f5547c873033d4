# SPDX-License-Identifier: GPL-2.0-or-later
"""The way from one machine to one API server. It ends TLS, so that a fault can choose among the requests."""

from __future__ import annotations

import contextlib
import http.client
import socket
import socketserver
import ssl
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tools.lab.kubernetes.control_plane import ControlPlane

_PASSED = ("Accept", "Content-Type", "User-Agent", "Retry-After")


class Request(NamedTuple):
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    port: int  # of the API server


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


Send = Callable[[Request], Answer]
Fate = Callable[[Request, Send], Answer | None]  # None hangs up, as does an OSError


def unharmed(request: Request, send: Send) -> Answer:
    return send(request)


class Relay(socketserver.ThreadingTCPServer):
    """``fate`` stands in for the sending of each request. ``statuses`` counts the API servers' own answers."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, server: ControlPlane, identity: Path) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"https://127.0.0.1:{self.server_address[1]}"
        self.fate: Fate = unharmed
        self.statuses = Counter[int]()
        self._port = server.port
        self._as_server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._as_server.load_cert_chain(server.workdir / "server.pem")
        self._as_client = ssl.create_default_context(cafile=server.ca)
        self._as_client.load_cert_chain(identity)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        lines: dict[int, http.client.HTTPSConnection] = {}
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError, http.client.HTTPException):

            def send(asked: Request) -> Answer:
                if asked.port not in lines:
                    lines[asked.port] = http.client.HTTPSConnection("127.0.0.1", asked.port, context=self._as_client)
                    stack.callback(lines[asked.port].close)
                lines[asked.port].request(asked.method, asked.path, asked.body or None, asked.headers)
                answer = lines[asked.port].getresponse()
                self.statuses[answer.status] += 1
                return Answer(answer.status, _passed(answer.headers), answer.read())

            near = stack.enter_context(self._as_server.wrap_socket(request, server_side=True))
            reader = stack.enter_context(near.makefile("rb"))
            while first := reader.readline().decode():
                method, path, _ = first.split()
                headers = http.client.parse_headers(reader)
                body = reader.read(int(headers["Content-Length"]))
                if (answer := self.fate(Request(method, path, _passed(headers), body, self._port), send)) is None:
                    return
                fields = answer.headers | {"Content-Length": str(len(answer.body))}
                head = [f"HTTP/1.1 {answer.status} -", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
                near.sendall("\r\n".join(head).encode() + answer.body)

    def close(self) -> None:
        self.shutdown()
        self.server_close()


def _passed(headers: http.client.HTTPMessage) -> dict[str, str]:
    return {name: headers[name] for name in _PASSED if name in headers}
