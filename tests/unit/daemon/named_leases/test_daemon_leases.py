# SPDX-License-Identifier: GPL-2.0-or-later
"""What the daemon refuses of those who want leases for names, and what it says of itself."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run

from enforcer.daemon.control import server
from enforcer.util.errors import Exit


async def said(lab: Lab, **request: object) -> dict[str, Any]:
    reader, writer = await asyncio.open_unix_connection(str(lab.where / "run/control.sock"))
    writer.write(json.dumps(request).encode() + b"\n")
    answer: dict[str, Any] = json.loads(await reader.readline())
    writer.close()
    return answer


def asked(lab: Lab, *requests: dict[str, object]) -> list[dict[str, Any]]:
    """The answers of a daemon with the store of one node."""

    async def scenario() -> list[dict[str, Any]]:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            return [await said(lab, **request) for request in requests]

    return run(scenario())


@pytest.fixture
def lab(tmp_path: Path, root_asks: None) -> Lab:
    return Lab(tmp_path)


def test_nonsense_is_refused_with_the_reason(lab: Lab) -> None:
    cases: list[tuple[dict[str, object], str]] = [
        ({"name": "a\nb"}, "cannot be the name"),
        ({"name": "x" * 4096}, "4096 bytes long"),
        ({"name": "../\udcff"}, "not UTF-8"),
        ({"name": 7}, "name of the lease is missing"),
        ({}, "name of the lease is missing"),
        ({"name": "a", "wait": "long"}, "wait takes seconds"),
        ({"name": "a", "wait": -1}, "wait takes seconds"),
        ({"name": "a", "wait": float("nan")}, "wait takes seconds"),
        ({"name": "a", "command": ["x"]}, "a command runs"),
        ({"name": "a", "command": "x", "stay": True}, "a command runs"),
    ]
    answers = asked(lab, *({"verb": "lease-acquire", **request} for request, _ in cases))
    for answer, (request, why) in zip(answers, cases, strict=True):
        assert why in answer["error"] and answer["exit"] == Exit.USAGE and answer["hint"], request


def test_a_store_that_knows_no_other_node_leases_no_name(lab: Lab) -> None:
    (answer,) = asked(lab, {"verb": "lease-acquire", "name": "vip"})
    assert "knows no other node" in answer["error"] and "etcd" in answer["hint"]


def test_only_root_gets_a_lease(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_uid", lambda _: 1000)
    verbs = ("lease-acquire", "lease-release", "lease-list")
    answers = asked(lab, *({"verb": verb, "name": "vip"} for verb in verbs))
    assert [answer.get("exit") for answer in answers] == [Exit.NO_PERMISSION, Exit.NO_PERMISSION, None]


def test_a_daemon_says_what_it_understands(lab: Lab) -> None:
    (answer,) = asked(lab, {"verb": "hello"})
    assert answer["data"]["protocol"] == 1
    assert {"status", "follow", "lease-acquire", "fence-run"} <= set(answer["data"]["verbs"])
