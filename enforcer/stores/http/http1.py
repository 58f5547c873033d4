# SPDX-License-Identifier: GPL-2.0-or-later
"""A minimal HTTP/1.1 client (RFC 9112) for etcd and Kubernetes.

It sends requests on a stream, and reads answers with a length or in chunks.

What comes back is untrusted input: every number is checked, every size has a limit, and whatever is not understood is
an error. http.client would block, and whole HTTP libraries bring more than the keeper may hold in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from enforcer.util.errors import BadConfiguration

if TYPE_CHECKING:
    import ssl

MAX_ANSWER = 16 << 20  # bytes; etcd's own limit for one request is 1.5 MiB, a range may answer with more
MAX_HEADERS = 64
_BEGIN = len(b"HTTP/1.1 ")
_SETTINGS = (
    b"\x04\0\0\0\0\0"  # type, flags and stream of the frame with which a server of HTTP/2 begins (RFC 9113, 3.4)
)


class SpeaksHttp2(ValueError):
    """The server speaks HTTP/2 alone, as gRPC does."""


class Endpoint(NamedTuple):
    host: str
    port: int
    tls: bool

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @classmethod
    def parse(cls, url: str) -> Endpoint:
        """Read ``http://host:port`` or ``https://host:port``. Raises BadConfiguration."""
        try:
            parts = urlsplit(url)
            port = parts.port or 2379
        except ValueError as error:
            raise BadConfiguration(f"{url!r} is not an etcd endpoint: {error}") from None
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.path.strip("/"):
            raise BadConfiguration(f"{url!r} is not an etcd endpoint", hint="write it as https://host:2379")
        return cls(parts.hostname, port, parts.scheme == "https")


class HttpConnection:
    """One HTTP/1.1 connection that carries one request at a time."""

    def __init__(
        self, endpoint: Endpoint, epoch: object, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.endpoint = endpoint
        self.epoch = epoch
        self.answered = False
        self.reusable = False
        self._reader = reader
        self._writer = writer

    @property
    def is_closed(self) -> bool:
        return self._reader.at_eof() or self._writer.is_closing()

    @property
    def certificate(self) -> bytes:
        """The server's certificate as DER; empty without TLS."""
        tls = self._writer.get_extra_info("ssl_object")
        return tls.getpeercert(binary_form=True) if tls else b""

    def abort(self) -> None:
        with contextlib.suppress(OSError, RuntimeError):
            self._writer.transport.abort()

    @classmethod
    async def open(cls, endpoint: Endpoint, epoch: object, tls: ssl.SSLContext | None, name: str) -> HttpConnection:
        """Connect; ``name`` is what the certificate must bear. Raises OSError, which ssl.SSLError is too."""
        try:
            reader, writer = await asyncio.open_connection(
                endpoint.host, endpoint.port, ssl=tls, server_hostname=name if tls else None
            )
        except ConnectionResetError:
            if tls is None:
                raise
            raise OSError("it hung up during the TLS handshake; does it speak TLS?") from None
        return cls(endpoint, epoch, reader, writer)

    async def post(self, path: str, payload: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        """Send a POST request, as :meth:`send` does."""
        return await self.send("POST", path, payload, headers)

    async def send(self, method: str, path: str, payload: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        """Send one request, return status and body. Raises OSError, EOFError, ValueError."""
        self.reusable = False
        lines = [f"{method} {path} HTTP/1.1", f"Host: {self.endpoint}", f"Content-Length: {len(payload)}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        self._writer.write("\r\n".join([*lines, "", ""]).encode("latin-1") + payload)
        await self._writer.drain()
        status = await self._read_status()
        length, chunked, close = await self._read_headers()
        if chunked:
            body = await self._read_chunks()
        elif length is not None:
            body = await self._reader.readexactly(length)
        elif status >= 400:  # in HTTP/1.0, up to its end: what a server of https says to http
            body, close = await self._reader.read(4096), True
        else:
            raise ValueError("an answer without a length")
        self.answered, self.reusable = True, not close
        return status, body

    async def _read_line(self) -> bytes:
        line = await self._reader.readline()  # ValueError beyond 64 KiB
        if not line.endswith(b"\n"):
            raise EOFError("the connection ended inside an answer")
        return line.strip()

    async def _read_status(self) -> int:
        try:
            begin = await self._reader.readexactly(_BEGIN)
        except (EOFError, ConnectionResetError):
            if self.answered:
                raise
            does = "does it speak gRPC alone" if self.endpoint.tls else "does it want https, or speak gRPC alone"
            raise EOFError(f"it hung up before any answer; {does} at this address?") from None
        if begin.endswith(_SETTINGS):
            raise SpeaksHttp2("it speaks HTTP/2 alone")
        line = begin + await self._read_line()
        version, _, rest = line.partition(b" ")
        status = _parse_number(rest[:3], 10)
        if version not in (b"HTTP/1.1", b"HTTP/1.0") or status < 200:
            raise ValueError("not an HTTP answer")
        return status

    async def _read_headers(self) -> tuple[int | None, bool, bool]:
        length: int | None = None
        chunked = close = False
        for _ in range(MAX_HEADERS):
            line = await self._read_line()
            if not line:
                return length, chunked, close
            name, _, value = line.lower().partition(b":")
            value = value.strip()
            if name == b"content-length":
                length = _parse_number(value, 10)
            elif name == b"transfer-encoding":
                if value != b"chunked":
                    raise ValueError("an unknown transfer encoding")
                chunked = True
            elif name == b"connection":
                close = value == b"close"
        raise ValueError("too many headers")

    async def _read_chunks(self) -> bytes:
        body = bytearray()
        while size := _parse_number((await self._read_line()).partition(b";")[0].strip(), 16):
            if len(body) + size > MAX_ANSWER:
                raise ValueError("an oversized answer")
            body += await self._reader.readexactly(size)
            if await self._read_line():
                raise ValueError("a chunk of the wrong length")
        for _ in range(MAX_HEADERS):
            if not await self._read_line():
                return bytes(body)
        raise ValueError("too many trailers")


def _parse_number(text: bytes, base: int) -> int:
    """Parse a number in an HTTP head, and limit its size.

    Only digits count: int() would take signs and underscores.
    """
    if not text or len(text) > 8 or text.strip(b"0123456789abcdefABCDEF"[: 10 if base == 10 else 22]):
        raise ValueError("a malformed number in an HTTP head")
    number = int(text, base)
    if number > MAX_ANSWER:
        raise ValueError("an oversized answer")
    return number
