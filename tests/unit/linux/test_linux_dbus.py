# SPDX-License-Identifier: GPL-2.0-or-later
"""The client of D-Bus with answers that are large, split, odd or missing. test_umount_spreading.py has real peers."""

from __future__ import annotations

import contextlib
import random
import socket
import struct
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from enforcer.linux.dbus import CallFailed, DbusConnection

OK = b"OK 0123\r\n"
RETURN, ERROR, SIGNAL = 2, 3, 4
NUMBERS = {"y": "B", "b": "I", "n": "h", "q": "H", "i": "i", "u": "I", "x": "q", "t": "Q", "d": "d"}
Ask = Callable[..., list[Any]]


class Writer:
    """Encodes values as the specification says. A type is a letter, ["a", type], ["(", *types] or ["v", type]."""

    def __init__(self, order: str) -> None:
        self.order, self.data = order, bytearray()

    def pad(self, to: int) -> None:
        self.data += bytes(-len(self.data) % to)

    def put(self, kind: Any, value: Any) -> None:
        if kind[0] in NUMBERS:
            self.pad(struct.calcsize(NUMBERS[kind]))
            self.data += struct.pack(self.order + NUMBERS[kind], value)
        elif kind[0] in "sog":
            self.put("y" if kind == "g" else "u", len(value.encode()))
            self.data += value.encode() + b"\0"
        elif kind[0] == "v":
            self.put("g", signature(kind[1]))
            self.put(kind[1], value)
        elif kind[0] == "(":
            self.pad(8)
            for each in zip(kind[1:], value, strict=True):
                self.put(*each)
        else:
            self.put("u", 0)
            size_at = len(self.data) - 4
            self.pad(8 if kind[1][0] in "(xtd" else 1)
            begin = len(self.data)
            for item in value:
                self.put(kind[1], item)
            struct.pack_into(f"{self.order}I", self.data, size_at, len(self.data) - begin)


def signature(kind: Any) -> str:
    inner = "".join(map(signature, kind[1:]))
    return {"a": f"a{inner}", "(": f"({inner})"}.get(kind[0]) or str(kind[0])


def framed(types: str, body: bytes, order: str = "<", sort: int = RETURN, reply_to: int = 1) -> bytes:
    head = Writer(order)
    head.data += (b"l" if order == "<" else b"B") + struct.pack(f"{order}3B3I", sort, 0, 1, len(body), 7, 0)
    for code, kind, value in ((4, "s", "org.example.Odd"), (5, "u", reply_to), (8, "g", types)):
        head.put(["(", "y", ["v", kind]], [code, value])
    struct.pack_into(f"{order}I", head.data, 12, len(head.data) - 16)
    head.pad(8)
    return bytes(head.data + body)


def message(kind: Any, value: Any, order: str = "<", **more: int) -> bytes:
    body = Writer(order)
    body.put(kind, value)
    return framed(signature(kind), bytes(body.data), order, **more)


def some_type(chance: random.Random, depth: int = 3) -> Any:
    if not depth or chance.random() < 0.3:
        return chance.choice([*NUMBERS, *"sog"])
    letter = chance.choice("a(v")
    return [letter, *(some_type(chance, depth - 1) for _ in range(chance.randint(1, 3) if letter == "(" else 1))]


def some_value(chance: random.Random, kind: Any) -> Any:
    if kind[0] in NUMBERS:
        return chance.randrange(2 if kind == "b" else 256)
    if kind[0] in "sog":
        return "".join(chance.choices('a \\"\né', k=chance.randrange(9)))
    if kind[0] == "v":
        return some_value(chance, kind[1])
    return [some_value(chance, each) for each in (kind[1:] if kind[0] == "(" else kind[1:] * chance.randrange(4))]


@pytest.fixture
def ask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ask:
    """Make one call to a peer that sends these pieces. Then the peer hangs up, or stays silent."""
    monkeypatch.chdir(tmp_path)  # the path of a socket has to be short

    def serve(server: socket.socket, pieces: Iterable[bytes], hangs: bool) -> None:
        with server.accept()[0] as peer, contextlib.suppress(ConnectionError):
            for piece in pieces:
                peer.sendall(piece)
            if not hangs:
                peer.shutdown(socket.SHUT_WR)
            while peer.recv(4096):
                pass

    def call(*pieces: bytes, hangs: bool = False) -> list[Any]:
        Path("bus").unlink(missing_ok=True)
        with socket.create_server("bus", family=socket.AF_UNIX) as server:
            thread = threading.Thread(target=serve, args=(server, pieces, hangs))
            thread.start()
            try:
                with contextlib.closing(DbusConnection("bus", 0.05 if hangs else 60, direct=True)) as connection:
                    return connection.call("org.example", "/", "org.example.Ask")
            finally:
                thread.join()

    return call


def test_any_value_is_read_in_any_byte_order_and_in_any_pieces(ask: Ask) -> None:
    chance = random.Random(0)
    others = message("s", "a signal", sort=SIGNAL) + message("s", "for another call", reply_to=9)
    for _ in range(150):
        value = some_value(chance, kind := some_type(chance))
        said, size = OK + others + message(kind, value, chance.choice("<>")), chance.randint(1, 99)
        assert ask(*(said[at : at + size] for at in range(0, len(said), size))) == [value], kind


def test_a_large_answer_is_read_whole(ask: Ask) -> None:
    names = [f"{number:0250}" for number in range(4000)]
    assert ask(OK, message(["a", "s"], names)) == [names]


def test_a_damaged_answer_raises_nothing_but_oserror(ask: Ask) -> None:
    chance = random.Random(1)
    for _ in range(300):
        kind = some_type(chance)
        said = bytearray(message(kind, some_value(chance, kind), sort=chance.choice((RETURN, ERROR))))
        for _ in range(chance.randint(1, 3)):
            said[chance.randrange(len(said))] = chance.choice(b"\0\1\4\5\x08\xffa(){vsu")
        with contextlib.suppress(OSError):
            ask(OK, bytes(said))


@pytest.mark.parametrize(
    ("types", "body"),
    [("s", b"\x09\0\0\0short"), ("v", b"\1v\0" * 2000), ("a()", b"\x08" + bytes(15))],
    ids=["a string beyond the end", "variants without end", "items of no size"],
)
def test_an_answer_that_breaks_the_format_is_an_error(ask: Ask, types: str, body: bytes) -> None:
    with pytest.raises(OSError, match="cannot be read"):
        ask(OK, framed(types, body))


def test_an_error_and_a_refused_user_are_named(ask: Ask) -> None:
    with pytest.raises(CallFailed, match="no such thing") as caught:
        ask(OK, message("s", "no such thing", sort=ERROR))
    assert caught.value.name == "Odd"
    with pytest.raises(PermissionError):
        ask(b"REJECTED EXTERNAL\r\n")


@pytest.mark.parametrize("said", [b"", OK, OK + message("s", "half")[:-2]], ids=["at once", "later", "in an answer"])
def test_a_peer_that_falls_silent_or_hangs_up_is_an_error(ask: Ask, said: bytes) -> None:
    with pytest.raises(TimeoutError):
        ask(said, hangs=True)
    with pytest.raises(ConnectionError):
        ask(said)
