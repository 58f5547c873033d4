# SPDX-License-Identifier: GPL-2.0-or-later
"""A changed ttl: keeper and daemon show the granted one, and the named command applies the new one."""

from __future__ import annotations

import asyncio
import fcntl
import shlex
import threading
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from lab_cluster import EtcdServer, serve

from enforcer import settings
from enforcer.cli import main
from enforcer.cli.setup import new_session
from enforcer.client import Client, ClientError
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.wiring.core import StartOptions
from enforcer.health import own
from enforcer.keeper.duties import Keeper
from enforcer.node.identity import read_session
from enforcer.node.run_files import read_deadline
from tools.rig.gate import FakeGate

BOTH = ("enforcer-keeper", "enforcerd")


class Node:
    """Stands for systemd. The programs run on a loop in a thread."""

    def __init__(self, where: Path, url: str) -> None:
        self.where = where
        self.file = where / "enforcer.toml"
        self.client = Client(str(where / "run/control.sock"))
        self.before: dict[tuple[str, ...], Callable[[], object]] = {}  # by the words of systemctl
        self._store = f'kind = "etcd"\nendpoints = ["{url}"]\ncluster = "test-{uuid.uuid4().hex}"'
        self._gate = FakeGate()
        self._running: dict[str, AsyncExitStack] = {}
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        for directory in "policy.d", "root/sys/dev/block", "gate/maps":
            (where / directory).mkdir(parents=True)
        (where / "gate/maps/deadline").touch()

    def restart_with(self, ttl: str, renew: str = "100ms", cut: str = "") -> None:
        places = "\n".join(f'{key}_dir = "{self.where}/{key}"' for key in ("run", "state", "log"))
        self.file.write_text(
            f'[node]\nname = "node-1"\n[store]\n{self._store}\nttl = "{ttl}"\nrenew = "{renew}"\n'
            f'[paths]\n{places}\nbpffs = "{self.where}/gate"\npolicy_dirs = ["{self.where}/policy.d"]\n'
            + (f'[lost]\ncut = "{cut}"\nhypervisor_pauses = "no"\n' if cut else "")
        )
        self.run(("systemctl", "restart", *BOTH))
        until(lambda: self.status()["store"]["reachable"] and self.status()["keeper"]["alive"])

    def run(self, command: Sequence[str]) -> tuple[int, str]:
        self.before.get(tuple(command[1:]), lambda: None)()
        for unit in command[2:]:
            asyncio.run_coroutine_threadsafe(self._do(command[1], unit), self.loop).result(60)
        return 0, ""

    def status(self) -> dict[str, Any]:
        return self.client.ask("status")

    def remedies(self) -> list[str]:
        return [each.remedy for each in own.node_findings(self.status()) if each.code.endswith("-pending")]

    def session(self) -> int:
        facts, _ = read_session(self.where / "run")
        return facts.lease_id if facts else 0

    def type(self, remedy: str) -> int:
        words = shlex.split(remedy[remedy.rindex("enforcer ") :])
        return main.main(["--socket", self.client.path, *words[1:], "--config", str(self.file)])

    async def _do(self, verb: str, unit: str) -> None:
        if verb != "start" and unit in self._running:
            await self._running.pop(unit).aclose()
        if verb != "stop" and unit not in self._running:
            stack = self._running[unit] = AsyncExitStack()
            if unit == "enforcerd":
                start = StartOptions(settings.load(self.file), pinned=False, root=self.where / "root")
                await assemble(start, self._gate.in_force(), DaemonTasks(), stack)
            else:
                await stack.enter_async_context(self._keeper())

    @asynccontextmanager
    async def _keeper(self) -> AsyncIterator[None]:
        keeper = Keeper(settings.load(self.file), open_tables=lambda _: self._gate.tables, watches=False)
        with (self.where / "run/keeper.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            task = asyncio.create_task(keeper.run())
            yield
            keeper.stop()
            await task


def until(true: Callable[[], object]) -> None:
    end_s = time.monotonic() + 60
    while not true():
        assert time.monotonic() < end_s
        time.sleep(0.05)


@pytest.fixture(scope="module")
def usual_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    """With the default times of etcd, a session lasts at least 2 s."""
    server = serve(tmp_path_factory.mktemp("etcd"), options=["--heartbeat-interval=100", "--election-timeout=1000"])
    yield server
    server.kill()


@pytest.fixture
def node(tmp_path: Path, usual_etcd: EtcdServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    made = Node(tmp_path, usual_etcd.url)
    monkeypatch.setattr(new_session, "run_command", made.run)
    yield made
    made.before.clear()
    made.run(("systemctl", "stop", *reversed(BOTH)))
    made.loop.call_soon_threadsafe(made.loop.stop)


@pytest.mark.thorough
@pytest.mark.parametrize("wanted_s", [120, 4], ids=["raised", "lowered"])
@pytest.mark.soak
def test_a_changed_ttl_is_pending_until_the_named_command_is_typed(node: Node, wanted_s: int) -> None:
    node.restart_with("6s")
    before = node.status()["lost"]["worst_takeover_s"]
    node.restart_with(f"{wanted_s}s")
    status = node.status()
    assert (status["store"]["ttl_s"], status["lost"]["worst_takeover_s"]) == (6, before)
    assert status["pending"] == [
        {"setting": "store.ttl", "step": "session", "programs": [], "wanted_s": wanted_s, "granted_s": 6}
    ]
    (remedy,) = node.remedies()
    assert node.type(remedy) == 0
    assert (node.status()["store"]["ttl_s"], node.remedies()) == (wanted_s, [])


@pytest.mark.thorough
@pytest.mark.soak
def test_the_command_applies_a_cut_that_was_held_back(node: Node) -> None:
    node.restart_with("4s", cut="1s")
    node.restart_with("120s", cut="40s")
    assert read_deadline(node.where / "run").cut_s == 1
    assert node.type(node.remedies()[0]) == 0
    assert (read_deadline(node.where / "run").cut_s, node.remedies()) == (40, [])


@pytest.mark.thorough
def test_the_command_leaves_the_session_to_a_node_that_holds_a_lease(
    node: Node, capsys: pytest.CaptureFixture[str]
) -> None:
    node.restart_with("20s")
    session = node.session()
    node.restart_with("120s")
    (remedy,) = node.remedies()
    stops: list[object] = []
    node.before["stop", "enforcer-keeper"] = lambda: stops.append(node.client.lease("late", stay=True))
    with node.client.lease("job", wait=30):
        assert (node.type(remedy), stops) == (1, [])
        assert "name:job" in capsys.readouterr().err

    def refused() -> None:
        with pytest.raises(ClientError, match="no live session"):
            node.client.lease("later")

    node.before["start", "enforcer-keeper"] = refused
    assert node.type(remedy) == 1  # a lease has come between the check and the keeper's stop
    assert "name:late" in capsys.readouterr().err
    until(node.session)
    assert node.session() == session


@pytest.mark.thorough
def test_a_ttl_below_the_minimum_of_etcd_is_shown_as_granted_and_is_not_pending(node: Node) -> None:
    for _ in ("new session", "the same session"):
        node.restart_with("1s")
        assert node.status()["store"]["ttl_s"] == 2
        assert node.remedies() == []
