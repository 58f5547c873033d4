# SPDX-License-Identifier: GPL-2.0-or-later
"""Two whole nodes on each real store. One stops to enforce in each way, and the other one says so."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from lab_cluster import GFS_CLUSTERD, Cluster
from lab_day import ROOT, answer, enforcer
from lab_waiting import LONG_S
from released_versions import V0_3, V0_5, V0_6, unpacked

from enforcer import settings
from enforcer.daemon.offline import detached
from enforcer.frontend.control_client import ControlClient
from enforcer.install.old_store import OldStore
from enforcer.settings.sections import ClusterChange, StoreIdentity
from enforcer.stores.external import store as external_store
from enforcer.stores.sanlock.area import RecordArea
from enforcer.stores.sanlock.store import SanlockStore
from enforcer.util.errors import EnforcerError, NotRunning
from tools.lab import pace
from tools.rig import many_luns

pytestmark = pytest.mark.thorough

BESIDE_OLD_RELEASES = [
    "etcd",
    *(pytest.param(x, marks=pytest.mark.soak) for x in ("kubernetes", "sanlock", "external")),
]
LUN = many_luns.name(0)
USES = ["mount", "swap", "write-open", "dm-load", "loop"]
SETTINGS = """
[node]
name = "{name}"
[daemon]
group = "no-such-group"
[paths]
run_dir = "{place}/run"
state_dir = "{place}/state"
log_dir = "{place}/log"
bpffs = "{place}/no-pins"
policy_dirs = ["{place}/policy.d"]
[store]
"""
POLICY = '[[rule]]\nid = "san"\nmode = "{mode}"\non = {uses}\nmatch = {{ device = "wwn-*" }}\n'


class Whole:
    """A node that sees one LUN. ``whole_node.py`` runs its programs."""

    def __init__(self, cluster: Cluster, number: int, place: Path) -> None:
        self.name = f"node-{number}"
        self.place = place / self.name
        self.socket = self.place / "run/control.sock"
        self._sanlock = cluster.disk.hosts.host(number).socket if cluster.disk else str(place / "no-sanlock")
        many_luns.make(self.place / "root", 1, mounted=0)
        (self.place / "policy.d").mkdir()
        (self.place / "boot-id").write_text(f"boot-of-{self.name}")
        store = "".join(f"{key} = {json.dumps(value)}\n" for key, value in _store(cluster, number).items())
        (self.place / "enforcer.toml").write_text(SETTINGS.format(name=self.name, place=self.place) + store)
        self.write_policy("enforce")

    def write_policy(self, mode: str) -> None:
        (self.place / "policy.d/10-san.toml").write_text(POLICY.format(mode=mode, uses=USES))

    def start(self, stack: ExitStack, code: Path = ROOT) -> None:
        with (self.place / "errors").open("a") as errors:
            self.process = subprocess.Popen(
                [sys.executable, code / "tests/stores/whole_node.py", self.place, self._sanlock],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                env={**os.environ, "PYTHONPATH": str(code)},
            )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        assert self._answer() == f"{code}/enforcer/__init__.py"

    def ask(self, *question: str) -> Any:
        print(json.dumps(question), file=self.process.stdin, flush=True)
        return self._answer()

    def _answer(self) -> Any:
        line = self.process.stdout.readline()
        assert line, (self.place / "errors").read_text()
        return json.loads(line)

    def findings(self) -> object:
        try:
            return [(each["code"], each["subject"]) for each in ControlClient(self.socket).ask("status")["findings"]]
        except NotRunning as error:
            return error

    def await_daemon(self) -> None:
        pace.until(LONG_S, lambda: isinstance(self.findings(), list), f"an answer of {self.name}", every_s=0.1)

    def comes_to_find(self, *wanted: tuple[str, str]) -> None:
        try:
            pace.until(LONG_S, lambda: self.findings() == [*wanted], f"{wanted} on {self.name}", every_s=0.1)
        except pace.TooLate as late:
            late.add_note(f"{self.findings()}\n{(self.place / 'errors').read_text()}")
            raise

    def rows(self) -> list[tuple[str, ...]]:
        nodes = answer("status", "--cluster", socket=self.socket)["nodes"]
        return [(each["node"], each["health"], each["gate"]) for each in nodes]


def _store(cluster: Cluster, number: int) -> dict[str, object]:
    store: dict[str, object] = {"kind": cluster.kind, "cluster": cluster.cluster.replace("/", "-")}
    if cluster.kind == "etcd":
        return store | {"endpoints": [cluster.where], "renew": "0.6s"}
    if cluster.kind == "kubernetes":
        access = cluster.access_of(f"node-{number}")
        identity = {"ca": access.ca, "cert": access.cert, "key": access.key}
        return {"kind": cluster.kind, "endpoints": access.endpoints, "renew": "0.6s", **identity}
    if cluster.disk is not None:
        return store | {
            "cluster": cluster.disk.name,
            "device": cluster.disk.device,
            "host_id": number,
            "io_timeout": "1s",
        }
    return store | {"command": [sys.executable, "-I", "-S", str(GFS_CLUSTERD), f"{cluster.where}/gfs"]}


@pytest.fixture(scope="module")
def code_of_0_3(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpacked(V0_3, tmp_path_factory.mktemp("0.3.0"))


@pytest.fixture
def stack(cluster: Cluster) -> Iterator[ExitStack]:
    with ExitStack() as made:
        if cluster.kind == "external":  # it syncs a file before each answer, which would wait for all other suites
            Path(cluster.where, "gfs").symlink_to(made.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        if cluster.disk is not None:
            cluster.disk.ahead = 2
            asyncio.run(cluster.disk.format())
        made.callback(lambda: asyncio.run(cluster.close()))
        yield made


def become_healthy(one: Whole, two: Whole) -> None:
    for node in (one, two):
        node.comes_to_find()
    pace.until(LONG_S, lambda: one.rows() == [("node-1", "ok", "on"), ("node-2", "ok", "on")], "two healthy nodes")


def check_before_a_move(node: Whole) -> None:
    before = settings.load(node.place / "enforcer.toml")
    before = replace(
        before, change=ClusterChange(StoreIdentity(settings.StoreKind.SQLITE), StoreIdentity.of(before.store))
    )
    with mock.patch.object(SanlockStore, "open_if_joined", return_value=False):  # as in a boot without the gate
        asyncio.run(OldStore(before, settings.parse(""), node.place / "root").check())


def take_turns(first: Whole, second: Whole) -> None:
    pace.until(LONG_S, lambda: first.ask("mount") == 0, f"a mount on {first.name}", every_s=0.3)
    assert second.ask("mount") == errno.EBUSY
    assert first.name in second.ask("typed", "who")
    first.ask("umount")


@pytest.mark.parametrize("cluster", BESIDE_OLD_RELEASES, indirect=True)
def test_a_node_names_a_peer_in_mode_audit_a_detached_one_and_one_of_0_3(
    cluster: Cluster, stack: ExitStack, code_of_0_3: Path, tmp_path: Path
) -> None:
    one, two = (Whole(cluster, number, tmp_path) for number in (1, 2))
    for node in (one, two):
        node.start(stack)
    become_healthy(one, two)

    two.write_policy("audit")
    two.ask("typed", "policy", "reload")
    one.comes_to_find(("peer-unguarded", "node-2"))
    two.comes_to_find(("policy-audit", ""), ("unguarded-here", "node-2"))
    assert f"node-2 can write unasked to {LUN}" in " ".join(enforcer("--socket", one.socket, "status").out.split())
    assert one.rows() == [("node-1", "ok", "on"), ("node-2", "critical", "on")]

    two.write_policy("enforce")
    two.ask("typed", "policy", "reload")
    become_healthy(one, two)
    if cluster.disk is not None:
        area = RecordArea(cluster.disk.device, cluster.disk.name, timed_access=nullcontext)
        written = area.read().sequence
        time.sleep(1)  # three rounds
        assert area.read().sequence == written, "quiet nodes take no step"

    two.ask("stop")
    two.ask("let_keeper_tell")
    one.comes_to_find(("peer-unguarded", "node-2"))
    assert two.ask("detach") == f"node-2 can write unasked to {LUN}, which node-1 guards: its gate is detached"
    assert one.rows() == [("node-1", "ok", "on"), ("node-2", "critical", "off")]
    exposed, _next_step = two.ask("remove")
    assert exposed.endswith(f"can write unasked to {LUN}")
    assert answer("status", "--cluster", socket=one.socket)["nodes"][1]["removed"] is True
    if cluster.kind != "kubernetes":  # the record of a node that has left says nothing of its gate
        assert two.ask("leave") == ""
        one.comes_to_find(("peer-moved", "node-2"))
        assert one.rows()[1] == ("node-2", "critical", "unknown") and one.ask("mount")

    two.process.kill()
    two.process.wait()
    two.start(stack, code_of_0_3)
    pace.until(LONG_S, lambda: "0.3.0" in one.ask("typed", "node", "list"), "the record of 0.3.0")
    one.comes_to_find(("peer-too-old", "node-2"))
    assert one.rows() == [("node-1", "ok", "on"), ("node-2", "critical", "unknown")]
    take_turns(two, one)

    two.process.kill()
    two.process.wait()
    two.start(stack)
    become_healthy(one, two)
    if cluster.kind != "external":  # that is asked only once the daemon has stopped
        pace.until(LONG_S, lambda: one.ask("mount") == 0, "a mount on node-1", every_s=0.3)
        with pytest.raises(EnforcerError, match=f"node-1 holds {LUN}"):
            check_before_a_move(two)


@pytest.mark.parametrize("cluster", BESIDE_OLD_RELEASES, indirect=True)
def test_beside_0_5_a_use_goes_on_but_none_begins_until_that_node_runs_0_6(cluster, stack, tmp_path) -> None:
    one, two = (Whole(cluster, number, tmp_path) for number in (1, 2))
    one.start(stack)
    one.await_daemon()
    pace.until(LONG_S, lambda: one.ask("mount") == 0, "a mount on node-1", every_s=0.3)
    two.start(stack, unpacked(V0_5, tmp_path))
    one.comes_to_find(("peer-too-old", "node-2"))
    two.await_daemon()
    assert two.ask("mount") and one.ask("mount") == 0
    one.ask("umount")
    pace.until(LONG_S, lambda: not answer("who", socket=one.socket)["leases"], "the release")
    assert one.ask("mount") == errno.EBUSY
    audit = one.place / "log/audit.jsonl"
    pace.until(LONG_S, lambda: "upgrade all nodes to 0.6.0 first" in audit.read_text(), "the remedy")

    two.process.kill()
    two.process.wait()
    two.start(stack, unpacked(V0_6, tmp_path))
    become_healthy(one, two)
    take_turns(one, two)
    take_turns(two, one)


@pytest.mark.parametrize("cluster", ["etcd"], indirect=True)
def test_the_disk_of_a_dead_node_of_0_5_fails_over_after_its_fencing(cluster, stack, tmp_path) -> None:
    one, two = (Whole(cluster, number, tmp_path) for number in (1, 2))
    one.start(stack)
    two.start(stack, unpacked(V0_5, tmp_path))
    two.await_daemon()
    pace.until(LONG_S, lambda: two.ask("mount") == 0, "a mount on node-2", every_s=0.3)
    one.comes_to_find(("peer-too-old", "node-2"))
    two.process.kill()
    two.process.wait()
    assert one.ask("mount") == errno.EBUSY
    one.ask("typed", "fence", "confirm", "node-2", "--boot-id", "boot-of-node-2", "--force")
    pace.until(LONG_S, lambda: one.ask("mount") == 0, "a mount on node-1", every_s=0.3)


@pytest.mark.parametrize("cluster", ["external"], indirect=True)
def test_a_detach_waits_for_a_store_that_is_too_slow_for_a_round(cluster, stack, tmp_path, monkeypatch) -> None:
    for limit in ("GREET_S", "CALL_S"):
        monkeypatch.setattr(external_store, limit, 0.0)
    place = Whole(cluster, 1, tmp_path).place
    (place / "state").mkdir()
    assert asyncio.run(detached.publish_gate_off(settings.load(place / "enforcer.toml"))) == ""
