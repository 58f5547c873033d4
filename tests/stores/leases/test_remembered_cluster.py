# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole daemons on a real etcd, whose settings come to name another cluster."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from lab_day import fits
from lab_lease_nodes import Node, until

from enforcer import settings
from enforcer.cli.main import main
from enforcer.frontend.control_client import ControlClient
from enforcer.install import units
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.settings import membership
from tools.rig.tables import DictTables

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _no_systemd_and_an_empty_gate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(UseProbe, "tables", lambda _: DictTables())
    monkeypatch.setattr(units, "has_systemd", lambda: False)


def status(node: Node) -> dict:
    return dict(ControlClient(node.socket).ask("status"))


def enforcer(node: Node, *words: str) -> int:
    return main(["--socket", str(node.socket), *words])


def confirm(node: Node, *more: str) -> int:
    return enforcer(node, "store", "confirm", "--config", str(node.file), *more)


def edit(node: Node, old: str, new: str) -> None:
    node.file.write_text(re.sub(old, new, node.file.read_text(), flags=re.DOTALL))


def joined(node: Node) -> Node:
    until((node.where / "state" / membership.FILE).exists, "the cluster is not remembered")
    return node


def stop(node: Node) -> None:
    for program in ("daemon", "keeper"):
        node.hurt(program, signal.SIGKILL)


def start(node: Node, *programs: str, reaches: bool = True) -> None:
    def is_up() -> bool:
        if reaches:
            return node.ready() and status(node)["store"]["reachable"]
        return enforcer(node, "status", "--json") != 7 and bool(status(node)["store"]["detail"])

    for program in programs or ("keeper", "daemon"):
        node.start(program)
    until(is_up, f"{node.name} is not ready: see {node.where}/*.err")


def test_a_node_stays_until_the_change_is_confirmed(boot: Callable[..., Node], capsys) -> None:
    other = boot("node-1", cut="0s")
    node = joined(boot("node-2", cut="0s"))
    assert enforcer(other, "lease", "acquire", "theirs") == enforcer(node, "lease", "acquire", "ours") == 0
    edit(node, node.cluster, f"{node.cluster}-typo")
    ControlClient(node.socket).ask("policy-reload")
    told = status(node)["cluster_change"]
    assert (told["remembered"]["cluster"], told["named"]["cluster"]) == (node.cluster, f"{node.cluster}-typo")
    for program in ("keeper", "daemon"):
        node.hurt(program, signal.SIGKILL)
        start(node, program)
        assert enforcer(node, "lease", "acquire", "theirs") == 1
        log = node.where / f"{program}.err"
        until(lambda log=log: "enforcer store confirm" in log.read_text(), "no log")
    assert status(node)["cluster_change"] == told
    (found,) = (each for each in status(node)["findings"] if each["code"] == "cluster-changed")
    assert "-typo" in found["message"] and found["remedy"].endswith("enforcer store confirm")

    assert confirm(node) == 1 and "holds leases" in capsys.readouterr().err
    assert enforcer(node, "lease", "release", "ours") == 0
    assert confirm(node) == 1 and "runs, and systemd has not started it" in capsys.readouterr().err
    stop(node)
    assert confirm(node, "--json") == 0
    fits(said := json.loads(capsys.readouterr().out), "store-confirm")
    assert said["changed"] is True
    start(node)
    assert "cluster_change" not in status(node) and enforcer(node, "lease", "acquire", "theirs") == 0


@pytest.mark.soak
def test_a_command_runs_on_under_a_cut_when_the_whole_store_section_is_lost(boot: Callable[..., Node]) -> None:
    node = joined(boot("node-1"))
    node.run("job", wait_s=60)
    until(node.times, "the command does not run")
    before = node.file.read_text()
    edit(node, r"\[store\].*(?=\[lost\])", "")
    node.hurt("keeper", signal.SIGKILL)
    node.start("keeper")
    began_ns = node.times()[-1]
    until(lambda: node.times()[-1] > began_ns + 6e9, "the command was ended")  # longer than the ttl
    ControlClient(node.socket).ask("policy-reload")
    assert status(node)["cluster_change"]["named"]["kind"] == "sqlite"
    node.file.write_text(before)
    ControlClient(node.socket).ask("policy-reload")
    assert "cluster_change" not in status(node)


def test_endpoints_are_remembered_as_of_the_last_reload(boot: Callable[..., Node]) -> None:
    node = joined(boot("node-1", cut="0s"))
    edit(node, r"http://127.0.0.1:\d+", node.etcd)
    ControlClient(node.socket).ask("policy-reload")
    edit(node, 'kind = "etcd"', "")
    until(lambda: settings.load(node.file).store.endpoints == (node.etcd,), "the old endpoint is remembered")


def test_with_a_damaged_memory_nothing_is_renewed_or_granted(boot: Callable[..., Node], capsys) -> None:
    node = joined(boot("node-1", cut="0s"))
    stop(node)
    for place in ("run", "state"):
        (node.where / place / membership.FILE).write_text("")
    start(node, reaches=False)
    until(lambda: "is damaged" in status(node)["keeper"]["detail"], "the keeper does not say why it renews nothing")
    until(lambda: status(node)["keeper"]["deadline_in_s"] < 0, "the session is renewed")
    assert "is damaged" in status(node)["cluster_change"]["obstacle"]
    assert enforcer(node, "lease", "acquire", "job") != 0 and "is damaged" in capsys.readouterr().err
    stop(node)
    assert confirm(node) == 0
    start(node)
    assert enforcer(node, "lease", "acquire", "job") == 0


def test_a_cluster_that_has_never_answered_is_not_remembered(boot: Callable[..., Node]) -> None:
    node = joined(boot("node-1", cut="0s"))
    stop(node)
    state = filter(Path.is_file, node.where.glob("state/*"))
    for file in (*state, node.where / "run" / membership.FILE, node.where / "run/session.json"):
        file.unlink()
    node.hurt("link", signal.SIGKILL)
    start(node, reaches=False)
    stop(node)
    edit(node, node.cluster, f"{node.cluster}-corrected")
    start(node, "link", "keeper", "daemon")
    assert "cluster_change" not in status(node)
