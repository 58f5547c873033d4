# SPDX-License-Identifier: GPL-2.0-or-later
"""A whole daemon starts and ends, on a gate that is no kernel's: what is there, and in which order it goes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run

from enforcer.cluster.view import NoCluster
from enforcer.daemon.control.server import ControlServer
from enforcer.daemon.fencing.fences import Fencer
from enforcer.daemon.judging.pending import PendingRequests
from enforcer.daemon.leases.release.releaser import LeaseReleaser
from enforcer.daemon.reporting.recorder import AuditRecorder
from enforcer.stores.sqlite import SqliteStore
from enforcer.util.errors import EnforcerError
from tools.rig.gate import FakeGate

ENDS = {
    "control socket": (ControlServer, "close"),
    "work for callers": (PendingRequests, "close"),
    "leases": (LeaseReleaser, "release_unused"),
    "fence agents": (Fencer, "close"),
    "audit log": (AuditRecorder, "close"),
    "cluster manager": (NoCluster, "close"),
    "lease store": (SqliteStore, "close"),
}


@pytest.fixture
def lab(tmp_path: Path) -> Lab:
    return Lab(tmp_path)


@pytest.fixture
def order(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The parts of a daemon in the order in which they end."""
    ended: list[str] = []

    def spy(name: str, owner: Any, method: str) -> None:
        real = getattr(owner, method)

        def end(self: object) -> object:
            ended.append(name)
            return real(self)

        monkeypatch.setattr(owner, method, end)

    for name, (owner, method) in ENDS.items():
        spy(name, owner, method)
    return ended


def test_the_parts_end_in_the_order_in_which_others_wait_for_them(lab: Lab, order: list[str]) -> None:
    """A fence agent that does not end would strand all leases that a planned stop could have given back."""

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            assert order == []

    run(scenario())
    assert order == list(ENDS) and lab.gate.ended
    assert lab.records() == [("start", "enforcement began"), ("stop", "enforcerd stopped")]


@pytest.mark.parametrize(
    ("fails", "there"),
    [
        ("load", ["audit log", "lease store"]),
        ("serve", ["work for callers", "leases", "fence agents", "audit log", "cluster manager", "lease store"]),
        ("enforce", ["work for callers", "leases", "fence agents", "audit log", "cluster manager", "lease store"]),
    ],
)
def test_a_start_that_fails_ends_what_there_is(lab: Lab, order: list[str], fails: str, there: list[str]) -> None:
    lab.gate = FakeGate(fails)

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            await lab.start(stack)

    with pytest.raises(EnforcerError, match=f"cannot {fails}"):
        run(scenario())
    assert order == there and lab.gate.ended == (fails != "load")
    assert lab.records() == [("stop", "enforcerd stopped")]


def test_a_daemon_that_nobody_can_ask_any_more_ends(lab: Lab) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            assert lab.gate.lost
            lab.gate.lost("the connection was ended from outside")
            await lab.tasks.wait_for_stop()

    with pytest.raises(EnforcerError, match="ended from outside"):
        run(scenario())


def test_a_part_that_fails_ends_the_daemon(lab: Lab) -> None:
    async def fail() -> None:
        raise RuntimeError("a mistake")

    async def scenario() -> None:
        lab.tasks.start(asyncio.sleep(3600), fail())
        try:
            await lab.tasks.wait_for_stop()
        finally:
            await lab.tasks.close()

    with pytest.raises(EnforcerError, match="a part of the daemon failed: a mistake"):
        run(scenario())


def test_it_says_on_its_socket_how_it_is(lab: Lab) -> None:
    async def scenario() -> tuple[dict[str, Any], dict[str, Any]]:
        async with AsyncExitStack() as stack:
            await lab.start(stack)
            return await lab.ask("status"), await lab.ask("who")

    status, who = run(scenario())
    assert (status["node"], status["mode"], status["generation"], status["devices"]) == ("node-1", "enforce", 1, 0)
    assert status["store"] == {"kind": "sqlite", "reachable": True, "detail": "", "ttl_s": None}
    assert status["cluster"] == who["cluster"] == {"view": "none", "quorum": "none", "detail": "none configured"}
    assert status["keeper"] == {
        "alive": False,
        "deadline_in_s": None,
        "renewed_s_ago": None,
        "detail": "enforcer-keeper is not running",
    }
    assert status["lost"]["worst_takeover_s"] is None and status["warnings"] == []
    assert {"asks", "guard_refusals", "waiting", "kernel_asks", "no_answer"} <= status["counters"].keys()
    assert (who["node"], who["trouble"], who["leases"], who["disagreements"]) == ("node-1", "", [], [])
