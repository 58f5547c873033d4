# SPDX-License-Identifier: GPL-2.0-or-later
"""``status`` tells when the files say something else than daemon and keeper go by, and which step applies it."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import re
import socket
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab_daemon import Lab
from lab_node import run
from lab_waiting import until

from enforcer import settings
from enforcer.daemon.assembly import assemble
from enforcer.daemon.base.tasks import DaemonTasks
from enforcer.daemon.config import files
from enforcer.daemon.wiring.core import StartOptions
from enforcer.health import own
from enforcer.keeper.duties import Keeper
from enforcer.node.identity import write_session
from enforcer.node.keeper_state import read_state, write_state
from enforcer.node.session import SessionFacts
from enforcer.settings import SECTIONS, SETTINGS, membership
from enforcer.settings.changes import CHANGES, DAEMON, KEEPER, ApplyStep, change_of
from enforcer.util.errors import BadConfiguration

SAME = {"policy_differs": False, "not_reloaded": [], "mistakes": []}
RULE = '[[rule]]\nid = "db"\non = ["mount"]\nmatch = { device = "wwn-0x5000c50015ea71ac" }\n'
CODES = {"files-differ", "restart-pending", "ttl-pending"}

# Another value for each setting. Those of [lost] go into a file that names etcd, the others into one with sqlite.
OTHER: dict[str, object] = {
    "cluster.power_agents": ["fence_own"],
    "cluster.view": "pacemaker",
    "daemon.group": "no-other-group",
    "daemon.protect": False,
    "disks.db": "fs-uuid:3f0c8a52-6a3e-4c1b-9d54-0e6f1f7a2b90",
    "fencing.node-2": {"agent": "fence_ipmilan", "options": {"password": "hunter2"}},
    "fencing.on_demand": True,
    "fencing.reservation_tools": ["/opt/persist"],
    "findings.accept": ["restart-pending"],
    "keeper.progress_timeout": "7s",
    "keeper.restart": ["/bin/true", "hunter2"],
    "lost.cut": "3s",
    "lost.hypervisor_pauses": "yes",
    "lost.reservation": ["wwn-*"],
    "lost.reservation_volatile": True,
    "lost.reservation_eviction": "reset",
    "lost.watchdog": "{where}/watchdog",
    "lost.watchdog_timeout": "4s",
    "lvm.programs": ["/opt/lvm"],
    "lvm.whole_groups": ["vg"],
    "node.name": "node-9",
    "paths.bpffs": "{where}/other-gate",
    "paths.log_dir": "{where}/other-log",
    "paths.policy_dirs": ["{where}/policy.d", "{where}/more.d"],
    "paths.run_dir": "{where}/other-run",
    "paths.state_dir": "{where}/other-state",
    "store.ca": "{where}/ca",
    "store.cluster": "other",
    "store.command": ["/opt/store", "hunter2"],
    "store.device": "{where}/disk",
    "store.endpoints": ["{nobody}"],
    "store.exec_file": "{where}/exec",
    "store.host_id": 2,
    "store.io_timeout": "5s",
    "store.path": "{where}/other.sqlite",
    "store.renew": "4s",
    "store.schema": 2,
    "store.server_name": "etcd.example",
    "store.socket": "{where}/store.sock",
    "store.token_file": "{where}/token",
    "store.ttl": "40s",
}
PAIRS = {"store.cert": "store.key", "store.username": "store.password_file"}  # valid only together
ETCD: dict[str, object] = {"store.kind": "etcd", "store.endpoints": ["{nobody}"]}


class Node:
    """Daemon and keeper on one file of settings. No store answers at its endpoint."""

    def __init__(self, where: Path, nobody: str) -> None:
        self.lab = Lab(where)
        self.where = where
        self.file = where / "enforcer.toml"
        self._nobody = nobody
        self.configure({})

    def configure(self, more: dict[str, object]) -> None:
        places = {f"paths.{key}_dir": f"{{where}}/{key}" for key in ("run", "state", "log")}
        usual = {"node.name": "node-1", "daemon.group": "no-such-group", "store.path": "{where}/leases.sqlite"}
        usual["fencing.node-3"] = {"agent": "fence_ipmilan"}
        paths = {"paths.bpffs": "{where}/no-gate", "paths.policy_dirs": ["{where}/policy.d"]}
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in {**places, **usual, **paths, **more}.items())
        text = "".join(lines).replace('": ', '" = ')
        self.file.write_text(text.replace("{where}", str(self.where)).replace("{nobody}", self._nobody))
        self.file.chmod(0o600)

    @asynccontextmanager
    async def keeping(self) -> AsyncIterator[None]:
        self.keeper = Keeper(settings.load(self.file, fencing=False), watches=False)
        with (self.where / "run/keeper.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            task = asyncio.create_task(self.keeper.run())
            await asyncio.sleep(0)
            try:
                yield
            finally:
                self.keeper.stop()
                await task

    @asynccontextmanager
    async def serving(
        self, change: Callable[[StartOptions], StartOptions] = lambda start: start
    ) -> AsyncIterator[None]:
        start = change(StartOptions(settings.load(self.file), pinned=False, root=self.where / "root"))
        async with AsyncExitStack() as stack:
            self.parts = await assemble(start, self.lab.gate.in_force(), DaemonTasks(), stack)
            yield

    def play(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def with_both() -> None:
            async with self.keeping(), self.serving():
                await scenario()

        run(with_both())

    async def reload(self) -> dict[str, Any]:
        self.keeper.reload()
        return await self.parts.reload.answer({})

    async def status(self) -> dict[str, Any]:
        return await self.lab.ask("status")

    async def pending(self) -> dict[str, tuple[str, list[str]]]:
        return {each["setting"]: (each["step"], each["programs"]) for each in (await self.status())["pending"]}

    async def codes(self) -> set[str]:
        return CODES & {finding.code for finding in own.node_findings(await self.status())}


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    for module in "store", "session":
        monkeypatch.setattr(f"enforcer.stores.etcd.{module}.CALL_S", 0.01)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield Node(tmp_path, f"http://127.0.0.1:{closed.getsockname()[1]}")


def test_every_setting_has_its_step_and_is_tried() -> None:
    names = {f"{each.section}.{each.key}" for each in SETTINGS}
    assert set(CHANGES) == names | {"disks.*", "fencing.*"}
    one_value = {"daemon.on_conflict"}
    assert names - {*OTHER, *PAIRS, *PAIRS.values(), *one_value} == {"store.kind"}  # which has a test of its own


def test_the_manual_gives_each_setting_its_step() -> None:
    page = (Path(__file__).parents[4] / "docs/man/enforcer.toml.5").read_text()
    paragraphs = page.partition(".SH CHANGES")[2].split(".TP\n")[1:]
    words = {
        step: re.findall(r"[\w\[\]]+", text.splitlines()[1]) for step, text in zip(ApplyStep, paragraphs, strict=False)
    }
    for name, (step, _) in CHANGES.items():
        section, key = name.split(".")
        confirmed = name in ("store.kind", "store.cluster", "store.device")
        assert confirmed or key in words[step] or f"[{section}]" in words[step], name


def test_each_changed_setting_is_named_until_its_step_is_taken(node: Node) -> None:
    edits = [{name: value} for name, value in OTHER.items() if not name.startswith("lost.")]
    edits += [{one: "/x" if one == "store.cert" else "x", other: "/y"} for one, other in PAIRS.items()]

    async def scenario() -> None:
        for edit in edits:
            await tried(node, {}, edit)

    node.play(scenario)


def test_each_changed_setting_of_lost_is_named_until_its_step_is_taken(node: Node) -> None:
    async def scenario() -> None:
        for name in (name for name in OTHER if name.startswith("lost.")):
            await tried(node, ETCD, {name: OTHER[name]})

    node.configure(ETCD)
    node.play(scenario)


async def tried(node: Node, before: dict[str, object], edit: dict[str, object]) -> None:
    names = sorted(edit)
    step, programs = change_of(names[0])
    node.configure(before | edit)
    status = await node.status()
    assert "hunter2" not in json.dumps(status)
    if step is ApplyStep.RELOAD:
        assert (status["files"]["not_reloaded"], status["pending"]) == (names, [])
        assert (await node.reload())["pending"] == []
        assert await node.codes() == set(), names
    else:
        # Etcd, sanlock.
        of_other_store = names[0].startswith("store.") and step in (ApplyStep.SESSION, ApplyStep.REBOOT)
        shown = "restart" if of_other_store else step
        expected = [{"setting": names[0], "step": shown, "programs": [p for p in programs if p in (KEEPER, DAEMON)]}]
        assert (status["files"], status["pending"]) == (SAME, expected)
        assert (await node.reload())["pending"] == expected
        assert await node.codes() == {"restart-pending"}, names
    node.configure(before)
    await node.reload()
    assert await node.codes() == set(), names


def test_each_program_reads_only_the_settings_that_the_table_gives_it(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = set[str]()

    def watch(name: str, slot: Any) -> property:
        def get(section: object) -> object:
            file = sys._getframe(1).f_code.co_filename
            if "/enforcer/" in file and "/enforcer/settings/" not in file and not file.endswith("/in_force.py"):
                read.add(name)
            return slot.__get__(section)

        return property(get, slot.__set__)

    async def scenario() -> None:
        async with node.keeping():
            await until(lambda: node.keeper._access)
        assert {"lost.cut", "keeper.restart"} <= read and {
            n for n in read if KEEPER not in CHANGES[n].programs
        } == set()
        read.clear()
        async with node.serving():
            await node.status()
        only_checked = {"lost.cut", "lost.watchdog"}  # Settings.deadlines() has them, and the daemon takes only its ttl
        assert "lvm.programs" in read and {n for n in read if DAEMON not in CHANGES[n].programs} <= only_checked

    for each in SETTINGS:
        owner = SECTIONS[each.section]
        monkeypatch.setattr(owner, each.attribute, watch(f"{each.section}.{each.key}", getattr(owner, each.attribute)))
    node.configure(ETCD | {"lost.hypervisor_pauses": "no"})
    run(scenario())


def test_a_setting_is_pending_until_each_of_its_programs_has_restarted(node: Node) -> None:
    async def scenario() -> None:
        async with node.keeping():
            node.configure({"keeper.progress_timeout": "7s"})
            async with node.serving():
                assert await node.pending() == {"keeper.progress_timeout": ("restart", [KEEPER])}
        async with node.serving(), node.keeping():
            assert await node.codes() == set()

    run(scenario())


@pytest.mark.parametrize(("name", "step"), [("node.name", "drain"), ("lost.cut", "drain"), ("paths.run_dir", "reboot")])
def test_no_restart_is_named_that_would_apply_another_setting_unsafely(
    node: Node, monkeypatch: pytest.MonkeyPatch, name: str, step: str
) -> None:
    # The keeper reaches no store, so each of its tries would erase the session that is written below.
    monkeypatch.setattr("enforcer.keeper.duties.write_session", lambda *_: None)

    async def scenario() -> None:
        edits = ETCD | {"store.renew": "4s", name: OTHER[name]}
        node.configure(edits)
        assert {each for each, _ in (await node.pending()).values()} == {step}
        node.configure(edits | {"store.ttl": "120s"})
        write_session(node.where / "run", SessionFacts(1, 1, 30))
        pending = await node.pending()
        assert (pending["store.renew"][0], pending["store.ttl"][0]) == (step, step.replace("drain", "session"))
        (ttl,) = (each for each in own.node_findings(await node.status()) if each.code == "ttl-pending")
        assert ttl.remedy.endswith("systemctl reboot" if step == "reboot" else "new-session")

    node.configure(ETCD)
    node.play(scenario)


def test_a_restart_does_not_hide_that_the_gate_is_pinned_elsewhere(node: Node) -> None:
    async def scenario() -> None:
        async with node.keeping():
            node.configure({"paths.bpffs": "{where}/other-gate"})
        (node.where / "no-gate/maps").mkdir(parents=True)
        (node.where / "no-gate/maps/deadline").touch()
        for _ in range(2):
            async with node.keeping(), node.serving():
                assert await node.pending() == {"paths.bpffs": ("reboot", [KEEPER])}

    run(scenario())


def test_a_reload_of_the_daemon_alone_leaves_the_endpoints_of_the_keeper(node: Node) -> None:
    async def scenario() -> None:
        node.configure(ETCD | {"store.endpoints": ["{nobody}", "{nobody}/"]})
        await node.parts.reload.reload()
        assert (await node.status())["files"]["not_reloaded"] == ["store.endpoints"]
        node.keeper.reload()
        assert await node.codes() == set()

    node.configure(ETCD)
    node.play(scenario)


def test_the_keeper_needs_a_restart_for_https_and_both_need_one_to_leave_sqlite(node: Node) -> None:
    async def scenario() -> None:
        node.configure({"store.endpoints": ["https://etcd.invalid:2379"], "store.ca": "/ca"})
        assert (await node.pending())["store.endpoints"][0] == "restart"
        node.configure(ETCD)
        await node.reload()
        assert await node.pending() == dict.fromkeys(ETCD, ("drain", [KEEPER, DAEMON]))

    node.play(scenario)


def test_another_cluster_in_the_file_differs_and_the_reload_says_that_it_is_not_applied(node: Node) -> None:
    async def scenario() -> None:
        membership.remember(settings.load(node.file))
        node.configure(ETCD | {"store.cluster": "other"})
        assert (await node.status())["files"]["not_reloaded"] == ["store"]
        told = await node.lab.ask("policy-reload")
        assert [each["code"] for each in told["findings"]] == ["cluster-changed"]
        assert await node.codes() == set()

    if os.geteuid():
        pytest.skip("only root may reload")
    node.configure(ETCD)
    node.play(scenario)


def test_the_session_s_ttl_is_shown_and_counts_for_the_takeover(node: Node) -> None:
    async def scenario() -> None:
        async with node.serving():
            write_session(node.where / "run", SessionFacts(1, 1, 20))
            status = await node.status()
            assert (status["store"]["ttl_s"], status["lost"]["worst_takeover_s"]) == (20, 25.5)
            (finding,) = (each for each in own.node_findings(status) if each.code in CODES)
            assert finding.code == "ttl-pending" and finding.remedy.endswith("enforcer store new-session")

    node.configure(ETCD | {"store.ttl": "120s"})
    run(scenario())


def test_sanlock_s_io_timeout_is_pending_until_the_node_joins_again(node: Node) -> None:
    async def scenario() -> None:
        write_state(node.where / "run", replace(read_state(node.where / "run"), io_timeout_s=5))
        node.configure({"store.kind": "sanlock", "store.device": "{where}/disk", "store.host_id": 1})
        assert (await node.pending())["store.io_timeout"] == ("reboot", [])

    node.play(scenario)


@pytest.mark.parametrize(
    ("text", "differs"),
    [
        (f"# a comment\n\n{RULE}", False),
        (RULE.replace('"db"', "'db'"), False),
        (RULE.replace("71ac", "71ad"), True),
        (RULE + 'on_mounted = ["/bin/true"]\n', True),
        (RULE + 'wait = "0s"\n', True),
        ("", True),
    ],
    ids=["comment", "quotes", "mask", "command", "no wait", "no rule"],
)
def test_an_edited_policy_differs_until_the_reload_if_it_means_something_else(
    node: Node, text: str, differs: bool
) -> None:
    async def scenario() -> None:
        file.write_text(text)
        node.file.write_text(f"# a comment\n{node.file.read_text()}")
        assert (await node.status())["files"] == SAME | {"policy_differs": differs}
        assert await node.codes() == ({"files-differ"} if differs else set())
        await node.reload()
        assert await node.codes() == set()

    file = node.where / "policy.d/20-db.toml"
    file.write_text(RULE)
    node.play(scenario)


@pytest.mark.parametrize("name", ["policy.d/90-default.toml", "enforcer.toml"])
def test_a_failed_reload_shows_the_place_of_the_error_and_quotes_nothing(
    node: Node, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        good = file.read_text()
        file.write_text("hunter2 = 1\n" + good)
        with pytest.raises(BadConfiguration):
            await node.reload()
        status = await node.status()
        assert status["files"]["mistakes"] == [f"{file}:1"] and "hunter2" not in json.dumps(status)
        assert await node.codes() == {"files-differ"}
        file.write_text(good)
        assert await node.codes() == set()

    file = node.where / name
    node.play(scenario)
    assert "the policy was not reloaded" in caplog.text


def test_options_of_the_command_line_are_no_difference(node: Node) -> None:
    def with_options(start: StartOptions) -> StartOptions:
        paths = replace(start.settings.paths, policy_dirs=(str(node.where / "policy.d"),))
        return replace(start, settings=replace(start.settings, paths=paths), audit_only=True, policy_given=True)

    async def scenario() -> None:
        async with node.serving(with_options):
            (node.where / "policy.d/20-db.toml").write_text(f"# a comment\n{RULE}")
            assert await node.codes() == set()

    (node.where / "policy.d/20-db.toml").write_text(RULE)
    node.configure({"paths.policy_dirs": ["/nowhere"]})
    run(scenario())


def test_the_daemon_notices_an_edit_unasked_and_parses_only_what_has_changed(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[files.ConfigFileWatch] = []
    parsed: list[object] = []
    look = files.ConfigFileWatch._check
    load = files.load_policy
    monkeypatch.setattr(files, "_EVERY_S", 0.01)
    monkeypatch.setattr(files.ConfigFileWatch, "_check", lambda self, taken: (look(self, taken), looks.append(self)))
    monkeypatch.setattr(files, "load_policy", lambda *args, **more: parsed.append(args) or load(*args, **more))

    async def scenario() -> None:
        await until(lambda: len(looks) > 2)
        assert not parsed
        (node.where / "draft").write_text(RULE)
        (node.where / "draft").rename(node.where / "policy.d/20-db.toml")
        await until(lambda: looks[0].found.policy_differs)
        count = len(looks)
        await until(lambda: len(looks) > count + 2)
        assert len(parsed) <= 2  # the edit may have come between a stamp and its parse
        await node.parts.reload.reload()
        assert not looks[0].found.policy_differs

    node.play(scenario)


def test_files_on_a_disk_that_hangs_cost_one_thread_and_no_answer(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    back = threading.Event()
    waiting: list[str] = []

    async def scenario() -> None:
        monkeypatch.setattr(files, "_WAIT_S", 0.05)
        monkeypatch.setattr(files, "read_bytes", lambda file, _: waiting.append(file) or back.wait(60))
        try:
            for _ in range(3):
                assert (await node.status())["files"] == SAME
            await until(lambda: waiting)
            assert len(waiting) == 1
        finally:
            back.set()

    node.play(scenario)
