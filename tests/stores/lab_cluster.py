# SPDX-License-Identifier: GPL-2.0-or-later
"""A real etcd, nodes that open any store, and a proxy that loses or delays what passes through it."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import lab_asking
import pytest
from lab_sanlock import Disk
from lab_waiting import LONG_S

from enforcer.model.disks.resource import Mode
from enforcer.model.guarantee import FencingTiers
from enforcer.model.lease import Denied, Granted, Guarantee, Holder
from enforcer.node import former_names as node_former_names
from enforcer.settings import StoreSettings
from enforcer.stores.contact import ContactTracker
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.connection.client import EtcdCaller, EtcdClient
from enforcer.stores.etcd.session import EtcdSession
from enforcer.stores.external.store import ExternalStore
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.session import KubernetesSession
from enforcer.stores.kubernetes.store import KubernetesStore
from enforcer.stores.sanlock.store import SanlockStore
from enforcer.stores.sqlite import SqliteStore
from tools.lab.servers.etcd import program
from tools.lab.servers.ports import free_ports
from tools.rig.stores import make_etcd_store

GFS_CLUSTERD = Path(__file__).resolve().parents[2] / "tools/examples/gfs_clusterd.py"


@dataclass
class EtcdServer:
    """One member on loopback, with a lease minimum of 1 s so that tests need not wait long."""

    url: str
    command: tuple[str, ...]
    health: str

    def start(self) -> None:
        """Run it, until it answers."""
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ETCD")}
        self.process = subprocess.Popen(
            self.command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=environment,
        )
        end = time.monotonic() + LONG_S
        while time.monotonic() < end and self.process.poll() is None:
            try:
                with urllib.request.urlopen(f"{self.health}/health", timeout=1) as answer:
                    if b"true" in answer.read():
                        return
            except OSError:
                time.sleep(0.02)
        self.kill()
        pytest.fail(f"etcd did not start: {' '.join(self.command)}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        """Freeze it; back when every thread has stopped, for until then it may still answer."""
        self.process.send_signal(signal.SIGSTOP)
        tasks = Path(f"/proc/{self.process.pid}/task")
        while any(b") T " not in (task / "stat").read_bytes() for task in tasks.iterdir()):
            time.sleep(0.001)

    def go_on(self) -> None:
        self.process.send_signal(signal.SIGCONT)


def serve(
    data: Path, *, scheme: str = "http", options: Sequence[str] = (), etcd: str = "", health: str = ""
) -> EtcdServer:
    """Start a member.

    ``etcd``: the path of the program, if not that of all tests. ``health``: where it tells its health, if ``options``
    have moved that.
    """
    client, peer, metrics = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    client = client.replace("http:", f"{scheme}:")
    command = [etcd or program(), "--name", "one", "--data-dir", str(data / "etcd"), "--unsafe-no-fsync"]
    command += ["--listen-client-urls", client, "--advertise-client-urls", client]
    command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
    # A start waits for one election. But each heartbeat costs CPU, in every idle server of every worker.
    command += ["--initial-cluster", f"one={peer}", "--heartbeat-interval", "50", "--election-timeout", "250"]
    command += ["--logger", "zap", "--log-level", "error"]
    if scheme == "https":
        command += ["--listen-metrics-urls", metrics]  # /health without TLS
        health = metrics
    server = EtcdServer(client, (*command, *options), health or client)
    server.start()
    return server


@dataclass
class Node(lab_asking.Node):
    """One node with its store and, on etcd, its session."""

    client: EtcdCaller | None = None
    session: EtcdSession | KubernetesSession | None = None
    disk: Disk | None = None
    silence: Callable[[Node], Awaitable[None]] | None = None  # for a session that nobody can end

    async def take(self, *names: str, mode: Mode = Mode.EX, budget_s: float = 30.0) -> Granted | Denied:
        budget_s *= 3 if self.disk is not None else 1  # sanlock makes those who collide wait up to 1 s
        return await super().take(*names, mode=mode, budget_s=budget_s)

    @property
    def lease_id(self) -> int:
        assert self.session is not None
        assert self.session.facts is not None
        return self.session.facts.lease_id

    async def crash(self) -> None:
        """The session ends as if its TTL had run out, or its peer is killed; leases stay."""
        if isinstance(self.store, ExternalStore):
            await kill(self.store)
            return
        if isinstance(self.store, SanlockStore):
            await self.store.close()
            assert self.disk is not None
            await self.disk.leave(self.disk.numbers[self.holder.node])
            return
        assert self.session is not None
        await (self.silence(self) if self.silence else self.session.end())


def external(
    holder: Holder, shared: Path, schema: int = 1, former_names: tuple[str, ...] = (), **peer: Any
) -> ExternalStore:
    """A store at a gfs_clusterd of its own, over one shared directory."""
    state = shared / f"state-of-{urllib.parse.quote(holder.node, safe='')}"
    state.mkdir(parents=True, exist_ok=True)
    peer = peer or {"command": [sys.executable, "-I", "-S", str(GFS_CLUSTERD), str(shared / "gfs")]}
    return ExternalStore(holder, "test", state, schema=schema, former_names=former_names, **peer)


def process_of(store: ExternalStore) -> int:
    """The gfs_clusterd that this store has started."""
    line = store._peer._connection
    assert line is not None and line.process is not None
    return line.process.pid


async def kill(store: ExternalStore) -> None:
    """SIGKILL to its gfs_clusterd, and back when the store has noticed."""
    line = store._peer._connection
    assert line is not None and line.task is not None
    os.kill(process_of(store), signal.SIGKILL)
    await line.task


@dataclass
class Cluster:
    """Boots nodes on one store of the chosen kind."""

    kind: str
    where: str | Path
    ttl_s: int = 30
    watches_s: float = 0  # before a node of etcd may evict: a crash takes no time here either
    nodes: list[Node] = field(default_factory=list)
    disk: Disk | None = None  # of sanlock
    access: StoreSettings | None = None  # [store], for an etcd that wants more than an URL, and for Kubernetes
    cluster: str = field(default_factory=lambda: f"test/{uuid.uuid4().hex}")
    schema: int = 1  # that the next node speaks with an external store
    promises: Guarantee = Guarantee.NONE  # what nodes offer for their next leases, with etcd and sanlock

    def __post_init__(self) -> None:
        if self.access is not None:
            self.access = replace(self.access, cluster=self.cluster)

    async def boot(
        self,
        name: str,
        *,
        boot: str = "",
        session: str = "s1",
        client: EtcdCaller | None = None,
        after: tuple[str, ...] | None = None,
        former_names: tuple[str, ...] = (),
    ) -> Node:
        holder = Holder(name, boot or f"boot-of-{name}", session, after)
        if self.kind == "sqlite":
            node = Node(holder, SqliteStore(holder, Path(self.where)))
        elif self.kind == "external":
            node = Node(holder, external(holder, Path(self.where), self.schema, former_names))
        elif self.kind == "kubernetes":
            node = await self.on_kubernetes(holder, self.access, former_names=former_names)
        elif self.disk is not None:
            on_disk = await self.disk.open(holder, guarantee=self._offer, former_names=former_names)
            node = Node(holder, on_disk, disk=self.disk)
        else:
            client = client or (
                EtcdAccess(self.access) if self.access else EtcdClient([str(self.where)], per_try_s=10.0)
            )
            live = EtcdSession(
                client, self.cluster, holder, ttl_s=self.ttl_s, former_names=former_names, tiers=FencingTiers()
            )
            await live.open()
            store = make_etcd_store(
                client,
                self.cluster,
                holder,
                session=lambda: live.facts,
                ttl_s=self.ttl_s,
                guarantee=self._offer,
                preempts=False,
            )
            store._snapshots.contact = ContactTracker(self.watches_s)
            node = Node(holder, store, client, live)
        if self.disk is None:
            await node.store.open()
        self.nodes.append(node)
        return node

    async def on_kubernetes(
        self, holder: Holder, access: StoreSettings, *, opens: bool = True, former_names: tuple[str, ...] = ()
    ) -> Node:
        """A node that need not wait for the others. Its state directory outlasts its boots."""
        access, api = replace(access, ttl_s=self.ttl_s), KubernetesApi(access)
        machine = Path(self.where) / urllib.parse.quote(holder.node, safe="")
        for name in former_names:
            (machine / holder.boot_id).mkdir(parents=True, exist_ok=True)
            node_former_names.add_former_name(machine / holder.boot_id, name)
        live = KubernetesSession(api, access, holder, machine / holder.boot_id, machine)
        store = KubernetesStore(api, holder, access.deadlines(), machine / holder.boot_id, lambda: live.facts)
        store.readiness.join_s = 0
        if opens:
            await live.open()
        return Node(holder, store, session=live)

    def _offer(self, _resources: object) -> Guarantee:
        return self.promises

    async def close(self) -> None:
        for node in self.nodes:
            await node.store.close()
        if self.disk is not None:
            await self.disk.close()


async def until(true: Callable[[], Awaitable[bool]]) -> None:
    """Ask again and again, for LONG_S at most."""
    async with asyncio.timeout(LONG_S):
        while True:
            if await true():
                return
            await asyncio.sleep(0.1)


class Proxy:
    """A TCP proxy to one server: ``fate`` befalls the requests that ``wanted`` picks by their bytes."""

    def __init__(self, url: str) -> None:
        self.host, _, self.port = url.removeprefix("http://").partition(":")
        self.fate = "pass"  # pass | lose-answer | delay
        self.wanted: Callable[[bytes], bool] = lambda request: True
        self.met = 0
        self.meeting = asyncio.Event()
        self.go = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Proxy:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        up_reader, up_writer = await asyncio.open_connection(self.host, int(self.port))
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().split(b"content-length:")[1].split(b"\r\n")[0])
                request = head + await reader.readexactly(length)
                chosen = self.fate != "pass" and self.wanted(request)
                self.met += chosen
                if chosen:
                    self.meeting.set()
                if chosen and self.fate == "delay":
                    await self.go.wait()
                up_writer.write(request)
                answer = await up_reader.readuntil(b"\r\n\r\n")
                if b"content-length:" in answer.lower():
                    rest = int(answer.lower().split(b"content-length:")[1].split(b"\r\n")[0])
                    answer += await up_reader.readexactly(rest)
                else:
                    answer += await up_reader.readuntil(b"0\r\n\r\n")
                if chosen:
                    break
                writer.write(answer)
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        finally:
            writer.close()
            up_writer.close()
