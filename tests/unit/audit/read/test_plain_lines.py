# SPDX-License-Identifier: GPL-2.0-or-later
"""The quick ways to read a line give exactly what the careful one gives, whatever somebody has put into it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import astuple, fields
from pathlib import Path
from typing import Any

import pytest

from enforcer.audit.read.decoding import decoder, lazy_decoder
from enforcer.audit.read.plain_lines import as_json, plain_record
from enforcer.audit.read.record_checker import RecordHead
from enforcer.audit.read.view import AuditRecord, DeviceView, HolderView
from enforcer.model.intent import Caller
from enforcer.util.escape import to_json

DAY = [
    line
    for log in sorted((Path(__file__).parents[2] / "day").glob("*.jsonl"))
    for line in log.read_bytes().splitlines()
]
REFUSAL = next(line for line in DAY if json.loads(line).get("holder"))
TEXTS = ("\x1b[2J", "a\nb", "\x7f", "\u202e", "\udc80", 'a"b', "a\\x2db", "a\\n", "0 records lost: x")
LONG = tuple("x" * length for length in (33, 65, 257, 1025, 4097))
OTHERS = (None, True, -1, 2**70, 1.0, 1e16, float("nan"), [], {}, [1, "a"], [LONG[2]], {LONG[0]: 1}, {"a": True})
INNER = {"holder": HolderView, "caller": Caller, "device": DeviceView}
PLACES = [
    *((each.name,) for each in fields(AuditRecord)),
    *((outer, each.name) for outer, view in INNER.items() for each in fields(view)),
    ("errno",),
    ("errno", "name"),
    ("errno", "number"),
    ("unknown",),
]
DAMAGED = {
    "torn": REFUSAL[:200],
    "two in one": REFUSAL * 2,
    "two lines": REFUSAL.replace(b",", b",\n", 1),
    "empty": b"",
    "no object": b"[1]",
    "no UTF-8": REFUSAL.replace(b"etcd", b"\xff"),
    "ESC": REFUSAL.replace(b"etcd", b"\x1b"),
    "DEL": REFUSAL.replace(b"etcd", b"\x7f"),
    "tab in a text": REFUSAL.replace(b"etcd", b"\t"),
    "tab between values": REFUSAL.replace(b",", b",\t", 1),
    "escaped slash": REFUSAL.replace(b"/", b"\\/"),
    "key twice": REFUSAL[:-1] + b',"holder":{},"node":"other"}',
    "deep": REFUSAL[:-1] + b',"x":' + b"[" * 100_000 + b"}",
}


def with_each_value(place: tuple[str, ...]) -> Iterator[bytes]:
    for value in (*TEXTS, *LONG, *OTHERS):
        raw: Any = json.loads(REFUSAL)
        (raw[place[0]] if place[1:] else raw)[place[-1]] = value
        yield to_json(raw).encode()


def assert_same_or_left_alone(line: bytes) -> None:
    if quick := plain_record(line):
        careful = AuditRecord.parse(line)
        assert careful is not None
        assert repr(astuple(quick)[:-1]) == repr(astuple(careful)[:-1]), "True would equal 1"
        assert as_json(quick) == to_json(careful.raw)


def test_the_lines_of_an_ordinary_day_are_plain() -> None:
    assert [plain_record(line) for line in DAY] == [AuditRecord.parse(line) for line in DAY]


@pytest.mark.parametrize("place", PLACES, ids=".".join)
def test_no_value_is_read_differently(place: tuple[str, ...]) -> None:
    for line in with_each_value(place):
        assert_same_or_left_alone(line)


@pytest.mark.parametrize("damage", DAMAGED)
def test_no_damage_is_read_differently(damage: str) -> None:
    assert_same_or_left_alone(DAMAGED[damage])


@pytest.mark.parametrize("damage", DAMAGED)
def test_a_short_log_has_the_same_damage_as_a_long_one(damage: str) -> None:
    block = b"\n".join((REFUSAL, DAMAGED[damage], REFUSAL, b""))
    short, long = (
        [head and (head.seq, head.node) for head in each(RecordHead)(block)] for each in (lazy_decoder, decoder)
    )
    assert short == long
