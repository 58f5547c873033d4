# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --etcd`` against a real etcd. The nodes' daemons are real too, on a gate that is no kernel's."""

from __future__ import annotations

import errno
import io
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from lab_cluster import EtcdServer
from lab_day import enforcer, fits
from lab_lease_nodes import ROOT, until
from lab_tls import PASSWORD, Secured, put, secured

from enforcer import __file__ as enforcer_file
from enforcer import settings
from enforcer.cli.arguments import parser
from enforcer.cli.setup import daemon_start
from enforcer.cli.setup import etcd as setup
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.node import identity
from enforcer.policy import parse
from enforcer.stores.etcd import preflight
from enforcer.util.errors import EnforcerError, Exit, PrerequisiteMissing
from enforcer.util.json_fields import mappings
from tools.lab.servers.etcd import EtcdServer as Members
from tools.lab.servers.ports import free_ports
from tools.rig import many_luns

LUN = many_luns.name(0)
# --new refuses a LUN that another cluster sees, and the common servers keep the clusters of earlier tests.
UNSEEN = itertools.count(9000)
SETTINGS = """\
# The site's own comment.
[node]
name = "{name}"
[store]
renew = "0.6s"
[daemon]
group = "no-such-group"
[paths]
run_dir = "{place}/run"
state_dir = "{place}/state"
log_dir = "{place}/log"
bpffs = "{place}/no-pins"
policy_dirs = ["{place}/shipped", "{place}/root/etc/enforcer/policy.d"]
"""


class Host:
    """A machine with the package and one LUN. It stands in for its systemd, too."""

    def __init__(self, place: Path, name: str, *, mounted: bool = False, lun: int = 0) -> None:
        self.place = place
        self.root = place / "root"
        many_luns.make(self.root, 1, 0, [lun]).process(1, "systemd", 1, *["sd0"] * mounted)
        self.file = self.root / "etc/enforcer/enforcer.toml"
        self.policy = self.root / "etc/enforcer/policy.d/10-site.toml"
        self.policy.parent.mkdir(parents=True)
        self.file.write_text(SETTINGS.format(name=name, place=place))
        (place / "enforcer.toml").symlink_to(self.file)
        (place / "boot-id").write_text(str(uuid.uuid4()))
        (place / "run").mkdir()
        (place / "shipped").mkdir()
        shutil.copy(ROOT / "policy/90-default.toml", place / "shipped")
        self.socket = place / "run/control.sock"
        self.ran: list[str] = []
        self.holes: list[str] = []
        self.lack: EnforcerError | None = None
        self._daemons: subprocess.Popen[bytes] | None = None

    def _systemctl(self, command: Sequence[str]) -> tuple[int, str]:
        if command[1] == "show":
            return 0, "loaded"
        if command[1] == "-q":
            return int(self._daemons is None), ""
        self.ran.append(command[1])
        if command[1] in ("restart", "reload"):  # this keeper takes no signal
            self.stop()
            program = [sys.executable, ROOT / "tests/stores/whole_node.py", self.place, "/no/sanlock"]
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            self._daemons = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        return 0, ""

    def _check_kernel(self, **_: bool) -> None:
        if self.lack:
            raise self.lack

    def start_as_it_is(self) -> None:
        self._systemctl(("systemctl", "restart"))
        until(
            lambda: mappings(daemon_start.status(ControlClient(self.socket)), "findings"), "the daemon does not answer"
        )

    def stop(self) -> None:
        if self._daemons:
            with self._daemons as daemons:
                daemons.kill()
            self._daemons = None

    def set_up(self, *words: object) -> str:
        options = parser().parse_args(["--socket", str(self.socket), "setup", *map(str, words)])
        said = io.StringIO()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(identity, "_BOOT_ID", self.place / "boot-id")
            node = setup.EtcdSetupHost(self.root, self._systemctl, self._check_kernel, lambda _: self.holes)
            assert setup.run(options, Output(said), node) == Exit.OK
        return said.getvalue()

    def ask(self, *question: str) -> Any:
        """Put a question to ``whole_node.py``. Its first line only names its code."""
        assert self._daemons and self._daemons.stdin and self._daemons.stdout
        self._daemons.stdin.write(f"{json.dumps(question)}\n".encode())
        self._daemons.stdin.flush()
        return next(each for each in map(json.loads, self._daemons.stdout) if each != enforcer_file)

    def changes(self, *words: object) -> bool:
        answer = json.loads(self.set_up(*words, "--json"))
        fits(answer, "setup")
        return answer["changed"]

    def files(self) -> dict[Path, bytes]:
        """All files; only those in /etc while a daemon writes others."""
        top = self.root / "etc" if self._daemons else self.place
        return {path: path.read_bytes() for path in top.rglob("*") if path.is_file()}

    def refusal(self, *words: object) -> str:
        """The message and its hint. Nothing may have changed."""
        before = self.files(), len(self.ran)
        with pytest.raises(EnforcerError) as refused:
            self.set_up(*words)
        assert (self.files(), len(self.ran)) == before
        return f"{refused.value}; {refused.value.hint}"

    def store(self) -> settings.StoreSettings:
        return settings.load(self.file, as_written=True).store


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Callable[..., Host]]:
    hosts: list[Host] = []

    def make(name: str = "node-1", **more: int) -> Host:
        hosts.append(Host(tmp_path / str(len(hosts)), name, **more))
        return hosts[-1]

    yield make
    for each in hosts:
        each.stop()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Members]:
    made = Members(tmp_path, 1, election_ms=100)
    made.start()
    yield made
    made.stop()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight, "_TIMEOUT_S", 2.0)


def test_one_node_founds_a_cluster_with_its_disk_mounted_and_the_next_one_joins(host, server: Members) -> None:
    one = host("node-1", mounted=True)
    two = host("node-2")
    join = ("--etcd", server.url, "--cluster", "san-1")
    assert "etcd has no cluster san-1; " in one.refusal(*join)

    said = one.set_up(*join, "--new")
    assert "node-1 has created the cluster san-1" in said
    assert not server.records("/enforcer/san-1/res/"), "its disk is private so far"
    assert one.file.read_text().startswith("# The site's own comment.\n") and one.store().renew_s == 0.6
    policy = parse.load([one.policy])
    assert (policy.rules, policy.defaults.multi_attached) == ((), "lease")
    ending = said[said.index("node-1 has created") :].splitlines()
    assert max(map(len, ending)) <= 80 and any("shared once two nodes" in line for line in ending)
    assert ending[-2].startswith("A dead node's disks become free only when it has booted again")
    assert ending[-1].endswith(": enforcer fence confirm NODE")
    assert "has a policy that enforces" in one.refusal(*join, "--audit")
    before = one.files()
    assert not one.changes(*join, "--new") and not one.changes(*join, "--dry-run")
    assert one.files() == before and one.ran == ["restart", "enable"]

    mistyped = ("--etcd", server.url, "--cluster", "sna-1")
    assert "etcd has no cluster sna-1, but it has san-1" in two.refusal(*mistyped)
    assert f"node-1 of the cluster san-1 sees {LUN} too" in two.refusal(*mistyped, "--new")
    assert "would create" in host("node-3", lun=7).set_up(*mistyped, "--new", "--dry-run")
    assert "has chosen the cluster 'san-1'" in one.refusal(*mistyped, "--new")
    assert "another machine is called node-1" in host("node-1").refusal(*join)

    two.holes = ["swapon"]
    with pytest.raises(EnforcerError, match="the gate has a hole: swapon"):
        two.set_up(*join)
    two.holes = []
    assert "there was nothing to change" in two.set_up(*join)
    assert two.policy.read_text() == one.policy.read_text()
    until(lambda: server.records("/enforcer/san-1/res/"), "the mounted disk gets no lease")
    assert list(server.records("/enforcer/san-1/res/")) == [f"/enforcer/san-1/res/{LUN}//node-1"]
    assert len(server.records("/enforcer/san-1/node/")) == 2


def test_one_command_on_each_node_refuses_the_second_mount(host, server) -> None:
    one, two = host("node-1"), host("node-2")
    join = ("--etcd", server.url, "--cluster", "san-1")
    one.set_up(*join, "--new")
    assert one.ask("mount") == 0
    two.set_up(*join)
    assert two.ask("mount") == errno.EBUSY
    assert two.ask("typed", "status").startswith("Protected: the gate guards 1 device, and nothing needs attention")
    one.ask("umount")
    assert two.ask("mount") == 0


def test_a_node_joins_a_trial_and_says_so_and_a_second_run_does_not_end_it(host, server: Members) -> None:
    one, two = host("node-1"), host("node-2")
    join = ("--etcd", server.url, "--cluster", "san-1")
    assert "It only records" in one.set_up(*join, "--new", "--audit")
    until(lambda: "1a" in str(server.records("/enforcer/san-1/seen/")), "its guards are not published")
    (own := two.place / "10-own.toml").write_text('[defaults]\nmulti_attached = "lease"\n')
    for policy, differs in ((own, True), (one.policy, False)):
        dirs = ("--dir", two.place / "shipped", "--dir", policy)
        assert json.loads(two.set_up(*join, *dirs, "--dry-run", "--json"))["others_record"] == differs
    assert "the live nodes only record (node-1)" in two.set_up(*join)
    for node in (one, two):
        assert not node.changes(*join)
        assert [rule.mode for rule in parse.load([node.policy]).rules] == ["audit"]


def test_a_second_run_does_not_say_that_a_policy_enforces_which_is_not_loaded(host, server: Members) -> None:
    node = host()
    join = ("--etcd", server.url, "--cluster", "san-1")
    node.set_up(*join, "--new", "--audit")
    node.policy.write_text('[defaults]\nmulti_attached = "lease"\n')
    said = node.set_up(*join)
    assert "It enforces" not in said and "enforcer policy reload" in said
    assert not json.loads(node.set_up(*join, "--json"))["enforces"]
    node.ask("typed", "policy", "reload")
    assert "It enforces its policy." in node.set_up(*join)


def test_a_dry_run_judges_by_other_settings_and_still_keeps_the_cluster(host, server: Members) -> None:
    node = host()
    (ha := node.root / "etc/pve/ha").mkdir(parents=True)
    (ha / "resources.cfg").write_text("vm: 100\n")
    (new := node.place / "new.toml").write_text(f'{node.file.read_text()}[lost]\nreservation = ["{LUN}"]\n')
    words = ("--etcd", server.url, "--cluster", "san-1", "--new", "--dry-run")
    assert "the HA of Proxmox VE" in node.refusal(*words)
    assert "would create" in node.set_up(*words, "--config", new)
    assert "--config names no file" in node.refusal(*words, "--config", ha)
    assert "needs --etcd with --dry-run" in enforcer("setup", *words[:-1], "--config", new).err
    node.file.write_text('[store]\ncluster = "san-2"\n')
    assert "has chosen the cluster" in node.refusal(*words, "--config", new)


def test_a_node_that_has_mounted_the_disk_of_another_does_not_join(host, server: Members) -> None:
    join = ("--etcd", server.url, "--cluster", "san-1")
    host("node-1", mounted=True).set_up(*join, "--new")
    until(lambda: re.search("use:data|/res/", str(server.records("/enforcer/san-1/"))), "its use is not published")
    said = host("node-2", mounted=True).refusal(*join)
    assert "sd0 is mounted at /sd0 here, and node-1 uses the same disk" in said and "unprotected" in said


@pytest.mark.soak
def test_a_node_that_was_reinstalled_does_not_join_beside_a_lease(host, server: Members) -> None:
    join = ("--etcd", server.url, "--cluster", "san-1")
    host("node-1", mounted=True).set_up(*join, "--new")
    (old := host("node-2")).set_up(*join)
    old.stop()
    until(lambda: server.records("/enforcer/san-1/res/"), "the mounted disk gets no lease")
    until(lambda: len(server.records("/enforcer/san-1/node/")) == 1, "the old session does not end")
    until(lambda: "use:data" not in str(server.records("/enforcer/san-1/seen/")), "its use stays published")
    assert "node-1 uses the same disk" in host("node-2", mounted=True).refusal(*join)


def test_a_member_without_a_policy_gets_none(host, server: Members) -> None:
    node = host()
    join = ("--etcd", server.url, "--cluster", "san-1", "--new")
    node.set_up(*join)
    node.policy.unlink()
    assert not node.changes(*join) and not node.policy.exists()


@pytest.mark.thorough
def test_new_endpoints_are_reloaded_unless_they_lead_to_another_etcd(host, members: Members, server: Members) -> None:
    node = host(mounted=True, lun=next(UNSEEN))
    urls = [member.url for member in members.members]
    cluster = ("--cluster", uuid.uuid4().hex, "--new")
    node.set_up("--etcd", urls[0], *cluster)
    assert node.changes("--etcd", ",".join(urls), *cluster)
    assert node.ran[2:] == ["reload"] and node.store().endpoints == tuple(urls)
    assert not node.changes("--etcd", *urls[::-1], *cluster)
    assert "this is another etcd cluster" in node.refusal("--etcd", server.url, *cluster)
    assert not server.records("/enforcer/")


@pytest.mark.thorough
def test_a_node_leaves_sqlite_with_its_disk_mounted_and_keeps_its_policy(host, server: Members) -> None:
    node = host(mounted=True)
    rule = f'[[rule]]\nid = "own"\nmode = "enforce"\non = ["mount"]\nmatch.device = "{LUN}"\n'
    node.policy.with_name("20-own.toml").write_text(rule)
    join = ("--etcd", server.url, "--cluster", "san-1", "--new")
    assert "these rules enforce from the start: own" in node.set_up(*join, "--dry-run")
    node.start_as_it_is()
    assert f"holds   {LUN}\n" in node.set_up(*join)
    assert server.records("/enforcer/san-1/res/")
    assert [path.read_text() for path in node.policy.parent.iterdir()] == [rule]


def test_a_dry_run_shows_the_steps_and_changes_neither_node_nor_store(host, server: Members) -> None:
    node = host()
    (node.root / "etc/fstab").write_text("/dev/sd0 /srv ext4 defaults 0 2\n/dev/sd0 /mnt ext4 noauto 0 2\n")
    (node.root / "etc/crypttab").write_text("db /dev/sd0\n")
    before = node.files()
    words = ("--etcd", server.url, "--cluster", "san-1", "--new", "--dry-run", "--audit")
    said = node.set_up(*words)
    assert f"write   {node.policy}\n" in said and '[store] cluster = "san-1"' in said and "run     systemctl" in said
    assert "/etc/fstab:1 does not wait for etcd" in said and "/etc/fstab:2" not in said
    assert "/etc/crypttab:1 does not wait for etcd" in said
    assert node.changes(*words)
    assert node.files() == before and not node.ran and not server.records("/enforcer/")


@pytest.mark.parametrize("file", ["root/etc/enforcer/policy.d/50-own.toml", "shipped/90-default.toml"])
def test_a_policy_of_nothing_but_defaults_is_kept_too(host, etcd: EtcdServer, file: str) -> None:
    node = host(lun=next(UNSEEN))
    (node.place / file).write_text('[defaults]\nmulti_attached = "lease"\n')
    said = node.set_up("--etcd", etcd.url, "--cluster", uuid.uuid4().hex, "--new", "--dry-run")
    assert f"kept    {node.place / file}\n" in said and str(node.policy) not in said


def test_a_kept_policy_may_not_begin_to_refuse_a_shared_lun(host, server: Members) -> None:
    one, two = host(), host("node-2")
    words = ("--etcd", server.url, "--cluster", "san")
    one.set_up(*words, "--new")
    until(lambda: LUN in str(server.records("/enforcer/san/seen/")), "it is not published")
    two.policy.write_text('[[rule]]\nid = "nfs"\nmode = "audit"\non = ["mount"]\nmatch.fstype = "nfs*"\n')
    assert f"other nodes see {LUN}" in two.refusal(*words)
    two.policy.write_text(one.policy.read_text())
    assert "no rule fits" not in two.set_up(*words, "--dry-run")


def test_a_daemon_that_runs_and_does_not_answer_is_not_restarted(host, etcd: EtcdServer, monkeypatch) -> None:
    node = host(lun=next(UNSEEN))
    monkeypatch.setattr(setup, "ControlClient", partial(ControlClient, timeout=0.1))
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(node.socket))
        silent.listen()
        assert "did not answer within" in node.refusal("--etcd", etcd.url, "--cluster", uuid.uuid4().hex, "--new")


def test_an_error_of_the_node_changes_nothing(host, etcd: EtcdServer) -> None:
    node = host(lun=next(UNSEEN))
    words = ("--etcd", etcd.url, "--cluster", uuid.uuid4().hex, "--new")
    node.lack = PrerequisiteMissing("this machine cannot enforce")
    assert "cannot enforce" in node.refusal(*words)
    node.lack = None
    node.policy.write_text("[defaults]\nimplicit = 3\n")
    assert f"{node.policy}:2" in node.refusal(*words)
    node.policy.unlink()
    right = node.file.read_text()
    node.file.write_text(right.replace("[store]", '[store]\nkind = "sanlock"'))
    assert f"{node.file}:5 has chosen the store 'sanlock'" in node.refusal(*words)
    node.file.write_text(right + '[lost]\ncut = "6s"\n')  # this is a mistake only until the store is etcd
    assert node.changes(*words, "--dry-run")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--etcd http://127.0.0.1:1", "--etcd needs --cluster"),
        ("--etcd 127.0.0.1:1 --cluster a", "is not an endpoint"),
        ("--etcd http://127.0.0.1:1 --cluster a/b", "is not a name"),
        ("--etcd http://127.0.0.1:1 --cluster a\udcff", "has a character"),
        ("--etcd http://127.0.0.1:1 --cluster a --kubernetes", "cannot be used with --kubernetes"),
        ("--etcd https://127.0.0.1:1 --cluster a", "need the authorities"),
        ("--etcd https://127.0.0.1:1 --cluster a --ca /no/such", "--ca names no file: /no/such"),
        ("--etcd https://127.0.0.1:1 --cluster a --ca {root}/tmp/ca.pem", "may be gone then"),
        ("--etcd https://127.0.0.1:1 --cluster a --ca {root}/run/ca.pem", "may be gone then"),
        ("--etcd https://127.0.0.1:1 --cluster a --ca {root}/etc/ca.pem", "run/ca.pem at each boot"),
        ("--etcd https://node:secret@127.0.0.1:1 --cluster a", "no user in a URL"),
        ("--etcd https://127.0.0.1:1 --cluster a --user node:secret", "takes no password"),
        ("--etcd https://127.0.0.1:1 --cluster a --user node --password secret", "--password-file names no file"),
    ],
)
def test_wrong_options_are_refused_and_no_password_is_shown(host, words: str, said: str) -> None:
    node = host()
    for place in ("tmp", "run"):
        (node.root / place).mkdir(exist_ok=True)
        (node.root / place / "ca.pem").touch()
    (node.root / "etc/ca.pem").symlink_to("../run/ca.pem")
    refusal = node.refusal(*words.format(root=node.root).split())
    assert said in refusal and "secret" not in refusal


def test_an_option_of_etcd_is_not_ignored_by_another_set_up() -> None:
    said = enforcer("setup", "--kubernetes", "--dry-run")
    assert said.code == Exit.USAGE and "--dry-run needs --etcd" in said.err


@pytest.mark.thorough
@pytest.mark.usefixtures("impatient")
def test_one_member_may_be_away_but_etcd_needs_a_quorum(host, members: Members, server: Members) -> None:
    node = host(lun=next(UNSEEN))
    urls = [member.url for member in members.members]
    cluster = ("--cluster", uuid.uuid4().hex, "--new")
    assert "two different etcd clusters" in node.refusal("--etcd", *urls, server.url, *cluster)
    members.lead(0)
    members.kill(2)
    assert f"note    {urls[2]} cannot be used now" in node.set_up("--etcd", *urls, *cluster, "--dry-run")
    members.kill(0)
    assert "it has no quorum" in node.refusal("--etcd", *urls, *cluster)


@pytest.mark.thorough
@pytest.mark.usefixtures("impatient")
def test_an_etcd_that_is_stopped_hangs_or_is_not_there_changes_nothing(host, server: Members) -> None:
    node = host()
    cluster = ("--cluster", "san-1", "--new")
    server.put("/enforcer/san-1/epoch", '{"v": 1, "base": 0, "clusters": [], "stopped": "it was restored"}')
    assert "stopped: it was restored; enforcer store rebuild" in node.refusal("--etcd", server.url, *cluster)
    server.pause()
    for url in (server.url, f"http://127.0.0.1:{free_ports(1)[0]}"):
        said = node.refusal("--etcd", url, *cluster)
        assert "out of reach" in said and "check the URLs" in said


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Secured]:
    """An etcd that wants a client certificate and a login."""
    made = secured(tmp_path, client_cert=True, user="node")
    made.revoke("/enforcer/test")
    yield made
    made.server.kill()


@pytest.mark.thorough
def test_a_node_joins_with_tls_and_a_login_and_each_wrong_part_is_named(host, guarded: Secured, tmp_path: Path) -> None:
    node = host(mounted=True)
    store = guarded.store
    where = ("--etcd", *store.endpoints, "--cluster", "test-1", "--new")
    ca = ("--ca", store.ca)
    cert = ("--cert", store.cert, "--key", store.key)
    login = ("--username", "node", "--password-file", store.password_file)
    assert "certificate" in node.refusal(*where, "--ca", store.cert, *cert, *login)
    assert "certificate" in node.refusal(*where, *ca, *login)
    assert "etcd requires a user and a password" in node.refusal(*where, *ca, *cert)
    put(tmp_path / "wrong", b"battery staple\n", mode=0o600)
    said = node.refusal(*where, *ca, *cert, *login, "--password-file", tmp_path / "wrong")
    assert "rejects the password" in said and "battery" not in said

    guarded.grant("/enforcer/read-only/", "READ")
    said = node.refusal(*where, *ca, *cert, *login, "--cluster", "read-only")
    assert "grant-permission ROLE readwrite --prefix /enforcer/read-only/" in said

    guarded.grant("/enforcer/test-1/")
    said = node.set_up(*where, *ca, *cert, *login, "--audit")  # a trial leases its disk at once
    assert f"holds   {LUN}\n" in said and PASSWORD not in said + node.file.read_text()
