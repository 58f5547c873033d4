# SPDX-License-Identifier: GPL-2.0-or-later
"""The chart's pod and installer on a host below a directory. tests/vm/kubernetes has real nodes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from lab_day import enforcer
from lab_machine import three_luns

from enforcer import settings
from enforcer.chart import installer, places, system_files, values
from enforcer.chart.pod import NextStep
from enforcer.chart.trees import Trees
from enforcer.chart.visit import HostVisit
from enforcer.install import layout
from enforcer.install.kubernetes.files import ORDER, first_rule
from enforcer.install.node import InstallRoot
from enforcer.policy import parse
from enforcer.util.errors import EnforcerError
from tools.packaging import deb, tree
from tools.rig.machine import Machine

ENFORCING = layout.KUBERNETES_POLICY.read_text()
AUDITING = first_rule(audit=True)
RULE = f"{layout.POLICY}/70-kubernetes.toml"
DEFAULTS = {"policy": "", "settings": {}, "kubeconfig": "", "remove": False, "removeFrom": []}
ETCD = "30 1 8:33 / /var/lib/etcd rw - ext4 /dev/sdc1 rw\n"
READER = "31 1 8:49 / /var/lib/kubelet/plugins/kubernetes.io/csi/a/b/globalmount ro - ext4 /dev/sdd1 ro\n"
SAN = first_rule(audit=False, leases=False).replace('= "kubernetes"', '= "san"')


class Killed(BaseException):
    """The installer ends here."""


class Node:
    """A host whose systemd runs the installer in this process, and notes all other commands."""

    def __init__(self, place: Path) -> None:
        self.images = place / "images"
        self.machine = three_luns(Machine(place / "host"))
        self.root = InstallRoot(place / "host")
        self.trees = Trees(self.root)
        self.commands: list[str] = []
        self.findings: list[dict[str, object]] = []
        self.kill_at = ""
        self.failing = ""
        self.leases = self.newer_tables = self.others_record = False
        self.obstacle = self.verifier = ""
        self.apart: dict[str, set[bytes]] = {}

    def visit(self, name: str = "1", **given: object) -> tuple[NextStep, str, str]:
        (self.images / name / "bin").mkdir(parents=True, exist_ok=True)
        (self.images / name / places.INTERPRETER).write_text(name)
        self.commands.clear()
        text = json.dumps(DEFAULTS | given)
        visit = HostVisit(
            self.root, "n1", self.images / name, text, self._run, lambda: self.obstacle, lambda: self.verifier
        )
        step, told = visit.run()
        return step, told.reason, told.message

    def _run(self, command: Sequence[str]) -> tuple[int, str]:
        if command[0] == "systemd-run":
            return self._installer(Path(command[-5]).parents[1].name)
        line = " ".join((Path(command[0]).name, *command[1:]))
        self.commands.append(line)
        if line == self.kill_at:
            self.kill_at = ""
            raise Killed
        if line == self.failing:
            return 1, ""
        if "status" in command:
            return 0, json.dumps({"findings": self.findings})
        if "setup" in command:
            self.put(ORDER, "")
        if "setup" in command and not self.root.at(RULE).exists():
            self.put(RULE, first_rule(audit="--audit" in command))
        return 0, ""

    def _installer(self, name: str) -> tuple[int, str]:
        def end_enforcement() -> None:
            if self.leases:
                raise EnforcerError("this node holds leases")

        def restart() -> bool:
            return not self._run(["restart"])[0]

        def mounted(path: str) -> set[bytes]:
            return self.apart.get(path, set())

        host = installer.ChartHost(self.root, self._run, mounted, lambda _: self.newer_tables, restart, end_enforcement)
        host = replace(host, joins_trial=lambda _: self.others_record)
        wanted = values.parse(self.text(installer.VALUES), "n1")
        try:
            installer.remove(host) if wanted.remove else installer.install(host, name, wanted)
        except EnforcerError as error:
            return 1, installer.describe_error(error)
        return 0, ""

    def put(self, path: str, text: str) -> None:
        self.root.at(path).parent.mkdir(parents=True, exist_ok=True)
        self.root.at(path).write_text(text)

    def text(self, path: str) -> str:
        return self.root.at(path).read_text()

    def files(self, *tops: str) -> dict[str, str]:
        found = (path for top in tops or ("etc", "opt", "usr") for path in self.root.at(top).rglob("*"))
        return {f"/{path.relative_to(self.root.at('/'))}": path.read_text() for path in found if path.is_file()}

    def kept_trees(self) -> list[str]:
        return sorted({path.name for path in self.root.at(places.HOME).iterdir()} - {"current", "files"})


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr("enforcer.chart.trees._flush", lambda _: None)  # it would write out the whole test run
    return Node(tmp_path)


@pytest.mark.parametrize(
    ("old", "has_gate", "replaced"), [("0.5.0-ab", True, False), ("0.5.0-ab", False, True), ("0.6.0-ab", True, True)]
)
def test_a_version_before_0_6_stays_while_its_gate_is_loaded(node: Node, old, has_gate, replaced) -> None:
    node.visit(old)
    if has_gate:
        node.root.at(settings.PathSettings().bpffs).mkdir(parents=True)
    message = node.visit("0.7.0-cd")[2]
    assert node.trees.current() == ("0.7.0-cd" if replaced else old)
    assert ("upgrade all nodes to 0.6.0 first" in message) != replaced


def test_a_new_node_enforces_and_needs_nothing_of_ours_below_usr(node: Node) -> None:
    assert node.visit()[:2] == (NextStep.REST, "Installed")
    assert node.commands[-2] == "enforcer setup --kubernetes"
    assert node.files("usr") == {}
    units = node.files("etc/systemd/system")
    commands = [line for text in units.values() for line in text.splitlines() if line.startswith("Exec")]
    assert f"ExecStart=/bin/sh {places.CURRENT}/lib/enforcer/start daemon 3" in commands
    assert [line for line in commands if "/usr/" in line] == []


@pytest.mark.parametrize("audit", [True, False])
def test_the_value_audit_decides_only_for_a_new_node(node: Node, audit: bool) -> None:
    for value in (audit, not audit):
        assert node.visit(audit=value)[1] == "Installed"
        assert node.text(RULE) == first_rule(audit=audit)


def test_the_generator_finds_its_early_copy(node: Node) -> None:
    node.visit()
    node.put("fstab", "/dev/sdz /srv/db ext4 x-enforcer,_netdev 0 0\n")
    made = node.root.at("made")
    made.mkdir()
    environment = {"SYSTEMD_FSTAB": str(node.root.at("fstab")), "SYSTEMD_PROC_CMDLINE": "quiet", "PATH": os.defpath}
    subprocess.run([node.root.at(layout.CHART_GENERATOR), made], env=environment, check=True)
    assert (made / "srv-db.mount.d").is_dir()


def test_a_node_needs_no_copy_of_the_shipped_defaults() -> None:
    assert parse.load([layout.KUBERNETES_POLICY.with_name("90-default.toml")]).digest == parse.parse("").digest


def test_a_new_policy_is_reloaded_and_default_values_keep_it(node: Node) -> None:
    node.visit(audit=True)
    node.visit(policy=ENFORCING)
    assert "enforcer policy reload" in node.commands and "restart" not in node.commands
    for name in "12":
        node.visit(name)
        assert (node.text(RULE), node.commands[-2]) == (ENFORCING, "enforcer setup --kubernetes")


@pytest.mark.parametrize(
    "own",
    [
        ENFORCING,
        SAN,
        AUDITING,
        '[defaults]\nmulti_attached = "lease"\n',
        '[defaults]\nmulti_attached = "refuse"\n',
        '[defaults]\nunknown = "refuse"\n',
        '[defaults]\nimplicit = "refuse"\n',
    ],
    ids=lambda own: repr(own[-28:]),
)
def test_default_values_do_not_weaken_a_policy_in_another_file(node: Node, own: str) -> None:
    node.put(f"{layout.POLICY}/80-site.toml", own)
    for _ in range(2):
        assert node.visit()[:2] == (NextStep.REST, "InstalledWithoutRule")
    assert parse.load([node.root.at(layout.POLICY)]).digest == parse.parse(own).digest
    assert node.visit(policy=SAN.replace('"san"', '"pods"'))[1] == "Installed"


@pytest.mark.parametrize(
    "own",
    [SAN.replace('"enforce"', '"audit"'), '[defaults]\nunknown = "permit"\n'],
    ids=["rule", "lenient"],
)
def test_a_node_whose_own_policy_asks_for_no_refusal_starts_in_mode_audit(node: Node, own: str) -> None:
    node.put(f"{layout.POLICY}/80-site.toml", own)
    node.put(f"{layout.POLICY}/90-default.toml", layout.KUBERNETES_POLICY.with_name("90-default.toml").read_text())
    assert node.visit()[1] == "Installed"
    assert (node.text(RULE), node.text(f"{layout.POLICY}/80-site.toml")) == (AUDITING, own)


@pytest.mark.parametrize("own", [SAN.replace('"enforce"', '"off"'), '[defaults]\ndeadline = "10s"\n'])
def test_a_node_with_only_an_exemption_or_a_deadline_enforces(node: Node, own: str) -> None:
    node.put(f"{layout.POLICY}/05-own.toml", own)
    node.visit()
    assert node.text(RULE) == ENFORCING


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"policy": ENFORCING.replace('"enforce"', '"enforse"')}, "policy:9: "),
        ({"settings": {"keeper": {"progres_timeout": "30s"}}}, "progres_timeout"),
        ({"settings": {"keeper": {"progress_timeout": 30.5}}}, "progress_timeout"),
        ({"policy": "# made from a template\n"}, "no rule"),
        ({"unheard": 1}, "same version"),
    ],
)
def test_an_error_fails_the_upgrade_and_changes_nothing(node: Node, given: dict, said: str) -> None:
    node.visit(policy=ENFORCING)
    before = node.files("etc")
    step, reason, message = node.visit("2", **given)
    assert (step, reason) == (NextStep.RETRY, "InstallationFailed") and said in message
    assert (node.files("etc"), node.trees.current()) == (before, "1")
    assert "restart" not in node.commands


@pytest.mark.parametrize("policy", [ENFORCING, SAN, '[defaults]\nimplicit = "refuse"\n'], ids=["ours", "san", "all"])
def test_a_policy_that_would_refuse_a_disk_of_the_node_itself_at_boot_is_not_taken(node: Node, policy: str) -> None:
    node.machine.mountinfo(ETCD)
    assert node.visit(policy=AUDITING)[0] is NextStep.REST
    assert "sdc1 holds /var/lib/etcd" in node.visit(policy=policy)[2]
    assert node.text(RULE) == AUDITING


def test_a_filesystem_of_the_node_does_not_keep_it_from_joining_a_trial(node: Node) -> None:
    node.machine.mountinfo(ETCD)
    assert "sdc1 holds /var/lib/etcd" in node.visit()[2]
    node.others_record = True
    assert "sdc1 holds /var/lib/etcd" in node.visit(policy=ENFORCING)[2]
    for _ in range(2):
        assert (node.visit()[1], node.text(RULE)) == ("Installed", AUDITING)


def test_a_filesystem_that_waits_for_the_gate_keeps_no_policy_out(node: Node) -> None:
    node.machine.mountinfo(ETCD.replace("/var/lib/etcd", "/srv/db"))
    node.put("/etc/fstab", "/dev/sdc1 /srv/db/ ext4 x-enforcer,_netdev 0 0\n")
    assert node.visit(policy=SAN)[1] == "Installed"


def test_a_filesystem_that_is_guarded_already_keeps_no_policy_out(node: Node) -> None:
    node.visit(policy=ENFORCING)
    node.machine.mountinfo(ETCD)
    assert node.visit(policy=f"{ENFORCING}# changed\n")[1] == "Installed"


@pytest.mark.parametrize(("mount", "said"), [(ETCD, "holds /var/lib/etcd"), (READER, "read-only")], ids=["own", "pod"])
def test_a_new_installation_checks_the_policy_that_a_removal_has_left(node: Node, mount: str, said: str) -> None:
    node.visit(policy=ENFORCING)
    node.visit(remove=True)
    node.machine.mountinfo(mount)
    assert said in node.visit()[2]
    assert node.trees.current() == ""


def test_a_reader_postpones_the_first_installation_and_stalls_no_rollout(node: Node) -> None:
    before = node.files("etc")
    node.machine.mountinfo(READER)
    assert node.visit()[:2] == (NextStep.WAIT, "InstallationPostponed")
    assert (node.files("etc"), node.trees.current()) == (before, "")
    node.machine.mountinfo("")
    assert node.visit()[1] == "Installed"


def test_a_reader_keeps_only_a_new_node_from_a_policy(node: Node) -> None:
    node.machine.mountinfo(READER)
    assert "kubectl drain" in node.visit(policy=AUDITING)[2]
    node.machine.mountinfo("")
    node.visit(policy=AUDITING)
    node.machine.mountinfo(READER)
    assert node.visit(policy=ENFORCING)[0] is NextStep.REST


def test_new_settings_restart_the_daemons_once_and_other_keys_stay(node: Node) -> None:
    node.put(layout.SETTINGS, '[node]\nname = "mine"\n')
    node.visit()
    for restarts in (True, False):
        node.visit(settings={"keeper": {"progress_timeout": "30s"}, "store": {"ttl": None}})
        assert ("restart" in node.commands) == restarts
    chosen = settings.parse(node.text(layout.SETTINGS)).as_dict()
    assert (chosen["node"]["name"], chosen["keeper"]["progress_timeout"]) == ("mine", "30s")


@pytest.mark.parametrize("command", ["systemctl daemon-reload", "restart"])
def test_the_next_pod_ends_an_upgrade_that_was_killed(node: Node, command: str) -> None:
    node.visit()
    node.kill_at = command
    with pytest.raises(Killed):
        node.visit("2")
    assert node.kept_trees() == ["1", "2"]
    node.visit("2")
    assert "restart" in node.commands and node.kept_trees() == ["2"]


def test_half_a_copy_is_no_tree(node: Node) -> None:
    node.put(f"{places.HOME}/.draft-killed/1/bin/python", "half")
    node.visit()
    assert (node.text(f"{places.CURRENT}/bin/python"), node.kept_trees()) == ("1", ["1"])


def test_an_old_tree_stays_while_a_process_runs_from_it(node: Node) -> None:
    node.visit()
    node.root.at("/proc/77").mkdir(parents=True)
    node.root.at("/proc/77/exe").symlink_to(f"/var{places.HOME}/1/bin/python")
    node.visit("2")
    assert node.kept_trees() == ["1", "2"]
    node.root.at("/proc/77/exe").unlink()
    node.visit("2")
    assert node.kept_trees() == ["2"]


def test_a_version_that_cannot_take_the_gate_over_is_not_switched_to(node: Node) -> None:
    node.visit("2")
    node.newer_tables = True
    step, _, message = node.visit("1")
    assert (step, node.trees.current()) == (NextStep.RETRY, "2") and message.endswith("enforcerd --detach")


def test_programs_that_the_kernel_refuses_fail_only_an_upgrade(node: Node) -> None:
    node.verifier = "the verifier refuses"
    assert node.visit()[:2] == (NextStep.REMIND, "CannotEnforce")
    node.verifier = ""
    node.visit()
    node.verifier = "the verifier refuses"
    assert (node.visit("2")[0], node.trees.current()) == (NextStep.RETRY, "1")


def test_an_obstacle_fails_a_change_only_while_the_old_daemon_runs(node: Node) -> None:
    node.visit()
    node.obstacle = "/etc is read-only"
    assert node.visit(policy=ENFORCING)[:2] == (NextStep.RETRY, "InstallationFailed")
    node.obstacle = "it has booted with enforcer=off"
    node.failing = "systemctl -q is-active enforcerd"
    assert node.visit(policy=ENFORCING)[:2] == (NextStep.REMIND, "CannotEnforce")


def test_a_node_that_cannot_enforce_gets_no_file(node: Node) -> None:
    before = node.files()
    node.obstacle = "it is too old"
    assert node.visit() == (NextStep.REMIND, "CannotEnforce", "this node cannot enforce: it is too old")
    assert (node.files(), node.commands) == (before, [])


@pytest.mark.parametrize("remove", [False, True])
def test_a_node_with_the_package_is_left_alone(node: Node, remove: bool) -> None:
    node.put(f"{layout.UNITS}/enforcerd.service", "")
    before = node.files()
    assert node.visit(policy=ENFORCING, remove=remove)[:2] == (NextStep.REST, "LeftAlone")
    assert (node.files(), node.commands) == (before, [])


def test_neither_the_package_nor_pip_installs_on_a_node_of_the_chart(node: Node) -> None:
    def preinst() -> subprocess.CompletedProcess[str]:
        script = tree.script(Path(deb.__file__).with_name("debian") / "preinst")
        environment = {"DPKG_ROOT": str(node.root.at("/")), "PATH": os.defpath}
        return subprocess.run(
            ["sh", "-c", script, "preinst", "upgrade"], env=environment, capture_output=True, text=True
        )

    assert preinst().returncode == 0
    node.visit()
    assert preinst().returncode == 1 and "removeFrom" in preinst().stderr
    assert "removeFrom" in enforcer("setup", "--root", node.root.at("/")).err


@pytest.mark.parametrize(("kind", "left"), [(b"xfs", []), (b"zfs", ["10-on-zfs.conf"])])
def test_the_daemon_starts_early_only_from_the_root_filesystem(node: Node, kind: bytes, left: list[str]) -> None:
    drop_ins = node.root.at(ORDER).parent
    node.visit()
    assert [path.name for path in drop_ins.glob("10-*")] == ["10-early.conf"]
    node.apart = {places.HOME: {kind}}
    node.visit()
    assert [path.name for path in drop_ins.glob("10-*")] == left


def test_a_removal_leaves_no_empty_directory_of_the_generator(node: Node) -> None:
    node.visit()
    assert node.root.at("/etc/enforcer/early").is_dir()
    node.visit(remove=True)
    assert not node.root.at("/etc/enforcer/early").exists()


def test_a_file_of_the_administrator_outlasts_upgrade_and_removal(node: Node) -> None:
    node.visit()
    node.put(layout.NOT_EARLY, "")
    node.visit("2")
    node.visit("2", remove=True)
    assert node.text(layout.NOT_EARLY) == ""


def test_removal_waits_for_the_last_lease_and_leaves_settings_and_policy(node: Node) -> None:
    before = node.files()
    node.visit()
    installed = node.files()
    node.leases = True
    step, reason, message = node.visit(remove=True)
    assert (step, reason, node.files()) == (NextStep.WAIT, "RemovalRefused", installed)
    assert message.endswith("kubectl drain --ignore-daemonsets n1")
    node.leases = False
    assert node.visit(removeFrom=["n2"])[1] == "Installed"
    node.kill_at = "systemctl daemon-reload"
    with pytest.raises(Killed):
        node.visit(removeFrom=["n1"])
    assert node.visit(removeFrom=["n1"])[:2] == (NextStep.REMIND, "Removed")
    assert node.files().keys() - before.keys() == {layout.SETTINGS, RULE}
    assert not [*node.root.at(system_files.UNITS).iterdir(), *node.root.at("/opt").iterdir()]


def test_a_removal_that_fails_after_the_gate_is_gone_asks_for_no_drain(node: Node) -> None:
    node.visit()
    node.leases = True
    node.visit(remove=True)
    node.leases = False
    node.failing = "systemctl daemon-reload"
    step, reason, message = node.visit(remove=True)
    assert (step, reason) == (NextStep.WAIT, "RemovalFailed") and "drain" not in message


def test_a_home_that_is_a_link_is_emptied(node: Node) -> None:
    for name in ("/opt", "/data"):
        node.root.at(name).mkdir(exist_ok=True)
    node.root.at(places.HOME).symlink_to(node.root.at("/data"))
    node.visit()
    assert node.visit(remove=True)[1] == "Removed"
    assert not list(node.root.at("/data").iterdir())


def test_the_installer_opens_the_file_for_its_complaints_itself(tmp_path: Path) -> None:
    program = (
        "from enforcer.chart import installer as i; i.OUTPUT = 'said'; i.VALUES = 'missing.json'; exit(i.main('n1'))"
    )
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path).returncode == 1
    assert "missing.json" in (tmp_path / "said").read_text()


@pytest.mark.parametrize("mark", ["off", "detached"])
def test_the_pod_does_not_load_a_gate_that_an_administrator_has_switched_off(node: Node, mark: str) -> None:
    assert node.visit()[1] == "Installed"
    file = node.root.at(f"/run/enforcer/{mark}")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch()
    assert node.visit()[1] == "InstallationFailed"
    file.unlink()
    assert node.visit()[1] == "Installed"
