# SPDX-License-Identifier: GPL-2.0-or-later
"""A TCP relay on loopback that can hold its bytes back. Behind a held link to etcd, an API server's cache grows old."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading


class Link(socketserver.ThreadingTCPServer):
    """It passes bytes while ``flows`` is set, and loses none."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.flows = threading.Event()
        self.flows.set()
        self._port = port
        self.request_queue_size = 256  # an API server opens a connection for each kind
        self.server_activate()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as far:
            back = threading.Thread(target=self._pump, args=(far, request), daemon=True)
            back.start()
            self._pump(request, far)
            back.join()

    def _pump(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.flows.wait()
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.flows.set()
        self.shutdown()
        self.server_close()
