# SPDX-License-Identifier: GPL-2.0-or-later
"""A node stays in the cluster that it remembers, whatever its settings name, until the change is confirmed."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import tempfile
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer import settings
from enforcer.cli.main import main
from enforcer.daemon.config.cluster_memory import ClusterMemory
from enforcer.health import own
from enforcer.install import cluster_change
from enforcer.keeper.in_force import KeeperStatePublisher
from enforcer.keeper.watchdog_control import UseProbe
from enforcer.model.lease import Holder, NodeRecord
from enforcer.node.identity import write_session
from enforcer.node.run_files import write_deadline
from enforcer.settings import Settings, SettingsErrors, membership
from enforcer.settings.sections import StoreIdentity
from tools.rig.tables import DictTables

SAMPLES = Path(__file__).parents[2] / "compat/samples"
ETCD = '[store]\nkind = "etcd"\ncluster = "prod"\nendpoints = ["http://192.0.2.1:2379"]\nttl = "40s"\n'
CUT = '[lost]\ncut = "6s"\n'
SANLOCK = '[store]\nkind = "sanlock"\ncluster = "prod"\ndevice = "/dev/leases"\nhost_id = 1\n'
EXTERNAL = '[store]\nkind = "external"\ncluster = "prod"\nsocket = "/run/peer"\n'
COMMAND = EXTERNAL.replace('socket = "/run/peer"', 'command = ["/bin/peer", "--password", "hunter2"]')
KUBERNETES = '[store]\nkind = "kubernetes"\nendpoints = ["https://192.0.2.1:6443"]\nca = "/ca"\ntoken_file = "/t"\n'
TLS = ETCD.replace("http:", "https:").replace(".1:", ".2:") + 'ca = "/ca"\ncert = "/cert"\nkey = "/key"\n'


class Node:
    """The files of one node."""

    def __init__(self, where: Path) -> None:
        self.file = where / "enforcer.toml"
        self.run = where / "run"
        self.state = where / "state"
        self.gate: DictTables | None = DictTables()

    def write(self, text: str) -> Settings:
        paths = f'run_dir = "{self.run}"\nstate_dir = "{self.state}"\nbpffs = "{self.run}/pins"\n'
        self.file.write_text(f"{text}[paths]\n{paths}")
        return settings.load(self.file)

    def join(self, text: str, peers: Sequence[str] = ("peer",)) -> Settings:
        joined = self.write(text)
        one_round(ClusterMemory(joined, lambda: joined), joined.node.name, *peers)
        return joined

    def open_session(self) -> None:
        self.run.mkdir(exist_ok=True)
        write_deadline(self.run, 1, cut_s=0, watchdog_s=0)

    def reboot(self) -> None:
        shutil.rmtree(self.run)

    def move(self, runner=None) -> None:
        cluster_change.move(settings.load(self.file), settings.load(self.file, as_written=True), runner)


class InThisThread(ThreadPoolExecutor):
    def submit(self, call, /):
        done = Future()
        done.set_result(call())
        return done


def one_round(daemon: ClusterMemory, *names: str) -> None:
    """The store answers, and knows these nodes."""

    async def nodes() -> list[NodeRecord]:
        return [NodeRecord(Holder(name, "boot", "session"), "", (), live=True) for name in names]

    async def play() -> None:
        asyncio.get_running_loop().set_default_executor(InThisThread())
        await daemon.on_store_read(SimpleNamespace(nodes=nodes))
        writing = asyncio.create_task(daemon.run())
        for _ in range(5):
            await asyncio.sleep(0)
        assert not writing.done()

    asyncio.run(play())


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_old_store: None) -> Node:
    made = Node(tmp_path)
    monkeypatch.setattr(UseProbe, "tables", lambda _: made.gate)
    return made


def name_host(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    now = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((now[0], name, *now[2:])))


@pytest.mark.parametrize("rebooted", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (ETCD + CUT, ETCD.replace("prod", "prdo") + CUT),
        (ETCD + CUT, ETCD.replace('cluster = "prod"\n', "")),
        (ETCD + CUT, CUT),  # by itself this file is refused, because sqlite has no cut
        ('[node]\nname = "node-7"\n' + ETCD + CUT, ""),
        (ETCD, TLS.replace("prod", "test")),
        (ETCD, SANLOCK),
        (SANLOCK, ETCD + CUT),
        (SANLOCK, SANLOCK.replace("prod", "prdo")),
        (SANLOCK, SANLOCK.replace("/dev/leases", "/dev/other")),
        (KUBERNETES, ""),
        (KUBERNETES, ETCD),
        (EXTERNAL, EXTERNAL.replace("prod", "prdo")),
        (EXTERNAL, ""),
        (COMMAND, COMMAND.replace("prod", "prdo")),
    ],
)
def test_a_node_stays_in_its_cluster_with_its_name_and_its_cut(node: Node, before, after, rebooted: bool) -> None:
    joined = node.join(before)
    if rebooted:
        node.reboot()
    now = node.write(after)
    assert now == joined and settings.load_for_repair(node.file) == joined
    assert after == CUT or membership.apply_membership(settings.load(node.file, as_written=True)).change == now.change
    assert now.change and not now.change.obstacle and now.change.remembered == StoreIdentity.of(joined.store)


def test_a_node_stays_when_its_whole_file_is_lost(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    joined = node.join(ETCD + CUT)
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(node.file))
    monkeypatch.setattr(settings, "Settings", lambda: Settings(paths=joined.paths))  # as if these were the defaults
    node.file.unlink()
    assert settings.load() == replace(joined, file="")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (ETCD, TLS),
        (ETCD, ETCD.replace("40s", "50s") + CUT),
        ("", ETCD),
        ('[store]\ncluster = "one"\n', '[store]\ncluster = "two"\n'),
        (KUBERNETES, KUBERNETES.replace(".1:", ".2:").replace("/ca", "/new") + 'cluster = "ignored"\n'),
        (EXTERNAL, COMMAND),
        (SANLOCK, SANLOCK.replace("host_id = 1", "host_id = 2")),
    ],
)
def test_another_path_to_the_same_leases_is_no_change_and_neither_is_leaving_sqlite(node: Node, before, after) -> None:
    node.join(before)
    now = node.join(after)
    assert now.change is None and now == settings.load(node.file, as_written=True)
    if now.store.renews:  # the new way is the one that is remembered
        assert node.write("") == now


def test_another_link_to_the_disk_of_sanlock_is_no_change(node: Node, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/dev/leases")
    node.join(SANLOCK)
    assert node.write(SANLOCK.replace("/dev/leases", str(tmp_path / "link"))).change is None


def test_an_error_in_the_file_is_still_reported(node: Node) -> None:
    node.join(ETCD)
    for text in (ETCD.replace("cluster", "clustr"), '[daemon]\non_conflict = "cut"\n'):
        with pytest.raises(SettingsErrors):
            node.write(text)


def test_the_command_of_an_external_store_is_not_written_down(node: Node) -> None:
    node.join(COMMAND)
    assert all("hunter2" not in (place / membership.FILE).read_text() for place in (node.run, node.state))
    assert "command is not remembered" in membership.obstacle(node.write(""))


def test_only_a_confirmation_replaces_the_memory(node: Node) -> None:
    joined = node.join(ETCD)
    node.write(SANLOCK)
    membership.remember(settings.load(node.file, as_written=True))
    assert settings.load(node.file) == joined


def test_a_state_directory_that_takes_nothing_is_made_up_for_until_the_reboot(node: Node, caplog) -> None:
    node.state.write_text("")
    node.join(ETCD)
    assert "cannot save this node's cluster" in caplog.text
    assert node.write("").store.cluster == "prod"


def test_a_damaged_memory_is_made_up_for_by_its_copy_and_mended(node: Node) -> None:
    joined = node.join(ETCD)
    (node.state / membership.FILE).write_bytes(b"\0" * 100)
    assert node.write("") == joined
    membership.remember(joined)
    node.reboot()
    assert node.write("") == joined


def test_a_memory_that_is_cut_off_anywhere_names_no_cluster_until_a_confirmation(node: Node) -> None:
    node.join(ETCD)
    node.reboot()
    whole = (node.state / membership.FILE).read_bytes()
    for length in range(len(whole)):
        (node.state / membership.FILE).write_bytes(whole[:length])
        assert "is damaged" in membership.obstacle(settings.load(node.file))
    node.move()
    assert settings.load(node.file).change is None


@given(st.binary(), st.integers(0, 250))
def test_no_damage_keeps_the_settings_from_loading(damage: bytes, at: int) -> None:
    with tempfile.TemporaryDirectory() as where:
        node = Node(Path(where))
        node.state.mkdir()
        whole = (SAMPLES / "0.4.0/cluster.toml").read_bytes()
        (node.state / membership.FILE).write_bytes(whole[:at] + damage + whole[at:])
        assert node.write("").change is not None


@given(st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1), max_size=3))
def test_any_text_is_remembered_as_it_is(masks: list[str]) -> None:
    with tempfile.TemporaryDirectory() as where:
        node = Node(Path(where))
        joined = node.write(ETCD)
        joined = replace(joined, lost=replace(joined.lost, reservation=tuple(masks)))
        membership.remember(joined)
        assert node.write("") == joined


def test_the_stored_sample_opens_whole(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    name_host(monkeypatch, "node-1")
    monkeypatch.setattr(membership, "hardware_identity", lambda: "7c9e6679-7425-40de-944b-e07fc1f90ae7")
    node.state.mkdir()
    shutil.copy(SAMPLES / "0.4.0/cluster.toml", node.state)
    now = node.write("")
    assert not membership.obstacle(now)
    assert (now.node.name, now.store.kind, now.store.cluster, now.store.ttl_s) == ("node-1", "etcd", "prod", 40)
    assert (now.store.endpoints, now.store.key, now.lost.cut_s) == (("https://192.0.2.2:2379",), "/key", 6)


def noted(node: Node, **revisions: int) -> None:
    """Leave what a released version leaves."""
    (past,) = json.loads((SAMPLES / "stores/etcd-cluster.json").read_text()).values()
    node.state.mkdir()
    body = {name: {**past, "revision": revision} for name, revision in revisions.items()}
    (node.state / membership.ETCD_FILE).write_text(json.dumps(body))


@pytest.mark.parametrize("text", [ETCD, SANLOCK, EXTERNAL, KUBERNETES, ""])
@pytest.mark.parametrize("revisions", [{}, {"prod": 9}, {"default": 90, "prod": 9, "test": 3}, {"never-read": 0}])
def test_an_upgrade_needs_no_confirmation(node: Node, text: str, revisions: dict[str, int]) -> None:
    noted(node, **revisions)
    if text:  # sqlite has no session
        node.open_session()
    assert node.write(text).change is None


def test_a_store_that_is_lost_at_the_upgrade_is_an_obstacle_to_each_program(node: Node) -> None:
    noted(node, prod=9)
    node.open_session()
    assert "has had a session" in membership.obstacle(node.write(""))
    write_session(node.run, None, "the keeper tells of the obstacle")
    assert membership.obstacle(node.write(""))
    node.move()
    assert settings.load(node.file).change is None


def test_a_node_that_once_tried_etcd_may_leave_sqlite_for_another_cluster(node: Node) -> None:
    noted(node, prod=9)
    node.join("")
    assert node.write(ETCD.replace("prod", "new")).change is None


@pytest.mark.parametrize("sample", sorted(SAMPLES.glob("**/etcd-cluster.json")), ids=lambda path: path.parts[-3])
def test_a_slip_that_the_upgrade_would_apply_is_caught(node: Node, sample: Path) -> None:
    node.state.mkdir()
    shutil.copy(sample, node.state)
    assert membership.obstacle(node.write(ETCD))  # it may be a clone, or the name may be a corrected one
    node.open_session()
    now = node.write(ETCD)
    assert now.store.cluster == "c/1" and now.change and not now.change.obstacle


def test_a_slip_at_the_upgrade_hides_no_other_error(node: Node) -> None:
    noted(node, other=9)
    with pytest.raises(SettingsErrors, match="Raise ttl"):
        node.write(ETCD + CUT.replace("6s", "39s"))


def test_no_guess_is_made_among_several_earlier_names(node: Node) -> None:
    noted(node, one=9, two=90)
    assert "several others (one, two)" in membership.obstacle(node.write(ETCD))
    node.move()
    assert settings.load(node.file).change is None


@pytest.mark.parametrize("after", [ETCD.replace("prod", "test"), KUBERNETES, ""])
def test_a_confirmation_holds_over_a_reboot(node: Node, after: str) -> None:
    node.join(ETCD)
    node.write(after)
    node.move()
    assert settings.load(node.file).change is None
    node.reboot()
    assert settings.load(node.file) == settings.load(node.file, as_written=True)


def test_the_check_of_the_settings_reports_what_is_written_and_warns(node: Node, capsys) -> None:
    node.join(ETCD)
    node.write(ETCD.replace("prod", "prdo"))
    assert main(["config", "check", str(node.file), "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    (warning,) = said["warnings"]
    assert said["settings"]["store"]["cluster"] == "prdo" and 'stays in the cluster "prod"' in warning["message"]
    assert warning["remedy"].endswith("enforcer store confirm")


@pytest.mark.parametrize("rebooted", [False, True])
@pytest.mark.parametrize("differs", ["host name", "hardware", "node name"])
def test_a_clone_does_not_join_the_cluster_of_its_template(node: Node, monkeypatch, differs, rebooted) -> None:
    name_host(monkeypatch, "template")
    node.join(ETCD.replace("prod", "test"))
    if rebooted:
        node.reboot()
    if differs == "host name":
        name_host(monkeypatch, "node-5")
    if differs == "hardware":
        monkeypatch.setattr(membership, "hardware_identity", lambda: "another")
    assert "another machine" in membership.obstacle(
        node.write('[node]\nname = "n5"\n' * (differs == "node name") + ETCD)
    )
    node.move()
    assert settings.load(node.file).change is None


def test_a_node_that_was_alone_does_not_return_to_a_corrected_name_after_a_reboot(node: Node) -> None:
    joined = node.join(ETCD.replace("prod", "prdo"), peers=())
    assert node.write(ETCD) == joined  # its disks may be mounted
    node.reboot()
    assert "no other node" in membership.obstacle(node.write(ETCD))


def test_a_peer_that_was_seen_once_is_remembered(node: Node) -> None:
    node.join(ETCD)
    joined = node.join(ETCD, peers=())
    node.reboot()
    assert node.write("") == joined and not membership.obstacle(node.write(""))


def test_the_times_of_a_keeper_that_was_restarted_alone_are_remembered(node: Node) -> None:
    started = node.write(ETCD)
    daemon = ClusterMemory(started, lambda: started)
    keeper = node.write(ETCD.replace("40s", "60s") + CUT + 'watchdog = "/dev/watchdog1"\nhypervisor_pauses = "no"\n')
    node.run.mkdir()
    KeeperStatePublisher(keeper).start()
    one_round(daemon)
    assert node.write("") == keeper


@pytest.mark.parametrize("name", ["_n1", "n+1", "nöde", "node.", "n\udcff"])
def test_an_unusual_host_name_does_not_damage_the_memory(node: Node, monkeypatch, name: str) -> None:
    name_host(monkeypatch, name)
    joined = node.join(ETCD)
    assert node.write(ETCD).change is None
    assert node.write("") == joined and not membership.obstacle(node.write(""))


def test_nothing_is_written_that_cannot_be_read_back(node: Node) -> None:
    joined = node.join(ETCD)
    with pytest.raises(OSError, match="read back"):
        membership.confirm(replace(joined, store=replace(joined.store, ttl_s=0.0)))
    node.reboot()
    assert node.write("") == joined


@pytest.mark.parametrize("by", ["daemon", "command"])
def test_a_link_that_appears_late_is_remembered_for_the_next_boot(node: Node, tmp_path, monkeypatch, by: str) -> None:
    link = tmp_path / "link"
    node.join(SANLOCK, peers=())
    node.reboot()
    started = node.write(SANLOCK.replace("/dev/leases", str(link)))
    assert started.change and not started.change.obstacle
    link.symlink_to("/dev/leases")
    if by == "daemon":
        one_round(daemon := ClusterMemory(started, lambda: started))
        assert daemon.status() == {}
        node.reboot()
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr(settings, "load", partial(settings.load, euid=os.getuid()))
        assert main(["store", "confirm", "--config", str(node.file)]) == 0
    link.unlink()
    assert settings.load(node.file).change is None


@pytest.mark.parametrize(
    ("before", "code", "severity", "step"),
    [(ETCD, "cluster-changed", "warning", "reload"), (COMMAND, "no-cluster", "critical", "restart")],
)
def test_the_finding_names_the_step_that_helps(node: Node, before, code, severity, step) -> None:
    node.join(before)
    now = node.write("")
    (found,) = (each for each in own.node_findings(ClusterMemory(now, lambda: now).status()) if each.code == code)
    assert found.severity == severity and step in found.remedy
    for remedy in (found.remedy, now.change.remedy):  # drain fails if the old store is gone
        assert remedy.endswith("enforcer store confirm") and "drain" not in remedy
