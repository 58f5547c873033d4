# SPDX-License-Identifier: GPL-2.0-or-later
"""The way between the nodes and etcd, and its faults. The product's own HTTP client talks to it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import partial

from tools.simulation.conditions import Conditions, Fault
from tools.simulation.etcd import Etcd, Json, text
from tools.simulation.loop import Connection
from tools.simulation.scheduler import Process, world

PORT = 2379
WRITES = ("grant", "release", "rewrite", "roster", "mounts", "record")  # the other kinds are "read" and "session"
_OF_ALL = ("away", "slow", "lossy", "late-answers", "repeats")
FAULTS = (*_OF_ALL, "late-writes", "stuck-writes", "overtaken-writes", "lost-answers")
TROUBLE = "network"  # a cause of warnings. One lost or late read is none, because the product must ride that out
_TRY_S = 1.0  # the cost of a read without an answer. A write is not sent again, so it costs more
_STUCK_S = 15.0
_TIMED_OUT = 503, {"error": "etcdserver: request timed out", "code": 14}


class Network:
    """A request that is on its way outlives its connection, and its process."""

    def __init__(self, etcd: Etcd) -> None:
        self._etcd = etcd
        self.on_the_way: dict[int, tuple[str, Callable[[], None]]] = {}  # each with its fault, and its arrival
        self._unanswered: list[tuple[Process, Connection]] = []

    def has_waiters(self) -> bool:
        """Tell whether a sender still waits for the lost answer to a write. That fault is not over then."""
        return any(sender.alive and not x.is_closing() for sender, x in self._unanswered)

    def connect(self, conditions: Conditions, protocol: asyncio.Protocol) -> Connection:
        return Connection(protocol, partial(self._send, conditions))

    def let_arrive(self, fault: str) -> None:
        """Hurry the requests that this fault holds back, because now is the worst moment for them."""
        for number, (name, _) in self.on_the_way.items():
            if name == fault:
                world.after(0, self._arrive, number)

    def _arrive(self, number: int) -> None:
        if number in self.on_the_way:
            self.on_the_way.pop(number)[1]()

    def _send(self, conditions: Conditions, connection: Connection, data: bytes) -> None:
        head, _, payload = data.partition(b"\r\n\r\n")
        body = json.loads(payload or b"{}")
        path = head.split()[1].decode()
        kind = "record" if path.endswith("/revoke") else _kind(body)
        conditions.cue(kind)
        dice = world.thread.process.dice
        fault = conditions.hit(FAULTS if kind in WRITES else _OF_ALL, kind) or Fault("")
        if fault.name not in ("", "away", "slow") and not fault.aim and dice.random() >= 0.5:
            fault.hits -= 1  # it spares half of all requests
            fault = Fault("")
        sender = f"{world.thread.process.name}, sent at {world.now:.3f}"

        def arrival(back_s: float | None) -> None:
            answer = self._etcd.call(path, body, sender)
            if back_s is not None:
                world.after(back_s, connection.deliver, _response(*answer))

        journeys = _journeys(fault)
        if fault.name:
            answered_s = (there_s + back_s for there_s, back_s in journeys if back_s is not None)
            conditions.lose(min(answered_s, default=_TRY_S * (3 if kind in WRITES else 1)))
            if conditions.lost_s(world.thread.process.name, 4 * _TRY_S) > 1.5 * _TRY_S:
                conditions.note(TROUBLE)
        for there_s, back_s in journeys:
            number = next(world.numbers)
            self.on_the_way[number] = fault.name, partial(arrival, back_s)
            world.after(there_s, self._arrive, number)
        if fault.name != "away" and all(back_s is None for _, back_s in journeys):
            silent = fault.name != "late-writes" and (fault.name == "stuck-writes" or dice.random() < 0.5)
            if not silent:
                world.after(0.008, connection.deliver, dice.choice((None, _response(*_TIMED_OUT))))
            elif kind in WRITES:
                self._unanswered.append((world.thread.process, connection))


def _journeys(fault: Fault) -> list[tuple[float, float | None]]:
    """Draw when a request is carried out: never, once or twice. Each has the time of its answer's way, if any."""
    dice = world.thread.process.dice
    quick_s = dice.uniform(0.0005, 0.004)
    long_s = dice.uniform(0.5, 1) * fault.size_s
    match fault.name:
        case "away":
            return []
        case "slow":
            return [(long_s / 4, long_s / 4)]
        case "lossy":
            return [(quick_s, None)] * dice.randrange(2)
        case "late-answers":
            return [(quick_s, long_s)]
        case "repeats":
            return [(quick_s, quick_s), (quick_s + long_s, None)]
        case "late-writes":
            return [(2 * long_s, None)]
        case "stuck-writes":  # until a use begins
            return [(_STUCK_S, None)]
        case "overtaken-writes":  # until a lease goes
            return [(fault.size_s, quick_s)]
        case "lost-answers":
            return [(quick_s, None)]
    return [(quick_s, quick_s)]


def _response(status: int, answer: Json) -> bytes:
    body = json.dumps(answer).encode()
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


def _kind(body: Json) -> str:
    """Tell what a request is for."""
    if "success" not in body:
        return "session"
    ops = (each for op in body["success"] for each in op.items())
    writes = {(name == "request_put", text(op["key"]).split("/")[3]) for name, op in ops if name != "request_range"}
    if (True, "res") in writes:
        return "grant" if (True, "turn") in writes else "rewrite"
    for tree in {"roster", "mount"} & {tree for _, tree in writes}:
        return "roster" if tree == "roster" else "mounts"
    return "release" if (False, "res") in writes else "record" if writes else "read"
