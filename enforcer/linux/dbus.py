# SPDX-License-Identifier: GPL-2.0-or-later
"""A client of D-Bus that calls methods whose arguments are strings and lists of strings.

The format is that of the D-Bus Specification, "Message Protocol" and "Authentication Protocol".
Unlike jeepney, it can connect to systemd's own socket, without a bus daemon.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Sequence
from typing import Any

_NUMBERS = dict(zip("ybnqiuxtdh", "BIhHiIqQdI", strict=True))  # D-Bus's letter, and that of struct
_ALIGNED = {"s": 4, "o": 4, "a": 4, "g": 1, "v": 1, "(": 8, "{": 8}
_CALL, _RETURN, _ERROR = 1, 2, 3
_PATH, _INTERFACE, _MEMBER, _ERROR_NAME, _REPLY_TO, _DESTINATION, _SIGNATURE = 1, 2, 3, 4, 5, 6, 8
_BUS = "org.freedesktop.DBus"


class CallFailed(OSError):
    """The other side has answered with an error.

    ``name`` is the last part of the error's name, such as ``UnknownProperty``.
    """

    def __init__(self, name: str, text: str) -> None:
        super().__init__(text or name)
        self.name = name.rpartition(".")[2]


class DbusConnection:
    """One connection, whose calls must all end in ``within_s`` seconds. Methods raise OSError."""

    def __init__(self, path: str, within_s: float, *, direct: bool) -> None:
        """Connect and authenticate. With ``direct``, the peer is the service, not a bus daemon."""
        self._end_s, self._serial, self._received = time.monotonic() + within_s, 0, bytearray()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._socket.settimeout(within_s)
            self._socket.connect(path)
            # BEGIN goes first and alone: systemd overlooks a call that it reads in one piece with it.
            self._socket.sendall(b"\0AUTH EXTERNAL %s\r\nBEGIN\r\n" % str(os.geteuid()).encode().hex().encode())
            line = b""
            while not line.endswith(b"\r\n"):
                line += self._read_exactly(1)
            if not line.startswith(b"OK "):
                raise PermissionError(f"{path} does not accept this user")
            if not direct:
                self.call(_BUS, "/org/freedesktop/DBus", f"{_BUS}.Hello")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def call(self, service: str, path: str, method: str, *arguments: str | Sequence[str]) -> list[Any]:
        """Call ``interface.Member``, and return the values of the answer. A variant stands for its content."""
        self._serial += 1
        self._socket.sendall(_encode_call(self._serial, service, path, method, arguments))
        while True:  # signals come in between
            start = self._read_exactly(16)
            order = "<" if start[:1] == b"l" else ">"
            body, _, fields = struct.unpack_from(f"{order}3I", start, 4)
            reader = _MessageReader(start + self._read_exactly(fields + -fields % 8 + body), order, 12)
            if start[1] not in {_RETURN, _ERROR}:
                continue
            try:
                header = dict(reader.read_value("a(yv)"))
                values: list[Any] = reader.read_value(f"({header.get(_SIGNATURE, '')})")
            except (struct.error, LookupError, ValueError, RecursionError) as error:
                raise OSError(f"the answer cannot be read: {error}") from None
            if header.get(_REPLY_TO) != self._serial:
                continue
            if start[1] == _ERROR:
                raise CallFailed(str(header.get(_ERROR_NAME, "")), str(values[0]) if values else "")
            return values

    def _read_exactly(self, count: int) -> bytes:
        """Read exactly so many bytes."""
        while len(self._received) < count:
            if (left_s := self._end_s - time.monotonic()) <= 0:
                raise TimeoutError("timed out")
            self._socket.settimeout(left_s)
            if not (more := self._socket.recv(1 << 16)):
                raise ConnectionError("the connection was closed")
            self._received += more
        taken = bytes(self._received[:count])
        del self._received[:count]
        return taken


def _encode_call(serial: int, service: str, path: str, method: str, arguments: Sequence[str | Sequence[str]]) -> bytes:
    """Encode a call."""
    body, signature = b"", ""
    for argument in arguments:
        if isinstance(argument, str):
            body, signature = _padded(body, 4) + _encode_string(argument), f"{signature}s"
        else:
            items = b""
            for item in argument:
                items = _padded(items, 4) + _encode_string(item)
            body, signature = _padded(body, 4) + struct.pack("<I", len(items)) + items, f"{signature}as"
    interface, _, member = method.rpartition(".")
    fields = b""
    for code, text in ((_PATH, path), (_INTERFACE, interface), (_MEMBER, member), (_DESTINATION, service)):
        fields = _padded(fields, 8) + b"%c\1%s\0" % (code, b"o" if code == _PATH else b"s") + _encode_string(text)
    fields = _padded(fields, 8) + b"%c\1g\0%c%s\0" % (_SIGNATURE, len(signature), signature.encode())
    return _padded(struct.pack("<c3B3I", b"l", _CALL, 0, 1, len(body), serial, len(fields)) + fields, 8) + body


def _padded(data: bytes, to: int) -> bytes:
    return data + bytes(-len(data) % to)


def _encode_string(text: str) -> bytes:
    return struct.pack("<I", len(raw := text.encode())) + raw + b"\0"


class _MessageReader:
    """Reads the values of one message."""

    def __init__(self, data: bytes, order: str, at: int) -> None:
        self._data, self._order, self._at = data, order, at

    def read_value(self, kind: str) -> Any:
        """Read one value of a complete type. Arrays and structures become lists."""
        letter = kind[0]
        self._align(letter)
        if letter in _NUMBERS:
            (number,) = struct.unpack_from(self._order + _NUMBERS[letter], self._data, self._at)
            self._at += struct.calcsize(self._order + _NUMBERS[letter])
            return bool(number) if letter == "b" else number
        if letter == "v":
            return self.read_value(self.read_value("g"))
        if letter in "({":
            return [self.read_value(each) for each in _split_signature(kind[1:-1])]
        size = self.read_value("y" if letter == "g" else "u")
        if letter == "a":
            self._align(kind[1])
            end, items = self._at + size, []
            while self._at < end:
                before = self._at
                items.append(self.read_value(kind[1:]))
                if self._at == before:
                    raise ValueError("the items of an array have no size")
            return items
        self._at += size + 1
        if self._at > len(self._data):
            raise ValueError("a string is cut off")
        return self._data[self._at - size - 1 : self._at - 1].decode()

    def _align(self, letter: str) -> None:
        self._at += -self._at % (_ALIGNED.get(letter) or struct.calcsize(f"<{_NUMBERS[letter]}"))


def _split_signature(signature: str) -> list[str]:
    """Cut a signature into its complete types."""
    found, begin, depth = [], 0, 0
    for at, letter in enumerate(signature, 1):
        depth += (letter in "({") - (letter in ")}")
        if not depth and letter != "a":
            found.append(signature[begin:at])
            begin = at
    return found
